"""An event that the clock sets, in the thread that asks: the thread of the peer may get no turn."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Final

__all__ = ["STEP_S", "ExpiringEvent"]

STEP_S: Final = 0.25
"""How long a thread waits without a pause. A signal that comes just before that does not interrupt it, and Python calls
the handler only afterwards."""


class ExpiringEvent(threading.Event):
    """Also set as soon as ``left_s`` returns 0. That is the time until a loss, unless a renewal comes first."""

    def __init__(self, left_s: Callable[[], float] = lambda: math.inf) -> None:
        super().__init__()
        self._left_s = left_s

    def is_set(self) -> bool:
        """Whether it was set, or its time is up."""
        if not super().is_set() and self._left_s() <= 0:
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is set, or for so many seconds, and return whether it is set."""
        until = time.monotonic() + (math.inf if timeout is None else timeout)
        while not self.is_set():
            if (wait_s := until - time.monotonic()) <= 0:
                return False
            if super().wait(min(wait_s, self._left_s(), STEP_S)):
                break
        return True
