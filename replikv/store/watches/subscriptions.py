"""Change callbacks. Each subscription is a separate task that reads from a watch.

What happens when a callback raises a BaseException that is not an Exception depends on the API. On trio, the peer shuts
down gracefully, and the cluster's ``async with`` block raises the exception. On asyncio, SystemExit and
KeyboardInterrupt propagate from ``asyncio.run``, and any other such exception aborts only the current call. With
threads, all of them abort only the current call.
"""

from __future__ import annotations

import contextlib
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import trio

from replikv.errors import ClusterClosedError, CompactedError, FutureRevisionError, LaggedError
from replikv.lazy_dataclass import dataclass
from replikv.process.exception_groups import is_cancellation
from replikv.process.forks import ProcessLocal
from replikv.process.logs import describe, get_logger
from replikv.store.change import Change
from replikv.store.replicator import Replicator
from replikv.store.watches.watch import Watch

__all__ = ["Relay", "Subscription", "as_failure", "log_exit"]

BATCH_MAX: Final = 128
"""The maximum number of changes passed to a :class:`Relay` at a time. Decoding them takes about a millisecond."""


@dataclass(frozen=True, slots=True)
class Relay:
    """A callback that runs in another thread or event loop.

    Switching to that thread or loop usually costs more than the call itself, so calls are batched.
    """

    each: Callable[[Iterator[Any]], Awaitable[None]]
    """Calls the callback with each argument in turn. It may stop early, and always stops at the first exception."""

    def __call__(self, argument: object) -> Awaitable[None]:
        """Call the callback with a single argument."""
        return self.each(iter((argument,)))


class Subscription(ProcessLocal):
    """A callback registered with ``subscribe``. It receives changes until :meth:`cancel` or until the cluster closes.

    The callback is called with one change at a time, in order. If the underlying watch fails, a new one is opened.
    After a LaggedError, no changes are lost, because the new watch replays them from the history. After a
    CompactedError, changes are missed because the cluster no longer has them, and a subscription with ``snapshot=True``
    restarts from the current state. ``on_error`` is called in both cases.
    """

    def __init__(
        self,
        open_watch: Callable[[int | None, bool], Watch],
        reach: Callable[[], Awaitable[None]],
        since: int | None,
        snapshot: bool,
        callback: Callable[[Change], object],
        on_error: Callable[[Exception], object] | None,
        replicator: Replicator,
    ) -> None:
        self._open_watch = open_watch
        self._reach = reach
        self._snapshot = snapshot
        self._callback = callback
        self._on_error = on_error
        self._replicator = replicator
        self._cancelled = False
        # Open the watch here rather than in the task, so that no change is missed after subscribe() returns.
        self._watch = open_watch(since, snapshot)
        self._scope = trio.CancelScope()
        self._log = get_logger("subscriptions")

    def cancel(self) -> None:
        """Stop calling the callback. This can be called from any thread, including from the callback itself.

        No new call starts after this returns, but a call that is already running may continue briefly. If the callback
        is a coroutine function, a suspended call is cancelled.
        """
        self._cancelled = True
        self._replicator.call_soon(self._end)

    def _end(self) -> None:
        self._scope.cancel()
        self._watch.close()

    @trio.lowlevel.enable_ki_protection
    async def _run(self) -> None:
        """Deliver changes to the callback. This is the subscription's task."""
        self._replicator.check_thread()
        try:
            with self._scope:
                try:
                    await self._reach()
                except FutureRevisionError as exc:
                    self._log.warning("a subscription has ended", reason=str(exc))
                    self._watch.close()
                    await self._call_on_error(exc)
                    return
                while True:
                    try:
                        await self._deliver()
                    except BaseExceptionGroup as group:
                        # A nursery in the callback was cancelled, and one of its tasks failed at the same time.
                        cancelled, failed = group.split(trio.Cancelled)
                        if failed is not None and not isinstance(failed, ExceptionGroup):
                            raise  # for example Ctrl-C, which must stop the program
                        if failed is not None:
                            self._log.exception("a subscription's callback failed", exc_info=failed)
                        if cancelled is not None:
                            raise cancelled from None
        except (ClusterClosedError, trio.ClosedResourceError):
            pass  # the cluster closed or the subscription was cancelled
        except BaseException as exc:
            if not is_cancellation(exc):
                log_exit(exc)
            raise
        finally:
            self._cancelled = True  # a thread may still be working on a batch
            self._watch.close()

    async def _deliver(self) -> None:
        try:
            async for change in self._watch:
                if self._cancelled:
                    await trio.sleep_forever()  # another thread called cancel(); wait for it to take effect
                if isinstance(self._callback, Relay):
                    await self._relay(self._callback, change)
                    continue
                try:
                    await _call(self._callback, change)
                except Exception as exc:
                    await self._report(exc, change)
        except (LaggedError, CompactedError) as exc:
            self._log.bind(reason=str(exc), goes_on_from=exc.revision).warning("a subscription fell behind")
            self._watch.close()  # close it before opening the next one, to stay within watches_max
            from_snapshot = self._snapshot and isinstance(exc, CompactedError)
            self._watch = self._open_watch(None if from_snapshot else exc.revision, from_snapshot)
            await self._call_on_error(exc)

    async def _relay(self, relay: Relay, change: Change) -> None:
        """Pass a change to the relay, in one batch with the changes that follow it in the buffer."""
        batch = deque([change])
        with contextlib.suppress(trio.WouldBlock):
            while len(batch) < BATCH_MAX:
                batch.append(self._watch.take_nowait())

        def changes() -> Iterator[Change]:
            nonlocal change
            while batch and not self._cancelled:
                change = batch.popleft()
                yield change

        while batch and not self._cancelled:
            try:
                await relay.each(changes())
            except Exception as exc:
                await self._report(exc, change)

    async def _report(self, error: Exception, change: Change) -> None:
        log = self._log.bind(key=change.key, revision=change.revision)
        log.exception("a subscription's callback failed", exc_info=error)
        await self._call_on_error(error)

    async def _call_on_error(self, error: Exception) -> None:
        if self._on_error is None:
            return
        try:
            await _call(self._on_error, error)
        except Exception as exc:
            self._log.exception("a subscription's on_error failed", exc_info=exc, error=describe(error))


def log_exit(error: BaseException) -> None:
    """Log that a callback's exception, such as SystemExit, is propagating to the program's event loop."""
    log = get_logger("subscriptions")
    log.warning("a subscription's callback ends the program", error=describe(error))


def as_failure(error: BaseException) -> Exception:
    """Convert a callback's exception, such as SystemExit, to an ordinary Exception that can be reported.

    This is for callbacks that cannot exit the program, such as those running in a thread.
    """
    if isinstance(error, Exception):
        return error
    failure = RuntimeError(
        f"a callback raised {type(error).__name__}, which aborts only the current call: to exit the program, set an"
        " event that your main function waits for"
    )
    failure.__cause__ = error
    return failure


@trio.lowlevel.disable_ki_protection  # this runs application code
async def _call(function: Callable[[Any], object], argument: object) -> None:
    result = function(argument)
    if inspect.isawaitable(result):
        awaitable: Awaitable[object] = result
        await awaitable
