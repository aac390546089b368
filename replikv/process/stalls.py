"""Detects event loop stalls from any thread, using only the clock and no cooperation from the stalled loop."""

import contextlib
import math
import os
import threading
from collections.abc import Iterator
from time import monotonic
from typing import Final

import trio

from replikv.process.main_thread import current_frames

__all__ = ["STALL_S", "StallDetector", "current_stall_detector", "recent_stall"]

STALL_S: Final = 0.5
"""The delay beyond which an event loop counts as stalled. This is half of the default election timeout."""


class StallDetector(trio.abc.Instrument):
    """Tracks when the event loop's next iteration is due. All peers in a loop share one detector."""

    def __init__(self) -> None:
        self.due = math.inf
        """When the current loop iteration started, according to ``time.monotonic``. Between iterations, this is when
        the next one should start. It is infinite while the loop is not being monitored."""
        self._thread = threading.get_ident()
        self._node_ids: list[str] = []
        # The duration and end time of the last stall.
        self._last_stall = (0.0, -math.inf)

    @contextlib.contextmanager
    def watched(self, node_id: str = "") -> Iterator[None]:
        """Monitor the loop for the duration of a ``with`` block. Stall messages will mention ``node_id``."""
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
        """Record any stall, and note when the next iteration is due. Trio calls this after each loop iteration."""
        now = monotonic()
        if now - self.due > STALL_S:
            self._last_stall = now - self.due, now
        self.due = now + timeout

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002
        """Record the start of a loop iteration. Trio calls this after waiting for I/O."""
        now = monotonic()
        if now - self.due > STALL_S:  # as above, but inlined, because this runs several times per put
            self._last_stall = now - self.due, now
        self.due = now

    @property
    def late_s(self) -> float:
        """The number of seconds by which the next iteration is overdue. This is negative if it is not due yet."""
        return monotonic() - self.due

    def stall(self, within_s: float = 0.0) -> str:
        """Describe the current stall, or one that ended in the last ``within_s`` seconds. Otherwise, return ""."""
        names = ", ".join(filter(None, self._node_ids)) or "its peer"
        subject = f"the event loop of {names} in this process (pid {os.getpid()})"
        causes = "a call that blocks or holds the GIL, a debugger, or a suspended process (docs/troubleshooting.md)"
        if (late_s := self.late_s) > STALL_S:
            return f"{subject} has been stalled for {late_s:.1f} s{self._stack_location()}: look for {causes}"
        length_s, end = self._last_stall
        if monotonic() - end <= within_s:
            return f"{subject} was stalled for {length_s:.1f} s: look for {causes}"
        return ""

    def _stack_location(self) -> str:
        """Describe the code that the loop's thread is currently executing, if called from another thread."""
        if threading.get_ident() == self._thread or (frame := current_frames().get(self._thread)) is None:
            return ""
        return f", in {frame.f_code.co_name}() at {frame.f_code.co_filename}:{frame.f_lineno}"


_stall_detector: Final = trio.lowlevel.RunVar[StallDetector]("the pulse of the event loop")


def current_stall_detector() -> StallDetector:
    """Return the stall detector for the current event loop. Raises RuntimeError outside of trio."""
    try:
        return _stall_detector.get()
    except LookupError:
        _stall_detector.set(StallDetector())
        return _stall_detector.get()


def recent_stall(within_s: float) -> str:
    """Return :meth:`StallDetector.stall` for the current event loop, or an empty string outside of trio."""
    try:
        return current_stall_detector().stall(within_s)
    except RuntimeError:
        return ""
