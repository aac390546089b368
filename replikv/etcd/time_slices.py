"""Time slicing for client work. Only one slice runs at a time, and all other tasks get to run between slices."""

from collections.abc import Callable

import trio

__all__ = ["TimeSlice"]


class TimeSlice:
    """A lock that divides the work done for clients into time slices of about a millisecond.

    Hold it during any work that a client can trigger repeatedly. ``on_acquire`` is called at the start of each time
    slice, for accounting.
    """

    def __init__(self, on_acquire: Callable[[], None] = lambda: None) -> None:
        self._on_acquire = on_acquire
        self._queue = trio.lowlevel.ParkingLot()
        self._other = self
        self._is_locked = False

    def second_queue(self) -> TimeSlice:
        """Return another entrance to this lock. The two queues take turns, however long each of them is."""
        second = self._other = TimeSlice(self._on_acquire)
        second._other = self
        return second

    def locked(self) -> bool:
        """Return whether a time slice is in progress."""
        return self._is_locked

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._is_locked:
            await self._queue.park()  # the previous holder passes the lock on
        else:
            self._is_locked = self._other._is_locked = True
            await trio.lowlevel.cancel_shielded_checkpoint()
        self._on_acquire()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_: object) -> None:
        if queue := self._other._queue or self._queue:
            queue.unpark()
        else:
            self._is_locked = self._other._is_locked = False
