"""Runs a peer with the package of any release, and exchanges lines of JSON with it."""

import json
import os
import queue
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

import pytest
from programs.reporting import ANSWER, EVENT
from support.polling import wait_until

import replikv
from harness import BUFFERED, PROGRAMS_DIR

CURRENT = Path(replikv.__file__).parents[1]

TIMEOUT_S = 120.0
"""The limit for any single wait. Only a failing test reaches it."""


class ReleaseProcess:
    """Runs a script from ``programs`` with the package in ``source``. Exiting its ``with`` block kills the process.

    The script gets ``arguments`` as JSON, writes its output with ``reporting.py``, and exits at the end of its input.
    """

    def __init__(
        self,
        script: str,
        source: Path,
        *,
        cwd: Path | None = None,
        variables: Mapping[str, str] | None = None,
        **arguments: object,
    ) -> None:
        self.source = source
        self.child = subprocess.Popen(
            [sys.executable, PROGRAMS_DIR / script, json.dumps(arguments, default=str)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=cwd,
            env={**os.environ, **BUFFERED, **(variables or {}), "PYTHONPATH": str(source)},
        )
        self._greeting: dict[str, Any] | None = None
        self._answers: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        self._events: dict[str, list[dict[str, Any]]] = {}
        self._reader = threading.Thread(target=self._read_output, daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def _read_output(self) -> None:
        for output in self.child.stdout:
            line = output.decode(errors="replace")
            if not line.endswith("\n"):
                break  # killed in the middle of a line
            if line.startswith(ANSWER):
                self._answers.put(json.loads(line.removeprefix(ANSWER)))
            elif line.startswith(EVENT):
                event = json.loads(line.removeprefix(EVENT))
                self._events.setdefault(event.pop("kind"), []).append(event)
        self._answers.put(None)

    def read(self) -> dict[str, Any]:
        """Wait for the next answer."""
        try:
            answer = self._answers.get(timeout=TIMEOUT_S)
        except queue.Empty:
            pytest.fail(f"process {self.child.pid} did not answer within {TIMEOUT_S:g} s")
        if answer is None:
            pytest.fail(f"process {self.child.pid} exited with status {self.child.wait()}")
        return answer

    def greeting(self) -> dict[str, Any]:
        """Return the answer with which the script started, after checking that it imported the right package."""
        if self._greeting is None:
            self._greeting = self.read()
            assert Path(self._greeting["package"]).is_relative_to(self.source)
        return self._greeting

    def wait_started(self) -> Self:
        self.greeting()
        return self

    def request(self, **request: object) -> dict[str, Any]:
        """Send a request and return the answer. An empty answer means that the request has to be retried."""
        self.wait_started()

        def attempt() -> dict[str, Any]:
            os.write(self.child.stdin.fileno(), json.dumps(request).encode() + b"\n")
            return self.read()

        return wait_until(attempt, TIMEOUT_S)

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of this kind so far, oldest first."""
        return list(self._events.get(kind, ()))

    def check_running(self) -> None:
        assert self.child.poll() is None, f"process {self.child.pid} exited with status {self.child.returncode}"

    def wait(self, condition: Callable[[Self], object]) -> None:
        """Wait until the condition holds for this process, which must keep running."""
        self.wait_started()
        wait_until(lambda: condition(self) or self.child.poll() is not None, TIMEOUT_S)
        self.check_running()

    def stop(self) -> None:
        """Shut the process down gracefully, and read the rest of its output."""
        self.child.stdin.close()
        status = self.child.wait(TIMEOUT_S)
        assert 0 == status, f"process {self.child.pid} exited with status {status}"
        self._reader.join()

    def kill(self) -> None:
        """Kill the process if it is still running, and read the rest of its output."""
        with self.child:
            self.child.kill()
            self._reader.join()
