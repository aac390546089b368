"""Timeouts of real connections, on a clock that only the test moves."""

import math

import trio
import trio.testing


async def wait_for_timer(seconds: float) -> None:
    """Wait until the next deadline of any task is so far away. The clock must stand still."""
    while not math.isclose(seconds, trio.lowlevel.current_statistics().seconds_to_next_deadline):
        await trio.testing.wait_all_tasks_blocked(0.001)
