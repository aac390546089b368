"""A single run of a job in this process: calling the job's function, and working out how it ended."""

import asyncio
import contextlib
import dataclasses
import inspect
import math
import os
import uuid
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import trio

from replikv import Lease, LeaseExpiredError
from replikv.jobs.state import JobState, RunOutcome
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.spans import RunSpan
from replikv.recipes.jobs.threads import call_in_new_thread, drop_broken_connections
from replikv.recipes.jobs.validity import Validity, cancelled_by_clock
from replikv.recipes.runs import Run
from replikv.store.lowlevel.leases import holder_of, start_cleanup_timeout

__all__ = ["Attempt", "Awaiter", "describe_error"]

type Awaiter = Callable[[Callable[[], Awaitable[None]], Callable[[asyncio.Task[Any]], None]], Awaitable[None]]
"""A function that runs an async function in the application's event loop on behalf of a trio task.

On asyncio, it uses its second argument to cancel that function's task.
"""

ERROR_CHARACTERS_MAX: Final = 500
"""The maximum length of an error message stored in the map. The full error is logged."""

POLL_INTERVALS_S: Final = (0.02, 1.0)
"""The shortest and the longest interval between checks on a function that was asked to stop."""


def describe_error(job: Job, error: BaseException) -> str:
    """Return an exception as text that can be stored and shown."""
    return job.redact(error)[:ERROR_CHARACTERS_MAX]


