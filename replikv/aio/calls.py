"""How a task of asyncio waits for its peer: calls, ``async with`` blocks, and callbacks."""

from __future__ import annotations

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
from typing import Any, Generic, Self, TypeVar, cast, overload

import trio

from replikv.bridge.blocks import Block, BodyEnd
from replikv.bridge.changes import BATCH_S, Inbox
from replikv.bridge.entries import BlockEntry
from replikv.bridge.loop import NO_ARGUMENTS, POLL_INTERVAL_S, Call, PeerLoop
from replikv.bridge.wrappers import BaseCaller
from replikv.errors import ConfigurationError, ReplikvError, WrongThreadError
from replikv.process.forked import forked_error, unstarted_error
from replikv.process.logs import get_logger
from replikv.process.sigpipe import without_sigpipe
from replikv.settings import Settings
from replikv.store.watches.subscriptions import Relay, as_failure, log_exit

__all__ = ["AsyncioBlock", "Caller", "Cancellation", "Mailbox"]

T = TypeVar("T")


def check_asyncio() -> asyncio.AbstractEventLoop:
    """The event loop of the caller. Raises WrongThreadError unless the caller runs in asyncio."""
    loop = asyncio._get_running_loop()
    if loop is None:
        raise WrongThreadError(
            "replikv.aio runs on asyncio, and the caller does not: in a program on trio, import everything from"
            " replikv, and in one without an event loop, from replikv.blocking"
        )
    return loop


class Mailbox:
    """The way from one asyncio loop to the peers' loop, and back."""

    def __init__(self, loop: asyncio.AbstractEventLoop, peer_loop: PeerLoop) -> None:
        self.loop = loop
        self.peer_loop = peer_loop
        self.users = 0
        """How often the cluster is open in this loop."""
        self.blocks: set[AsyncioBlock[Any]] = set()
        """Those that were entered in this loop, and are not left yet."""
        # Calls that are not handed over yet, and calls without an answer that have a deadline.
        self._calls: list[Call] = []
        self._watched: set[_AsyncioCall] = set()
        self._watchdog: asyncio.TimerHandle | None = None
        self._deliveries: deque[Callable[[], object]] = deque()
        # Whether the asyncio loop is about to look at the deliveries.
        self._woken = False

    async def call(
        self,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = NO_ARGUMENTS,
        stall_timeout_s: float = math.inf,
    ) -> Any:
        """Call an async function in the peers' loop. A cancelled caller waits until the function has ended.

        After a cancellation, and after ``stall_timeout_s``, a stalled loop is not waited for.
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
        """End the calls whose time is up while the peers' loop is stalled. One timer for each would cost too much."""
        self._watchdog = self.loop.call_later(POLL_INTERVAL_S, self._abandon_stalled_calls) if self._watched else None
        self.peer_loop.yield_gil()
        for call in self._watched.copy():
            if not call.ended:
                cancelled = call.cancelled
                if (error := self.peer_loop.abandon_if_stalled(call)) is not None:
                    call.end(None, None if cancelled else error)

    def _submit(self) -> None:
        """Hand the calls over that all tasks have made in this turn of the asyncio loop.

        So the peers' loop takes them at once, which costs it much less than one after the other.
        """
        calls, self._calls = self._calls, []
        if calls:
            self.peer_loop.submit(*calls)

    def deliver(self, function: Callable[[], object]) -> None:
        """Call a function in the asyncio loop. From the peers' loop."""
        self._deliveries.append(function)
        if not self._woken:
            self._woken = True
            self.peer_loop.wake_later(self._wake)

    def _wake(self) -> None:
        try:
            with without_sigpipe():  # a loop that is being closed closes the reading end of its wake-up socket first
                self.loop.call_soon_threadsafe(self._run_deliveries)
        except RuntimeError:  # the loop is closed: nothing waits in it
            self._deliveries.clear()

    def _run_deliveries(self) -> None:
        self._woken = False  # before the look at the deliveries: a later one wakes the loop again
        deliveries = self._deliveries
        while deliveries:
            deliveries.popleft()()


