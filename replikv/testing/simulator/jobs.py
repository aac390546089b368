"""Simulated scheduled jobs, which are checked against the guarantees in docs/jobs.md.

This module checks what the job functions observe. ``job_records.py`` checks what the scheduler stores in the map.
"""

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from replikv.errors import ReplikvError
from replikv.recipes import Run, Schedule
from replikv.recipes.jobs.validity import FENCE_S, Validity
from replikv.recipes.schedule import Missed
from replikv.testing.simulator.job_records import SET_BACK_S, Call, JobRecords, SimulatedJob
from replikv.testing.simulator.options import SAFE_DRIFT_MAX
from replikv.testing.simulator.oracle import Oracle
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import BaseHost, InvariantViolationError, violated

__all__ = ["JobError", "Jobs"]

EARLY_DEPARTURE_GRACE_S: Final = 1.4
"""A grace period in which a pod has time to give up its vote. With the cleanup, it fits into the shutdown timeout."""
_SLACK_S: Final = 0.01


class JobError(Exception):
    """The exception that a simulated job raises deliberately."""


class Jobs:
    """The scheduled jobs that every process in a cluster declares."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._world = world = oracle.world
        self._random = random = world.random("jobs")
        kinds: list[Missed] = random.sample(("once", "all", "skip"), 3)
        self.jobs = [
            SimulatedJob(
                f"j{number}",
                period_s := random.choice((0.5, 1.5)),
                kinds[number % 3],
                cut_off=random.choice(("skip", "repeat")),
                timeout_s=random.choice((None, 0.9 * period_s)),
                retries=random.choice((0, 1, 1, 2)),
                grace_s=random.choice((0.0, EARLY_DEPARTURE_GRACE_S if world.options.disposable else 0.3)),
            )
            for number in range(world.options.jobs)
        ]
        self._is_focus = world.options.focus == "jobs"
        sets_back = self._is_focus and random.random() < 0.3
        self._set_back_at = random.uniform(0.0, world.options.chaos_s) if sets_back else math.inf
        self.on_run: Callable[[BaseHost], None] = lambda _: None
        self.on_claim: Callable[[str], None] = lambda _: None
        oracle.listeners += [JobRecords(job, world, self._set_back_at, self._claimed).changed for job in self.jobs]

    def _claimed(self, node_id: str) -> None:
        if self._is_focus and self._world.options.stops and self._random.random() < 0.2:
            self.on_claim(node_id)

    def time_of_day(self, host: BaseHost) -> float:
        """Return the wall clock that the scheduler sees on a host."""
        return host.time_of_day() - SET_BACK_S * (self._world.now >= self._set_back_at)

    def declare(self, process: Process) -> None:
        """Declare the jobs in a process that has not started yet."""
        schedule = Schedule(process.cluster, ttl_s=self._world.options.lease_ttl_s)
        for job in self.jobs:
            schedule.every(
                seconds=job.period_s,
                name=job.name,
                missed=job.missed,
                cut_off=job.cut_off,
                timeout_s=job.timeout_s,
                retries=job.retries,
                grace_s=job.grace_s,
            )(partial(self._work, job, process))
        if self.jobs and self._world.options.manual_runs:
            process.cluster.accompany("manual runs", partial(self._run_manually, schedule))

    async def _run_manually(self, schedule: Schedule) -> None:
        while not self._world.faults_ended:
            with contextlib.suppress(JobError, ReplikvError, TimeoutError):
                await schedule.run_now(self._random.choice(self.jobs).name)
                self._world.counts["manual job runs"] += 1
            await trio.sleep(self._random.uniform(0.1, 4.0))

    def idle(self, since: float) -> str | None:
        """Return the name of a job that should have run since ``since`` but has not, or None."""
        if self._world.options.own_limits:
            return None  # a full map stops jobs
        is_set_back = self._set_back_at < math.inf
        expected = (job for job in self.jobs if not job.state.paused and not (is_set_back and job.missed == "all"))
        return next((job.name for job in expected if job.called_at < since), None)

    async def _work(self, job: SimulatedJob, process: Process, run: Run) -> None:
        assert isinstance(run._lease, Validity)
        call = Call(process, run._lease, is_manual=trio.lowlevel.current_task().name == "manual runs")
        self._checked(process, partial(self._called, job, call, run.token))
        calm, chance = self._world.faults_ended, self._random.random()
        try:
            if self._is_focus and not calm and not call.is_manual and chance < 0.25:
                call.ignores_abort = True  # as a thread does
                with trio.CancelScope(shield=True):
                    await trio.sleep(self._random.uniform(0.0, 4.0))
                if chance > 0.05 or not run.lost.is_set():
                    call.outcome = "done"
                return
            hangs = job.timeout_s is not None and not calm and chance > 0.85
            await trio.sleep(60 if hangs else self._random.random() * job.period_s * (0.2 if calm else 1.2))
            if not call.remaining_s:
                await trio.sleep(FENCE_S if call.validity.lease.remaining_s else 0.0)
                await trio.sleep(_SLACK_S)  # separately, because all timers fire together after a pause
                reason = f"{job.name} kept running after its lease expired or it timed out"
                self._world.fail(InvariantViolationError(f"holders stop in time: {reason}"))
            call.outcome = self._random.choice(("done", "done", "done", "failed"))
            if call.outcome == "failed":
                raise JobError
        except trio.Cancelled:
            self._checked(process, partial(self._cancelled, job, call))
            raise
        finally:
            call.is_active, call.duration_s = False, call.validity.now() - (call.validity.began or 0.0)

    def _checked(self, process: Process, check: Callable[[], None]) -> None:
        try:
            if not (process.exited or self._oracle.closed):
                check()
        except Exception as exc:  # otherwise the scheduler would swallow the exception
            self._world.fail(exc)

    def _called(self, job: SimulatedJob, call: Call, token: int) -> None:
        world, process = self._world, call.process
        world.log(f"{process.name} runs {job.name} with token {token}")
        world.counts["job runs"] += 1
        if not call.is_manual and world.now > max(process.left_at, process.stalled_until) + _SLACK_S:
            violated("graceful shutdown", f"{process.name} started {job.name} while it was shutting down")
        self.on_run(process.host)
        job.clock = partial(self.time_of_day, process.host)
        if token in job.calls:
            violated("jobs run once", f"the run of {job.name} with token {token} started twice")
        for other in job.calls.values():
            if not other.is_active or other.process.exited:
                continue
            overlaps = other.process is process and not other.is_manual and not other.validity.is_overdue
            if (overlaps and not call.is_manual) or (other.remaining_s and world.options.drift <= SAFE_DRIFT_MAX):
                violated(
                    "jobs run once", f"{process.name} started {job.name} while {other.process.name} was running it"
                )
        if token < job.token and world.options.drift <= SAFE_DRIFT_MAX:
            violated("jobs run once", f"{process.name} started a run of {job.name} after a later run was claimed")
        job.calls[token], job.called_at = call, world.now

    def _cancelled(self, job: SimulatedJob, call: Call) -> None:
        """Check that a scheduled run with a valid lease is cancelled only after its timeout or its grace period."""
        world, process, validity = self._world, call.process, call.validity
        if call.is_manual or validity.is_overdue or not process.stopping or world.options.clock_jumps:
            return
        if validity.now() < validity.lease._expires and validity.lease._loss is None and not validity.lease._overdue:
            world.counts["job runs aborted after their grace period"] += 1
            if world.now < process.stopped_at + job.grace_s / (1 + world.options.drift) - _SLACK_S:
                violated("graceful shutdown", f"{process.name} cancelled {job.name} before its grace period was over")
