"""Connects asyncio tasks to the peer loop: calls, ``async with`` blocks and callbacks."""

import asyncio
import contextlib
import contextvars
import inspect
import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Self, cast, overload

import trio

from replikv.bridge.blocks import Block, BodyEnd
from replikv.bridge.changes import BATCH_S, Inbox
from replikv.bridge.entries import BlockEntry
from replikv.bridge.lifespans import exit_if_lifespan_abandoned
from replikv.bridge.loop import NO_ARGUMENTS, POLL_INTERVAL_S, Call, PeerLoop
from replikv.bridge.wrappers import BaseCaller
from replikv.errors import ConfigurationError, ReplikvError, WrongThreadError
from replikv.process.callers import running_loop
from replikv.process.forked import forked_error
from replikv.process.logs import get_logger
from replikv.process.sigpipe import without_sigpipe
from replikv.process.unentered import MustEnter
from replikv.settings import Settings
from replikv.store.attempts import check_outside_transaction
from replikv.store.watches.subscriptions import Relay, WhenNeeded, as_failure, log_exit, name_of

__all__ = ["AsyncioBlock", "Caller", "Cancellation", "Mailbox"]


type Cancel = Callable[[asyncio.Task[Any]], object]


def check_asyncio() -> asyncio.AbstractEventLoop:
    """Return the running asyncio loop. Raise WrongThreadError if the caller is not running under asyncio."""
    loop = running_loop()
    if loop is None:
        raise WrongThreadError(
            "replikv.aio requires a running asyncio loop: in a trio program, import everything from replikv,"
            " and in a program without an event loop, from replikv.blocking"
        )
    return loop


