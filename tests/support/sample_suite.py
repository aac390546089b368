"""Runs pytest on sample modules, with this suite's configuration and conftest.py."""

import subprocess
import sys

from support.releases import ROOT


def run_samples(directory, sources, *arguments):
    """Write the modules in ``sources``, which maps file names to their code, and run pytest in their directory."""
    for name, source in sources.items():
        (directory / name).write_text(source, "utf-8")
    command = [sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml", "-p", "conftest", "--rootdir=."]
    command += ["-p", "no:cacheprovider", *arguments, *sources]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
