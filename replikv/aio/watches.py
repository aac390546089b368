"""Watches for asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, cast

from replikv.aio.calls import Caller
from replikv.bridge.blocks import Block
from replikv.bridge.changes import Changes, Inbox, next_changes
from replikv.errors import ReplikvError, SchemaError
from replikv.process.forks import ProcessLocal

__all__ = ["Watch"]

C_co = TypeVar("C_co", covariant=True)


class Watch(ProcessLocal, Generic[C_co]):
    """An async iterator of changes, made by ``store.watch(...)``.

    ::

        async with store.watch("flags/") as changes:
            async for change in changes:
                ...

    Without ``async with``, it begins with the first step of the iteration, and ends when nothing refers to it any more.
    A cancelled step loses no change. Several tasks may iterate over one watch: each change goes to one of them.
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
        "_watch",
    )

    def __init__(
        self,
        caller: Caller,
        manager: Callable[[], AbstractAsyncContextManager[Changes]],
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> None:
        self._caller = caller
        self._manager = manager
        self._on_error = on_error
        self._changes = Inbox()
        self._block: Block | None = None
        # Leaves the block. Not ``__del__``, which would run after each use, and swallow exceptions of signal handlers.
        self._finalize: Callable[[], object] = lambda: None
        self._watch: Changes | None = None
        self._opening = asyncio.Lock()

    async def __aenter__(self) -> Self:
        self._caller.check()  # before the lock: in a forked child it may be held for ever
        async with self._opening:
            if self._watch is None:
                self._finalize()  # of an attempt that was cancelled
                self._block = Block(self._caller.peer_loop, self._manager, lambda: None)
                self._finalize = finalizer = weakref.finalize(self, self._block.leave)
                finalizer.atexit = False  # the loop ends it then, without an error in a daemon thread that waits
                self._watch = await self._caller.call(self._block.enter)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block = self._block
        self._finalize()
        self._changes.items.clear()
        if block is not None and not block.peer_loop.ended:
            with contextlib.suppress(ReplikvError):  # it ends all the same
                await self._caller.call(block.wait_ended, stall_timeout_s=0.0)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> C_co:
        if self._watch is None or self._caller.peer_loop.forked:
            await self.__aenter__()
        while True:
            if not self._changes.items:
                cast("Block", self._block).peer_loop.check_running()  # a later start has another loop
            change = await self._caller.next(self._changes, next_changes, self._watch)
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
        watch = cast("Any", self._watch)
        self._caller.peer_loop.call_sync(watch.request_progress, self._caller.settings.request_timeout_s)
