"""Programs in the documentation, run as a reader runs them: a file, given to Python."""

import os
import re
import subprocess
import sys
from pathlib import Path

from replikv.demo.ports import HOST, free_ports

TIME_MAX_S = 110.0
"""They take up to 10 s. This is for a machine that is ten times slower."""

ADDRESS = re.compile(rf"\b{re.escape(HOST)}:\d+")


def with_free_ports(program: str) -> str:
    """The program with free ports instead of the shown ones, which another program may use."""
    addresses = sorted(set(ADDRESS.findall(program)))
    free = dict(zip(addresses, (f"{HOST}:{port}" for port in free_ports(len(addresses))), strict=True))
    return ADDRESS.sub(lambda found: free[found[0]], program)


def run_program(program: str, directory: Path) -> str:
    """Run a program, and return its output. It must end with exit code 0, write nothing to standard error, and leave no
    file, except the data directory of ``from_env``."""
    file = directory / "program.py"
    file.write_text(with_free_ports(program), "utf-8")
    done = subprocess.run(
        [sys.executable, "-W", "error", str(file)],
        cwd=directory,
        env={**os.environ, "TMPDIR": str(directory)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIME_MAX_S,
        check=False,
    )
    assert (0, "") == (done.returncode, done.stderr), done.stdout + done.stderr
    kept = {directory / ".replikv"} if "from_env(" in program else set()
    assert {file} == set(directory.iterdir()) - kept
    return done.stdout
