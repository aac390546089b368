"""Runs an ``async with`` block of trio whose body runs elsewhere: in an asyncio task, or in a thread."""

from __future__ import annotations

import contextlib
import contextvars
import enum
import functools
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

import trio

from replikv.bridge.entries import BlockEntry
from replikv.bridge.loop import PeerLoop
from replikv.errors import ClusterClosedError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.recipes.acquiring import current_user
from replikv.store.leases import Lease, held_leases

__all__ = ["Block", "BodyEnd", "in_context", "run_as"]

P = ParamSpec("P")
T = TypeVar("T")


def in_context(function: Callable[P, T]) -> Callable[P, T]:
    """The function, with the present context variables, for a call in the peers' loop."""
    context = contextvars.copy_context()

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        return context.run(function, *args, **kwargs)

    return run


async def run_as(
    user: BlockEntry, function: Callable[..., Awaitable[T]], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> T:
    """Call a function of a recipe for a task or thread."""
    token = current_user.set(user)
    try:
        return await function(*args, **kwargs)
    finally:
        current_user.reset(token)


class BodyEnd(enum.Enum):
    """How the body of a block has ended."""

    DONE = enum.auto()
    """Without an exception."""
    FAILED = enum.auto()
    """With an exception of its own."""
    CANCELLED = enum.auto()
    """Its caller was cancelled."""
    LOST = enum.auto()
    """It was cancelled because the block has told it to end."""


class Block:
    """One use of an async context manager of trio.

    When trio would cancel the body, the block calls ``lose()`` in the peers' loop, once. Like a body in trio, the other
    one may then clean up first: the block waits for its end. That loop may get no turn, so the body's own thread also
    judges the leases of the block, by :meth:`remaining_s`.
    """

    def __init__(
        self,
        peer_loop: PeerLoop,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        lose: Callable[[], None],
    ) -> None:
        self.peer_loop = peer_loop
        self._manager = manager
        self.lose = lose
        self._scope = trio.CancelScope()
        self._running = False
        # Set when the block is entered or has failed, when its body has ended, and when the block has.
        self._started = trio.Event()
        self._left = trio.Event()
        self._ended = trio.Event()
        self._value: Any = None
        self._leases: tuple[Lease, ...] = ()
        self._error: BaseException | None = None
        self._end: BodyEnd | None = None
        self._body_error: BaseException | None = None

    async def enter(self, user: BlockEntry | None = None) -> Any:
        """Enter the block for a task or thread, and return the block's value.

        If this raises or is cancelled, there is nothing to leave.
        """
        self._running = True
        self.peer_loop.nursery.start_soon(self._run, user)
        try:
            await self._started.wait()
        except trio.Cancelled:
            await self.abandon()
            raise
        if self._error is not None:
            raise self._error
        return self._value

    @property
    def is_entered(self) -> bool:
        """Whether the body may run, or the block is still ending. From any thread."""
        return self._started.is_set() and not self._ended.is_set()

    def remaining_s(self) -> float:
        """The time until the body has to end, unless a lease is renewed; infinite without one. From any thread."""
        if self.peer_loop.forked or self.peer_loop.exiting:  # only the parent holds them, or they are being revoked
            return 0.0 if self._leases else math.inf
        self.peer_loop.yield_gil()
        remaining_s = math.inf
        for lease in self._leases:
            remaining_s = min(remaining_s, lease._left_s())
        return remaining_s

    def expiry(self) -> ReplikvError | None:
        """The error of a lease whose time is up. From any thread."""
        return next((lease._reason() for lease in self._leases if not lease._left_s() and lease._overdue), None)

    def leave(self, end: BodyEnd = BodyEnd.DONE, error: BaseException | None = None) -> None:
        """The body has ended. From any thread. This cannot fail: the block ends even if nobody waits for that."""
        if self._end is None:
            self._end, self._body_error, self._leases = end, error, ()
        self.peer_loop.call_soon(self._left.set)

    @contextlib.contextmanager
    def leaving(
        self, error: BaseException | None, traceback: TracebackType | None, *, lost: bool = False
    ) -> Iterator[bool]:
        """Leave the block after a body with this error. In the ``with``, the caller waits for :meth:`wait_ended`.

        ``lost``: whether the error is the cancellation that this block has asked for. The value is whether the result
        depends on the peers' loop. If not, a stalled loop is not worth waiting for, and its error is replaced.
        """
        expiry = self.expiry() if error is None or lost else None
        if lost or expiry is not None:
            self.leave(BodyEnd.LOST)
        elif isinstance(error, Exception):
            self.leave(BodyEnd.FAILED, error)
        else:
            self.leave(BodyEnd.DONE if error is None else BodyEnd.CANCELLED)
        needs_result = expiry is None and (error is None or lost)
        try:
            yield needs_result
        except (UnavailableError, OutcomeUnknownError, ClusterClosedError) as exc:
            if exc is self._error or (needs_result and not isinstance(exc, UnavailableError)):
                raise
            if needs_result:  # only the wait was not begun
                stall = self.peer_loop.stall_detector.stall(math.inf)
                raise OutcomeUnknownError(f"the block was left, and has not ended yet: {stall}", (0, 0)) from None
            if expiry is not None:
                raise expiry from None
        finally:
            if error is not None:
                error.__traceback__ = traceback  # without the frames of the peers' loop

    async def wait_ended(self) -> bool:
        """After :meth:`leave`: return whether the block has ended without an exception, also if the body had one.

        Raises the exception of the block, unless it is that of the body.
        """
        try:
            await self._ended.wait()
        except trio.Cancelled:
            await self.abandon()
            raise
        if self._error is not None and self._error is not self._body_error:
            raise self._error
        return self._error is None and not self._scope.cancelled_caught

    async def abandon(self) -> None:
        """Cancel the block if it was entered, and return when it has ended."""
        if not self._running:
            return
        self._end = self._end or BodyEnd.CANCELLED
        self._left.set()
        self._scope.cancel()
        with trio.CancelScope(shield=True):
            await self._ended.wait()

    async def _run(self, user: BlockEntry | None) -> None:
        current_user.set(user)
        try:
            with self._scope:
                async with self._manager() as self._value:
                    self._leases = tuple(held_leases().get(trio.lowlevel.current_task(), ()))
                    self._started.set()
                    await self._run_body()
        except trio.Cancelled:  # the process ends
            raise
        except BaseException as exc:
            self._error = exc
        finally:
            self._ended.set()
            self._started.set()

    async def _run_body(self) -> None:
        """Do in the peers' loop what the body does: last as long, and end in the same way."""
        try:
            await self._left.wait()
        except trio.Cancelled:
            if not self.peer_loop.exiting:
                self.lose()
                self.peer_loop.awaited_bodies.add(self._left)
                with trio.CancelScope(shield=True):
                    await self._left.wait()
                self.peer_loop.awaited_bodies.remove(self._left)
            if self._end is BodyEnd.LOST or self.peer_loop.exiting:
                raise
        if self._end is BodyEnd.LOST:
            await trio.sleep_forever()  # the body has seen the end of a lease first: its cancellation is on the way
        if self._end is BodyEnd.CANCELLED:
            self._scope.cancel()
            await trio.lowlevel.checkpoint()
        if self._body_error is not None:
            raise self._body_error
