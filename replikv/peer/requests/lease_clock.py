"""The clock of read leases. raft/reads.py states what they assume of it."""

from __future__ import annotations

import time

import trio

__all__ = ["LeaseClock"]


class LeaseClock:
    """A clock in ticks that also runs while the process is stopped and while the machine sleeps.

    Trio's clock (CLOCK_MONOTONIC) stops while the machine sleeps. The difference to CLOCK_BOOTTIME, where the system
    has one, is the time that it misses.
    """

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        # Never decreases. The two clocks are read one after the other, so their difference varies a little.
        self._asleep_s = asleep_s()

    def now(self) -> float:
        """The time in ticks. It never goes back."""
        self._asleep_s = max(self._asleep_s, asleep_s())
        return (trio.current_time() + self._asleep_s) / self._tick_s


def asleep_s() -> float:
    """For how long the machine has slept since its start; 0 where the system does not tell."""
    try:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    except (AttributeError, OSError):
        return 0.0
