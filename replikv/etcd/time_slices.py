"""Work for clients is done in turns, one at a time. Between two, every other task runs."""

from __future__ import annotations

from collections.abc import Callable

import trio

__all__ = ["TimeSlice"]


class TimeSlice:
    """Hold it for about a millisecond of work that a client can ask for more than once.

    ``on_acquire`` counts the turns.
    """

    def __init__(self, on_acquire: Callable[[], None] = lambda: None) -> None:
        self._lock = trio.Lock()
        self._on_acquire = on_acquire
        self.locked = self._lock.locked

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> None:
        await self._lock.acquire()
        self._on_acquire()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_: object) -> None:
        self._lock.release()
