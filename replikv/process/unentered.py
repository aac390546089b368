"""Reports context managers that are mistaken for the action that they perform, as in ``if lock.acquire_nowait():``.

Only calls that read like a question are checked. Correct programs keep other context managers without entering them,
and test them for truth, as in ``with guard or nullcontext():``.
"""

import functools
import warnings
import weakref
from collections.abc import Callable
from typing import Any, cast

__all__ = ["MustEnter", "must_enter_if_tested", "must_enter_untested"]


class MustEnter:
    """A mixin that lets this module's decorators check a context manager without wrapping it.

    It does not use ``__del__``, which would also run after correct use, and swallow exceptions from signal handlers.
    """

    _origin = ""  # the checked method that returned this object, until the object is entered
    _may_test = True
    _warning: weakref.finalize[Any, Any] | None = None

    def _warn_if_discarded(self) -> None:
        message = f"{self._origin}() had no effect, because its result was never entered; use 'with' or 'async with'"
        self._warning = self._warning or weakref.finalize(self, warnings.warn, message, RuntimeWarning, stacklevel=2)
        self._warning.atexit = False  # the program may have been interrupted before its ``with`` statement

    def _mark_used(self) -> None:
        self._origin = ""
        if self._warning is not None:
            self._warning.detach()

    def __bool__(self) -> bool:
        if not self._origin:
            return True
        if self._may_test:
            self._warn_if_discarded()
            return True
        if self._warning is not None:
            self._warning.detach()
        raise TypeError(
            f"{self._origin}() returns a context manager, which does nothing until it is entered, so it is neither true"
            " nor false; use 'with' or 'async with', and catch the exception that reports a failure"
        )


class _AsyncContextManager(MustEnter):
    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __call__(self, function: Callable[..., object]) -> Any:
        """Decorate a function, as the context managers of ``contextlib`` can."""
        self._mark_used()
        return self._manager(function)

    def __aenter__(self) -> Any:
        self._mark_used()
        return self._manager.__aenter__()

    def __aexit__(self, *details: object) -> Any:
        return self._manager.__aexit__(*details)


def must_enter_untested[**P, M](function: Callable[P, M]) -> Callable[P, M]:
    """Decorator for a ``*_nowait`` method: its result raises TypeError if tested for truth, and warns if discarded."""
    return _checked(function, must_enter_untested)


def must_enter_if_tested[**P, M](function: Callable[P, M]) -> Callable[P, M]:
    """Decorator that makes a method's result warn if it is tested for truth and then discarded unentered."""
    return _checked(function, must_enter_if_tested)


def _checked[**P, M](function: Callable[P, M], decorator: object) -> Callable[P, M]:
    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> M:
        result: object = function(*args, **kwargs)
        manager = result if isinstance(result, MustEnter) else _AsyncContextManager(result)
        manager._origin, manager._may_test = function.__name__, decorator is must_enter_if_tested
        if not manager._may_test:
            manager._warn_if_discarded()
        return cast("M", manager)

    vars(call)["checked_by"] = decorator  # tools/generate_apis.py applies it to the other APIs too
    return call
