"""Runs a peer with the package of any release, and exchanges lines of JSON with it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

import pytest

import replikv
from harness import PROGRAMS_DIR

CURRENT = Path(replikv.__file__).parents[1]


class ReleaseProcess:
    """Runs a script from ``programs`` with the package in ``source``."""

    def __init__(self, script: str, source: Path, **arguments: object) -> None:
        self.source = source
        self.child = subprocess.Popen(
            [sys.executable, PROGRAMS_DIR / script, json.dumps(arguments, default=str)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(source)},
        )

    def read(self) -> dict[str, Any]:
        for line in self.child.stdout:
            if line.startswith(b"answer "):
                return json.loads(line.removeprefix(b"answer "))
        pytest.fail(f"the process exited with status {self.child.wait()}")

    def wait_started(self) -> Self:
        assert Path(self.read()["package"]).is_relative_to(self.source)
        return self

    def request(self, **request: object) -> dict[str, Any]:
        """Send a request and return the answer. An empty answer means that the request has to be retried."""
        while True:
            os.write(self.child.stdin.fileno(), json.dumps(request).encode() + b"\n")
            if answer := self.read():
                return answer

    def stop(self) -> None:
        self.child.stdin.close()
        assert 0 == self.child.wait()

    def kill(self) -> None:
        with self.child:
            self.child.kill()


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}
