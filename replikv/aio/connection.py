"""The context manager that ``Cluster.connect`` returns in an asyncio program."""

from __future__ import annotations

import contextlib
from types import TracebackType
from typing import TYPE_CHECKING, Generic, TypeVar

from replikv.aio.calls import AsyncioBlock, check_asyncio
from replikv.process.unentered import MustEnter

if TYPE_CHECKING:
    from replikv.aio.lifecycle import ClusterBase

__all__ = ["Connection"]

ClusterT = TypeVar("ClusterT", bound="ClusterBase")


class Connection(MustEnter, Generic[ClusterT]):
    """Supports a plain ``with`` as well, because the commands of an asyncio application are often synchronous."""

    def __init__(self, cluster: ClusterT, timeout_s: float) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._stack = contextlib.ExitStack()
        self._async_stack = contextlib.AsyncExitStack()

    def __enter__(self) -> ClusterT:
        self._mark_used()
        self._stack.enter_context(self._cluster.blocking.connect(timeout_s=self._timeout_s))
        return self._cluster

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.__exit__(kind, error, traceback)

    async def __aenter__(self) -> ClusterT:
        self._mark_used()
        check_asyncio()
        caller, run = self._cluster._caller, self._cluster._run
        self._cluster._for_read()  # in a forked worker, the cluster has to outlast the block
        async with contextlib.AsyncExitStack() as stack:
            mailbox = caller.open()
            stack.callback(caller.close, mailbox)
            block: AsyncioBlock[None] = AsyncioBlock(caller, run.connection(mailbox.peer_loop, self._timeout_s))
            await stack.enter_async_context(block)
            self._async_stack = stack.pop_all()
        return self._cluster

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._async_stack.__aexit__(kind, error, traceback)
