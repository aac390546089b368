"""Connects application threads to the peer loop: calls, ``with`` blocks and callbacks."""

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, cast, overload

import trio

from replikv.blocking.waiting import LostEvent, exit_if_only_listeners_remain, listening, wait_step_s
from replikv.bridge.blocks import Block, BodyEnd
from replikv.bridge.changes import Inbox
from replikv.bridge.entries import BlockEntry
from replikv.bridge.loop import NO_ARGUMENTS, POLL_INTERVAL_S, Call, CallCancelledError, PeerLoop
from replikv.bridge.wrappers import BaseCaller
from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    ReplikvError,
    WrongThreadError,
)
from replikv.process.callers import running_loop, without_waiting
from replikv.process.expiring import STEP_S
from replikv.process.forked import forked_error
from replikv.process.loop_thread import in_trio
from replikv.process.servers import uwsgi
from replikv.process.stopping import RunStopped, stop_of_thread, stoppable
from replikv.process.threads import try_in_thread
from replikv.process.unentered import MustEnter
from replikv.settings import Settings
from replikv.store.attempts import check_outside_transaction
from replikv.store.watches.subscriptions import Relay, WhenNeeded, as_failure, name_of

__all__ = ["Caller", "ThreadBlock", "ThreadCall"]


class Caller(BaseCaller):
    """Routes calls from any thread to the peer loop."""

    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__(settings)
        self._users: set[object] = set()
        # The cancel scopes of calls that run until the cluster closes.
        self._cancel_on_close: list[trio.CancelScope] = []

    @property
    def has_users(self) -> bool:
        """Implement :attr:`BaseCaller.has_users`."""
        return bool(self._users)

    def forget_parent(self) -> None:
        """Implement :meth:`BaseCaller.forget_parent`."""
        self.has_opened, self._users, self._cancel_on_close = False, set(), []

    def open(self, user: object = None) -> None:
        """Register a user of the peer loop, starting the loop if necessary.

        Raises WrongThreadError inside an event loop, and ClusterClosedError in a child that was forked while the
        cluster was open.
        """
        if self.forked and self._users:
            raise forked_error()
        self.check_thread()
        self._use_loop(PeerLoop.acquire((self, user)))
        self._users.add(user)

    def close(self, user: object = None) -> None:
        """Undo :meth:`open`. Idempotent."""
        if self.forked:
            return
        self._users.discard(user)
        if not self._users:
            scopes, self._cancel_on_close = self._cancel_on_close, []
            for scope in scopes:
                self.peer_loop.call_soon(scope.cancel)
        PeerLoop.release((self, user))

    async def until_closed(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a function in the peer loop, and cancel it when the cluster closes."""
        # A function that is still starting can notice that the cluster has closed before it is cancelled.
        with contextlib.suppress(ClusterClosedError), stoppable(), trio.CancelScope() as scope:
            self._cancel_on_close.append(scope)
            await function()

    def check(self, timeout_s: float | None = None) -> None:
        """Raise ClusterClosedError before :meth:`open` or in a forked child, and WrongThreadError in an event loop."""
        self.on_use(timeout_s)
        if not self.has_opened:
            raise self.closed_error()
        if self.peer_loop.forked:
            raise forked_error()
        self.check_thread()

    @staticmethod
    def check_thread() -> None:
        """Raise WrongThreadError if an event loop is running in this thread, because a call would block it."""
        if running_loop() is not None:
            raise WrongThreadError(
                "a replikv.blocking call would block the asyncio loop running in this thread: await the same call on"
                " cluster.aio, import Cluster from replikv.aio and await its calls, or make this call in a thread with"
                " asyncio.to_thread"
            )
        if in_trio():
            check_outside_transaction()
            raise WrongThreadError(
                "a replikv.blocking call would block the trio loop running in this thread: import Cluster from"
                " replikv and await its calls, or make this call in a thread with trio.to_thread.run_sync"
            )

    def call(
        self,
        timeout_s: float | None,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = NO_ARGUMENTS,
        stall_timeout_s: float = math.inf,
        peer_loop: PeerLoop | None = None,
    ) -> Any:
        """Call an async function in the peer loop and wait for it to finish.

        After ``timeout_s``, the call is cancelled and TimeoutError is raised. The call is also cancelled if a signal
        handler raises an exception such as KeyboardInterrupt. After a cancellation, or once ``stall_timeout_s`` has
        elapsed, stop waiting if the peer loop is stalled.

        With a timeout of 0, the function has the request timeout for its round trips, but must not wait for others.

        Pass ``peer_loop`` for a function that belongs to one loop, since a cluster that restarts may get a new one.
        """
        self.check(timeout_s)
        if timeout_s == 0:
            function, args = _call_without_waiting, (function, *args)
            timeout_s, stall_timeout_s = self.settings.request_timeout_s, 0.0
        peer_loop = peer_loop or self.peer_loop
        peer_loop.check_running()
        call = ThreadCall(function, args, kwargs, stall_timeout_s)
        try:
            peer_loop.submit(call)
            stalled = call.wait(peer_loop, math.inf if timeout_s is None else timeout_s)
            if not call.answered and stalled is None:
                peer_loop.cancel(call)
                call.wait(peer_loop, self.settings.shutdown_timeout_s + 1.0)  # a hung disk may delay the cancellation
        except BaseException:
            peer_loop.cancel(call)
            while not (peer_loop.ended or call.answered or call.abandoned):
                call.wait(peer_loop, 1.0)
            raise
        if call.answered and call.error is None:
            return call.value
        if stalled is not None:
            raise stalled
        if call.error is None or isinstance(call.error, CallCancelledError):
            stall = peer_loop.stall_detector.stall(timeout_s or 0.0)
            cause = f": {stall}" if stall else ""
            raise TimeoutError(f"timed out after {timeout_s:g} s{cause}; if this was a write, it may still take effect")
        if isinstance(call.error, RunStopped) and (stop := stop_of_thread()) is not None:
            raise stop.error_for_call()
        raise call.error

    def next(
        self, timeout_s: float | None, inbox: Inbox, next_items: Callable[[Any], Awaitable[list[Any]]], source: Any
    ) -> Any:
        """Return the next item from the inbox, refilling it from ``source`` if it is empty."""
        stop = stop_of_thread()
        while True:
            if stop is not None and stop.is_due:
                raise stop.error_for_call()
            with contextlib.suppress(IndexError):  # another thread may take the last item
                return inbox.items.popleft()
            with listening() if timeout_s is None else contextlib.nullcontext():
                self.call(timeout_s, inbox.fill if stop is None else stop.served(inbox.fill), (next_items, source))

    @overload
    def relay(self, callback: None) -> None: ...
    @overload
    def relay(self, callback: Callable[[Any], object]) -> Callable[[Any], Awaitable[None]]: ...
    def relay(self, callback: Callable[[Any], object] | None) -> Callable[[Any], Awaitable[None]] | None:
        """Wrap a callback so that the peer loop can await it while it runs in a worker thread.

        The wrapper stops waiting when the cluster closes, because the callback itself may be closing the cluster.
        """
        if callback is None:
            return None
        if inspect.iscoroutinefunction(callback) or not callable(callback):
            raise ConfigurationError(f"a callback must be a plain function, not {callback!r:.100}")
        limiter = trio.CapacityLimiter(1)

        def call(arguments: Iterator[object]) -> Exception | None:
            try:
                with uwsgi.stop_signals_unblocked():
                    for argument in arguments:
                        callback(argument)
            except BaseException as exc:  # return it, to keep the worker thread's frames out of the traceback
                if isinstance(arguments, Generator):  # the traceback would keep it open
                    arguments.close()
                return as_failure(exc)
            return None

        async def call_back(arguments: Iterator[object], _: WhenNeeded) -> None:
            if (error := await try_in_thread(call, arguments, limiter=limiter, abandon_on_cancel=True)) is not None:
                raise error

        return Relay(call_back, name_of(callback))


async def _call_without_waiting[T](function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T:
    with without_waiting():
        return await function(*args, **kwargs)


class ThreadCall(Call):
    """A call whose caller blocks on a lock that is released when the call finishes."""

    __slots__ = ("_running",)

    def __init__(
        self,
        function: Callable[..., Awaitable[Any]],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        stall_timeout_s: float,
    ) -> None:
        super().__init__(function, args, kwargs, stall_timeout_s)
        self._running = threading.Lock()
        self._running.acquire()

    def answer(self, value: Any, error: BaseException | None) -> None:
        """Implement :meth:`Call.answer`."""
        self.value = value
        self.error = error
        self.answered = True
        self._running.release()

    def wait(self, peer_loop: PeerLoop, timeout_s: float) -> Exception | None:
        """Wait up to ``timeout_s`` for the call to finish.

        If the call is abandoned because the peer loop is stalled, return the error to raise. Otherwise return None.
        """
        now = time.monotonic()
        until, step_s = now + timeout_s, STEP_S if now < self.deadline else POLL_INTERVAL_S
        while not self.answered and (now := time.monotonic()) < until:
            if self._running.acquire(timeout=min(until - now, step_s)):
                break
            if (stalled := peer_loop.abandon_if_stalled(self)) is not None:
                return stalled
            if not self.cancelled:
                exit_if_only_listeners_remain()
            step_s = max(POLL_INTERVAL_S, min(self.deadline - time.monotonic(), wait_step_s()))
        return None


class ThreadBlock[T](MustEnter, AbstractContextManager[T]):
    """A context manager that runs in the peer loop while its body runs in an application thread.

    A thread cannot be cancelled, so at the point where trio would cancel the body, ``lost`` is set instead. The context
    manager's error is then raised on exit. The block may be exited from any thread.

    With ``is_stoppable``, the context manager's waits in a job's thread end when the run is told to stop.
    """

    def __init__(
        self,
        caller: Caller,
        timeout_s: float | None,
        manager: Callable[[], AbstractAsyncContextManager[Any]],
        wrap: Callable[[Caller, Any, threading.Event], T] | None = None,
        *,
        lost: threading.Event | None = None,
        stall_timeout_s: float = math.inf,
        is_stoppable: bool = False,
    ) -> None:
        self._stall_timeout_s = stall_timeout_s
        self._is_stoppable = is_stoppable
        self._caller = caller
        self._timeout_s = timeout_s
        self._manager = manager
        self._wrap = wrap
        self._lost = lost
        self._block: Block | None = None
        self._entry: BlockEntry

    def __enter__(self) -> T:
        self._mark_used()
        caller = self._caller
        caller.check(self._timeout_s)
        lost = self._lost or LostEvent(lambda: block.remaining_s())  # noqa: PLW0108  # block is assigned below
        self._entry = BlockEntry("thread")
        stop = stop_of_thread() if self._is_stoppable else None
        block: Block = Block(caller.peer_loop, self._manager, lost.set, stop)
        self._block = block
        try:
            value = caller.call(self._timeout_s, block.enter, (self._entry,), stall_timeout_s=self._stall_timeout_s)
            if (expiry := block.expiry()) is not None:  # the lease expired before this thread resumed
                raise expiry
            self._entry.begin()
            return cast("T", value) if self._wrap is None else self._wrap(caller, value, lost)
        except BaseException:
            self.abandon()
            raise

    def lose(self) -> None:
        """Set the ``lost`` event, which tells the code in the ``with`` block to stop."""
        if self._block is not None:
            self._block.lose()

    def abandon(self) -> None:
        """Leave the block, if it was entered, after an exception has interrupted ``__enter__`` or ``__exit__``."""
        block, self._block = self._block, None
        if block is not None and not block.peer_loop.forked:
            self._entry.end()
            block.leave(BodyEnd.CANCELLED)
            if block.is_entered:
                with contextlib.suppress(ReplikvError):
                    self._caller.call(None, block.abandon, stall_timeout_s=0.0, peer_loop=block.peer_loop)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        block, caller = self._block, self._caller
        if block is None or block.peer_loop.forked:
            return False  # the block belongs to the parent process
        try:
            with block.leaving(error, traceback) as needs_result:
                self._entry.end()
                if block.peer_loop.exiting:
                    return False
                block.peer_loop.check_running()
                stall_timeout_s = caller.settings.request_timeout_s if needs_result else 0.0
                return bool(
                    caller.call(None, block.wait_ended, stall_timeout_s=stall_timeout_s, peer_loop=block.peer_loop)
                )
        except WrongThreadError:  # an event loop is closing a generator, and must not be blocked
            pass
        except ReplikvError:
            raise
        except BaseException:  # a signal handler may have raised at any point above
            ThreadBlock.abandon(self)
            raise
        return False
