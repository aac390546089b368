"""The thread whose trio loop runs the peers of applications on asyncio and on threads.

All clusters of a process that are opened through ``replikv.aio`` or ``replikv.blocking`` share this thread. It begins
with the first of them and ends with the last. So an application that blocks its own loop does not stop its peers.

Calls and answers are handed over in bulk. To wake a loop costs more than a call does, so only the first of several
waiting calls wakes it. A call runs in a task that has ended an earlier call, if there is one.

No caller relies on this loop for a time limit. A caller whose time is up while the loop is stalled abandons its call.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import multiprocessing
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol, TypeVar, cast

import trio

from replikv.bridge.puts import begin_put
from replikv.bridge.switching import LATE_S, SwitchIntervalTuner
from replikv.errors import ClusterClosedError, ConfigurationError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.process.forked import forked_error
from replikv.process.forks import register_at_fork
from replikv.process.results import Result, Returned, capture, resume
from replikv.process.stalls import STALL_S, StallDetector, current_stall_detector
from replikv.store.store import Store

__all__ = ["NO_ARGUMENTS", "POLL_INTERVAL_S", "Call", "CallCancelledError", "PeerLoop"]

T = TypeVar("T")

NO_ARGUMENTS: Final[Mapping[str, Any]] = {}
"""The keyword arguments of most calls."""

IDLE_TASKS_MAX: Final = 1024
"""Tasks that are kept for later calls."""

EXIT_TIMEOUT_S: Final = 30.0
"""How long the end of the process waits for clusters that were not closed."""

POLL_INTERVAL_S: Final = 0.1
"""How often a caller whose time is up looks whether the loop is stalled."""

GIL_YIELD_S: Final = 0.002
"""How long a thread of the application pauses for a loop that is late: once in each ``LATE_S`` at most."""


class CallCancelledError(Exception):
    """The answer of a call that was cancelled."""


class Cancellable(Protocol):
    """A call that is under way."""

    def cancel(self) -> None:
        """End it early."""


class Call:
    """A call of an async function in the peers' loop. Subclasses hand the answer over to the caller."""

    __slots__ = ("_stalls", "abandoned", "args", "cancelled", "deadline", "function", "kwargs", "scope", "taken")

    def __init__(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], stall_timeout_s: float
    ) -> None:
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.cancelled = False
        self.deadline = time.monotonic() + stall_timeout_s
        """From this time on, the caller does not wait for a stalled loop."""
        self.abandoned = False
        self._stalls = 0
        # Whether the loop has it.
        self.taken = False
        # Of the task that runs the call, while it does.
        self.scope: Cancellable | None = None

    def answer(self, value: Any, error: BaseException | None) -> None:
        """The call has ended: hand over its value or its error. Must not raise."""
        raise NotImplementedError


class _SyncCall(Call):
    """A call of a plain function. ``ended`` is locked until it has its result."""

    def __init__(self, function: Callable[[], Any], stall_timeout_s: float) -> None:
        super().__init__(function, (), NO_ARGUMENTS, stall_timeout_s)
        self.ended = threading.Lock()
        self.ended.acquire()
        self.result: Result[Any]

    def run(self) -> None:
        self.taken = True
        if not self.abandoned:
            self.result = capture(self.function)
            self.ended.release()


