"""Runs a trio context manager on behalf of a ``with`` body that executes in an asyncio task or in a thread."""

import contextlib
import contextvars
import enum
import functools
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any

import trio

from replikv.bridge.entries import BlockEntry
from replikv.bridge.loop import PeerLoop
from replikv.cluster.tokens import LateResult, local_token
from replikv.errors import ClusterClosedError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.peer.requests.outcomes import Outcome
from replikv.process.callers import current_user, may_wait, repeatable, without_waiting
from replikv.process.holders import Holder
from replikv.process.stopping import RunStop, serving
from replikv.store.leases import Lease, held_leases
from replikv.store.lowlevel.leases import expiry_of, holder_of, until_lost_s

__all__ = ["Block", "BodyEnd", "in_context", "run_as"]


def in_context[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Bind the function to the current context variables, so that it still sees them when run in the peer loop."""
    if not callable(function):
        return function  # the trio API reports the mistake
    context = contextvars.copy_context()

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        return context.run(function, *args, **kwargs)

    return run


async def run_as[T](
    user: BlockEntry, function: Callable[..., Awaitable[T]], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> T:
    """Call a recipe's method on behalf of an application task or thread."""
    token = current_user.set(user)
    try:
        return await function(*args, **kwargs)
    finally:
        current_user.reset(token)


class BodyEnd(enum.Enum):
    """How the body of a ``with`` block exited."""

    DONE = enum.auto()
    """The body finished without an exception."""
    FAILED = enum.auto()
    """The body raised an exception."""
    CANCELLED = enum.auto()
    """The caller running the body was cancelled."""
    LOST = enum.auto()
    """The body was cancelled at the context manager's request, for example because a lease was lost."""


class Block:
    """A single use of a trio context manager whose body runs outside the peer loop.

    At the point where trio would cancel the body, the block calls ``lose()`` once, in the peer loop. It then waits for
    the body to exit, so the body can clean up first, as it could under trio. Because the peer loop may be stalled, the
    thread that runs the body also checks the block's leases, using :meth:`remaining_s`.

    If a job's thread enters the block, ``stop`` ends the context manager's waits.
    """

    def __init__(
        self,
        peer_loop: PeerLoop,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        lose: Callable[[], None],
        stop: RunStop | None = None,
    ) -> None:
        self._stop = stop
        self.peer_loop = peer_loop
        self._manager = manager
        self.lose = lose
        self._scope = trio.CancelScope()
        self._running = False
        # Set when entering the context manager succeeds or fails.
        self._started = trio.Event()
        self._left = trio.Event()  # set when the ``with`` body exits
        self._ended = trio.Event()  # set when the context manager exits
        self._value: Any = None
        self._leases: tuple[Lease, ...] = ()
        self.holder: Holder | None = None
        """Set if the body holds a lock, a leadership or a job's run."""
        self._error: BaseException | None = None
        self._end: BodyEnd | None = None
        self._body_error: BaseException | None = None

    @repeatable
    async def enter(self, user: BlockEntry | None = None) -> Any:
        """Enter the context manager on behalf of a task or thread, and return the value that it yields.

        If this call raises or is cancelled, the caller does not need to call :meth:`leave`.
        """
        self._running = True
        self.peer_loop.nursery.start_soon(self._run, user, may_wait())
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
        """Whether the context manager has been entered and has not finished exiting. Thread-safe."""
        return self._started.is_set() and not self._ended.is_set()

    def remaining_s(self) -> float:
        """Return the time until the earliest expiry among the context manager's leases. Thread-safe.

        The result is infinity if the context manager holds no lease.
        """
        # In a forked child, the leases belong to the parent. In an exiting process, they are being revoked.
        if self.peer_loop.forked or self.peer_loop.exiting:
            return 0.0 if self._leases else math.inf
        self.peer_loop.yield_gil()
        remaining_s = math.inf
        for lease in self._leases:
            remaining_s = min(remaining_s, until_lost_s(lease))
        return remaining_s

    def expiry(self) -> ReplikvError | None:
        """If one of the context manager's leases has expired, return its error, and otherwise None. Thread-safe."""
        return next((error for lease in self._leases if (error := expiry_of(lease)) is not None), None)

    def leave(self, end: BodyEnd = BodyEnd.DONE, error: BaseException | None = None) -> None:
        """Report that the body has exited. Thread-safe.

        This cannot fail: the context manager exits even if nobody waits for it.
        """
        if self.holder is not None:
            self.holder.end()
        if self._end is None:
            self._end, self._body_error, self._leases = end, error, ()
        self.peer_loop.call_soon(self._left.set)

    @contextlib.contextmanager
    def leaving(
        self, error: BaseException | None, traceback: TracebackType | None, *, lost: bool = False
    ) -> Iterator[bool]:
        """Leave the block after its body exited with ``error``.

        The caller waits for :meth:`wait_ended` inside this context manager. ``lost`` is true if ``error`` is the
        cancellation that this block requested.

        Yields whether the caller needs a result from the peer loop. If not, the caller should give up waiting when the
        loop is stalled. The resulting error is then suppressed or, if a lease has expired, replaced by that lease's
        error.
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
            if exc is self._error or (needs_result and isinstance(exc, ClusterClosedError)):
                raise
            if needs_result:  # the loop is stalled, but ``leave`` has already been called
                stall = self.peer_loop.stall_detector.stall(math.inf)
                raise OutcomeUnknownError(
                    f"the with block has exited, but its cleanup has not finished: {stall}",
                    local_token(self._late_result),
                ) from None
            if expiry is not None:
                raise expiry from None
        finally:
            if error is not None:
                error.__traceback__ = traceback  # drop the peer loop's frames

    def _late_result(self) -> LateResult:
        """Return how the context manager exited, for a caller that could not wait for it."""
        if not self._ended.is_set():
            return None
        if isinstance(self._error, UnavailableError):
            return Outcome(False, reason=str(self._error))
        return self._error or Outcome(True)

    async def wait_ended(self) -> bool:
        """After :meth:`leave`, wait for the context manager to exit, and return whether it exited without an exception.

        The result is also true if the context manager suppressed an exception from the ``with`` body. An exception from
        the context manager is re-raised, unless it is the one that the body raised.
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
        """Cancel the context manager if :meth:`enter` has been called, and wait for it to exit."""
        if not self._running:
            return
        self._end = self._end or BodyEnd.CANCELLED
        self._left.set()
        self._scope.cancel()
        with trio.CancelScope(shield=True):
            await self._ended.wait()

    async def _run(self, user: BlockEntry | None, waits: bool) -> None:
        current_user.set(user)
        try:
            with self._scope, serving(self._stop), contextlib.ExitStack() as entering:
                if not waits:
                    entering.enter_context(without_waiting())
                async with self._manager() as self._value:
                    entering.close()
                    self._leases = tuple(held_leases().get(trio.lowlevel.current_task(), ()))
                    self.holder = holder_of(self._leases[-1]) if self._leases else None
                    self._started.set()
                    await self._run_body()
        except trio.Cancelled:  # the process is exiting
            raise
        except BaseException as exc:
            self._error = exc
        finally:
            self._ended.set()
            self._started.set()

    async def _run_body(self) -> None:
        """Stand in for the body in the peer loop: run until the real body exits, then exit the same way."""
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
            await trio.sleep_forever()  # the body noticed the lease expiry first; the cancellation will follow
        if self._end is BodyEnd.CANCELLED:
            self._scope.cancel()
            await trio.lowlevel.checkpoint()
        if self._body_error is not None:
            raise self._body_error
