"""Whether an event loop runs, judged by the clock in any thread, without any help of that loop."""

from __future__ import annotations

import contextlib
import math
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from time import monotonic
from typing import Final

import trio

__all__ = ["STALL_S", "StallDetector", "current_stall_detector", "recent_stall"]

STALL_S: Final = 0.5
"""A loop that is later than this is stalled. Half of the default election timeout."""


class StallDetector(trio.abc.Instrument):
    """Notes when the event loop should have its next turn. All peers of a loop share it."""

    def __init__(self) -> None:
        self.due = math.inf
        """When the present turn began, or the next one should, by ``time.monotonic``; infinite while not watched."""
        self._thread = threading.get_ident()
        self._node_ids: list[str] = []
        # The length and the end of the last stall.
        self._last_stall = (0.0, -math.inf)

    @contextlib.contextmanager
    def watched(self, node_id: str = "") -> Iterator[None]:
        """Watch the loop during a block. Sentences about a stall name this peer."""
        if not self._node_ids:
            trio.lowlevel.add_instrument(self)
            self.due = monotonic()
        self._node_ids.append(node_id)
        try:
            yield
        finally:
            self._node_ids.remove(node_id)
            if not self._node_ids:
                trio.lowlevel.remove_instrument(self)
                self.due = math.inf

    def before_io_wait(self, timeout: float) -> None:
        """Called by trio at the end of each turn."""
        now = monotonic()
        if now - self.due > STALL_S:
            self._last_stall = now - self.due, now
        self.due = now + timeout

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002
        """Called by trio at the start of each turn."""
        self.before_io_wait(0.0)

    @property
    def late_s(self) -> float:
        """For how long the loop should have had another turn; negative while it may sleep."""
        return monotonic() - self.due

    def stall(self, within_s: float = 0.0) -> str:
        """A sentence about the present stall, or about one that ended within this time; empty if there is none."""
        names = ", ".join(filter(None, self._node_ids)) or "its peer"
        subject = f"the event loop of {names} in this process (pid {os.getpid()})"
        causes = "a call that blocks or keeps the interpreter lock, a debugger, or a stopped process (docs/busy.md)"
        if (late_s := self.late_s) > STALL_S:
            return f"{subject} has been stalled for {late_s:.1f} s{self._stack_location()}: look for {causes}"
        length_s, end = self._last_stall
        if monotonic() - end <= within_s:
            return f"{subject} was stalled for {length_s:.1f} s: look for {causes}"
        return ""

    def _stack_location(self) -> str:
        """Where the loop's thread stands, if the caller is another thread."""
        frame = None if threading.get_ident() == self._thread else sys._current_frames().get(self._thread)
        if frame is None:
            return ""
        (last,) = traceback.StackSummary.extract(traceback.walk_stack(frame), limit=1, lookup_lines=False)
        return f", in {last.name}() at {last.filename}:{last.lineno}"


_stall_detector: Final = trio.lowlevel.RunVar[StallDetector]("the pulse of the event loop")


def current_stall_detector() -> StallDetector:
    """The pulse of the caller's event loop. Raises RuntimeError outside of trio."""
    try:
        return _stall_detector.get()
    except LookupError:
        _stall_detector.set(StallDetector())
        return _stall_detector.get()


def recent_stall(within_s: float) -> str:
    """As :meth:`StallDetector.stall`, for the caller's event loop. Empty without one."""
    try:
        return current_stall_detector().stall(within_s)
    except RuntimeError:
        return ""
