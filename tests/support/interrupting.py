"""Runs a function where a signal handler or a finalizer could run."""

import contextlib
import gc
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


@contextlib.contextmanager
def at_each_line(modules: tuple[str, ...], interrupt: Callable[[], object]) -> Iterator[None]:
    """Call a function before each line of these modules. Its exception appears there, as that of a signal handler."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            interrupt()
        return trace if frame.f_globals.get("__name__", "").startswith(modules) else None

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(former)


@contextlib.contextmanager
def at_each_collection(interrupt: Callable[[], object]) -> Iterator[None]:
    """Collect garbage as often as Python can, and call a function each time, as a finalizer would."""
    kept: list[object] = []

    def collected(phase: str, _: object) -> None:
        if phase == "stop":
            interrupt()
            # Python reuses freed tuples without a collection, so none are left for it.
            kept.extend([((n,), (n, n)) for n in range(20 if kept else 3000)])

    former = gc.get_threshold()
    gc.callbacks.append(collected)
    gc.set_threshold(1, 10**6, 10**6)
    try:
        yield
    finally:
        gc.set_threshold(*former)
        gc.callbacks.remove(collected)
