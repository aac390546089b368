"""The clock used for read leases. See raft/reads.py for the assumptions that they make about it."""

import sys
import time

import trio

__all__ = ["LeaseClock"]


class LeaseClock:
    """A clock, measured in ticks, that keeps running while the process is stopped or the host is suspended.

    Trio's clock (CLOCK_MONOTONIC) stops while the host is suspended. Where CLOCK_BOOTTIME is available, the difference
    between the two clocks gives the missing time.
    """

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        # Never allowed to decrease. The two clocks are not read atomically, so their difference jitters slightly.
        self._asleep_s = asleep_s()

    def now(self) -> float:
        """Return the current time in ticks. The value never decreases."""
        self._asleep_s = max(self._asleep_s, asleep_s())
        return (trio.current_time() + self._asleep_s) / self._tick_s


def asleep_s() -> float:
    """Return how long the host has been suspended since boot, or 0 if the platform does not report it."""
    if sys.platform != "linux":
        return 0.0
    try:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    except AttributeError, OSError:
        return 0.0
