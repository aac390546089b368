"""The processes of the demo, as their parent sees them: start, requests, kill, and their reports."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from replikv.demo.pipes import Line, encode_line, read_lines

__all__ = ["DemoError", "MemberProcess", "Notifier", "ObservedChange"]

EXIT_TIMEOUT_S: Final = 2.0
"""The time that a process has to end by itself after its standard input was closed."""

KILLED: Final = -signal.SIGKILL if hasattr(signal, "SIGKILL") else 1
"""The exit code of a killed process. Windows has no such signal, and no special exit code."""

NEW_GROUP: Final[dict[str, Any]] = (
    {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    if hasattr(subprocess, "CREATE_NEW_PROCESS_GROUP")
    else {"process_group": 0}
)
"""Starts a process in a new process group: so Ctrl-C reaches only the parent, which then ends its processes."""

LOG_LINES: Final = 5
"""The number of log lines that are shown of a process that has ended unexpectedly."""


class DemoError(Exception):
    """A check of the demo has failed; the message has the reason."""


class Notifier:
    """Wakes tasks that wait for reports of the processes."""

    def __init__(self) -> None:
        self._arrival = trio.Event()

    def notify(self) -> None:
        """A report has arrived."""
        arrival, self._arrival = self._arrival, trio.Event()
        arrival.set()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Return when the condition holds. It is checked after each report."""
        while not condition():
            await self._arrival.wait()


class ObservedChange(NamedTuple):
    """A change that the watch of a process has received."""

    revision: int
    key: str
    value: Any


@dataclasses.dataclass(slots=True)
class _Request:
    done: trio.Event = dataclasses.field(default_factory=trio.Event)
    answer: Line = dataclasses.field(default_factory=dict)


class MemberProcess:
    """One process of the demo."""

    def __init__(
        self,
        root: Path,
        node_id: str,
        members: dict[str, str] | None,
        history: list[ObservedChange],
        notifier: Notifier,
    ) -> None:
        self.node_id = node_id
        self.is_open = False
        """Whether its peer listens and its watch runs."""
        self.term = 0
        self.leader: str | None = None
        """The leader that the process has reported last; ``term`` is its term."""
        self.seen = list(history)
        """The changes that its watch has received, in order, after those of the process that it replaces."""
        self.seen_at = 0.0
        """When the last change was reported, by trio's clock."""
        self._options = {"root": str(root), "node_id": node_id, "members": members, "since": self.position}
        self._log = root / f"{node_id}.log"
        self._notifier = notifier
        self._requests: dict[int, _Request] = {}
        self._ids = itertools.count(1)
        self._ending = False
        """Whether its end is wanted."""
        self._output_closed = trio.Event()
        """Set when everything it has said was read."""
        self._process: trio.Process

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    @property
    def position(self) -> int:
        """The last revision that its watch has received."""
        return self.seen[-1].revision if self.seen else 0

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the process until cancelled. Raises DemoError if it ends by itself."""
        with self._log.open("ab") as log:
            self._process = await trio.lowlevel.open_process(
                [sys.executable, "-m", "replikv.demo.member", json.dumps(self._options)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                **NEW_GROUP,
            )
        try:
            task_status.started()
            await self._listen()
            if not self._ending:
                raise DemoError(f"{self.node_id} ended by itself: {self._log_tail()}")
        finally:
            await self._end()

    async def call(self, do: str, **arguments: Any) -> Any:
        """Send a request to the process, and return its result. Raises DemoError if the request failed."""
        number, request = next(self._ids), _Request()
        self._requests[number] = request
        assert self._process.stdin is not None
        with contextlib.suppress(trio.BrokenResourceError):  # the process has ended: run() raises the error
            await self._process.stdin.send_all(encode_line({"id": number, "do": do, **arguments}))
        await request.done.wait()
        if "error" in request.answer:
            raise DemoError(f"{do} on {self.node_id} failed: {request.answer['error']}")
        return request.answer["result"]

    async def kill(self) -> None:
        """``kill -9``. Returns when the process has ended and all its reports were read. Raises DemoError."""
        self._ending = True
        self._process.kill()
        code = await self._process.wait()
        await self._output_closed.wait()
        if code != KILLED:
            raise DemoError(f"{self.node_id} ended with exit code {code} before it was killed")

    # -- its reports ---------------------------------------------------------------------------------------------------

    async def _listen(self) -> None:
        assert self._process.stdout is not None
        async for line in read_lines(self._process.stdout):
            if "id" in line:
                request = self._requests.pop(line["id"])
                request.answer = line
                request.done.set()
            else:
                self._on_notification(line)
                self._notifier.notify()
        self._output_closed.set()

    def _on_notification(self, line: Line) -> None:
        match line["news"]:
            case "open":
                self.is_open = True
            case "leader":
                self.term, self.leader = line["term"], line["leader"]
            case "change":
                self.seen.append(ObservedChange(line["revision"], line["key"], line["value"]))
                self.seen_at = trio.current_time()
            case "failed":
                raise DemoError(f"{self.node_id} failed: {line['reason']}")

    def _log_tail(self) -> str:
        with self._log.open(errors="replace") as log:
            lines = log.read().splitlines()[-LOG_LINES:]
        return " / ".join(lines) or "its log is empty"

    # -- its end -------------------------------------------------------------------------------------------------------

    async def _end(self) -> None:
        """Close its standard input, which ends it. Kill it if it does not end in time."""
        self._ending = True
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        with trio.CancelScope(shield=True):
            await process.stdin.aclose()
            with trio.move_on_after(EXIT_TIMEOUT_S):
                await process.wait()
            if process.returncode is None:
                process.kill()
                await process.wait()
            await process.stdout.aclose()
