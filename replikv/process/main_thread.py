"""Reads the main thread's stack, from any thread."""

from __future__ import annotations

import functools
import gc
import itertools
import operator
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import TypeVar, cast

__all__ = ["MainStack", "current_frames", "outermost_self"]

T = TypeVar("T")


class MainStack:
    """The functions that the main thread is executing at this moment."""

    def __init__(self) -> None:
        self._calls = {f"{_module(frame)}:{frame.f_code.co_name}" for frame in _main_frames()}

    def runs(self, *prefixes: str) -> bool:
        """Return whether the name of any function, written as ``module:function``, starts with one of the prefixes."""
        return any(call.startswith(prefixes) for call in self._calls)

    @property
    def is_importing(self) -> bool:
        """Whether the main thread is executing an import."""
        return self.runs("importlib._bootstrap:")


def outermost_self(module: str) -> object:
    """Return the ``self`` argument of the main thread's outermost call in this module, or None."""
    frames = [frame for frame in _main_frames() if _module(frame) == module]
    return _call_without_gc(getattr, frames[-1], "f_locals").get("self") if frames else None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _main_frames() -> list[FrameType]:
    """Return the frames of the main thread, innermost first."""
    if (innermost := current_frames().get(threading.main_thread().ident or 0)) is None:
        return []
    frames = [innermost]
    callers = itertools.takewhile(bool, map(operator.attrgetter("f_back"), frames))  # sees each frame that is appended
    _call_without_gc(frames.extend, callers)
    return frames


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, keyed by the thread's identifier.

    Outside this module, only read the ``f_code``, ``f_globals`` and ``f_lineno`` of these frames.
    """
    return _call_without_gc(getattr(sys, "_current_frames", dict))


def _call_without_gc(function: Callable[..., T], *args: object) -> T:
    """Call a built-in function that accesses another thread's frames. It must not run any Python code.

    On Python 3.11, any allocation can start a garbage collection, whose finalizers let other threads run. If one of
    them returns from the frame in question, ``sys._current_frames``, ``f_back`` and ``f_locals`` use freed memory.
    Before 3.11.9, the first of these can also deadlock (CPython issue 106883).
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return function(*args)
    calls: list[Callable[[], object]] = [gc.disable, functools.partial(function, *args), gc.enable]
    # The loop and every call run in C, so no other thread can fork while the collector is disabled.
    _, result, _ = map(operator.call, calls)
    return cast("T", result)