class Mailbox:
    """A two-way channel between one asyncio loop and the peer loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, peer_loop: PeerLoop) -> None:
        self.loop = loop
        self.peer_loop = peer_loop
        self.users = 0
        """The number of times the cluster is currently open in this loop."""
        self.blocks: set[AsyncioBlock[Any]] = set()
        """The ``async with`` blocks (leases, locks and so on) that were entered in this loop and have not exited."""
        # Calls that have not been submitted yet, and outstanding calls that have a deadline.
        self._calls: list[Call] = []
        self._watched: set[_AsyncioCall] = set()
        self._watchdog: asyncio.TimerHandle | None = None
        self._deliveries: deque[Callable[[], object]] = deque()
        # Whether the asyncio loop is already scheduled to run the functions queued in ``_deliveries``.
        self._woken = False

    async def call(
        self,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = NO_ARGUMENTS,
        stall_timeout_s: float = math.inf,
    ) -> Any:
        """Call an async function in the peer loop. If the caller is cancelled, wait for the function to finish.

        If the peer loop is stalled, give up waiting once the caller is cancelled or ``stall_timeout_s`` has elapsed.
        """
        loop = self.loop
        call = _AsyncioCall(function, args, kwargs, stall_timeout_s)
        call.mailbox, call.ended = self, False
        waiter = call.waiter = loop.create_future()
        self.peer_loop.check_running()
        if not self._calls:
            loop.call_soon(self._submit)
        self._calls.append(call)
        try:
            if stall_timeout_s < math.inf:
                self._watch(call)
            return await waiter
        except asyncio.CancelledError:
            exit_if_lifespan_abandoned()
            self._submit()
            self.peer_loop.cancel(call)
            self._watch(call)
            while not call.ended:
                call.waiter = loop.create_future()
                with contextlib.suppress(asyncio.CancelledError):
                    await call.waiter
            raise
        finally:
            self._watched.discard(call)

    def _watch(self, call: _AsyncioCall) -> None:
        self._watched.add(call)
        if self._watchdog is None:
            self._watchdog = self.loop.call_later(POLL_INTERVAL_S, self._abandon_stalled_calls)

    def _abandon_stalled_calls(self) -> None:
        """Fail overdue calls if the peer loop is stalled.

        One periodic timer checks all calls, because a separate timer for each call would be too slow.
        """
        self._watchdog = self.loop.call_later(POLL_INTERVAL_S, self._abandon_stalled_calls) if self._watched else None
        self.peer_loop.yield_gil()
        for call in self._watched.copy():
            if not call.ended:
                cancelled = call.cancelled
                if (error := self.peer_loop.abandon_if_stalled(call)) is not None:
                    call.end(None, None if cancelled else error)

    def _submit(self) -> None:
        """Submit all the calls that tasks made during this iteration of the asyncio loop.

        The peer loop can process a batch much more cheaply than individual calls.
        """
        calls, self._calls = self._calls, []
        if calls:
            self.peer_loop.submit(*calls)

    def deliver(self, function: Callable[[], object]) -> None:
        """Schedule a function to run in the asyncio loop. Called from the peer loop."""
        self._deliveries.append(function)
        if not self._woken:
            self._woken = True
            self.peer_loop.wake_later(self._wake)

    def _wake(self) -> None:
        try:
            with without_sigpipe():  # if the loop is closing, the read end of its wakeup socket may already be closed
                self.loop.call_soon_threadsafe(self._run_deliveries)
        except RuntimeError:  # the loop is closed, so no task is waiting
            self._deliveries.clear()

    def _run_deliveries(self) -> None:
        self._woken = False  # cleared before draining the queue, so that a later delivery wakes the loop again
        deliveries = self._deliveries
        while deliveries:
            deliveries.popleft()()


class Caller(BaseCaller):
    """Routes calls to the peer loop from each asyncio loop in which a cluster is open."""

    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__(settings)
        # When an asyncio loop closes the cluster, its mailbox is kept until the next ``open``. That way, any later call
        # still reaches the peer, which raises the appropriate error.
        self._mailboxes: dict[asyncio.AbstractEventLoop | None, Mailbox] = {}
        self._opening = threading.Lock()

    def open(self) -> Mailbox:
        """Register the running asyncio loop as a user of the peer loop, and return its mailbox.

        Raises WrongThreadError if no asyncio loop is running. Raises ClusterClosedError if this process was forked
        while the cluster was open.
        """
        if self.forked and self.has_users:
            raise forked_error()
        loop = check_asyncio()
        with self._opening:
            self._use_loop(PeerLoop.acquire((self, loop)))
            mailbox = self._add_mailbox(loop, keeps_idle=self.twin is not None and self.twin.has_users)
            mailbox.users += 1
        return mailbox

    def _add_mailbox(self, loop: asyncio.AbstractEventLoop, *, keeps_idle: bool) -> Mailbox:
        """Return the loop's mailbox, creating it if necessary, and drop the mailboxes that are no longer needed."""
        mailboxes = {
            key: mailbox
            for key, mailbox in self._mailboxes.items()
            if mailbox.users or (keeps_idle and mailbox.peer_loop is self.peer_loop and not mailbox.loop.is_closed())
        }
        mailbox = mailboxes.setdefault(loop, Mailbox(loop, self.peer_loop))
        self._mailboxes = mailboxes
        return mailbox

    @property
    def has_users(self) -> bool:
        """Implement :attr:`BaseCaller.has_users`."""
        return any(mailbox.users for mailbox in self._mailboxes.values())

    def forget_parent(self) -> None:
        """Implement :meth:`BaseCaller.forget_parent`."""
        self.has_opened, self._mailboxes, self._opening = False, {}, threading.Lock()

    def close(self, mailbox: Mailbox) -> None:
        """Undo :meth:`open`."""
        if not mailbox.peer_loop.forked:
            mailbox.users -= 1
            if not mailbox.users:
                PeerLoop.release((self, mailbox.loop))

    def callback_mailbox(self, loop: asyncio.AbstractEventLoop | None = None) -> Mailbox:
        """Return the mailbox of the asyncio loop in which callbacks should run.

        Use ``loop`` if the cluster is open in that loop. Otherwise, use the first loop that has the cluster open.
        """
        return max(self._mailboxes.values(), key=lambda mailbox: (mailbox.users > 0, mailbox.loop is loop))

    def check(self) -> Mailbox:
        """Return the mailbox of the running asyncio loop.

        Raises ClusterClosedError before :meth:`open` or in a forked child, and WrongThreadError if the cluster was not
        opened in this loop. While the blocking API has the cluster open, any loop can use it.
        """
        if self.twin is not None:
            self.twin.on_use(None)
        if not self.has_opened:
            raise self.closed_error()
        if self.peer_loop.forked:
            raise forked_error()
        mailbox = self._mailboxes.get(running_loop())
        if mailbox is not None and mailbox.peer_loop is self.peer_loop:
            return mailbox
        check_outside_transaction()
        if self.twin is not None and (self.twin.has_users or not self.has_users):
            with self._opening:
                return self._add_mailbox(check_asyncio(), keeps_idle=True)
        raise WrongThreadError(
            "this cluster was opened in a different asyncio loop: enter it in this loop too, or use"
            " asyncio.run_coroutine_threadsafe(store.put(key, value), loop); in a thread, use cluster.blocking."
            " store[key], store.items() and other plain reads work in any thread"
        )

    def call(
        self,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = NO_ARGUMENTS,
        stall_timeout_s: float = math.inf,
    ) -> Awaitable[Any]:
        """Call :meth:`Mailbox.call` on the mailbox of the running asyncio loop."""
        return self.check().call(function, args, kwargs, stall_timeout_s)

    async def next(self, inbox: Inbox, next_items: Callable[[Any], Awaitable[list[Any]]], source: Any) -> Any:
        """Return the next item from the inbox. If the inbox is empty, refill it from ``source`` first."""
        while not inbox.items:
            await self.call(inbox.fill, (next_items, source))
        return inbox.items.popleft()

    @overload
    def relay(self, callback: None) -> None: ...
    @overload
    def relay(self, callback: Callable[[Any], object], cancel: Cancel = ...) -> Callable[[Any], Awaitable[None]]: ...
    def relay(
        self, callback: Callable[[Any], object] | None, cancel: Cancel = lambda task: task.cancel()
    ) -> Callable[[Any], Awaitable[None]] | None:
        """Return a function for the peer loop that runs the callback in the asyncio loop and waits for it to finish.

        If that function is cancelled, ``cancel`` is called in the asyncio loop with the callback's task.
        """
        if callback is None:
            return None
        if not callable(callback):
            raise ConfigurationError(f"a callback must be callable, not {callback!r:.100}")

        context, loop = contextvars.copy_context(), running_loop()

        async def call_back(arguments: Iterator[object], when_needed: WhenNeeded) -> None:
            await _Callback(self.callback_mailbox(loop), callback, arguments, context, cancel).run(when_needed)

        return Relay(call_back, name_of(callback))


