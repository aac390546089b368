"""Reads the main thread's stack, from any thread."""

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
    """Return the innermost frame of each thread, keyed by the thread's identifier.

    Outside this module, only read the ``f_code``, ``f_globals`` and ``f_lineno`` of these frames.
    """
    read: Callable[[], dict[int, FrameType]] = getattr(sys, "_current_frames", dict)
    return read()
