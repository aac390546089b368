"""Time slicing for client work. Only one slice runs at a time, and all other tasks get to run between slices."""

from __future__ import annotations

from collections.abc import Callable

import trio

__all__ = ["TimeSlice"]


class TimeSlice:
    """A lock that divides the work done for clients into time slices of about a millisecond.

    Hold it during any work that a client can trigger repeatedly. ``on_acquire`` is called at the start of each time
    slice, for accounting. A lock that is ``within`` another also acquires that one, so all of its waiters together
    occupy one position in the outer queue.
    """

    def __init__(self, on_acquire: Callable[[], None] = lambda: None, *, within: TimeSlice | None = None) -> None:
        self._lock = trio.Lock()
        self._on_acquire = on_acquire
        self._outer = within
        self.locked = self._lock.locked

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> None:
        await self._lock.acquire()
        if self._outer is not None:
            try:
                await self._outer.__aenter__()
            except BaseException:
                self._lock.release()
                raise
        self._on_acquire()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_: object) -> None:
        if self._outer is not None:
            await self._outer.__aexit__()
        self._lock.release()
