"""A reusable event for a single waiter."""

import trio

__all__ = ["Wakeup"]


class Wakeup:
    """Like ``trio.Event``, but it can be cleared and supports only one waiting task."""

    __slots__ = ("_is_set", "_task")

    def __init__(self) -> None:
        self._is_set = False
        self._task: trio.lowlevel.Task | None = None

    @property
    def awaited(self) -> bool:
        """Whether a task is parked in :meth:`wait`, and has been neither woken nor cancelled."""
        return self._task is not None

    def set(self) -> None:
        """Wake the waiting task, or make the next :meth:`wait` return immediately."""
        self._is_set = True
        if (task := self._task) is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    def clear(self) -> None:
        """Reset the event, so that the next :meth:`wait` blocks."""
        self._is_set = False

    async def wait(self) -> None:
        """Wait until the event is set."""
        if self._is_set:
            await trio.lowlevel.checkpoint()
            return
        self._task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
