"""Distinguishes between ``with`` statements that use the same object concurrently.

Python does not tell ``__exit__`` which ``__enter__`` it belongs to. The current thread or task is not a reliable clue:
a thread pool can enter a generator's ``with`` block in one thread, exit it in another, and reuse the first thread for a
different block in between. However, a ``with`` statement calls both methods from the same frame, and an ``ExitStack``
calls both from methods of the same object.
"""

import contextlib
import inspect
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Final

from replikv.process.loop_thread import asyncio_task

__all__ = ["BlockEntry", "OpenBlocks"]


PROTOCOL: Final = frozenset({"__enter__", "__exit__", "__aenter__", "__aexit__"})

_entries: Final[ContextVar[tuple[BlockEntry, ...]]] = ContextVar("entries", default=())


class BlockEntry:
    """A record of entering a ``with`` block or calling a recipe's method.

    Recipes use these records to detect self-deadlock, such as acquiring a lock inside a ``with`` block that already
    holds that lock.
    """

    __slots__ = ("_frame", "_pid", "_runner", "enclosing", "has_begun", "kind")

    def __init__(self, kind: str) -> None:
        self.kind = kind
        """The application's unit of concurrency: "thread" or "task"."""
        self.has_begun = False
        self._pid = os.getpid()  # a child that is forked inside a block does not hold what the block holds
        stack = list(_stack(sys._getframe(1)))
        # The frame that contains the body, or None once the body has exited.
        self._frame = next((frame for frame in stack if not _enters_for_caller(frame)), None)
        # The current task, ``concurrent.futures`` job or thread. Other thread pools need no special case, because they
        # give each job its own context variables.
        jobs = (frame for frame in stack if frame.f_globals.get("__name__") == "concurrent.futures.thread")
        self._runner: object = asyncio_task() or next(jobs, threading.current_thread())
        self.enclosing = tuple(entry for entry in _entries.get() if entry._encloses(self, stack))
        """The records of the enclosing ``with`` blocks and calls, which were entered by the same thread or task."""

    def _encloses(self, other: BlockEntry, stack: list[FrameType]) -> bool:
        frame = self._frame
        if frame is None or self._runner is not other._runner or self._pid != other._pid:
            return False
        if frame in stack or not _is_generator(frame):
            return True
        # The frame is a suspended generator. asyncio may be about to close it, and if the other frame is a generator
        # too, the two may be resumed in different threads.
        return self.kind == "thread" and other._frame is not None and not _is_generator(other._frame)

    def begin(self) -> None:
        """Record that the body has started."""
        self.has_begun = True
        _entries.set((*self.enclosing, self))

    def end(self) -> None:
        """Record that the body has exited. Thread-safe."""
        self._frame = self._runner = None


class OpenBlocks[T]:
    """The ``with`` blocks that were entered through one object and have not exited yet. Thread-safe.

    If :meth:`find` cannot tell which block is exiting and has to pick one arbitrarily, it calls ``guessed`` with the
    chosen block, whose body may in fact still be running.
    """

    def __init__(self, guessed: Callable[[T], None] = lambda _: None) -> None:
        self._guessed = guessed
        # Maps each block to its ``with`` statement, and the thread or task and the pid that entered it. Oldest first.
        self._blocks: dict[T, tuple[object, object, int]] = {}
        # Maps each exiting block to the frame of the ``__exit__`` call that claimed it.
        self._leaving: dict[T, FrameType] = {}

    def __iter__(self) -> Iterator[T]:
        return iter(self._blocks.copy())

    def add(self, block: T, runner: object) -> None:
        """Register a block. Call this from ``__enter__``, passing the current thread or task."""
        self._blocks[block] = _statement(sys._getframe(1)), runner, os.getpid()

    def find(self, runner: object) -> T | None:
        """Claim and return the block that the calling ``__exit__`` belongs to.

        Prefer the newest block entered by the same statement, then the newest entered by ``runner``, and fall back to
        the oldest block. No other ``__exit__`` call can claim the same block, but the same call may repeat the lookup
        after a signal handler has raised an exception.
        """
        method = sys._getframe(1)
        statement = _statement(method)
        blocks, pid = self._blocks.copy(), os.getpid()
        matches = {block: (by is statement, where is runner) for block, (by, where, _) in blocks.items()}
        # In a forked child, the blocks of the parent's other threads never exit.
        matches = {block: match for block, match in matches.items() if any(match) or blocks[block][2] == pid} or matches
        likely = [block for block in sorted(matches, key=matches.__getitem__)[::-1] if any(matches[block])]
        for block in (*likely, *matches):
            if self._leaving.setdefault(block, method) is method:
                if block in self._blocks:
                    if len(matches) > 1 and block not in likely:
                        self._guessed(block)
                    return block
                del self._leaving[block]  # the block exited in the meantime
        return None

    def remove(self, block: T | None) -> None:
        """Unregister a block that has exited."""
        if block is not None:
            self._blocks.pop(block, None)
            self._leaving.pop(block, None)


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_manager(frame: FrameType) -> bool:
    """Return whether the frame belongs to a method of another context manager."""
    return frame.f_code.co_name in PROTOCOL or frame.f_globals is vars(contextlib)


def _enters_for_caller(frame: FrameType) -> bool:
    """Return whether the frame belongs to a context manager that wraps another one.

    If so, the body of the ``with`` statement is further up the call stack.
    """
    return _is_manager(frame) or (_is_generator(frame) and frame.f_back is not None and _is_manager(frame.f_back))


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def _statement(method: FrameType) -> object:
    """Return an object that identifies the ``with`` statement behind an ``__enter__`` or ``__exit__`` call.

    This is the calling frame or, if the call came from another context manager, that context manager.
    """
    caller = method.f_back
    return caller.f_locals.get("self", caller) if caller is not None and _is_manager(caller) else caller
