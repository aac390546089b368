"""The base classes of the generated ones: each object stands for one of trio's, which lives in the peers' loop."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, cast, overload

import replikv
from replikv import recipes
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.bridge.blocks import run_as
from replikv.bridge.changes import Inbox, next_item
from replikv.bridge.entries import BlockEntry, OpenBlocks
from replikv.bridge.wrappers import BaseWrapper
from replikv.errors import ConfigurationError, ReplikvError

if TYPE_CHECKING:
    from replikv import etcd  # its dependency is optional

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

WrappedT = TypeVar("WrappedT")
P = ParamSpec("P")
T = TypeVar("T")
V = TypeVar("V")


class Wrapper(BaseWrapper[Caller, WrappedT]):
    """An object for threads that stands for one of trio's."""

    __slots__ = ()

    __copy__ = None  # type: ignore[assignment]  # a copy of a mapping that changes the original would be a trap

    def __repr__(self) -> str:
        return object.__repr__(self) if type(self._wrapped).__repr__ is object.__repr__ else repr(self._wrapped)

    def _call(
        self, timeout_s: float | None, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call an async method of the trio object, giving up on a stalled peer after the request timeout."""
        return cast("T", self._submit(timeout_s, function, args, kwargs, self._caller.settings.request_timeout_s))

    def _wait(
        self, timeout_s: float | None, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like ``_call``, for a method that has no time limit: only ``timeout_s`` ends its wait for a stalled peer."""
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
    def _block(
        self, timeout_s: float | None, manager: Callable[[], AbstractAsyncContextManager[V]]
    ) -> ThreadBlock[V]: ...
    @overload
    def _block(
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
        """A ``with`` block for an ``async with`` block of the other object, whose value gets a face by ``wrap``."""
        return ThreadBlock(self._caller, timeout_s, manager, wrap)


def unwrap(obj: Any, kind: type[WrappedT]) -> WrappedT:
    """The object of trio behind a face. Raises ConfigurationError if this is none, or one of another kind."""
    if isinstance(obj, Wrapper) and isinstance(obj._wrapped, kind):
        return obj._wrapped
    raise ConfigurationError(
        f"expected a {kind.__name__} of replikv.blocking, as its Cluster has it, not {obj!r:.100}: import everything"
        " from replikv.blocking in a program without an event loop"
    )


class HeldWrapper(Wrapper[WrappedT]):
    """A face of what a ``with`` block holds."""

    __slots__ = ("_body_thread", "lost")

    def __init__(self, caller: Caller, wrapped: WrappedT, lost: threading.Event) -> None:
        super().__init__(caller, wrapped)
        self._body_thread = threading.current_thread()
        self.lost = lost
        """Set when this is lost, or the cluster closes: the body should end. The block then raises an error."""

    def _end(self, timeout_s: float | None, function: Callable[[], Awaitable[None]]) -> None:
        """Call a function that tells the body to end, and waits for the end of the block unless the body calls it."""
        if threading.current_thread() is not self._body_thread:
            self._call(timeout_s, function)
            return
        with contextlib.suppress(TimeoutError):
            self._call(0.0, function)


class LeaseBase(HeldWrapper[replikv.Lease]):
    """The base of ``Lease``."""

    __slots__ = ()


class RecipeWrapper(Wrapper[WrappedT]):
    """A face of a recipe. Recipes note which blocks hold them, so that a body does not wait for itself."""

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


class SharedBlock(Wrapper[WrappedT], Generic[WrappedT, T]):
    """An object that is itself a ``with`` block, for many threads at a time. A block may end in another thread."""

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
        except (ReplikvError, RuntimeError):
            raise
        except BaseException:  # perhaps of a signal handler, at any point above
            if block := block or self._blocks.find(threading.current_thread()):
                block.abandon()
            raise
        finally:
            self._blocks.remove(block)

    def _enter(self) -> ThreadBlock[T]:
        raise NotImplementedError

    def _exit_unentered(self) -> bool:
        raise RuntimeError(f"this process does not hold {self!r}: it was left more often than it was entered")


class ContextManagerRecipe(RecipeWrapper[WrappedT], SharedBlock[WrappedT, T]):
    """A recipe that is itself a ``with`` block."""

    __slots__ = ("_timeout_s",)

    def __init__(self, caller: Caller, wrapped: WrappedT, timeout_s: float | None) -> None:
        super().__init__(caller, wrapped)
        self._timeout_s = timeout_s
        self._blocks = OpenBlocks(ThreadBlock.lose)


class IteratorWrapper(Wrapper[WrappedT]):
    """A face of an async iterator. A step that was interrupted loses nothing."""

    __slots__ = ("_inbox", "_timeout_s")

    def __init__(self, caller: Caller, wrapped: WrappedT, timeout_s: float | None) -> None:
        super().__init__(caller, wrapped)
        self._timeout_s = timeout_s
        self._inbox = Inbox()

    def __iter__(self) -> Self:
        return self

    def _next(self, function: Callable[[], Awaitable[T]]) -> T:
        return cast("T", self._caller.next(self._timeout_s, self._inbox, next_item, function))


class QueueBase(RecipeWrapper[recipes.Queue]):
    """The base of ``Queue``: iteration takes one item after the other."""

    __slots__ = ()

    def take(self) -> AbstractContextManager[Any]:
        """See ``Queue``."""
        raise NotImplementedError

    def __iter__(self) -> Self:
        """Take one item after the other, without end.

        ::

            for delivery in queue:
                with delivery as item:
                    ...
        """
        return self

    def __next__(self) -> AbstractContextManager[Any]:
        return self.take()


class GatewayBase(Wrapper["etcd.EtcdGateway"]):
    """The base of ``EtcdGateway``."""

    __slots__ = ("_entered",)

    def __init__(self, caller: Caller, wrapped: etcd.EtcdGateway) -> None:
        super().__init__(caller, wrapped)
        self._entered: ThreadBlock[etcd.EtcdGateway]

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
        """Serve clients in this thread until the cluster closes."""
        self._wait(None, self._caller.until_closed, self._wrapped.run)
