"""The context manager that ``Cluster.connect`` returns in an asyncio program."""

import contextlib
from collections.abc import Callable
from types import TracebackType

__all__ = ["Connection"]


class Connection[ClusterT]:
    """Supports a plain ``with`` as well, because the commands of an asyncio application are often synchronous."""

    def __init__(
        self,
        cluster: ClusterT,
        connect: Callable[[], contextlib.AbstractContextManager[object]],
        connect_async: Callable[[], contextlib.AbstractAsyncContextManager[object]],
    ) -> None:
        self._cluster, self._connect, self._connect_async = cluster, connect, connect_async
        self._stack = contextlib.ExitStack()
        self._async_stack = contextlib.AsyncExitStack()

    def __enter__(self) -> ClusterT:
        self._stack.enter_context(self._connect())
        return self._cluster

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.__exit__(kind, error, traceback)

    async def __aenter__(self) -> ClusterT:
        await self._async_stack.enter_async_context(self._connect_async())
        return self._cluster

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._async_stack.__aexit__(kind, error, traceback)
