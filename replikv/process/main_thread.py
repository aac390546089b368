"""Reads the main thread's stack, from any thread."""

from __future__ import annotations

import gc
import operator
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType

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
    return frames[-1].f_locals.get("self") if frames else None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _main_frames() -> Iterator[FrameType]:
    """Yield the frames of the main thread, innermost first."""
    frame = current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield frame
        frame = frame.f_back


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, keyed by the thread's identifier."""
    # Before Python 3.11.9, a garbage collection inside sys._current_frames can deadlock (CPython issue 106883).
    calls: list[Callable[[], dict[int, FrameType] | None]] = [getattr(sys, "_current_frames", dict)]
    if sys.version_info < (3, 11, 9) and gc.isenabled():
        calls = [gc.disable, *calls, gc.enable]
    # The loop and every call run in C, so no other thread can fork while the collector is disabled.
    return next(filter(None, list(map(operator.call, calls))), {})
