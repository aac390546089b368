"""The result of a call, kept for another task or thread.

``trio.lowlevel.reschedule`` takes these: it calls ``unwrap`` in the task that it wakes. Trio's own classes for that are
in the package ``outcome``, which is not among the dependencies of replikv.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeAlias, TypeVar

import trio

__all__ = ["Raised", "Result", "Returned", "capture", "resume"]

T = TypeVar("T")


class Returned(Generic[T]):
    """The call has returned a value."""

    __slots__ = ("value",)

    def __init__(self, value: T) -> None:
        self.value = value

    def unwrap(self) -> T:
        """The value."""
        return self.value


class Raised:
    """The call has raised an exception."""

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def unwrap(self) -> NoReturn:
        """Raise the exception. Only once."""
        try:
            raise self.error
        finally:
            del self.error  # its traceback refers to this object


Result: TypeAlias = Returned[T] | Raised


def capture(function: Callable[..., T], *args: object) -> Result[T]:
    """Call a function, and return its result, whatever it raises."""
    try:
        return Returned(function(*args))
    except BaseException as exc:
        return Raised(exc.with_traceback(exc.__traceback__ and exc.__traceback__.tb_next))


def resume(task: trio.lowlevel.Task, result: Result[Any]) -> None:
    """Wake a task that is in ``trio.lowlevel.wait_task_rescheduled``, which then has this result."""
    trio.lowlevel.reschedule(task, result)  # type: ignore[arg-type]
