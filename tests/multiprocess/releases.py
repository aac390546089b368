"""The source of released versions, from the history of the repository."""

from __future__ import annotations

import subprocess
import zipfile
from pathlib import Path

import pytest


def check_out(commit: str, directory: Path) -> Path:
    """Extract the package as of this commit into the directory, and return the directory."""
    command = ["git", "archive", f"--output={directory}.zip", commit, "replikv"]
    try:
        subprocess.run(command, cwd=Path(__file__).parents[2], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("this needs git, and the history of the repository")
    with zipfile.ZipFile(f"{directory}.zip") as archive:
        archive.extractall(directory)
    return directory
