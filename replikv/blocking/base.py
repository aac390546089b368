"""Base classes for the generated blocking wrappers, each of which wraps a trio object that lives in the peer loop."""

import contextlib
import math
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast, overload

import replikv
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.bridge.blocks import run_as
from replikv.bridge.changes import Inbox, next_item
from replikv.bridge.entries import BlockEntry, OpenBlocks
from replikv.bridge.wrappers import BaseWrapper
from replikv.errors import ConfigurationError, ReplikvError
from replikv.process.stopping import stop_of_thread

if TYPE_CHECKING:
    from replikv import etcd, recipes  # noqa: F401  # named in the quoted base classes below

__all__ = [
    "ContextManagerRecipe",
    "GatewayBase",
    "HeldWrapper",
    "IteratorWrapper",
    "LeaseBase",
    "QueueBase",
    "RecipeWrapper",
    "SharedBlock",
    "Wrapper",
    "unwrap",
]


class Wrapper[WrappedT](BaseWrapper[Caller, WrappedT]):
    """A blocking wrapper around a trio object."""

    __slots__ = ()

    __copy__ = None  # type: ignore[assignment]  # writes to a copied mapping would change the original

    def __repr__(self) -> str:
        return object.__repr__(self) if type(self._wrapped).__repr__ is object.__repr__ else repr(self._wrapped)

    def _call[**P, T](
        self, timeout_s: float | None, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call an async method of the trio object. If the peer's thread is stalled, fail after the request timeout."""
        return cast("T", self._submit(timeout_s, function, args, kwargs, self._caller.settings.request_timeout_s))

    def _wait[**P, T](
        self, timeout_s: float | None, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like ``_call``, but ignore the request timeout: keep waiting for a stalled peer until ``timeout_s``.

        In a job's thread, the wait also ends when the run is told to stop.
        """
        if (stop := stop_of_thread()) is not None:
            function = stop.served(function)
        return cast("T", self._submit(timeout_s, function, args, kwargs, math.inf))

    def _submit(
        self,
        timeout_s: float | None,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        stall_timeout_s: float,
    ) -> Any:
        return self._caller.call(timeout_s, function, args, kwargs, stall_timeout_s)

    @overload
    def _block[V](
        self, timeout_s: float | None, manager: Callable[[], AbstractAsyncContextManager[V]]
    ) -> ThreadBlock[V]: ...
    @overload
    def _block[V, T](
        self,
        timeout_s: float | None,
        manager: Callable[[], AbstractAsyncContextManager[V]],
        wrap: Callable[[Caller, V, threading.Event], T],
    ) -> ThreadBlock[T]: ...
    def _block(
        self,
        timeout_s: float | None,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        wrap: Callable[[Caller, Any, threading.Event], Any] | None = None,
    ) -> ThreadBlock[Any]:
        """Adapt one of the trio object's context managers for use in a thread.

        If ``wrap`` is given, it converts the value that the context manager yields.
        """
        return ThreadBlock(self._caller, timeout_s, manager, wrap, is_stoppable=True)


def unwrap[WrappedT](obj: Any, kind: type[WrappedT]) -> WrappedT:
    """Return the trio object inside a wrapper. Raise ConfigurationError unless it is an instance of ``kind``."""
    if isinstance(obj, Wrapper) and isinstance(obj._wrapped, kind):
        return obj._wrapped
    raise ConfigurationError(
        f"expected a {kind.__name__} from a replikv.blocking Cluster, not {obj!r:.100}: import everything"
        " from replikv.blocking in a program without an event loop"
    )


class HeldWrapper[WrappedT](Wrapper[WrappedT]):
    """A wrapper around something that a ``with`` block holds, such as a lease, a lock or a leadership."""

    __slots__ = ("_body_thread", "lost")

    def __init__(self, caller: Caller, wrapped: WrappedT, lost: threading.Event) -> None:
        super().__init__(caller, wrapped)
        self._body_thread = threading.current_thread()
        self.lost = lost
        """An event that is set when the held resource is lost or the cluster closes.

        The body of the ``with`` block should then finish, and the block raises an error on exit.
        """

    def _end(self, timeout_s: float | None, function: Callable[[], Awaitable[None]]) -> None:
        """Call ``function``, which tells the code in the ``with`` block to stop, and wait for the block to exit.

        When called from the thread that is running the block, return without waiting.
        """
        if threading.current_thread() is not self._body_thread:
            self._call(timeout_s, function)
            return
        with contextlib.suppress(TimeoutError):
            self._call(0.0, function)
        self.lost.set()


class LeaseBase(HeldWrapper[replikv.Lease]):
    """The base class of ``Lease``."""

    __slots__ = ()


class RecipeWrapper[WrappedT](Wrapper[WrappedT]):
    """A wrapper around a recipe, such as a lock.

    The wrapper lets the recipe track which thread holds it. A thread that tries to acquire the recipe twice therefore
    gets an error instead of deadlocking.
    """

    __slots__ = ()

    def _submit(
        self,
        timeout_s: float | None,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        stall_timeout_s: float,
    ) -> Any:
        return self._caller.call(
            timeout_s, run_as, (BlockEntry("thread"), function, args, kwargs), stall_timeout_s=stall_timeout_s
        )


class SharedBlock[WrappedT, T](Wrapper[WrappedT]):
    """A context manager that many threads can use concurrently. A block may be exited from a different thread."""

    __slots__ = ("_blocks",)

    def __init__(self, caller: Caller, wrapped: WrappedT) -> None:
        super().__init__(caller, wrapped)
        self._blocks: OpenBlocks[ThreadBlock[T]] = OpenBlocks()

    def __enter__(self) -> T:
        thread, block = threading.current_thread(), self._enter()
        try:
            value = block.__enter__()
            self._blocks.add(block, thread)
        except BaseException:
            block.abandon()
            self._blocks.remove(block)
            raise
        return value

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        block = None
        try:
            block = self._blocks.find(threading.current_thread())
            return self._exit_unentered() if block is None else block.__exit__(kind, error, traceback)
        except ReplikvError, RuntimeError:
            raise
        except BaseException:  # a signal handler may have raised at any point above
            if block := block or self._blocks.find(threading.current_thread()):
                block.abandon()
            raise
        finally:
            self._blocks.remove(block)

    def _enter(self) -> ThreadBlock[T]:
        raise NotImplementedError

    def _exit_unentered(self) -> bool:
        raise RuntimeError(f"this process does not hold {self!r}: it was exited more times than it was entered")


class ContextManagerRecipe[WrappedT, T](RecipeWrapper[WrappedT], SharedBlock[WrappedT, T]):
    """A recipe that is itself a context manager."""

    __slots__ = ("_timeout_s",)

    def __init__(self, caller: Caller, wrapped: WrappedT, timeout_s: float | None) -> None:
        super().__init__(caller, wrapped)
        self._timeout_s = timeout_s
        self._blocks = OpenBlocks(ThreadBlock.lose)


class IteratorWrapper[WrappedT](Wrapper[WrappedT]):
    """A blocking wrapper around an async iterator. Interrupting ``__next__`` never loses an item."""

    __slots__ = ("_inbox", "_timeout_s")

    def __init__(self, caller: Caller, wrapped: WrappedT, timeout_s: float | None) -> None:
        super().__init__(caller, wrapped)
        self._timeout_s = timeout_s
        self._inbox = Inbox()

    def __iter__(self) -> Self:
        return self

    def _next[T](self, function: Callable[[], Awaitable[T]]) -> T:
        return cast("T", self._caller.next(self._timeout_s, self._inbox, next_item, function))


class QueueBase(RecipeWrapper["recipes.Queue"]):
    """The base class of ``Queue``, which adds iteration over the queue's items."""

    __slots__ = ()

    def take(self) -> AbstractContextManager[Any]:
        """Take the next item from the queue. Implemented by ``Queue``."""
        raise NotImplementedError

    def __iter__(self) -> Self:
        """Iterate over the queue indefinitely, taking one item at a time.

        Each iteration yields a context manager, as returned by :meth:`take`::

            for delivery in queue:
                with delivery as item:
                    ...
        """
        return self

    def __next__(self) -> AbstractContextManager[Any]:
        return self.take()


class GatewayBase(Wrapper["etcd.EtcdGateway"]):
    """The base class of ``EtcdGateway``."""

    __slots__ = ("_entered",)

    _entered: ThreadBlock[etcd.EtcdGateway]

    def __enter__(self) -> Self:
        entered = self._entered = self._block(None, lambda: self._wrapped)
        try:
            entered.__enter__()
        except BaseException:
            entered.abandon()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return self._entered.__exit__(kind, error, traceback)

    def run(self) -> None:
        """Serve etcd clients, blocking the calling thread until the cluster closes.

        This is an alternative to ``with gateway``, which serves in the background.
        """
        self._wait(None, self._caller.until_closed, self._wrapped.run)