class PeerLoop:
    """A trio loop in a thread of its own. It ends when its last user has released it."""

    _shared: PeerLoop | None = None
    _shared_lock = threading.Lock()

    def __init__(self) -> None:
        self._users: set[object] = set()
        self._calls: deque[Call] = deque()
        self._idle: list[trio.lowlevel.Task] = []
        # The callers' loops to wake, and the task that does so while it sleeps.
        self._pending_wakeups: list[Callable[[], object]] = []
        self._sleeper: trio.lowlevel.Task | None = None
        # Whether the loop is about to look at the calls.
        self._woken = False
        self._ended = False
        self.forked = False
        """Whether this is a copy in a forked child: the loop runs in the parent."""
        # Forgets the call at the end of the process.
        self._unregister_at_exit: Callable[[], object] = lambda: None
        self.exiting = False
        """Whether the process ends: blocks no longer wait for the end of their bodies."""
        self.awaited_bodies: set[trio.Event] = set()
        """For each block that is cancelled and waits for the end of its body, the event that ends this."""
        self._started = threading.Event()
        # Why the loop could not begin.
        self._failure: Exception | None = None
        self._token: trio.lowlevel.TrioToken
        self.nursery: trio.Nursery
        """For tasks that last longer than one call."""
        self.stall_detector: StallDetector
        self.switch_tuner: SwitchIntervalTuner
        self._next_yield_at = 0.0
        _check_select()
        register_at_fork(self)
        self._thread = threading.Thread(target=self._run, name="replikv peers", daemon=True)
        self._thread.start()
        self._started.wait()
        if self._failure is not None:
            self._thread.join()
            raise self._failure

    # -- the shared loop -----------------------------------------------------------------------------------------------

    @classmethod
    def acquire(cls, user: object) -> PeerLoop:
        """The loop of this process. It is started if there is none, which takes a millisecond."""
        with cls._shared_lock:
            loop = cls._shared
            if loop is None:
                loop = cls._shared = cls()
                loop._unregister_at_exit = _call_at_exit(loop._exit)
            loop._users.add(user)
            return loop

    def retain(self, user: object) -> None:
        """As :meth:`acquire`, for this loop."""
        with self._shared_lock:
            self._users.add(user)

    @classmethod
    def release(cls, user: object) -> None:
        """The reverse of :meth:`acquire`. May be repeated. Does not wait for the end of the thread."""
        with cls._shared_lock:
            if (loop := cls._shared) is None:
                return
            loop._users.discard(user)
            if not loop._users:
                loop.call_soon(loop.nursery.cancel_scope.cancel)
                cls._shared = None

    def _exit(self) -> None:
        """The process ends. Wait for the thread: Python would stop it anywhere, perhaps while it holds a lock.

        If a cluster was not closed, its peer stops in good order all the same.
        """
        self.exiting = True
        self.call_soon(self.nursery.cancel_scope.cancel)
        self.call_soon(self._leave_bodies)
        self._thread.join(EXIT_TIMEOUT_S)
        while ContinuousBackup.finishing and self._thread.is_alive():  # each of its steps has a timeout of its own
            self._thread.join(POLL_INTERVAL_S)

    def _leave_bodies(self) -> None:
        for left in self.awaited_bodies:
            left.set()

    def _after_fork_in_child(self) -> None:
        """This process is a forked child, which does not have the thread."""
        self._unregister_at_exit()
        self.forked = not self._ended
        self._ended = True
        self._calls.clear()
        self._next_yield_at = math.inf

    # -- called in any thread ------------------------------------------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether the loop has ended: it answers no more calls."""
        return self._ended

    def submit(self, *calls: Call) -> None:
        """Run calls, and answer each of them."""
        self._calls.extend(calls)
        if not self._woken:
            self._woken = True
            self.call_soon(self._start_calls)
        if self._ended:
            self._refuse_calls()

    def cancel(self, call: Call) -> None:
        """Cancel a call. It is answered all the same, when it has ended, unless the loop has ended.

        An exception of a signal handler may have interrupted :meth:`submit` at any point. So the loop may have to look
        at the calls now, and does not have this one if it was not handed over.
        """
        call.cancelled = True
        call.deadline = -math.inf

        def cancel() -> None:
            self._start_calls()
            if call.scope is not None:
                call.scope.cancel()
            elif not call.taken:
                call.taken = True
                call.answer(None, CallCancelledError())

        self.call_soon(cancel)

    def abandon_if_stalled(self, call: Call) -> ReplikvError | None:
        """Give up a call whose time is up while the loop is stalled, and return its error.

        Call this every ``POLL_INTERVAL_S``. It takes two looks in a row: after the whole process was stopped, the loop
        gives a more exact answer itself.
        """
        stalled = time.monotonic() >= call.deadline and self.stall_detector.late_s > STALL_S
        call._stalls = call._stalls + 1 if stalled else 0
        if call._stalls < 2:
            return None
        call.abandoned = True  # before the look at ``taken``, which the loop sets before it looks at this
        taken, stall = call.taken, self.stall_detector.stall(math.inf)
        self.cancel(call)
        if taken:
            return OutcomeUnknownError(f"no answer, and a change may take effect all the same: {stall}", (0, 0))
        return UnavailableError(f"no answer: {stall}; nothing was changed, so it is safe to try again")

    def yield_gil(self) -> None:
        """Pause for a moment if the loop is late: it may be waiting for the interpreter lock (``switching.py``)."""
        now = time.monotonic()
        if (
            now > self.stall_detector.due + LATE_S
            and now > self._next_yield_at
            and threading.get_ident() != self._thread.ident
        ):
            self._next_yield_at = now + LATE_S
            time.sleep(GIL_YIELD_S)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the loop. It must not raise. Does nothing if the loop has ended."""
        if self._ended:  # in a forked child, trio's lock may be held by a thread of the parent
            return
        # A loop that may sleep for long is due now, since this wakes it.
        self.stall_detector.due = min(self.stall_detector.due, time.monotonic())
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(function)

    def call_sync(self, function: Callable[[], T], stall_timeout_s: float = math.inf) -> T:
        """Call a plain function in the loop, and return what it returns. The caller's thread waits."""
        self.check_running()
        if threading.get_ident() == self._thread.ident:
            return function()
        call = _SyncCall(function, stall_timeout_s)
        self.call_soon(call.run)
        while not call.ended.acquire(timeout=POLL_INTERVAL_S):
            self.check_running()
            if (error := self.abandon_if_stalled(call)) is not None:
                raise error
        return cast("T", call.result.unwrap())

    def check_running(self) -> None:
        """Raise ClusterClosedError if the loop has ended.

        If it has ended with the process, only daemon threads are left, and Python ends them without an exception. They
        wait here for that: an error would be printed, and nobody could handle it.
        """
        if self._ended:
            if self.exiting and threading.current_thread() is not threading.main_thread():
                threading.Event().wait()
            raise self._closed_error()

    def _closed_error(self) -> ClusterClosedError:
        if self.forked:
            return forked_error()
        return ClusterClosedError("the cluster is not open: it was closed, and its event loop has ended")

    def _answer(self, call: Call, value: Any, error: BaseException | None) -> None:
        if error is None or not self.exiting:  # else as in check_running
            call.answer(value, error)

    def _refuse_calls(self) -> None:
        with contextlib.suppress(IndexError):  # other threads may do the same
            while True:
                self._answer(self._calls.popleft(), None, self._closed_error())

    # -- in the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except Exception as exc:  # for example: too many open files
            if self._started.is_set():
                raise
            self._failure = exc
        finally:
            self._ended = True
            self._started.set()
            self._wake_callers()
            self._refuse_calls()
            self._unregister_at_exit()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self.stall_detector, self.switch_tuner = current_stall_detector(), SwitchIntervalTuner()
        trio.lowlevel.add_instrument(self.switch_tuner)
        try:
            with self.stall_detector.watched():
                async with trio.open_nursery() as self.nursery:
                    self._started.set()
                    while True:
                        await self._sleep()
                        self._wake_callers()
        finally:
            trio.lowlevel.remove_instrument(self.switch_tuner)
            self.switch_tuner.restore()

    async def _sleep(self) -> None:
        """Return when callers are to be woken."""
        self._sleeper = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._sleeper = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def wake_later(self, wake: Callable[[], object]) -> None:
        """Call a function after this turn of the loop, in which more calls may end. It must not raise."""
        self._pending_wakeups.append(wake)
        if self._ended:
            self._wake_callers()
        elif self._sleeper is not None:
            trio.lowlevel.reschedule(self._sleeper)
            self._sleeper = None

    def _wake_callers(self) -> None:
        with contextlib.suppress(IndexError):  # after the end of the loop, several threads may do this
            while True:
                self._pending_wakeups.pop()()

    def _start_calls(self) -> None:
        """Start the waiting calls."""
        self._woken = False  # before the look at the calls: a later one wakes the loop again
        calls, idle, end = self._calls, self._idle, self._end_put
        while calls:
            call = calls.popleft()
            call.taken = True
            self.switch_tuner.calls += 1
            if call.function is Store.put and not (call.cancelled or call.abandoned) and begin_put(call, end):
                continue
            if idle:
                resume(idle.pop(), Returned(call))
                continue
            try:
                self.nursery.start_soon(self._work, call)
            except RuntimeError:  # the nursery has closed, since the loop is ending
                self._answer(call, None, self._closed_error())

    def _end_put(self, call: Call, revision: int | None, error: BaseException | None) -> None:
        call.scope = None
        if revision is None:
            self._answer(call, None, error or CallCancelledError())
        else:
            call.answer(revision, None)

    async def _work(self, call: Call) -> None:
        """Run one call after the other, until one is cancelled."""
        with trio.CancelScope() as scope:
            while True:
                await self._run_call(call, scope)
                if scope.cancel_called or len(self._idle) >= IDLE_TASKS_MAX:
                    return
                if self._calls and self._calls[0].function is not Store.put:
                    self.switch_tuner.calls += 1
                    call = self._calls.popleft()
                    call.taken = True
                else:
                    call = await self._next_call()

    async def _run_call(self, call: Call, scope: trio.CancelScope) -> None:
        if call.abandoned:
            return
        value: Any = None
        error: BaseException | None = None
        call.scope = scope
        if call.cancelled:
            scope.cancel()
        try:
            value = await call.function(*call.args, **call.kwargs)
        except Exception as exc:
            error = exc
        except BaseException as exc:
            call.scope = None
            cancelled = CallCancelledError() if call.cancelled else self._closed_error()
            self._answer(call, None, _without_cancellation(exc) or cancelled)
            if isinstance(exc, trio.Cancelled):
                raise
            return
        call.scope = None
        self._answer(call, value, error)

    async def _next_call(self) -> Call:
        task = trio.lowlevel.current_task()
        self._idle.append(task)

        def abort(_: object) -> trio.lowlevel.Abort:
            self._idle.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        call: Call = await trio.lowlevel.wait_task_rescheduled(abort)
        return call


