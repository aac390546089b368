"""Base classes for the generated asyncio wrappers, each of which wraps a trio object that lives in the peer loop."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Never, Self, cast, overload

import trio

import replikv
from replikv.aio.calls import AsyncioBlock, Caller, Cancellation
from replikv.bridge.blocks import run_as
from replikv.bridge.changes import Inbox, next_item
from replikv.bridge.entries import BlockEntry, OpenBlocks
from replikv.bridge.wrappers import BaseWrapper
from replikv.errors import ConfigurationError, OutcomeUnknownError, UnavailableError
from replikv.process.loop_thread import asyncio_task
from replikv.store.lowlevel.watches import calling_through

if TYPE_CHECKING:
    from replikv import etcd, recipes  # noqa: F401  # named in the quoted base classes below

__all__ = [
    "ContextManagerRecipe",
    "GatewayBase",
    "IteratorWrapper",
    "LeaseBase",
    "QueueBase",
    "RecipeWrapper",
    "Wrapper",
    "unwrap",
]


class Wrapper[WrappedT](BaseWrapper[Caller, WrappedT]):
    """An asyncio wrapper around a trio object."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<replikv.aio: {self._wrapped!r}>"

    async def _call[**P, T](self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call an async method of the trio object. If the peer's thread is stalled, fail after the request timeout."""
        return cast("T", await self._submit(function, args, kwargs, self._caller.settings.request_timeout_s))

    async def _wait[**P, T](self, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like ``_call``, but for a method without a timeout: keep waiting even if the peer is stalled."""
        return cast("T", await self._submit(function, args, kwargs, math.inf))

    def _submit(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], stall_timeout_s: float
    ) -> Awaitable[Any]:
        return self._caller.call(function, args, kwargs, stall_timeout_s)

    def _converting[V](self, typed: replikv.TypedStore[V]) -> replikv.TypedStore[V]:
        """Return a view of a typed map that converts values in this task, and sends only plain data to the peer."""
        self._caller.check().peer_loop.check_running()
        return calling_through(typed, self._call)

    @overload
    def _block[V](self, manager: Callable[[], AbstractAsyncContextManager[V]]) -> AbstractAsyncContextManager[V]: ...
    @overload
    def _block[V, T](
        self, manager: Callable[[], AbstractAsyncContextManager[V]], wrap: Callable[[Caller, V], T]
    ) -> AbstractAsyncContextManager[T]: ...
    def _block(
        self, manager: Callable[[], AbstractAsyncContextManager[Any]], wrap: Callable[[Caller, Any], Any] | None = None
    ) -> AbstractAsyncContextManager[Any]:
        """Adapt one of the trio object's context managers for asyncio. ``wrap`` converts the value that it yields."""
        return AsyncioBlock(self._caller, manager, wrap)


def unwrap[WrappedT](obj: Any, kind: type[WrappedT]) -> WrappedT:
    """Return the trio object inside a wrapper. Raise ConfigurationError unless it is an instance of ``kind``."""
    if isinstance(obj, Wrapper) and isinstance(obj._wrapped, kind):
        return obj._wrapped
    raise ConfigurationError(
        f"expected a {kind.__name__} from a replikv.aio Cluster, not {obj!r:.100}: import everything from"
        " replikv.aio in a program that runs on asyncio"
    )


class RecipeWrapper[WrappedT](Wrapper[WrappedT]):
    """A wrapper around a recipe (a coordination primitive, such as a lock).

    The wrapper lets the recipe track which task is its holder. A task that acquires the same recipe twice then gets an
    error instead of deadlocking.
    """

    __slots__ = ()

    def _submit(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], stall_timeout_s: float
    ) -> Awaitable[Any]:
        return self._caller.call(run_as, (BlockEntry("task"), function, args, kwargs), stall_timeout_s=stall_timeout_s)


class ContextManagerRecipe[WrappedT, T](RecipeWrapper[WrappedT]):
    """A wrapper for a primitive, such as a lock, that many tasks can use concurrently as an async context manager."""

    __slots__ = ("_blocks",)

    def __init__(self, caller: Caller, wrapped: WrappedT) -> None:
        super().__init__(caller, wrapped)
        self._blocks: OpenBlocks[AbstractAsyncContextManager[T]] = OpenBlocks()

    if not TYPE_CHECKING:  # type checkers already reject a plain ``with``

        def __enter__(self) -> Never:
            raise TypeError(
                f"a replikv.aio {type(self).__name__} needs 'async with': in a plain function, use cluster.blocking,"
                " as in 'with cluster.blocking.lock(name)'"
            )

        def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> T:
        block = self._enter()
        value = await block.__aenter__()
        self._blocks.add(block, asyncio_task())
        return value

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        block = self._blocks.find(asyncio_task())
        self._blocks.remove(block)
        if block is None:
            raise RuntimeError(f"this process does not hold {self!r}: it was exited more times than it was entered")
        return await block.__aexit__(kind, error, traceback)

    def _enter(self) -> AbstractAsyncContextManager[T]:
        raise NotImplementedError


class IteratorWrapper[WrappedT](Wrapper[WrappedT]):
    """A wrapper around an async iterator. Cancelling ``__anext__`` never loses an item."""

    __slots__ = ("_inbox",)

    def __init__(self, caller: Caller, wrapped: WrappedT) -> None:
        super().__init__(caller, wrapped)
        self._inbox = Inbox()

    def __aiter__(self) -> Self:
        return self

    async def _next[T](self, function: Callable[[], Awaitable[T]]) -> T:
        return cast("T", await self._caller.next(self._inbox, next_item, function))


class GatewayBase(Wrapper["etcd.EtcdGateway"]):
    """The base class of ``EtcdGateway``."""

    __slots__ = ("_entered",)

    _entered: AbstractAsyncContextManager[etcd.EtcdGateway]

    async def __aenter__(self) -> Self:
        self._entered = self._block(lambda: self._wrapped)
        await self._entered.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._entered.__aexit__(kind, error, traceback)

    async def run(self) -> None:
        """Serve etcd clients until this call is cancelled or the cluster closes.

        This is an alternative to ``async with gateway``, and is usually run with ``asyncio.create_task``.
        """
        await self._wait(self._wrapped.run)


class LeaseBase(Wrapper[replikv.Lease]):
    """The base class of ``Lease``."""

    __slots__ = ()

    @contextlib.contextmanager
    def cleanup(self) -> Iterator[None]:
        """Put a time limit on cleanup calls at the end of a lease's ``async with`` block.

        The calls work even if the block was cancelled::

            try:
                ...
            finally:
                with lease.cleanup():
                    await store.put("workers/a", "stopped")

        After ``settings.shutdown_timeout_s``, the cleanup code is cancelled and the ``with`` block exits without an
        error. If several leases are released in a row, they share that timeout.
        """
        self._caller.check()
        try:
            remaining_s = self._caller.peer_loop.call_sync(
                lambda: self._wrapped.cleanup().deadline - trio.current_time(), 0.0
            )
        except UnavailableError, OutcomeUnknownError:  # the peer loop is stalled
            remaining_s = self._caller.settings.shutdown_timeout_s
        cancellation = Cancellation()
        timer = asyncio.get_running_loop().call_later(remaining_s, cancellation.cancel)
        try:
            with cancellation:
                yield
        finally:
            timer.cancel()


class QueueBase(RecipeWrapper["recipes.Queue"]):
    """The base class of ``Queue``, which adds iteration over the queue's items."""

    __slots__ = ()

    def take(self) -> AbstractAsyncContextManager[Any]:
        """Take the next item from the queue. Implemented by ``Queue``."""
        raise NotImplementedError

    def __aiter__(self) -> Self:
        """Iterate over the queue indefinitely, taking one item at a time.

        Each iteration yields a context manager, as returned by :meth:`take`::

            async for delivery in queue:
                async with delivery as item:
                    ...
        """
        return self

    async def __anext__(self) -> AbstractAsyncContextManager[Any]:
        return self.take()