class _AsyncioCall(Call):
    """A call from an asyncio task, which waits for the result on a future."""

    __slots__ = ("ended", "mailbox", "waiter")

    ended: bool
    mailbox: Mailbox
    waiter: asyncio.Future[Any]

    def answer(self, value: Any, error: BaseException | None) -> None:
        self.value = value
        self.error = error
        self.answered = True
        self.mailbox.deliver(self._wake)

    def _wake(self) -> None:
        self.end(self.value, None if self.cancelled else self.error)

    def end(self, value: Any, error: BaseException | None) -> None:
        """Wake the caller with the result. Runs in the asyncio loop."""
        self.ended = True
        if self.waiter.done():  # the caller was cancelled, so it checks ``ended`` instead of the future
            return
        if error is None:
            self.waiter.set_result(value)
        else:
            self.waiter.set_exception(error)


class _Callback:
    """A batch of calls to a sync or async callback, run in the asyncio loop on behalf of a trio task."""

    def __init__(
        self,
        mailbox: Mailbox,
        function: Callable[[Any], object],
        arguments: Iterator[object],
        context: contextvars.Context,
        cancel: Cancel,
    ) -> None:
        self._cancel_task = cancel
        self._mailbox = mailbox
        self._function = function
        self._arguments = arguments
        self._context = context
        self._ended = trio.Event()
        self._error: Exception | None = None
        self._cancelled = False
        # Each thread sets its own flag before it reads the other's, so at least one of them sets ``_ended``.
        self._is_needed = self._succeeded = False
        self._task: asyncio.Task[None] | None = None

    async def run(self, when_needed: WhenNeeded) -> None:
        """Run the batch, and re-raise any exception from the callback.

        If this call is cancelled, cancel the callback at its next ``await`` and wait for it to finish.
        """
        when_needed(self._need)
        self._mailbox.deliver(self._begin)
        try:
            await self._ended.wait()
        except trio.Cancelled:
            self._need()
            self._mailbox.deliver(self._cancel)
            with trio.CancelScope(shield=True):
                mailbox = self._mailbox
                while not self._ended.is_set() and mailbox.loop.is_running() and not mailbox.peer_loop.exiting:
                    with trio.move_on_after(POLL_INTERVAL_S):
                        await self._ended.wait()
            raise
        if self._error is not None:
            raise self._error

    def _need(self) -> None:
        self._is_needed = True
        if self._succeeded:
            self._ended.set()

    # -- in the asyncio loop -------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        if self._cancelled:
            self._end()
        else:
            self._task = asyncio.get_running_loop().create_task(self._call(), context=self._context)
            self._task.add_done_callback(self._end)

    def _cancel(self) -> None:
        self._cancelled = True
        if self._task is not None:
            self._cancel_task(self._task)

    async def _call(self) -> None:
        try:
            task, pause_at = cast("asyncio.Task[None]", asyncio.current_task()), time.monotonic() + BATCH_S
            for argument in self._arguments:
                returned = self._function(argument)
                if returned is not None and inspect.isawaitable(returned):
                    await returned
                if task.cancelling():  # stop here; a new task will run the rest of the batch
                    return
                if time.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    pause_at = time.monotonic() + BATCH_S
            self._succeeded = True
            if not self._is_needed:  # leave the peer's thread asleep
                task.remove_done_callback(self._end)
        except asyncio.CancelledError:
            pass  # this cancels only the current call, not the subscription
        except (SystemExit, KeyboardInterrupt) as exc:  # these two exceptions stop the asyncio loop
            log_exit(exc)
            raise
        except BaseException as exc:
            self._error = as_failure(exc)

    def _end(self, task: asyncio.Task[None] | None = None) -> None:
        if task is not None and not task.cancelled():
            task.exception()  # the exception already reached the program, so asyncio need not log it as unretrieved
        self._mailbox.peer_loop.call_soon(self._ended.set)