def _check_select() -> None:
    """Raise ConfigurationError if gevent or eventlet has removed what trio's loop waits with."""
    if sys.platform != "win32" and not hasattr(select, "epoll") and not hasattr(select, "kqueue"):
        raise ConfigurationError(
            "a cluster cannot run in this process: gevent or eventlet has replaced parts of Python's standard library;"
            " use a server with real threads, such as gunicorn with --worker-class gthread"
        )


def _call_at_exit(function: Callable[[], object]) -> Callable[[], object]:
    """Call a function when the process ends. The value is a function that forgets it.

    Processes of ``multiprocessing`` do not run the functions of ``atexit``, but have their own list.
    """
    if multiprocessing.parent_process() is None:
        atexit.register(function)
        return lambda: atexit.unregister(function)
    from multiprocessing.util import Finalize  # noqa: PLC0415  # slow, and loaded in such a process

    return Finalize(None, function, exitpriority=0).cancel


def _forget_shared_loop() -> None:
    """This process is a forked child. Another thread may have started or ended the loop during the fork."""
    PeerLoop._shared = None
    PeerLoop._shared_lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_shared_loop)


def _without_cancellation(error: BaseException) -> BaseException | None:
    """The error, without the cancellations of a group; None if it is a cancellation."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.Cancelled)[1]
    return None if isinstance(error, trio.Cancelled) else error
