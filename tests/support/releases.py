"""The list of releases, and their source from the history of the repository."""

import atexit
import functools
import os
import re
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

RELEASES = re.findall(r"^\w+", (ROOT / "tests/releases.txt").read_text("utf-8"), re.MULTILINE)
"""The commit of every release, oldest first."""

LATEST = RELEASES[-1]
"""The previous release, which is the only one that can share a cluster with the working tree."""


def check_out(commit: str, directory: Path, *also: str) -> Path:
    """Extract the package and any other given paths as of this commit into the directory, and return it.

    If the commit is unavailable, as in an sdist or a shallow clone, the test fails in CI and is skipped elsewhere.
    """
    command = ["git", "archive", f"--output={directory}.zip", commit, "replikv", *also]
    try:
        subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop(f"cannot check out release {commit}; this needs Git and the full history (git fetch --unshallow)")
    with zipfile.ZipFile(f"{directory}.zip") as archive:
        archive.extractall(directory)
    return directory


def temporary_check_out(commit: str) -> Path:
    """Like :func:`check_out`, into a new directory that lasts until this process exits."""
    directory = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return check_out(commit, directory / commit)


@functools.cache
def source_of(commit: str) -> Path:
    """Return a directory with this commit's package, for ``PYTHONPATH``. Do not modify it.

    The tests share it, because compiling the package takes several times as long as starting a process.
    """
    return temporary_check_out(commit)