class Attempt:
    """Tracks one run of a job, from just before this process claims it until its function has finished.

    ``state`` is the job's state with this run's due time and attempt number.
    """

    def __init__(self, job: Job, state: JobState, lease: Lease, node_id: str, now: float) -> None:
        self.job = job
        self.state = dataclasses.replace(
            state,
            run=uuid.uuid4().hex,
            started=now,
            node=node_id,
            outcome="running",
            duration_s=-1.0,
            error="",
            graceful=False,
            retry_at=0.0,
        )
        """The state that claims this run."""
        self.validity = Validity(lease, job)
        self.timed_out = False
        self.was_requested = False
        """Whether claiming the run cleared a manual request, the state's ``asked``."""
        self.graceful = False
        """Whether the run was aborted by a graceful shutdown or, for a permanent task, by a pause."""
        self.completed = False
        """Whether the function returned, and had no reason to stop early."""
        self._failed = False
        self._error = ""
        self._ended: float | None = None
        self._pid = os.getpid()
        self._scope = trio.CancelScope()
        # Set unless :meth:`call` is in progress. A thread can outlast that call.
        self._idle = trio.Event()
        self._idle.set()
        self._in_thread = False
        # The awaitable returned by a regular function, such as a lambda that wraps an async function.
        self._awaitable: Awaitable[object] | None = None
        # The other tasks in the function's own event loop, once they have been cancelled along with it.
        self._cancelled_tasks: set[asyncio.Task[Any]] = set()
        self._span = RunSpan()
        self._on_error: Callable[[BaseException], None] = lambda _: None

    # -- the outcome ---------------------------------------------------------------------------------------------------

    @property
    def is_active(self) -> bool:
        """Whether the function is running, or may be about to. A forked child does not inherit the function."""
        return (not self._idle.is_set() or self._in_thread) and self._pid == os.getpid()

    @property
    def outcome(self) -> RunOutcome:
        """The outcome so far. After :meth:`abort`, only "cut off" can still change, while the function is active."""
        if self.timed_out:
            return "timed out"
        if self.completed or self._failed:
            return "done" if self.completed else "failed"
        if self.validity.began is None:
            return "not begun"
        return "done" if self.graceful and self.job.is_permanent else "cut off"

    @property
    def error(self) -> str:
        """What went wrong, if anything."""
        return f"it did not finish within {self.job.timeout_s:g} s" if self.timed_out else self._error

    @property
    def duration_s(self) -> float:
        """How long the function has been running, or a negative number if it was never called."""
        if (began := self.validity.began) is None:
            return -1.0
        return (self.validity.now() if self._ended is None else self._ended) - began

    # -- controlling the function --------------------------------------------------------------------------------------

    def start(
        self, nursery: trio.Nursery, run: Run, awaiter: Awaiter | None, on_error: Callable[[BaseException], None]
    ) -> None:
        """Call the job's function in a new task, which only :meth:`abort` cancels.

        If ``awaiter`` is None, the application has no event loop, so an async function gets its own loop in the job's
        thread.
        """
        self._on_error, self._scope.shield = on_error, True
        nursery.start_soon(self._call, run, awaiter, name=f"job {run.name!r}")
        self._idle = trio.Event()

    def abort(self) -> None:
        """Set ``run.lost`` and cancel an async function. If the function has not started yet, it never will."""
        self.validity.end()
        self._scope.cancel()
        start_cleanup_timeout(self.validity.lease)

    async def wait_until_timeout(self) -> None:
        """Wait until the function has finished or timed out.

        If a job with a timeout cannot even be called, because the event loop is blocked, the run is given up.
        """
        validity, timeout_s = self.validity, self.job.timeout_s
        begin_by = validity.now() + max(timeout_s, validity.lease.ttl_s)
        while self.is_active and not validity.is_overdue:
            if validity.now() >= begin_by and validity.end(unless_begun=True):
                return
            with trio.move_on_at(min(validity.deadline, validity.now() + timeout_s)):
                await self.wait()

    async def wait(self) -> None:
        """Wait until the function is no longer active."""
        await self._idle.wait()
        wait_s, longest_s = POLL_INTERVALS_S
        while self._in_thread:  # polled, because the event loop may end before the thread
            await trio.sleep(wait_s)
            wait_s = min(1.05 * wait_s, longest_s)

    @contextlib.contextmanager
    def performed_by_caller(self) -> Iterator[None]:
        """Take the outcome from a ``with`` block that calls the job's function, instead of from :meth:`start`."""
        # On asyncio, the caller waits for a regular function's thread. Another cancellation would only end that wait.
        if not self.validity.begin(is_cancellable=self.job.is_async):
            raise LeaseExpiredError(f"the job {self.job.name!r} lost its lease before it could start; try again")
        self._idle = trio.Event()
        try:
            with self._scope:
                yield
                if not self.timed_out:
                    self._returned()
        except Exception as exc:
            self._fail(exc)
            raise
        finally:
            self._finished()
            self._idle.set()
            self._release_holder()
            self.validity.end()

    @trio.lowlevel.enable_ki_protection
    async def _call(self, run: Run, awaiter: Awaiter | None) -> None:
        try:
            with self._scope:
                if awaiter is not None and self.job.is_async:
                    await awaiter(lambda: self._finish(self._begin(run)), self.validity.cancel)
                    return
                await trio.to_thread.run_sync(
                    call_in_new_thread,
                    run.name,
                    lambda: self._in_own_thread(run, with_loop=awaiter is None),
                    abandon_on_cancel=True,
                    limiter=trio.CapacityLimiter(1),  # the application may be using all of trio's worker threads
                )
                if self._awaitable is not None and awaiter is not None:
                    await awaiter(lambda: self._finish(self._awaitable), self.validity.cancel)
        except Exception as exc:  # for example, the thread could not be started
            self._fail(exc)
        finally:
            self.validity.end()
            self._idle.set()
            self._release_holder()

    def _release_holder(self) -> None:
        """Call this after each change to :attr:`is_active`, in the thread that made the change."""
        if not self.is_active and (holder := holder_of(self.validity.lease)) is not None:
            holder.end()

    # -- where the function runs ---------------------------------------------------------------------------------------

    def _in_own_thread(self, run: Run, *, with_loop: bool) -> None:
        # Set this flag before checking ``lost``. The event loop does the reverse: it sets ``lost`` in ``abort``, then
        # reads the flag in ``is_active``. At least one side therefore sees the other's write.
        self._in_thread = True
        try:
            awaitable = self._awaitable = self._begin(run)
            if awaitable is not None and with_loop:
                with contextlib.suppress(asyncio.CancelledError):
                    asyncio.run(self._finish_in_own_loop(awaitable))
        except BaseException as exc:  # must come from the job, as this thread is never cancelled or interrupted
            self._fail(exc)
        finally:
            self._in_thread = False
            self._release_holder()

    def _begin(self, run: Run) -> Awaitable[object] | None:
        """Call the job's function. Return its result if the result is awaitable, or None otherwise."""
        if not self.validity.begin():
            return None
        self._span.start(run, is_root=True)
        result = None
        try:
            with self._observed():
                result = self.job.call(run)
                if inspect.isawaitable(result):
                    return result
                self._returned()
        finally:
            if not inspect.isawaitable(result):
                self._finished()
        return None

    async def _finish(self, awaitable: Awaitable[object] | None, *, in_own_loop: bool = False) -> None:
        if awaitable is None:
            return
        cancel, poll_s = (self._cancel_loop, POLL_INTERVALS_S[0]) if in_own_loop else (self.validity.cancel, math.inf)
        try:
            with self._observed(), cancelled_by_clock(self.validity.until_lost_s, cancel, poll_s):
                await awaitable
                self._returned()
        except asyncio.CancelledError as exc:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            self._fail(exc)  # nothing cancelled the job, so it awaited something that was cancelled
        finally:
            self._finished()
        await drop_broken_connections()

    async def _finish_in_own_loop(self, awaitable: Awaitable[object]) -> None:
        """Also wait for the cancelled tasks, because ``asyncio.run`` would cancel them again during their cleanup."""
        try:
            await self._finish(awaitable, in_own_loop=True)
        finally:
            if self._cancelled_tasks:
                await asyncio.wait(self._cancelled_tasks)

    def _cancel_loop(self, task: asyncio.Task[Any]) -> None:
        """Cancel the function and, right after its next step, the tasks in its loop that it has not cancelled itself.

        A second cancellation would interrupt a task's cleanup, and so could one that comes any later.
        """
        self._cancelled_tasks = asyncio.all_tasks() - {task}
        others = {other: other.cancelling() for other in self._cancelled_tasks}

        def cancel_others() -> None:
            for other, count in others.items():
                if other.cancelling() == count:
                    other.cancel()

        self.validity.cancel(task)
        task.get_loop().call_soon(cancel_others)

    @contextlib.contextmanager
    def _observed(self) -> Iterator[None]:
        try:
            with self._span.current(), self.job.calling(lambda: self.is_active):
                yield
        except* (Exception, SystemExit) as group:
            self._fail(group.exceptions[0] if len(group.exceptions) == 1 else group)

    def _returned(self) -> None:
        self.completed = not self.validity.may_have_stopped_early

    def _fail(self, error: BaseException) -> None:
        self._error = describe_error(self.job, error)
        self._failed = self.validity.until_lost_s() > 0  # otherwise, the error may be a result of the abort
        self._on_error(error)

    def _finished(self) -> None:
        self._ended = self.validity.now()
        if self.validity.is_overdue and self.validity.lease.remaining_s and not (self.completed or self.graceful):
            self.timed_out = True  # the function may notice the deadline before the peer does
        self._span.end(self.outcome, self.error)
