"""Change callbacks. Each subscription is a separate task that reads from a watch.

What happens when a callback raises a BaseException that is not an Exception depends on the API. On trio, the peer shuts
down gracefully, and the cluster's ``async with`` block raises the exception. On asyncio, SystemExit and
KeyboardInterrupt propagate from ``asyncio.run``, and any other such exception aborts only the current call. With
threads, all of them abort only the current call.
"""

import functools
import inspect
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import trio

from replikv.errors import ClusterClosedError, CompactedError, FutureRevisionError, LaggedError
from replikv.machine import keyspace as mvcc
from replikv.machine.record import is_live
from replikv.masking import error_text
from replikv.peer.replicator import Replicator
from replikv.process.exception_groups import is_cancellation
from replikv.process.forks import ProcessLocal, fork_count
from replikv.process.logs import describe, get_logger
from replikv.store.change import Change
from replikv.store.entry import entry_of
from replikv.store.watches.gaps import Baseline, differences
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.selection import kind_of
from replikv.store.watches.watch import Watch, WatchOptions

__all__ = ["CallTimer", "Relay", "Subscription", "WhenNeeded", "as_failure", "log_exit", "name_of"]

BATCH_MAX: Final = 128
"""The maximum number of changes passed to a :class:`Relay` at a time. Decoding them takes about a millisecond."""

HUNG_S: Final = 30.0
"""How long a call runs before ``doctor()`` names it. Most clients that have a timeout give up by then."""

type WhenNeeded = Callable[[Callable[[], None]], None]
"""Registers a function that the caller of :attr:`Relay.each` calls once it has more to do."""


def _at_once(notify: Callable[[], None]) -> None:
    notify()


@dataclass(frozen=True, slots=True)
class Relay:
    """A callback that runs in another thread or event loop.

    Switching to that thread or loop usually costs more than the call itself, so calls are batched.
    """

    each: Callable[[Iterator[Any], WhenNeeded], Awaitable[None]]
    """Calls the callback with each argument in turn. It may stop early, and always stops at the first exception.

    Switching back is expensive too, so if all calls succeed, this need not return until its caller has more to do.
    """
    name: str = ""
    """The callback's name, for messages."""

    def __call__(self, argument: object) -> Awaitable[None]:
        """Call the callback with a single argument."""
        return self.each(iter((argument,)), _at_once)


class CallTimer:
    """Times a callback's current call. Create it in the peer's loop, and then use it in any thread.

    It needs no task, so it also works if the callback blocks that loop.
    """

    def __init__(self) -> None:
        self.now = trio.lowlevel.current_clock().current_time
        self.started_at = math.inf
        """When the call started, or infinity between calls."""

    def notice(self, subject: str) -> str | None:
        """Return a message if the call has hung."""
        if self.now() - self.started_at < HUNG_S:
            return None
        return (
            f"{subject} has been running for more than {HUNG_S:g} s in process {os.getpid()}, and gets no later change"
            " until it returns: add a timeout to whatever it waits for, or restart the process"
        )


def name_of(function: object) -> str:
    """Return the name of any callable."""
    function = function.func if isinstance(function, functools.partial) else function
    return str(getattr(function, "__qualname__", type(function).__qualname__))


