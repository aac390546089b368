"""Watches for the asyncio API."""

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
    """An async iterator of changes, returned by ``store.watch(...)``.

    ::

        async with store.watch("flags/") as changes:
            async for change in changes:
                ...

    Without ``async with``, the watch opens on the first iteration and closes when it is garbage collected. Several
    tasks may iterate over the same watch, and each change is delivered to exactly one of them. Cancelling a task that
    is waiting for a change never loses that change.

    Iteration only stops with an error: LaggedError if the watch's buffer overflowed, CompactedError if the changes it
    needs are no longer in the history, or ClusterClosedError. On a typed map, a value that does not match the class
    raises SchemaError unless ``on_error`` was given. Do not use the watch after its ``async with`` block has exited.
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
        # The finalizer that closes the watch. ``__del__`` is not used, because it would run even for a watch that is
        # already closed, and would swallow exceptions raised by signal handlers.
        self._finalize: Callable[[], object] = lambda: None
        self._watch: Changes | None = None
        self._opening = asyncio.Lock()

    async def __aenter__(self) -> Self:
        self._caller.check()  # check before locking, because in a forked child the lock may be held forever
        async with self._opening:
            if self._watch is None:
                self._finalize()  # clean up after a cancelled attempt
                self._block = Block(self._caller.peer_loop, self._manager, lambda: None)
                self._finalize = finalizer = weakref.finalize(self, self._block.leave)
                # At program exit, leave it to the peer loop to close the watch, which avoids raising an exception in a
                # daemon thread that is still waiting for changes.
                finalizer.atexit = False
                self._watch = await self._caller.call(self._block.enter)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block = self._block
        self._finalize()
        self._changes.items.clear()
        if block is not None and not block.peer_loop.ended:
            with contextlib.suppress(ReplikvError):  # the watch closes regardless
                await self._caller.call(block.wait_ended, stall_timeout_s=0.0)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> C_co:
        if self._watch is None or self._caller.peer_loop.forked:
            await self.__aenter__()
        while True:
            if not self._changes.items:
                cast("Block", self._block).peer_loop.check_running()  # a restarted cluster uses a different loop
            change = await self._caller.next(self._changes, next_changes, self._watch)
            if not isinstance(change, SchemaError):
                return cast("C_co", change)
            if self._on_error is None:
                raise change
            self._on_error(change)

    def request_progress(self) -> None:
        """Request a progress notification: a change of kind "progress" with this replica's latest revision.

        The iterator yields the notification after all changes up to that revision, even without ``progress=True`` and
        even if nothing has changed since the last one. If the watch is still replaying history, the notification
        arrives once it has caught up. Requests made before it arrives are merged into one.

        The watch must be open. Any task may call this while another task is iterating. Raises ClusterClosedError if the
        cluster is not open.
        """
        self._caller.check()
        watch = cast("Any", self._watch)
        self._caller.peer_loop.call_sync(watch.request_progress, self._caller.settings.request_timeout_s)
