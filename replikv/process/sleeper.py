"""A task's wait for one result, which is cheaper than an event or a channel."""

import math
from collections.abc import Callable

import outcome
import trio

__all__ = ["Sleeper"]


class Sleeper[T]:
    """The current task's wait for one result."""

    __slots__ = ("deadline", "task")

    def __init__(self, deadline: float = math.inf) -> None:
        self.deadline = deadline  # enforced by the owner, which wakes the task with an error
        # None once the task has been woken or cancelled.
        self.task: trio.lowlevel.Task | None = trio.lowlevel.current_task()

    async def sleep(self, on_cancel: Callable[[], object] = lambda: None) -> T:
        """Wait for :meth:`wake`, then return or raise its result. Once woken, the task ignores cancellation."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self.task = None
            on_cancel()
            return trio.lowlevel.Abort.SUCCEEDED

        value: T = await trio.lowlevel.wait_task_rescheduled(abort)
        return value

    def wake(self, result: outcome.Outcome[T]) -> None:
        """Wake the task with a result, unless it has already been woken or cancelled.

        An outcome can be unwrapped only once, so each sleeper needs its own.
        """
        if (task := self.task) is not None:
            self.task = None
            trio.lowlevel.reschedule(task, result)
