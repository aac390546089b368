"""Identifies the asyncio task or thread that makes a call, or on whose behalf a trio task runs."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from types import MethodType
from typing import Final, Protocol

import trio

__all__ = [
    "check_may_wait",
    "current_user",
    "holder_and_enclosing",
    "is_repeatable",
    "may_wait",
    "repeatable",
    "running_loop",
    "without_waiting",
]


class User(Protocol):
    """One use of a recipe by an asyncio or threaded application: either a ``with`` block or a single call."""

    kind: str
    """Either "thread" or "task"."""
    has_begun: bool
    """Whether the body of the block has started. A caller can give up after the trio task has entered the block."""

    @property
    def enclosing(self) -> Sequence[object]:
        """The :class:`User` objects of the ``with`` blocks that enclose this block or call."""
        ...


current_user: Final[ContextVar[User | None]] = ContextVar("current_user", default=None)
"""The asyncio or threaded caller on whose behalf this trio task runs, or None if the application uses trio directly."""

_not_waiting: Final[set[trio.lowlevel.Task]] = set()
"""The tasks that serve a call with ``timeout_s=0``. A context variable would leak into the tasks that they start."""

_repeatable: Final[set[object]] = set()


def repeatable[F: Callable[..., object]](method: F) -> F:
    """Mark a method as always safe to retry, so that a caller that gives up on a stalled peer gets UnavailableError."""
    _repeatable.add(method)
    return method


def is_repeatable(candidate: object) -> bool:
    """Return whether an object is a bound method that is marked as :func:`repeatable`."""
    return type(candidate) is MethodType and candidate.__func__ in _repeatable


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the asyncio loop that is running in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def holder_and_enclosing() -> tuple[object, Sequence[object]]:
    """Return an object that identifies the caller, and those that identify the ``with`` blocks around it."""
    if (user := current_user.get()) is not None:
        return user, user.enclosing
    task = trio.lowlevel.current_task()
    return task, [task]


@contextlib.contextmanager
def without_waiting() -> Iterator[None]:
    """Let this task wait for the cluster to respond, but not for a lock, an item or a change."""
    task = trio.lowlevel.current_task()
    _not_waiting.add(task)
    try:
        yield
    finally:
        _not_waiting.discard(task)


def may_wait() -> bool:
    """Return False inside :func:`without_waiting`."""
    return not _not_waiting or trio.lowlevel.current_task() not in _not_waiting


def check_may_wait() -> None:
    """Raise TimeoutError inside :func:`without_waiting`. Call this before waiting for someone else to act."""
    if _not_waiting and not may_wait():
        raise TimeoutError("timed out after 0 s: the call would have to wait")
