"""Captured call results that can be passed to another task or thread.

``trio.lowlevel.reschedule`` accepts these objects and calls ``unwrap`` in the task that it wakes. Trio's own
equivalents are in the ``outcome`` package, which is not a direct dependency of replikv.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeAlias, TypeVar

import trio

__all__ = ["Raised", "Result", "Returned", "capture", "resume"]

T = TypeVar("T")


class Returned(Generic[T]):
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


Result: TypeAlias = Returned[T] | Raised


def capture(function: Callable[..., T], *args: object) -> Result[T]:
    """Call a function and capture its return value or any exception that it raises."""
    try:
        return Returned(function(*args))
    except BaseException as exc:
        return Raised(exc.with_traceback(exc.__traceback__ and exc.__traceback__.tb_next))


def resume(task: trio.lowlevel.Task, result: Result[Any]) -> None:
    """Wake a task that is blocked in ``trio.lowlevel.wait_task_rescheduled``, and deliver this result to it."""
    trio.lowlevel.reschedule(task, result)  # type: ignore[arg-type]
