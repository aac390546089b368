"""A threading event with an expiry time.

Expiry is checked in the calling thread, so the event fires on time even if the peer's thread is starved.
"""

import math
import os
import threading
import time
from collections.abc import Callable
from typing import Final

__all__ = ["STEP_S", "ExpiringEvent"]

STEP_S: Final = 0.25
"""The maximum time to block in a single wait. A signal that arrives just before a wait starts, or in another thread,
does not interrupt the wait, and Python cannot run the signal handler until the wait returns."""


class ExpiringEvent(threading.Event):
    """A ``threading.Event`` that is also set as soon as the ``left_s`` callback returns 0.

    ``left_s`` returns the time remaining until expiry, which a renewal may extend.
    """

    def __init__(self, left_s: Callable[[], float] = lambda: math.inf) -> None:
        super().__init__()
        self._left_s = left_s
        self._pid = os.getpid()
        self.callbacks: set[Callable[[], None]] = set()
        """Functions that :meth:`set` calls, in whichever thread it is called. They must not block or raise."""
        self.is_seen = False
        """Whether a job's function has found the event set. Only the subclass behind ``run.lost`` keeps track."""

    def set(self) -> None:
        """Set the event."""
        if self._pid != os.getpid():  # one of the parent's threads may have held the event's mutex during the fork
            super().__init__()
            self._pid = os.getpid()
            self.callbacks.clear()
        super().set()
        for callback in self.callbacks.copy():
            callback()

    def is_set(self) -> bool:
        """Return whether the event has been set or has expired."""
        if not super().is_set() and self._left_s() <= 0:
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the event is set or ``timeout`` seconds have passed, and return whether it is set."""
        until = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self.is_set():
            if (wait_s := until - time.monotonic()) <= 0:
                return False
            if super().wait(min(wait_s, self._left_s(), STEP_S)):
                break
        return True
