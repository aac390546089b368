"""Reports context managers that are mistaken for the action that they perform, as in ``if lock.acquire_nowait():``."""

from __future__ import annotations

import functools
import sys
import warnings
import weakref
from collections.abc import Callable
from typing import Any, ParamSpec, Self, TypeVar, cast

__all__ = ["MustEnter", "WarnsIfUnused", "discardable", "must_enter"]

P = ParamSpec("P")
M = TypeVar("M")


class WarnsIfUnused:
    """A mixin for a context manager that warns if it is discarded unused, like a coroutine that is never awaited.

    It does not use ``__del__``, which would also run after correct use, and swallow exceptions from signal handlers.
    """

    _origin = "this call"
    _warning: weakref.finalize[Any, Any] | None = None

    def _expect_use(self, origin: str, *, at_exit: bool = True) -> Self:
        """Arm the warning. ``origin`` is the name of the method that returns this object to the application."""
        self._origin = f"{origin}()"
        message = f"{origin}() had no effect, because its result was never entered; use 'with' or 'async with'"
        self._warning = weakref.finalize(self, _warn, message)
        self._warning.atexit = at_exit
        return self

    def _mark_used(self) -> None:
        if self._warning is not None:
            self._warning.detach()
            self._warning = None


def _warn(message: str) -> None:
    # Ctrl-C can end the program between the call and its ``with`` statement, which is not a mistake.
    if not isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
        warnings.warn(message, RuntimeWarning, stacklevel=3)


class MustEnter(WarnsIfUnused):
    """A context manager that has no truth value until it is entered, because it has not attempted anything yet."""

    def __bool__(self) -> bool:
        if self._warning is None:
            return True
        self._warning.detach()
        raise TypeError(
            f"{self._origin} returns a context manager, which does nothing until it is entered, so it is neither true"
            " nor false; use 'with' or 'async with', and catch the exception that reports a failure"
        )


class _Guarded(MustEnter):
    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __call__(self, function: Callable[..., object]) -> Any:
        """Decorate a function, as the context managers of ``contextlib`` can."""
        self._mark_used()
        return self._manager(function)


class _ContextManager(_Guarded):
    def __enter__(self) -> Any:
        self._mark_used()
        return self._manager.__enter__()

    def __exit__(self, *details: object) -> Any:
        return self._manager.__exit__(*details)


class _AsyncContextManager(_Guarded):
    def __aenter__(self) -> Any:
        self._mark_used()
        return self._manager.__aenter__()

    def __aexit__(self, *details: object) -> Any:
        return self._manager.__aexit__(*details)


def must_enter(function: Callable[P, M]) -> Callable[P, M]:
    """Decorator that makes the context manager returned by a function a :class:`MustEnter`."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> M:
        manager: object = function(*args, **kwargs)
        if not isinstance(manager, MustEnter):
            manager = _AsyncContextManager(manager) if hasattr(manager, "__aenter__") else _ContextManager(manager)
        manager._mark_used()  # it may come from another decorated function
        return cast("M", manager._expect_use(function.__name__))

    return call


def discardable(manager: M) -> M:
    """Undo :func:`must_enter` for a context manager that an iterator yields, because a loop may stop at any item."""
    if isinstance(manager, MustEnter):
        manager._mark_used()
    return manager
