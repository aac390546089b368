"""The peer loop's clock, which keeps running while an application's test freezes time."""

import time

import trio

__all__ = ["RealClock"]


class RealClock(trio.abc.Clock):
    """Reads ``time.perf_counter``, like trio's default clock, and works in any thread."""

    # freezegun replaces this function in every module, including trio's, but leaves class attributes alone.
    current_time = staticmethod(time.perf_counter)

    def start_clock(self) -> None:
        """Do nothing, since the clock is always running."""

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the number of seconds until the deadline."""
        return deadline - self.current_time()
