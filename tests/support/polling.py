"""Waits for a condition that no event announces. There is one function each for trio, asyncio and threads.

The default timeouts leave room for an overloaded host. Under ``autojump_clock``, pass a shorter one to assert how soon
the condition holds.
"""

import asyncio
import time
from collections.abc import Callable

import trio


async def until(condition: Callable[[], object], within_s: float = 60.0) -> None:
    """Poll in a trio task until the condition is true."""
    with trio.fail_after(within_s):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


async def aio_until(condition: Callable[[], object], within_s: float = 60.0) -> None:
    """Poll in an asyncio task until the condition is true."""
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def wait_until[T](
    condition: Callable[[], T], within_s: float = 120.0, *, retry_on: type[Exception] | tuple[type[Exception], ...] = ()
) -> T:
    """Block until the condition returns a true value, and return it. An exception in ``retry_on`` counts as false."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            if last := condition():
                return last
        except retry_on as exc:
            last = exc
        assert time.monotonic() < deadline, f"still waiting after {within_s:g} s; the last result was {last!r}"
        time.sleep(0.05)