class Subscription(ProcessLocal):
    """A callback registered with ``subscribe``. It receives changes until :meth:`cancel` or until the cluster closes.

    The callback is called with one change at a time, in order. If it falls behind the history, it receives the net
    effect of the changes that it missed, so it always ends up with the current values.
    """

    def __init__(
        self,
        hub: WatchHub,
        options: WatchOptions,
        since: int | None,
        snapshot: bool,
        callback: Callable[[Change], object],
        on_error: Callable[[Exception], object] | None,
        replicator: Replicator,
        redact: Callable[[str], str],
    ) -> None:
        self._hub = hub
        self._options = options
        self._since = since
        self._snapshot = snapshot
        self._callback = callback
        self._on_error = on_error
        self._replicator = replicator
        self._cancelled = False
        # Open the watch here rather than in the task, so that no change is missed after subscribe() returns.
        self._watch = Watch(hub, options, since, snapshot)
        hub.check_retained(since)
        self._watch._start()
        self._scope = trio.CancelScope()
        self._redact = redact
        self._log = get_logger("subscriptions", redact=redact)
        if isinstance(callback, Relay):
            hub.relayed[self] = options.selection, fork_count()
        self._timer, self._running = CallTimer(), callback
        # replikv's own callbacks may wait for as long as there is no quorum, which is already reported.
        if isinstance(callback, Relay) or not str(getattr(callback, "__module__", "")).startswith("replikv."):
            hub.subscriptions[self] = None

    def cancel(self) -> None:
        """Stop calling the callback. This can be called from any thread, including from the callback itself.

        No new call starts after this returns, but a call that is already running may continue briefly. If the callback
        is a coroutine function, a suspended call is cancelled.
        """
        self._cancelled = True
        self._hub.relayed.pop(self, None)  # the process may fork before the task has ended
        self._hub.subscriptions.pop(self, None)
        self._replicator.call_soon(self._end)

    def _notice(self) -> str | None:
        """Return a message if the callback or ``on_error`` has hung. Thread-safe."""
        name = running.name if isinstance(running := self._running, Relay) else name_of(running)
        subject = f"the callback {name}".rstrip()
        return self._timer.notice(f"{subject} of the subscription to {self._options.selection!s:.200}")

    async def _report_failure(self, failure: Exception) -> None:
        """Pass the exception that stopped the peer to ``on_error``, after the subscription's task has ended."""
        with trio.move_on_after(self._replicator.settings.shutdown_timeout_s / 2):
            while self._timer.started_at < math.inf:  # noqa: ASYNC110 - a thread may still be in the callback
                await trio.sleep(0.01)
        if self in self._hub.subscriptions:
            await self._call_on_error(failure)

    def _end(self) -> None:
        self._scope.cancel()
        self._watch._close()

    @trio.lowlevel.enable_ki_protection
    async def _run(self) -> None:
        """Deliver changes to the callback. This is the subscription's task."""
        self._replicator.check_thread()
        try:
            with self._scope:
                try:
                    await self._hub.reach_bookmark(self._since)
                except FutureRevisionError as exc:
                    self._log.warning("a subscription has ended", reason=str(exc))
                    self._watch._close()
                    await self._call_on_error(exc)
                    self.cancel()
                    return
                while self._hub.runs_callbacks:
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
                self.cancel()
        except ClusterClosedError, trio.ClosedResourceError:
            pass  # the cluster closed or the subscription was cancelled
        except BaseException as exc:
            if not is_cancellation(exc):
                log_exit(exc, self._redact)
            raise
        finally:
            self._cancelled = True  # a thread may still be working on a batch
            self._hub.relayed.pop(self, None)
            if not isinstance(self._callback, Relay):  # on trio, the peer's failure reaches the program anyway
                self._hub.subscriptions.pop(self, None)
            self._watch._close()

    async def _deliver(self) -> None:
        try:
            async for change in self._watch:
                if isinstance(self._callback, Relay):
                    batch = deque([change])
                    while self._fill(batch):
                        await self._call_back(batch, self._watch._call_when_ready)
                else:
                    await self._call_back(deque([change]))
        except CompactedError:
            await self._close_gap()
        except LaggedError as exc:
            await self._report_lag(exc)
            if exc.revision < self._hub.keyspace.floor:
                await self._close_gap()
            else:
                self._reopen(exc.revision)

    def _fill(self, batch: deque[Change]) -> bool:
        """Add buffered changes to the batch, and return whether it holds any."""
        while len(batch) < BATCH_MAX and self._watch._ready:
            batch.append(self._watch.take_nowait())
        return bool(batch)

    def _reopen(self, since: int | None) -> None:
        self._hub.check_open()
        self._watch._close()  # close it before opening the next one, to stay within watches_max
        self._watch = self._hub.open(self._options, since=since, snapshot=since is None)

    async def _close_gap(self) -> None:
        """Deliver the net effect of the changes that have left the history, and report the gap.

        The report comes last, because ``on_error`` may discard or reload the state that these changes apply to.
        """
        before, selection = self._watch._baseline, self._options.selection
        if before is None:  # the subscription was cancelled
            raise trio.ClosedResourceError
        while True:
            keyspace = self._hub.keyspace
            floor, was_lost = keyspace.floor, before.is_lost
            self._reopen(None if self._snapshot else floor)
            after = Baseline(keyspace, selection.keys, keyspace.revision if self._snapshot else floor)
            missed = f"the subscription to {selection} missed the changes from revision {before.revision} to {floor}"
            if was_lost:
                missed += ", and is too far behind to tell which keys were deleted; read the current state"
            else:
                missed += ", which have been compacted; the callback receives only their net effect"
            try:
                await self._deliver_differences(before, after)
            except CompactedError:  # a pin was broken
                before.lose()
                if was_lost:
                    await self._report_lag(CompactedError(missed, floor))
            else:
                return await self._report_lag(CompactedError(missed, floor))

    async def _deliver_differences(self, before: Baseline, after: Baseline) -> None:
        options, leases = self._options, self._replicator.replica.map.leases.table

        def convert(change: mvcc.Change, last: bool = False) -> Change:
            key, record, replaced = change
            key = key[len(options.scope) :]
            new = entry_of(key, record) if is_live(record) else None
            old = entry_of(key, replaced) if replaced is not None and options.previous else None
            created = new is not None and replaced is None and (not before.is_lost or new.version == 1)
            return Change(
                key, new and new.value, old and old.value, after.revision, kind_of(record), created, last, new, old
            )

        pending: deque[mvcc.Change] = deque()  # the final change is held back until it is known to be the last
        for run in differences(before, after, leases, puts=not self._snapshot):
            pending.extend(change for change in run if options.selection.matches_kind(change[1]))
            await trio.lowlevel.checkpoint()
            while len(pending) > 1:
                await self._call_back(deque([convert(pending.popleft())]))
                await trio.lowlevel.checkpoint()
        if pending:
            # A snapshot that follows has the same revision, and completes it.
            follows = self._snapshot and not self._watch._is_complete(after.revision)
            await self._call_back(deque([convert(pending.pop(), last=not follows)]))

    async def _report_lag(self, error: LaggedError | CompactedError) -> None:
        self._log.bind(reason=str(error), goes_on_from=error.revision).warning("a subscription fell behind")
        await self._call_on_error(error)

    async def _call_back(self, batch: deque[Change], when_needed: WhenNeeded = _at_once) -> None:
        """Pass some changes to the callback, and report its exceptions."""
        if self._cancelled:
            await trio.sleep_forever()  # another thread called cancel(); wait for it to take effect
        if isinstance(self._callback, Relay):
            await self._relay(self._callback, batch, when_needed)
            return
        for change in batch:
            try:
                await self._call(self._callback, change)
            except Exception as exc:
                await self._report(exc, change)

    async def _relay(self, relay: Relay, batch: deque[Change], when_needed: WhenNeeded) -> None:
        change, timer = batch[0], self._timer

        def changes() -> Iterator[Change]:
            nonlocal change
            while batch and not self._cancelled:
                change, self._running, timer.started_at = batch.popleft(), relay, timer.now()
                started_at = timer.started_at
                try:
                    yield change
                finally:  # also if the caller drops this iterator, possibly after a later call has begun
                    if timer.started_at is started_at:
                        timer.started_at = math.inf

        while batch and not self._cancelled:
            try:
                await relay.each(changes(), when_needed)
                timer.started_at = math.inf  # it may have stopped early
            except Exception as exc:
                timer.started_at = math.inf
                await self._report(exc, change)

    async def _report(self, error: Exception, change: Change) -> None:
        log = self._log.bind(key=change.key, revision=change.revision)
        log.exception("a subscription's callback failed", exc_info=error)
        await self._call_on_error(error)

    async def _call_on_error(self, error: Exception) -> None:
        if self._on_error is None:
            return
        try:
            await self._call(self._on_error, error)
        except Exception as exc:
            self._log.exception("a subscription's on_error failed", exc_info=exc, error=self._redact(describe(error)))

    async def _call(self, function: Callable[[Any], object], argument: object) -> None:
        self._running, self._timer.started_at = function, self._timer.now()
        try:
            await _call(function, argument)
        finally:
            self._timer.started_at = math.inf


def log_exit(error: BaseException, redact: Callable[[str], str] = error_text) -> None:
    """Log that a callback's exception, such as SystemExit, is propagating to the program's event loop."""
    log = get_logger("subscriptions")
    log.warning("a subscription's callback ends the program", error=redact(describe(error)))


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