class Caller(BaseCaller):
    """The asyncio loops in which a cluster is open."""

    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__(settings)
        # Loops in which it is closed stay until the next ``open``: their calls get the errors of the peer.
        self._mailboxes: dict[asyncio.AbstractEventLoop | None, Mailbox] = {}
        self._opening = threading.Lock()

    def open(self) -> Mailbox:
        """Begin, in the present asyncio loop. Raises WrongThreadError if there is none.

        Raises ClusterClosedError if the parent of this process has begun.
        """
        if self.forked and self.callback_mailbox().users:
            raise forked_error()
        loop = check_asyncio()
        with self._opening:
            self.peer_loop = PeerLoop.acquire((self, loop))
            mailboxes = {loop: mailbox for loop, mailbox in self._mailboxes.items() if mailbox.users}
            mailbox = mailboxes.setdefault(loop, Mailbox(loop, self.peer_loop))
            mailbox.users += 1
            self._mailboxes, self.has_opened, self.stall_detector = mailboxes, True, self.peer_loop.stall_detector
        return mailbox

    def close(self, mailbox: Mailbox) -> None:
        """The reverse of :meth:`open`."""
        if not mailbox.peer_loop.forked:
            mailbox.users -= 1
            if not mailbox.users:
                PeerLoop.release((self, mailbox.loop))

    def callback_mailbox(self, loop: asyncio.AbstractEventLoop | None = None) -> Mailbox:
        """The mailbox for callbacks: that of this loop if the cluster is open in it, else of the first such loop."""
        return max(self._mailboxes.values(), key=lambda mailbox: (mailbox.users > 0, mailbox.loop is loop))

    def check(self) -> Mailbox:
        """The mailbox of the caller's loop.

        Raises ClusterClosedError before :meth:`open` and in a forked child, and WrongThreadError in another loop.
        """
        if not self.has_opened:
            raise unstarted_error()
        if self.peer_loop.forked:
            raise forked_error()
        mailbox = self._mailboxes.get(asyncio._get_running_loop())
        if mailbox is None:
            raise WrongThreadError(
                "this cluster was opened in another asyncio loop than the caller's: enter it in this loop, too, or use"
                " asyncio.run_coroutine_threadsafe(store.put(key, value), loop); store[key], store.items() and other"
                " plain reads work in any thread"
            )
        return mailbox

    def call(
        self,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = NO_ARGUMENTS,
        stall_timeout_s: float = math.inf,
    ) -> Awaitable[Any]:
        """As :meth:`Mailbox.call`, in the caller's loop."""
        return self.check().call(function, args, kwargs, stall_timeout_s)

    async def next(self, inbox: Inbox, next_items: Callable[[Any], Awaitable[list[Any]]], source: Any) -> Any:
        """The next item of an iterator of changes."""
        while not inbox.items:
            await self.call(inbox.fill, (next_items, source))
        return inbox.items.popleft()

    @overload
    def relay(self, callback: None) -> None: ...
    @overload
    def relay(self, callback: Callable[[Any], object]) -> Callable[[Any], Awaitable[None]]: ...
    def relay(self, callback: Callable[[Any], object] | None) -> Callable[[Any], Awaitable[None]] | None:
        """A function for the peers' loop that runs a callback in the asyncio loop, and waits for its end."""
        if callback is None:
            return None
        if not callable(callback):
            raise ConfigurationError(f"a callback must be callable, not {callback!r:.100}")

        context, loop = contextvars.copy_context(), asyncio._get_running_loop()

        async def call_back(arguments: Iterator[object]) -> None:
            await _Callback(self.callback_mailbox(loop), callback, arguments, context).run()

        return Relay(call_back)


class _AsyncioCall(Call):
    """A call whose caller waits for a future."""

    __slots__ = ("ended", "error", "mailbox", "value", "waiter")

    ended: bool
    mailbox: Mailbox
    waiter: asyncio.Future[Any]

    def answer(self, value: Any, error: BaseException | None) -> None:
        self.value = value
        self.error = error
        self.mailbox.deliver(self._wake)

    def _wake(self) -> None:
        self.end(self.value, None if self.cancelled else self.error)

    def end(self, value: Any, error: BaseException | None) -> None:
        """Wake the caller. In the asyncio loop."""
        self.ended = True
        if self.waiter.done():  # cancelled: the caller looks at ``ended``
            return
        if error is None:
            self.waiter.set_result(value)
        else:
            self.waiter.set_exception(error)


