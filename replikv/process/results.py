"""Captured call results that can be passed to another task or thread."""

import math
from collections.abc import Callable
from typing import NoReturn

import trio

__all__ = ["Raised", "Result", "Returned", "Sleeper", "capture"]


class Returned[T]:
    """The result of a call that returned a value."""

    __slots__ = ("value",)

    def __init__(self, value: T) -> None:
        self.value = value

    def unwrap(self) -> T:
        """Return the value."""
        return self.value


class Raised:
    """The result of a call that raised an exception."""

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def unwrap(self) -> NoReturn:
        """Raise the exception. This can be called only once."""
        try:
            raise self.error
        finally:
            del self.error  # break the reference cycle through the traceback


type Result[T] = Returned[T] | Raised


def capture[T](function: Callable[..., T], *args: object) -> Result[T]:
    """Call a function and capture its return value or any exception that it raises."""
    try:
        return Returned(function(*args))
    except BaseException as exc:
        return Raised(exc.with_traceback(exc.__traceback__ and exc.__traceback__.tb_next))


class Sleeper[T]:
    """The current task's wait for one result.

    The result is stored here because ``trio.lowlevel.reschedule`` can deliver only objects of the ``outcome`` package,
    which is not a direct dependency of replikv.
    """

    __slots__ = ("_result", "deadline", "task")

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

        await trio.lowlevel.wait_task_rescheduled(abort)
        return self._result.unwrap()

    def wake(self, result: Result[T]) -> None:
        """Wake the task with a result, unless it has already been woken or cancelled."""
        if (task := self.task) is not None:
            self.task, self._result = None, result
            trio.lowlevel.reschedule(task)
