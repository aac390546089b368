"""Tells apart the ``with`` statements that use one object at the same time.

``__exit__`` is not told which ``__enter__`` it belongs to. The thread or task does not show that: a pool enters a
generator's block in one thread, leaves it in another, and uses the first thread for another block meanwhile. But a
``with`` statement calls both methods from the same frame, and an ``ExitStack`` from methods of the same object.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Final, Generic, TypeVar

from replikv.process.loop_thread import asyncio_task

__all__ = ["BlockEntry", "OpenBlocks"]

T = TypeVar("T")

PROTOCOL: Final = frozenset({"__enter__", "__exit__", "__aenter__", "__aexit__"})

_entries: Final[ContextVar[tuple[BlockEntry, ...]]] = ContextVar("entries", default=())


class BlockEntry:
    """One entry into a block or a call of a recipe. Recipes refuse an entry that would wait for one around it."""

    __slots__ = ("_frame", "_runner", "enclosing", "kind")

    def __init__(self, kind: str) -> None:
        self.kind = kind
        """What the application runs in: "thread" or "task"."""
        stack = list(_stack(sys._getframe(1)))
        # The frame that has the body; None after its end.
        self._frame = next((frame for frame in stack if not _enters_for_caller(frame)), None)
        # The task, or the job of an executor, or the thread. Other pools give each job a context of its own.
        jobs = (frame for frame in stack if frame.f_globals.get("__name__") == "concurrent.futures.thread")
        self._runner: object = asyncio_task() or next(jobs, threading.current_thread())
        self.enclosing = tuple(entry for entry in _entries.get() if entry._encloses(self, stack))
        """The entries that cannot end before this one."""

    def _encloses(self, other: BlockEntry, stack: list[FrameType]) -> bool:
        frame = self._frame
        if frame is None or self._runner is not other._runner:
            return False
        if frame in stack or not _is_generator(frame):
            return True
        # A suspended generator. Asyncio may be about to close it, and several generators may be resumed elsewhere.
        return self.kind == "thread" and other._frame is not None and not _is_generator(other._frame)

    def begin(self) -> None:
        """The body begins."""
        _entries.set((*self.enclosing, self))

    def end(self) -> None:
        """The body has ended. From any thread."""
        self._frame = self._runner = None


class OpenBlocks(Generic[T]):
    """The blocks that were entered through one object, and are not left yet. For any thread.

    ``guessed`` is called with a block that was chosen among several without a clue: its own body may still run.
    """

    def __init__(self, guessed: Callable[[T], None] = lambda _: None) -> None:
        self._guessed = guessed
        # Block -> the statement and the thread or task that have entered it; the oldest first.
        self._blocks: dict[T, tuple[object, object]] = {}
        # Block -> the call of ``__exit__`` that ends it.
        self._leaving: dict[T, FrameType] = {}

    def __iter__(self) -> Iterator[T]:
        return iter(self._blocks.copy())

    def add(self, block: T, runner: object) -> None:
        """Call this in ``__enter__``, with the present thread or task."""
        self._blocks[block] = _statement(sys._getframe(1)), runner

    def find(self, runner: object) -> T | None:
        """Call this in ``__exit__``: the newest block of this statement, else of this runner, else the oldest one.

        No other exit gets it. This one may ask again, after an exception of a signal handler.
        """
        method = sys._getframe(1)
        statement = _statement(method)
        matches = {block: (by is statement, where is runner) for block, (by, where) in self._blocks.copy().items()}
        likely = [block for block in sorted(matches, key=matches.__getitem__)[::-1] if any(matches[block])]
        for block in (*likely, *matches):
            if self._leaving.setdefault(block, method) is method:
                if block in self._blocks:
                    if len(matches) > 1 and block not in likely:
                        self._guessed(block)
                    return block
                del self._leaving[block]  # it has ended meanwhile
        return None

    def remove(self, block: T | None) -> None:
        """The block has ended."""
        if block is not None:
            self._blocks.pop(block, None)
            self._leaving.pop(block, None)


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_manager(frame: FrameType) -> bool:
    """Whether this is a method of another context manager."""
    return frame.f_code.co_name in PROTOCOL or frame.f_globals is vars(contextlib)


def _enters_for_caller(frame: FrameType) -> bool:
    """Whether the body of the block is in a caller of this frame."""
    return _is_manager(frame) or (_is_generator(frame) and frame.f_back is not None and _is_manager(frame.f_back))


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def _statement(method: FrameType) -> object:
    """What has called ``__enter__`` or ``__exit__``: a frame, or another context manager."""
    caller = method.f_back
    return caller.f_locals.get("self", caller) if caller is not None and _is_manager(caller) else caller
