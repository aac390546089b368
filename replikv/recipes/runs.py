"""One run of a job in this process: the call of its function, and how that has ended."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import inspect
import threading
import traceback
import uuid
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TypeAlias

import trio

from replikv import Compare, Lease
from replikv.recipes.job_state import RunOutcome

__all__ = ["Attempt", "Awaiter", "Run"]

Awaiter: TypeAlias = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]
"""Runs an async function in the event loop of the application, for a task of trio."""

ERROR_CHARACTERS_MAX: Final = 500
"""Of an error in the map. The log has all of it."""

THREAD_POLL_INTERVAL_S: Final = 0.02
"""How often the end of a thread is looked for that was told to end."""


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """A run of a job, for a function that takes an argument. The same on trio, asyncio and threads."""

    name: str
    """The name of the job."""
    due: datetime.datetime
    """When the run was due, in UTC. A run that is repeated has the same time again."""
    token: int
    """The fencing token: greater than those of all earlier runs."""
    fence: Compare
    """True until the run has ended or lost its lease: ``cluster.store.txn([run.fence], [...])``."""
    lost: threading.Event
    """Set when the lease is lost or the cluster stops: a plain function should return. An async one is cancelled."""
    _lease: Lease = dataclasses.field(repr=False)

    @property
    def remaining_s(self) -> float:
        """For how long surely no other run begins, by the clock of this process; 0 when that time is over."""
        return 0.0 if self.lost.is_set() else self._lease.remaining_s


@contextlib.contextmanager
def _cancelled_by_clock(run: Run) -> Iterator[None]:
    """Cancel a task of asyncio when the time of the run is up: the thread of the peer may get no turn."""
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


class Attempt:
    """A run from before it is claimed in the map, until its end is written there."""

    def __init__(
        self, function: Callable[..., object], takes_run: bool, on_error: Callable[[BaseException], None]
    ) -> None:
        self._function = function
        self._takes_run = takes_run
        self._on_error = on_error
        self._in_thread = False
        self._now = trio.lowlevel.current_clock().current_time  # works in any thread
        self._began = 0.0
        # What a plain function has returned to be awaited, as a lambda around an async one does.
        self._awaitable: Awaitable[object] | None = None
        self.id = uuid.uuid4().hex
        self.outcome: RunOutcome = "not begun"
        self.error = ""
        self.duration_s = -1.0

    async def call(self, run: Run, awaiter: Awaiter | None) -> None:
        """Call the function, unless the lease is lost before. Raises only a cancellation, which a thread outlives.

        Without an ``awaiter``, the application has no event loop, and an async function gets one in its thread.
        """
        try:
            if awaiter is not None and inspect.iscoroutinefunction(self._function):
                await awaiter(lambda: self._finish(run, self._begin(run)))
                return
            # A limiter of its own: the application may be using all of trio's threads.
            await trio.to_thread.run_sync(
                self._in_own_thread, run, awaiter is None, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
            if self._awaitable is not None and awaiter is not None:
                await awaiter(lambda: self._finish(run, self._awaitable))
        except Exception as exc:  # for example: no thread can be started
            self._fail(run, exc)
        finally:
            run.lost.set()

    async def wait_thread(self) -> None:
        """Return when no thread runs the function. After :meth:`call`, none begins to."""
        while self._in_thread:  # noqa: ASYNC110 - the event loop may end before the thread
            await trio.sleep(THREAD_POLL_INTERVAL_S)

    def _in_own_thread(self, run: Run, with_loop: bool) -> None:
        self._in_thread = True  # before the look at ``lost``, which ``call`` sets before anybody looks at this
        try:
            awaitable = self._awaitable = self._begin(run)
            if awaitable is not None and with_loop:
                asyncio.run(self._finish_until_lost(run, awaitable))
        except BaseException as exc:  # nothing cancels or interrupts this thread: the function has raised it
            self._fail(run, exc)
        finally:
            self._in_thread = False

    def _begin(self, run: Run) -> Awaitable[object] | None:
        """Call the function, and return what is left to await."""
        if not run.remaining_s:
            return None
        self.outcome, self._began = "cut off", self._now()
        with self._recording_outcome(run):
            result = self._function(run) if self._takes_run else self._function()
            if inspect.isawaitable(result):
                return result
            if not self._takes_run or run.remaining_s:  # else it may have returned because it was told to
                self.outcome = "done"
        return None

    async def _finish(self, run: Run, awaitable: Awaitable[object] | None) -> None:
        if awaitable is not None:
            with self._recording_outcome(run), _cancelled_by_clock(run):
                await awaitable
                self.outcome = "done"

    async def _finish_until_lost(self, run: Run, awaitable: Awaitable[object]) -> None:
        """For ``asyncio.run``, which cancels the task that is left."""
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
