"""Runs a peer for the duration of an ``async with`` block, and decides which exception the block raises."""

import contextlib
import math
from collections.abc import Awaitable, Callable
from types import TracebackType

import trio

from replikv.errors import ClusterClosedError, OutcomeUnknownError
from replikv.process.exception_groups import is_cancellation

__all__ = ["RunningBlock", "Started", "block_error"]


class RunningBlock:
    """Runs a peer for the duration of an ``async with`` block. ``stop`` cancels ``scope``, the peer's scope."""

    def __init__(
        self, run: Callable[[trio.TaskStatus[None]], Awaitable[None]], scope: trio.CancelScope, stop: Callable[[], None]
    ) -> None:
        self._run = run
        self._scope = scope
        self._stop = stop
        self._nursery_manager: contextlib.AbstractAsyncContextManager[trio.Nursery] | None = None
        self._failure: BaseException | None = None

    async def enter(self) -> None:
        """Start the peer. If this raises, the peer has already stopped."""
        manager = self._nursery_manager = trio.open_nursery()
        nursery = await manager.__aenter__()
        try:
            await nursery.start(self._run_for_block, nursery.cancel_scope)
            if self._failure is None:  # a failure also cancels this scope; in that case, raise the failure below
                await trio.lowlevel.checkpoint_if_cancelled()
        except BaseException:
            self._stop()
            nursery.cancel_scope.cancel()
            await self._close_nursery()
            raise
        if self._failure is not None:
            await self._close_nursery()
            raise self._failure

    @trio.lowlevel.enable_ki_protection
    async def _run_for_block(
        self, body: trio.CancelScope, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the peer. If it fails, cancel the ``async with`` body and raise the exception when the block exits."""
        started = Started(task_status, self._outlive_body)
        try:
            await self._run(started)
        except trio.Cancelled:
            raise
        except BaseException as exc:  # re-raised when the block exits
            self._failure = exc
            body.cancel()
        started.started()

    def _outlive_body(self) -> None:
        """Shield the peer from outside cancellation, because shielded cleanup in the body may still use the cluster."""
        # If a cancellation is already pending, the peer's tasks have received it, so shielding them would not help.
        if trio.current_effective_deadline() > -math.inf:
            self._scope.shield = True

    @trio.lowlevel.enable_ki_protection
    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        """Stop the peer. Takes the same arguments and returns the same result as ``__aexit__``."""
        self._stop()
        try:
            swallowed = await self._close_nursery(kind, error, traceback)
        except trio.Cancelled, BaseExceptionGroup:  # cancelled from outside; a real error takes precedence
            if self._failure is None and (error is None or is_cancellation(error)):
                raise
            swallowed = False
        if self._failure is None:
            return swallowed
        raise block_error(self._failure, error)

    async def _close_nursery(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> bool:
        """Wait for the peer to stop.

        If the body was cancelled, pass the cancellation on to the nursery. Other exceptions are not passed on, because
        the nursery would wrap them in an exception group.
        """
        manager, self._nursery_manager = self._nursery_manager, None
        assert manager is not None
        if isinstance(error, trio.Cancelled):
            return bool(await manager.__aexit__(kind, error, traceback))
        await manager.__aexit__(None, None, None)
        return False


def block_error(failure: BaseException, error: BaseException | None) -> BaseException:
    """Return the exception for an ``async with`` block to raise, given the peer's failure and the body's error."""
    own = None if error is None else own_error(error)
    if own is None:
        return failure
    return BaseExceptionGroup("the cluster failed, and so did the body of the 'async with' block", [own, failure])


def own_error(error: BaseException) -> BaseException | None:
    """Return the exception from the ``async with`` body, without the parts that the peer's failure caused.

    Those parts are cancellations, ClusterClosedError and OutcomeUnknownError. Returns None if nothing else remains.
    """
    consequences = (trio.Cancelled, ClusterClosedError, OutcomeUnknownError)
    if isinstance(error, BaseExceptionGroup):
        return error.split(consequences)[1]
    return None if isinstance(error, consequences) else error


class Started:
    """A trio task status that runs a callback and then forwards ``started()``. Repeated calls are ignored."""

    def __init__(self, task_status: trio.TaskStatus[None], before: Callable[[], None]) -> None:
        self._task_status: trio.TaskStatus[None] | None = task_status
        self._before = before

    def started(self, value: None = None) -> None:
        """Report that the task has started."""
        task_status, self._task_status = self._task_status, None
        if task_status is not None:
            self._before()
            task_status.started(value)