class Cancellation:
    """A cancellable ``with`` block. It follows the rules of ``asyncio.timeout``, but exits without an error."""

    def __init__(self) -> None:
        check_asyncio()
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._cancelling_before = self._task.cancelling()
        self._requested = self._ended = False
        self.cancelled_caught = False
        """Whether the block exited because of :meth:`cancel`, with no other cancellation pending."""

    def cancel(self) -> None:
        """Cancel the block from outside its task. Do nothing if the block has already exited."""
        if not self._ended and not self._requested:
            self._requested = True
            if not self._task.cancel():
                reason = "the task that entered the block has finished; use asyncio.timeout instead of wait_for"
                get_logger("cluster").error("a lost block cannot be cancelled", reason=reason)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self._ended = True
        if self._requested and self._task.uncancel() <= self._cancelling_before:
            self.cancelled_caught = isinstance(error, asyncio.CancelledError)
        return self.cancelled_caught


class AsyncioBlock[T](MustEnter, AbstractAsyncContextManager[T]):
    """An async context manager that runs in the peer loop while its body runs in an asyncio task.

    Whenever trio would cancel the body, the asyncio task is cancelled instead, just as ``asyncio.timeout`` would do
    it. When a lease expires, a timer in the asyncio loop cancels the task in the same way. On exit, the CancelledError
    is replaced with the context manager's own error, unless something else also cancelled the task. The block may be
    exited from any task and any loop.
    """

    def __init__(
        self,
        caller: Caller,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        wrap: Callable[[Caller, Any], T] | None = None,
        *,
        stall_timeout_s: float = math.inf,
    ) -> None:
        self._stall_timeout_s = stall_timeout_s
        self._caller = caller
        self._manager = manager
        self._wrap = wrap
        self._block: Block
        # Cancels the body. None until the body has started.
        self._cancellation: Cancellation | None = None
        self._lost = False
        self._timer: asyncio.TimerHandle | None = None
        self._entry: BlockEntry
        self.mailbox: Mailbox

    async def __aenter__(self) -> T:
        self._mark_used()
        mailbox = self.mailbox = self._caller.check()
        block = self._block = Block(mailbox.peer_loop, self._manager, lambda: mailbox.deliver(self._lose))
        self._entry, self._cancellation, self._lost = BlockEntry("task"), None, False
        try:
            value = await mailbox.call(block.enter, (self._entry,), stall_timeout_s=self._stall_timeout_s)
            if (expiry := block.expiry()) is not None:  # the lease expired while this asyncio loop was blocked
                raise expiry
        except BaseException as exc:
            block.leave(BodyEnd.CANCELLED)
            if block.is_entered and not isinstance(exc, GeneratorExit):
                with contextlib.suppress(ReplikvError):
                    await mailbox.call(block.abandon, stall_timeout_s=0.0)
            raise
        self._entry.begin()
        mailbox.blocks.add(self)
        self._cancellation = Cancellation()
        self._set_timer(0.0 if self._lost else block.remaining_s())
        return cast("T", value) if self._wrap is None else self._wrap(self._caller, value)

    def drop_if_entered_by(self, task: object) -> None:
        """Abandon this block if ``task`` entered it. Called when that task exits the cluster's ``async with`` block.

        This block can still be open at that point only if it is inside a generator that the task did not finish.
        """
        if self._cancellation is not None and self._cancellation._task is task:
            self._cancellation._ended = True
            self._block.leave(BodyEnd.CANCELLED)

    def _set_timer(self, remaining_s: float) -> None:
        if remaining_s < math.inf:
            # If the GIL switch interval was not shortened, a busy asyncio loop could starve the peer's thread. Poll
            # frequently in that case, because each poll yields the GIL.
            must_poll = not self._caller.settings.shorten_switch_interval
            self._timer = self.mailbox.loop.call_later(
                min(remaining_s, POLL_INTERVAL_S) if must_poll else remaining_s, self._check_leases
            )

    def _check_leases(self) -> None:
        if self._lost or (remaining_s := self._block.remaining_s()) <= 0:
            self._lose()
        else:
            self._set_timer(remaining_s)

    def _lose(self) -> None:
        self._lost = True
        if self._cancellation is not None:
            self._cancellation.cancel()
            if self._block.holder is not None:
                self._block.holder.keep_cancelling(self._cancellation._task)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        block, loop = self._block, running_loop()
        if block.peer_loop.forked:
            return False  # the block belongs to the parent process
        assert self._cancellation is not None
        if block.holder is not None:
            block.holder.end()  # first, so that its repeated cancellations are not mistaken for someone else's
        lost = self._cancellation.__exit__(kind, error, traceback)
        with block.leaving(error, traceback, lost=lost) as needs_result:
            self._entry.end()
            self.mailbox.blocks.discard(self)
            if loop is None:  # the garbage collector is closing a coroutine
                return False
            if loop is self.mailbox.loop and self._timer is not None:
                self._timer.cancel()
            mailbox = self.mailbox if loop is self.mailbox.loop else Mailbox(loop, block.peer_loop)
            stall_timeout_s = self._caller.settings.request_timeout_s if needs_result else 0.0
            return bool(await mailbox.call(block.wait_ended, stall_timeout_s=stall_timeout_s))
        return False
