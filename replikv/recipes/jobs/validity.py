"""Tracks how long a run may keep working, and whether the job's function knows that its time is up.

A function that returns has normally completed its work, even if the run was given up on in the meantime. The exception
is a function that may have stopped early: one that saw ``run.lost`` or a ``run.remaining_s`` of 0, or one whose fenced
writes may have been refused.
"""

import asyncio
import contextlib
import datetime
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import trio

from replikv import Compare, Lease
from replikv.jobs.state import JobState
from replikv.process.callers import running_loop
from replikv.process.expiring import ExpiringEvent
from replikv.recipes.jobs.job import Job
from replikv.recipes.runs import Run
from replikv.store.lowlevel.leases import holder_of, new_holder

__all__ = ["FENCE_S", "Validity", "cancelled_by_clock"]

FENCE_S: Final = 0.5
"""How long ``run.lost`` waits after a timeout, so that the fence is normally broken before the function sees it."""


class Validity:
    """The validity of one run. Every method except :meth:`cancel` is thread-safe."""

    def __init__(self, lease: Lease, job: Job) -> None:
        self.lease = lease
        self.now = trio.lowlevel.current_clock().current_time  # works in any thread
        self.deadline = math.inf
        """When the run times out. The timeout starts when the function does."""
        self.began: float | None = None
        self._job = job
        self._is_cancelled = False
        self._beginning = threading.Lock()
        self._lost = _LostEvent(self._until_lost_s, self._note_loss)
        self._knows_loss = False
        self._uses_fence = False

    def new_run(self, job: Job, state: JobState, revision: int) -> Run:
        """Return the Run for the claim that stored this state at this revision."""
        due = datetime.datetime.fromtimestamp(state.due, datetime.UTC)
        # Rewriting the key breaks this fence, but still keeps other runs from starting.
        fence = Compare.mod_revision(job.keys.running, "==", revision)
        return _ObservedRun(job.name, due, revision, fence, self._lost, self, state.attempt)

    def begin(self, *, is_cancellable: bool = True) -> bool:
        """Start the timeout and return True, unless it is too late to call the function.

        From now on, the function is the lease's holder, which is reported if it does not stop.
        """
        job = self._job
        with self._beginning:
            if self.until_lost_s():
                self.began = self.now()
                self.deadline = self.began + job.timeout_s
                new_holder(
                    self.lease, f"job {job.name!r}", job.keys.running, is_permanent=job.is_permanent and is_cancellable
                )
        return self.began is not None

    def end(self, *, unless_begun: bool = False) -> bool:
        """Set ``run.lost``, and return whether it was set. After that, ``began`` does not change."""
        with self._beginning:
            if ends := not unless_begun or self.began is None:
                self._lost.set()
        return ends

    def cancel(self, task: asyncio.Task[Any]) -> None:
        """Cancel the function's asyncio task, from that task's loop.

        Both the clock and the peer report a loss. Only the first report counts, or it would interrupt the cleanup.
        """
        if not self._is_cancelled:
            self._is_cancelled = True
            task.cancel()
            if (holder := holder_of(self.lease)) is not None:
                holder.keep_cancelling(task)

    def _until_lost_s(self) -> float:
        return max(0.0, min(self.lease.remaining_s, self.deadline + FENCE_S - self.now()))

    def until_lost_s(self) -> float:
        """Return the time until ``run.lost`` is set, without counting that as the function having seen it."""
        return 0.0 if ExpiringEvent.is_set(self._lost) else self._until_lost_s()

    @property
    def is_overdue(self) -> bool:
        """Whether the run's timeout has expired."""
        return self.now() >= self.deadline

    @property
    def remaining_s(self) -> float:
        """Implement :attr:`Run.remaining_s`."""
        if not (remaining_s := max(0.0, min(self.lease.remaining_s, self.deadline - self.now()))):
            self._note_loss()
        return remaining_s

    def _note_loss(self) -> None:
        self._knows_loss = True

    @property
    def may_have_stopped_early(self) -> bool:
        """Whether a function that returns at this moment may have left its work unfinished."""
        return self._knows_loss or (self._uses_fence and (self.is_overdue or not self.lease.remaining_s))


class _LostEvent(ExpiringEvent):
    """An event that reports when a caller finds it set."""

    def __init__(self, left_s: Callable[[], float], on_seen: Callable[[], None]) -> None:
        super().__init__(left_s)
        self._on_seen = on_seen

    def is_set(self) -> bool:
        return self._report(super().is_set())

    def wait(self, timeout: float | None = None) -> bool:
        return self._report(super().wait(timeout))

    def _report(self, is_set: bool) -> bool:
        if is_set:
            self.is_seen = True
            self._on_seen()
        return is_set


class _ObservedRun(Run):
    """A Run that reports when its fence is read."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        if name == "fence" and isinstance(validity := self._lease, Validity):
            validity._uses_fence = True
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        return f"Run(name={self.name!r}, due={self.due!r}, token={self.token}, attempt={self.attempt})"


@contextlib.contextmanager
def cancelled_by_clock(
    left_s: Callable[[], float], cancel: Callable[[asyncio.Task[Any]], None], poll_s: float = math.inf
) -> Iterator[None]:
    """Cancel the current asyncio task when ``left_s`` returns 0, even if the peer's thread cannot get the GIL.

    Pass ``poll_s`` if nothing else cancels the task when ``left_s`` drops to 0 ahead of time.
    """
    task = asyncio.current_task() if running_loop() is not None else None
    if task is None:
        yield
        return

    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if wait_s := left_s():
            timer = task.get_loop().call_later(min(wait_s, poll_s), check)
        else:
            cancel(task)

    timer = task.get_loop().call_later(min(left_s(), poll_s), check)
    try:
        yield
    finally:
        timer.cancel()
