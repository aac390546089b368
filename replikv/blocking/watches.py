"""Watches for threads."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, cast

from replikv.blocking.calls import Caller
from replikv.bridge.blocks import Block
from replikv.bridge.changes import Changes, Inbox, next_changes
from replikv.errors import ReplikvError, SchemaError
from replikv.process.forks import ProcessLocal

__all__ = ["Watch"]

C_co = TypeVar("C_co", covariant=True)


class Watch(ProcessLocal, Generic[C_co]):
    """An iterator of changes, made by ``store.watch(...)``.

    ::

        for change in store.watch("flags/"):
            ...

    It begins with the first step of the iteration, and ends when nothing refers to it any more. As a ``with`` block, it
    begins and ends with the block. Several threads may iterate over one watch: each change goes to one of them.

    With a ``timeout_s``, a step raises TimeoutError if there is no change in that time. The iteration can continue.
    """

    __slots__ = (
        "__weakref__",
        "_block",
        "_caller",
        "_changes",
        "_finalize",
        "_manager",
        "_on_error",
        "_opening",
        "_timeout_s",
        "_watch",
    )

    def __init__(
        self,
        caller: Caller,
        timeout_s: float | None,
        manager: Callable[[], AbstractAsyncContextManager[Changes]],
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> None:
        self._block: Block | None = None
        # Leaves the block. Not ``__del__``, which would run after each use, and swallow exceptions of signal handlers.
        self._finalize: Callable[[], object] = lambda: None
        self._caller = caller
        self._timeout_s = timeout_s
        caller.check()
        self._manager = manager
        self._on_error = on_error
        self._changes = Inbox()
        self._watch: Changes | None = None
        self._opening = threading.Lock()

    def __enter__(self) -> Self:
        self._caller.check()  # before the lock: in a forked child it may be held for ever
        with self._opening:
            if self._watch is None:
                self._finalize()  # of an attempt that was interrupted
                self._block = Block(self._caller.peer_loop, self._manager, lambda: None)
                self._finalize = finalizer = weakref.finalize(self, self._block.leave)
                finalizer.atexit = False  # the loop ends it then, without an error in a daemon thread that waits
                self._watch = self._caller.call(self._timeout_s, self._block.enter)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block = self._block
        self._finalize()
        if block is not None and not block.peer_loop.ended and not block.peer_loop.exiting:
            with contextlib.suppress(ReplikvError):  # it ends all the same
                self._caller.call(None, block.wait_ended, stall_timeout_s=0.0)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> C_co:
        if self._watch is None or self._caller.peer_loop.forked:
            self.__enter__()
        while True:
            if not self._changes.items:
                cast("Block", self._block).peer_loop.check_running()  # a later start has another loop
            change = self._caller.next(self._timeout_s, self._changes, next_changes, self._watch)
            if not isinstance(change, SchemaError):
                return cast("C_co", change)
            if self._on_error is None:
                raise change
            self._on_error(change)

    def request_progress(self) -> None:
        """Request a mark: a change of kind "progress" with the newest revision of this replica.

        See :meth:`replikv.Watch.request_progress`.
        """
        self._caller.check()
        self.__enter__()
        self._caller.peer_loop.call_sync(
            cast("Any", self._watch).request_progress, self._caller.settings.request_timeout_s
        )
