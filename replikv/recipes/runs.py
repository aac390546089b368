"""A single run of a job in this process: calling the job's function and recording the outcome."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import inspect
import math
import threading
import traceback
import uuid
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TypeAlias

import trio

from replikv import Compare, Lease
from replikv.recipes.job_state import RunOutcome

__all__ = ["Attempt", "Awaiter", "Run", "finish_by_clock"]

Awaiter: TypeAlias = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]
"""A function that runs an async function in the application's event loop on behalf of a trio task."""

ERROR_CHARACTERS_MAX: Final = 500
"""The maximum length of an error message stored in the map. The full error is logged."""

THREAD_POLL_INTERVAL_S: Final = 0.02
"""How often to check whether a job's thread has finished after it was asked to stop."""


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """Details of the current run, passed to job functions that take an argument. Shared by all three APIs."""

    name: str
    """The name of the job."""
    due: datetime.datetime
    """The time at which the run was due, in UTC. A repeated run keeps its original due time."""
    token: int
    """The fencing token, which is greater than that of every earlier run."""
    fence: Compare
    """A comparison that holds until the run finishes or loses its lease: ``cluster.store.txn([run.fence], [...])``."""
    lost: threading.Event
    """An event that is set when the run's lease is lost or the cluster shuts down.

    When it is set, a synchronous job function should return. An async job function is cancelled automatically.
    """
    _lease: Lease | None = dataclasses.field(repr=False)

    @property
    def remaining_s(self) -> float:
        """The number of seconds for which the run's lease is sure to remain valid, or 0 once that time is up.

        After that, another run could start. The time is measured on this process's clock.
        """
        return 0.0 if self.lost.is_set() else math.inf if self._lease is None else self._lease.remaining_s


@contextlib.contextmanager
def _cancelled_by_clock(run: Run) -> Iterator[None]:
    """Cancel the current asyncio task when the run's lease expires, even if the peer's thread cannot get the GIL."""
    task = asyncio.current_task() if asyncio._get_running_loop() is not None else None
    if task is None:
        yield
        return

    timer: asyncio.TimerHandle

    def check_lease() -> None:
        nonlocal timer
        if left_s := run.remaining_s:
            timer = task.get_loop().call_later(left_s, check_lease)
        elif not task.cancelling():
            task.cancel()

    timer = task.get_loop().call_later(run.remaining_s, check_lease)
    try:
        yield
    finally:
        timer.cancel()


async def finish_by_clock(run: Run, awaitable: Awaitable[object]) -> object:
    """Await a job's result in an asyncio task, which is cancelled if the run's lease expires."""
    with _cancelled_by_clock(run):
        return await awaitable


class Attempt:
    """Tracks one run of a job, from just before this process claims it until its outcome is recorded in the map."""

    def __init__(
        self, function: Callable[..., object], takes_run: bool, on_error: Callable[[BaseException], None]
    ) -> None:
        self._function = function
        self._takes_run = takes_run
        self._on_error = on_error
        self._in_thread = False
        self._now = trio.lowlevel.current_clock().current_time  # works in any thread
        self._began = 0.0
        # The awaitable returned by a regular function, such as a lambda that wraps an async function.
        self._awaitable: Awaitable[object] | None = None
        self.id = uuid.uuid4().hex
        self.outcome: RunOutcome = "not begun"
        self.error = ""
        self.duration_s = -1.0

    async def call(self, run: Run, awaiter: Awaiter | None) -> None:
        """Call the job's function, unless the lease has already been lost.

        The only exception this raises is cancellation, which does not stop a function that is running in a thread. If
        ``awaiter`` is None, the application has no event loop, so an async function gets its own loop in the job's
        thread.
        """
        try:
            if awaiter is not None and inspect.iscoroutinefunction(self._function):
                await awaiter(lambda: self._finish(run, self._begin(run)))
                return
            # Use a dedicated limiter, because the application may be using all of trio's worker threads.
            await trio.to_thread.run_sync(
                self._in_own_thread, run, awaiter is None, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
            if self._awaitable is not None and awaiter is not None:
                await awaiter(lambda: self._finish(run, self._awaitable))
        except Exception as exc:  # for example, the thread could not be started
            self._fail(run, exc)
        finally:
            run.lost.set()

    @contextlib.contextmanager
    def performed_by_caller(self, run: Run) -> Iterator[None]:
        """Take the outcome from a ``with`` block that calls the job's function, instead of from :meth:`call`."""
        self.outcome = "cut off"
        began = self._now()
        try:
            yield
            self.outcome = "done"
        except Exception as exc:
            self._fail(run, exc)
            raise
        finally:
            self.duration_s = self._now() - began

    async def wait_thread(self) -> None:
        """Wait until the job's function is no longer running in a thread.

        If the thread has not started the function by the time :meth:`call` finishes, it never will.
        """
        while self._in_thread:  # noqa: ASYNC110 - the event loop may end before the thread
            await trio.sleep(THREAD_POLL_INTERVAL_S)

    def _in_own_thread(self, run: Run, with_loop: bool) -> None:
        # Set this flag before checking ``lost``. The event loop does the reverse: it sets ``lost`` in ``call``, then
        # reads the flag in ``wait_thread``. At least one side therefore sees the other's write.
        self._in_thread = True
        try:
            awaitable = self._awaitable = self._begin(run)
            if awaitable is not None and with_loop:
                asyncio.run(self._finish_until_lost(run, awaitable))
        except BaseException as exc:  # must come from the job, as this thread is never cancelled or interrupted
            self._fail(run, exc)
        finally:
            self._in_thread = False

    def _begin(self, run: Run) -> Awaitable[object] | None:
        """Call the job's function. Return its result if the result is awaitable, or None otherwise."""
        if not run.remaining_s:
            return None
        self.outcome, self._began = "cut off", self._now()
        with self._recording_outcome(run):
            result = self._function(run) if self._takes_run else self._function()
            if inspect.isawaitable(result):
                return result
            if not self._takes_run or run.remaining_s:  # or else the job may have quit early on seeing ``lost``
                self.outcome = "done"
        return None

    async def _finish(self, run: Run, awaitable: Awaitable[object] | None) -> None:
        if awaitable is not None:
            with self._recording_outcome(run), _cancelled_by_clock(run):
                await awaitable
                self.outcome = "done"

    async def _finish_until_lost(self, run: Run, awaitable: Awaitable[object]) -> None:
        """Wait until the job finishes or its lease is lost. If the job is still running, ``asyncio.run`` cancels it."""
        task = asyncio.create_task(self._finish(run, awaitable))
        while not task.done() and run.remaining_s:
            await asyncio.wait([task], timeout=THREAD_POLL_INTERVAL_S)

    @contextlib.contextmanager
    def _recording_outcome(self, run: Run) -> Iterator[None]:
        try:
            yield
        except* (Exception, SystemExit) as group:
            self._fail(run, group.exceptions[0] if len(group.exceptions) == 1 else group)
        finally:
            self.duration_s = self._now() - self._began

    def _fail(self, run: Run, error: BaseException) -> None:
        text = "".join(traceback.format_exception_only(error)).strip()
        self.error = text[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
        self.outcome = "failed" if run.remaining_s else "cut off"
        self._on_error(error)
