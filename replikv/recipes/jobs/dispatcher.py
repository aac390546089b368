"""Watches the clock and the map for all jobs of one Schedule, so that an idle job needs no task and no timer."""

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import trio
from sortedcontainers import SortedList

from replikv import (
    ClusterClosedError,
    CompactedError,
    Delete,
    Lease,
    Put,
    ReplikvError,
    ValueTooLargeError,
)
from replikv.jobs import state as job_state
from replikv.jobs.state import JobKeys
from replikv.process.logs import get_logger
from replikv.recipes.jobs.job import CLOCK_SLACK_S, Job
from replikv.recipes.jobs.runner import RETRY_S, JobRunner, Process, Step

__all__ = ["Dispatcher"]

CLOCK_CHECK_S: Final = 1.0
"""How often to check whether the wall clock has jumped, as it does when it is set or the host is suspended."""

CLOCK_JUMP_S: Final = 0.25
"""The smallest jump after which every job is examined again."""

STEPS_MAX: Final = 16
"""How many jobs may be planning or claiming a run at once. Any number of them may be running."""

REGISTRATIONS_MAX: Final = 100
"""The maximum number of jobs for which one transaction adds or removes this process as a candidate."""


class Dispatcher:
    """Runs the jobs that this process owns. ``jobs`` may change at any time; call :meth:`declared` afterwards."""

    def __init__(self, jobs: Mapping[str, Job], process: Process) -> None:
        self._jobs = jobs
        self._process = process
        self._store = process.cluster.store
        self._token = trio.lowlevel.current_trio_token()
        self._log = get_logger("jobs", node=process.node_id)
        self._runners: dict[str, JobRunner] = {}
        # Each job is in at most one of three states: it has to be examined, it has a timer, or it is taking a step.
        self._pending: dict[str, None] = {}
        self._timers: SortedList[tuple[float, str]] = SortedList()
        self._wake_at: dict[str, float] = {}
        self._busy: set[str] = set()
        self._wakeup = trio.Event()
        self._steps = trio.CapacityLimiter(STEPS_MAX)
        self._batch_max = REGISTRATIONS_MAX
        self._clock_offset = job_state.time_of_day() - trio.current_time()
        self._was_set_back = False
        self._is_standby = False

    def declared(self, name: str) -> None:
        """Take note that a job was added, replaced or removed. Thread-safe."""
        with contextlib.suppress(trio.RunFinishedError):  # the loop has exited, or runs in the parent process
            self._token.run_sync_soon(self._touch, [name])

    async def run(self) -> None:
        """Run until cancelled, and then wait for the runs in progress to wind down."""
        async with trio.open_nursery() as nursery:
            for prefix in (job_state.PREFIX, job_state.CANDIDATES):
                nursery.start_soon(self._watch, prefix)
            nursery.start_soon(self._watch_settings)
            while True:
                try:
                    async with self._store.lease(self._process.ttl_s) as lease:
                        self._touch(list(self._jobs))
                        while True:
                            await self._dispatch(lease, nursery)
                except ClusterClosedError:
                    raise
                except ReplikvError as exc:
                    self._log.warning("a job cannot run here for now", reason=str(exc))
                    await trio.sleep(RETRY_S)

    @trio.lowlevel.enable_ki_protection
    async def _watch(self, prefix: str) -> None:
        while True:
            with contextlib.suppress(CompactedError):
                async with self._store.watch(prefix, coalesce=True, previous=False) as changes:
                    self._touch(list(self._jobs))
                    async for change in changes:
                        if (name := JobKeys.job_of(change.key)) in self._jobs:
                            self._touch([name])

    @trio.lowlevel.enable_ki_protection
    async def _watch_settings(self) -> None:
        while True:
            changed = self._process.cluster.job_host.next_settings_change()
            if live := [name for name, runner in self._runners.items() if runner.job.evaluate]:
                self._touch(live)
            await changed.wait()

    def _touch(self, names: Iterable[str]) -> None:
        """Have these jobs examined. A busy job is examined in any case when its step has finished."""
        for name in names:
            if name not in self._busy:
                if (wake_at := self._wake_at.pop(name, None)) is not None:
                    self._timers.remove((wake_at, name))
                self._pending[name] = None
        self._wakeup.set()

    def _touch_after(self, name: str, delay_s: float) -> None:
        if delay_s < math.inf and name not in self._pending:
            self._wake_at[name] = trio.current_time() + max(delay_s, 0.001)
            self._timers.add((self._wake_at[name], name))

    async def _dispatch(self, lease: Lease, nursery: trio.Nursery) -> None:
        """Wait until some jobs need attention, and examine each of them once."""
        if not self._pending:
            self._wakeup = trio.Event()
            with trio.move_on_at(
                min(self._timers[0][0] if self._timers else math.inf, trio.current_time() + CLOCK_CHECK_S)
            ):
                await self._wakeup.wait()
        now = trio.current_time()
        self._touch([name for _, name in self._timers[: self._timers.bisect_left((math.nextafter(now, math.inf), ""))]])
        if abs((offset := job_state.time_of_day() - now) - self._clock_offset) > CLOCK_JUMP_S:
            self._was_set_back = self._was_set_back or offset < self._clock_offset - CLOCK_SLACK_S
            self._clock_offset = offset
            self._touch(list(self._jobs))
        if self._is_standby != (is_standby := self._process.cluster.job_host.is_standby):
            self._is_standby = is_standby
            self._touch(list(self._jobs))
        corrections: list[Put | Delete] = []
        for name in list(self._pending):
            ticket = object()
            await self._steps.acquire_on_behalf_of(ticket)
            del self._pending[name]
            if isinstance(found := self._examine(name, lease), list):
                corrections += found
                self._steps.release_on_behalf_of(ticket)
            else:
                self._busy.add(name)
                nursery.start_soon(self._take_step, self._runners[name], found, ticket)
            if len(corrections) >= self._batch_max:
                await self._register(corrections)
        await self._register(corrections)

    def _examine(self, name: str, lease: Lease) -> Step | list[Put | Delete]:
        """Return the job's next step. If there is none, set its timer, and return any changes to its candidates."""
        job, runner = self._jobs.get(name), self._runners.get(name)
        if job is not None and (runner is None or runner.job is not job):
            runner = self._runners[name] = JobRunner(job, self._process)
        if runner is None:
            return []
        is_available = job is not None and runner.is_available
        candidates = runner.candidates(lease, is_standby=self._is_standby)
        if job is None:
            del self._runners[name]
        elif not is_available:
            self._touch_after(name, RETRY_S)
        if (corrections := candidates.corrections(is_available=is_available)) or not is_available:
            return corrections
        try:
            step = runner.next_step(candidates, was_set_back=self._was_set_back)
        except Exception as exc:  # for example, someone has stored a time that no calendar has
            runner.log.exception("job cannot be scheduled", exc_info=exc)
            return []
        if isinstance(step, float | int):
            self._touch_after(name, step)
            return []
        return step

    async def _register(self, corrections: list[Put | Delete]) -> None:
        """Apply and clear the corrections. The watch then has their jobs examined again."""
        while batch := corrections[: self._batch_max]:
            try:
                await self._store.txn([], batch)
                del corrections[: len(batch)]
            except ValueTooLargeError:
                if len(batch) == 1:
                    raise
                self._batch_max = len(batch) // 2

    @trio.lowlevel.enable_ki_protection
    async def _take_step(self, runner: JobRunner, step: Step, ticket: object) -> None:
        with contextlib.ExitStack() as held:
            held.callback(self._steps.release_on_behalf_of, ticket)
            delay_s = await self._attempt_step(runner, step, held.close)
        self._busy.remove(runner.job.name)
        if delay_s and runner.is_available:
            self._touch_after(runner.job.name, delay_s)
            self._wakeup.set()
        else:
            self._touch([runner.job.name])

    @staticmethod
    async def _attempt_step(runner: JobRunner, step: Step, on_claimed: Callable[[], None]) -> float:
        """Take a step, and return how long to wait before the next one."""
        try:
            await step(on_claimed)
        except ClusterClosedError:
            raise
        except ReplikvError as exc:
            runner.log.warning("a job cannot run here for now", reason=str(exc))
        except Exception as exc:  # one job must not stop the others
            runner.log.exception("job cannot be scheduled", exc_info=exc)
        else:
            return 0.0
        return RETRY_S
