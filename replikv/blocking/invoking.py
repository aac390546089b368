"""Runs ``on_change`` callbacks in a threaded program."""

import asyncio
import inspect
import os
import threading
from collections.abc import Awaitable, Callable

from replikv.blocking.calls import Caller

__all__ = ["ThreadInvoker"]


class ThreadInvoker:
    """Makes the calls of one callback in a worker thread. A coroutine gets its own asyncio loop."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        # A shutdown abandons the thread, so a call may still be running after a restart. There is one lock per process,
        # because a fork may happen during a call.
        self._locks: dict[int, threading.Lock] = {}

    def __call__(self, function: Callable[[], object]) -> Awaitable[None]:
        """Call the function once the previous call has returned."""
        return self._caller.relay(self._call)(function)

    def _call(self, function: Callable[[], object]) -> None:
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if inspect.isawaitable(result := function()):
                asyncio.run(_wait(result))


async def _wait(awaitable: Awaitable[object]) -> None:
    await awaitable
