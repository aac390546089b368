"""Parent-side handles for the demo's child processes: starting, killing, sending requests and reading reports."""

import contextlib
import dataclasses
import itertools
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from replikv.demo.pipes import Line, encode_line, read_lines
from replikv.transport.tls_files import without_tls_variables

__all__ = ["DemoError", "MemberProcess", "Notifier", "ObservedChange"]

EXIT_TIMEOUT_S: Final = 2.0
"""How long a process is given to exit after its stdin is closed."""

KILLED: Final = -signal.SIGKILL if hasattr(signal, "SIGKILL") else 1
"""The exit code of a killed process. Windows has neither SIGKILL nor a special exit code for this."""

NEW_GROUP: Final[dict[str, Any]] = (
    {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    if hasattr(subprocess, "CREATE_NEW_PROCESS_GROUP")
    else {"process_group": 0}
)
"""Subprocess arguments that start a child in a new process group.

Ctrl-C then reaches only the parent, which stops the children itself.
"""

LOG_LINES: Final = 5
"""The number of log lines to show when a process exits unexpectedly."""


class DemoError(Exception):
    """One of the demo's checks failed. The message gives the reason."""


class Notifier:
    """Wakes up tasks that are waiting for reports from the child processes."""

    def __init__(self) -> None:
        self._arrival = trio.Event()

    def notify(self) -> None:
        """Wake up all waiting tasks because a report has arrived."""
        arrival, self._arrival = self._arrival, trio.Event()
        arrival.set()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true, rechecking it whenever a child process sends a report."""
        while not condition():
            await self._arrival.wait()


class ObservedChange(NamedTuple):
    """A change received by a process's watch."""

    revision: int
    key: str
    value: Any


@dataclasses.dataclass(slots=True)
class _Request:
    done: trio.Event = dataclasses.field(default_factory=trio.Event)
    answer: Line = dataclasses.field(default_factory=dict)


class MemberProcess:
    """A handle for one of the demo's child processes."""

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
        """Whether the process's peer is listening and its watch is running."""
        self.term = 0
        self.leader: str | None = None
        """The leader that the process most recently reported. ``term`` is that leader's term."""
        self.seen = list(history)
        """The changes received by the process's watch, in order, including those received before a restart."""
        self.seen_at = 0.0
        """The time, on trio's clock, at which the process last reported a change from its watch."""
        self._options = {"root": str(root), "node_id": node_id, "members": members, "since": self.position}
        self._log = root / f"{node_id}.log"
        self._notifier = notifier
        self._requests: dict[int, _Request] = {}
        self._ids = itertools.count(1)
        self._ending = False
        """Whether the process is expected to exit."""
        self._output_closed = trio.Event()
        """Set once all of the process's output has been read."""
        self._process: trio.Process

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    @property
    def position(self) -> int:
        """The last revision that the process's watch received."""
        return self.seen[-1].revision if self.seen else 0

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the process until cancelled. Raise DemoError if it exits unexpectedly."""
        with self._log.open("ab") as log:
            self._process = await trio.lowlevel.open_process(
                [sys.executable, "-m", "replikv.demo.member", json.dumps(self._options)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=without_tls_variables(os.environ),
                **NEW_GROUP,
            )
        try:
            task_status.started()
            await self._listen()
            if not self._ending:
                raise DemoError(f"{self.node_id} exited unexpectedly: {self._log_tail()}")
        finally:
            await self._end()

    async def call(self, do: str, **arguments: Any) -> Any:
        """Send a request to the process and return the result. Raise DemoError if the request fails."""
        number, request = next(self._ids), _Request()
        self._requests[number] = request
        assert self._process.stdin is not None
        with contextlib.suppress(trio.BrokenResourceError):  # the process has exited, which run() reports
            await self._process.stdin.send_all(encode_line({"id": number, "do": do, **arguments}))
        await request.done.wait()
        if "error" in request.answer:
            raise DemoError(f"{do} on {self.node_id} failed: {request.answer['error']}")
        return request.answer["result"]

    async def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has exited and all its reports have been read.

        Raises DemoError if the process had already exited for another reason.
        """
        self._ending = True
        self._process.kill()
        code = await self._process.wait()
        await self._output_closed.wait()
        if code != KILLED:
            raise DemoError(f"{self.node_id} exited with code {code} before it was killed")

    # -- reports -------------------------------------------------------------------------------------------------------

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

    # -- shutdown ------------------------------------------------------------------------------------------------------

    async def _end(self) -> None:
        """Close the process's stdin so that it exits, and kill it if it does not exit in time."""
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
