"""A reusable event for a single waiter."""

from __future__ import annotations

import trio

__all__ = ["Wakeup"]


class Wakeup:
    """Wakes the one task that waits for it, as an event that can be used again."""

    __slots__ = ("_is_set", "_task")

    def __init__(self) -> None:
        self._is_set = False
        self._task: trio.lowlevel.Task | None = None

    @property
    def awaited(self) -> bool:
        """Whether the task waits: it is neither scheduled nor cancelled."""
        return self._task is not None

    def set(self) -> None:
        """Wake the task, or let its next ``wait`` return at once."""
        self._is_set = True
        if (task := self._task) is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    def clear(self) -> None:
        """Forget the calls of ``set``."""
        self._is_set = False

    async def wait(self) -> None:
        """Return when ``set`` was called after the last ``clear``."""
        if self._is_set:
            await trio.lowlevel.checkpoint()
            return
        self._task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
