"""Reads the main thread's stack, from any thread."""

import functools
import gc
import itertools
import operator
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import cast

__all__ = ["MainStack", "current_frames", "outermost_self"]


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


def _main_frames() -> Iterator[FrameType]:
    """Yield the frames of the main thread, innermost first."""
    frame = current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield frame
        frame = _call_without_gc(getattr, frame, "f_back")


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, keyed by the thread's identifier.

    Outside this module, only read the ``f_code``, ``f_globals`` and ``f_lineno`` of these frames.
    """
    read: Callable[[], dict[int, FrameType]] = getattr(sys, "_current_frames", dict)
    # Before Python 3.11.9, a garbage collection inside sys._current_frames can deadlock (CPython issue 106883).
    return _call_without_gc(read) if sys.version_info < (3, 11, 9) else read()


def _call_without_gc[T](function: Callable[..., T], *args: object) -> T:
    """Call a built-in function that accesses another thread's frame.

    On Python 3.11, any allocation can start a garbage collection, whose finalizers let other threads run. If one of
    them returns from the frame in question, ``f_back`` and ``f_locals`` go on to use freed memory.
    """
    if sys.version_info >= (3, 12):
        return function(*args)
    results: list[object] = []
    calls: list[Callable[[], object]] = [gc.isenabled, gc.disable, functools.partial(function, *args)]
    restore = itertools.compress([gc.enable], results)  # evaluated last: enables the collector if it was enabled
    # The loop and every call run in C, so no other thread can fork or toggle the collector in between.
    results.extend(map(operator.call, itertools.chain(calls, restore)))
    # The result can refer to this frame. Left in a local, it would form a cycle that keeps every thread's locals alive.
    return cast("T", results.pop(2))