class _Callback:
    """Some calls of a callback, which may be a plain or an async function, for a task of trio."""

    def __init__(
        self,
        mailbox: Mailbox,
        function: Callable[[Any], object],
        arguments: Iterator[object],
        context: contextvars.Context,
    ) -> None:
        self._mailbox = mailbox
        self._function = function
        self._arguments = arguments
        self._context = context
        self._ended = trio.Event()
        self._error: Exception | None = None
        self._cancelled = False
        self._task: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Run it, and raise its exception. A cancellation ends it at its next ``await``, and waits for its end."""
        self._mailbox.deliver(self._begin)
        try:
            await self._ended.wait()
        except trio.Cancelled:
            self._mailbox.deliver(self._cancel)
            with trio.CancelScope(shield=True):
                while not self._ended.is_set() and not self._mailbox.loop.is_closed():
                    with trio.move_on_after(1.0):
                        await self._ended.wait()
            raise
        if self._error is not None:
            raise self._error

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
            self._task.cancel()

    async def _call(self) -> None:
        try:
            task, pause_at = cast("asyncio.Task[None]", asyncio.current_task()), time.monotonic() + BATCH_S
            for argument in self._arguments:
                returned = self._function(argument)
                if inspect.isawaitable(returned):
                    await returned
                if task.cancelling():  # the next call gets a new task
                    return
                if time.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    pause_at = time.monotonic() + BATCH_S
        except asyncio.CancelledError:
            pass  # its own end, and not one of the subscription
        except (SystemExit, KeyboardInterrupt) as exc:  # asyncio ends its loop with these two
            log_exit(exc)
            raise
        except BaseException as exc:
            self._error = as_failure(exc)

    def _end(self, task: asyncio.Task[None] | None = None) -> None:
        if task is not None and not task.cancelled():
            task.exception()  # an exit has reached the program: asyncio need not report it as lost
        self._mailbox.peer_loop.call_soon(self._ended.set)


class Cancellation:
    """A block that can be cancelled, by the rules of ``asyncio.timeout``: it then ends without an error."""

    def __init__(self) -> None:
        check_asyncio()
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._cancelling_before = self._task.cancelling()
        self._requested = self._ended = False
        self.cancelled_caught = False
        """Whether the block has ended because it was cancelled by this, and by nothing else."""

    def cancel(self) -> None:
        """Cancel the block, from outside of its task. Does nothing if it has ended."""
        if not self._ended and not self._requested:
            self._requested = True
            if not self._task.cancel():
                reason = "the task that entered the block has ended: use asyncio.timeout, and not wait_for, to enter it"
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


class AsyncioBlock(AbstractAsyncContextManager[T], Generic[T]):
    """An ``async with`` block of the peers' loop whose body runs in an asyncio task.

    When trio would cancel the body, its task is cancelled, as ``asyncio.timeout`` does. The end of the block then
    raises the block's error instead of CancelledError, unless the task was also cancelled by others. A timer in the
    asyncio loop does the same when the time of a lease is up. The block may end in any task, and in any loop.
    """

    def __init__(
        self,
        caller: Caller,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        wrap: Callable[[Caller, Any], T] | None = None,
    ) -> None:
        self._caller = caller
        self._manager = manager
        self._wrap = wrap
        self._block: Block
        # Of the body, once that has begun.
        self._cancellation: Cancellation | None = None
        self._lost = False
        self._timer: asyncio.TimerHandle | None = None
        self._entry: BlockEntry
        self.mailbox: Mailbox

    async def __aenter__(self) -> T:
        mailbox = self.mailbox = self._caller.check()
        block = self._block = Block(mailbox.peer_loop, self._manager, lambda: mailbox.deliver(self._lose))
        self._entry, self._cancellation, self._lost = BlockEntry("task"), None, False
        try:
            value = await mailbox.call(block.enter, (self._entry,))
            if (expiry := block.expiry()) is not None:  # this loop got no turn in time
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
        """The task leaves the cluster. So a block that it has entered is in a generator that it has left early."""
        if self._cancellation is not None and self._cancellation._task is task:
            self._cancellation._ended = True
            self._block.leave(BodyEnd.CANCELLED)

    def _set_timer(self, remaining_s: float) -> None:
        if remaining_s < math.inf:
            # Without a shorter switch interval, a busy loop gives the peers' thread its turns by these looks.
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

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        block, loop = self._block, asyncio._get_running_loop()
        if block.peer_loop.forked:
            return False  # the parent is in the block
        assert self._cancellation is not None
        lost = self._cancellation.__exit__(kind, error, traceback)
        with block.leaving(error, traceback, lost=lost) as needs_result:
            self._entry.end()
            self.mailbox.blocks.discard(self)
            if loop is None:  # the garbage collector closes a coroutine
                return False
            if loop is self.mailbox.loop and self._timer is not None:
                self._timer.cancel()
            mailbox = self.mailbox if loop is self.mailbox.loop else Mailbox(loop, block.peer_loop)
            stall_timeout_s = self._caller.settings.request_timeout_s if needs_result else 0.0
            return bool(await mailbox.call(block.wait_ended, stall_timeout_s=stall_timeout_s))
        return False
