"""Watches for the asyncio API."""

import contextlib
from types import TracebackType
from typing import Self

from replikv.aio.calls import Caller
from replikv.bridge.changes import next_changes
from replikv.bridge.watches import BaseWatch
from replikv.errors import ReplikvError
from replikv.store.change import Change

__all__ = ["Watch"]


class Watch[C: Change](BaseWatch[Caller, C]):
    """An async iterator of changes, returned by ``store.watch(...)``.

    ::

        async with store.watch("flags/") as changes:
            async for change in changes:
                ...

    Without ``async with``, the watch opens on the first iteration and closes when it is garbage collected. Several
    tasks may iterate over the same watch, and each change is delivered to exactly one of them. Cancelling a task that
    is waiting for a change never loses that change.

    Iteration only stops with an error: LaggedError or CompactedError if the reader fell too far behind,
    ClusterClosedError, or ClosedResourceError once the watch is closed. On a typed map, a value that does not
    match the class raises SchemaError unless ``on_error`` was given.
    """

    __slots__ = ()

    async def __aenter__(self) -> Self:
        self._prepare()
        if not self._is_open:
            await self._caller.call(self._wrapped.__aenter__)
            self._is_open = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        if not self._peer_loop.ended:
            with contextlib.suppress(ReplikvError):  # the watch closes regardless
                await self._caller.call(self._wrapped.__aexit__, stall_timeout_s=0.0)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> C:
        if not self._is_open or self._peer_loop.forked:
            await self.__aenter__()
        while True:
            self._check_readable()
            change = self._accept(await self._caller.next(self._changes, next_changes, self._wrapped))
            if change is not None:
                return change
