"""Simulated scheduled jobs, which are checked against the guarantees in docs/jobs.md.

Whenever a process claims a run of a job, that run is compared with the job's earlier runs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from replikv.control.job_state import JobKeys, JobState, RunOutcome
from replikv.errors import ReplikvError
from replikv.machine.keyspace import Changes
from replikv.machine.record import value_of
from replikv.machine.values import decode_value
from replikv.recipes import Run, Schedule
from replikv.recipes.schedule import CutOff, Missed
from replikv.testing.simulator.options import SAFE_DRIFT_MAX
from replikv.testing.simulator.oracle import Oracle
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import EPOCH, SKEW_S, BaseHost, InvariantViolationError, violated

__all__ = ["LATE_S", "JobError", "Jobs"]

LATE_S: Final = 1.0
"""The maximum delay in starting a run of a ``missed="skip"`` job. A run that would start later is skipped.

This overrides the real limit of one minute.
"""
_SLACK_S: Final = 1e-3


class JobError(Exception):
    """The exception that a simulated job raises deliberately."""


@dataclasses.dataclass(slots=True)
class _Job:
    name: str
    period_s: float
    missed: Missed
    cut_off: CutOff
    state: JobState = dataclasses.field(default_factory=JobState)
    """The job's state at the latest revision."""
    token: int = 0
    """The revision at which the job's last run was claimed, or 0 if no claim has been observed."""
    calls: dict[int, RunOutcome] = dataclasses.field(default_factory=dict)
    """Maps each run's fencing token to its outcome. The outcome is "cut off" until the job function finishes."""
    active: tuple[Process, Run] | None = None
    called_at: float = -math.inf
    resumed_at: float = -math.inf
    clock: Callable[[], float] = lambda: EPOCH
    """The wall clock of the host on which the job last ran."""


class Jobs:
    """The scheduled jobs that every process in a cluster declares."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._world = world = oracle.world
        self._random = random = world.random("jobs")
        kinds: list[Missed] = random.sample(("once", "all", "skip"), 3)
        count = 0 if world.options.own_limits else world.options.jobs  # low per-peer limits could starve the jobs
        self.jobs = [
            _Job(f"j{number}", random.choice((0.5, 1.5)), kinds[number % 3], random.choice(("skip", "repeat")))
            for number in range(count)
        ]
        self.on_run: Callable[[BaseHost], None] = lambda _: None
        oracle.listeners += [partial(self._changed, job, JobKeys(job.name)) for job in self.jobs]

    def declare(self, process: Process) -> None:
        """Declare the jobs in a process that has not started yet."""
        schedule = Schedule(process.cluster, ttl_s=self._world.options.lease_ttl_s)
        for job in self.jobs:
            every = schedule.every(seconds=job.period_s, name=job.name, missed=job.missed, cut_off=job.cut_off)
            every(partial(self._work, job, process))
        if self.jobs and self._world.options.manual_runs:
            process.cluster.accompany("manual runs", partial(self._run_manually, schedule))

    async def _run_manually(self, schedule: Schedule) -> None:
        while not self._world.faults_ended:
            with contextlib.suppress(JobError, ReplikvError):
                await schedule.run_now(self._random.choice(self.jobs).name)
                self._world.counts["manual job runs"] += 1
            await trio.sleep(self._random.uniform(0.1, 4.0))

    def idle(self, since: float) -> str | None:
        """Return the name of an unpaused job that has not run since ``since``, or None."""
        return next((job.name for job in self.jobs if job.called_at < since and not job.state.paused), None)

    async def _work(self, job: _Job, process: Process, run: Run) -> None:
        try:
            if not (process.exited or self._oracle.closed):
                self._called(job, process, run)
        except Exception as exc:  # otherwise the scheduler would swallow the exception
            self._world.fail(exc)
        try:
            await trio.sleep(self._random.random() * job.period_s * (0.2 if self._world.faults_ended else 1.2))
            if not run.remaining_s:
                await trio.sleep(0.01)
                self._world.fail(
                    InvariantViolationError(f"holders stop in time: {job.name} kept running after its lease expired")
                )
            job.calls[run.token] = self._random.choice(("done", "done", "done", "failed"))
            if job.calls[run.token] == "failed":
                raise JobError
        finally:
            if job.active == (process, run):
                job.active = None

    def _called(self, job: _Job, process: Process, run: Run) -> None:
        self._world.log(f"{process.name} runs {job.name} with token {run.token}")
        self._world.counts["job runs"] += 1
        self.on_run(process.host)
        job.clock = process.host.time_of_day
        if run.token in job.calls:
            violated("jobs run once", f"the run of {job.name} with token {run.token} started twice")
        if job.active is not None and self._world.options.drift <= SAFE_DRIFT_MAX:
            other, earlier = job.active
            if not other.exited and earlier.remaining_s:
                violated("jobs run once", f"{process.name} started {job.name} while {other.name} was still running it")
        if run.token < job.token and self._world.options.drift <= SAFE_DRIFT_MAX:
            violated("jobs run once", f"{process.name} started a run of {job.name} after a later run was claimed")
        job.calls[run.token], job.active, job.called_at = "cut off", (process, run), self._world.now

    def _changed(self, job: _Job, keys: JobKeys, revision: int, changes: Changes | None) -> None:
        if changes is None:
            job.token, job.state = 0, JobState()
        for key, record, previous in changes or ():
            value = value_of(record)
            if key == keys.running and value and previous is not None:
                violated(
                    "jobs run once",
                    f"a run of {job.name} was claimed at revision {revision} while another run still held its lease",
                )
            if key == keys.running and not value and job.active and self._world.options.drift <= SAFE_DRIFT_MAX:
                process, run = job.active
                if run.token == job.token and not process.exited and run.remaining_s:
                    violated(
                        "jobs run once", f"the fence for {job.name} became invalid while {process.name} was running it"
                    )
            if key != keys.state or not value:
                continue
            before, job.state = job.state, JobState.of(decode_value(value))
            if (before.paused and not (job.state.paused or job.state.resumed)) or (
                before.asked and not job.state.asked and job.state.run == before.run
            ):
                violated(
                    "jobs follow their schedule", f"a pause or a manual run request was lost: {before} -> {job.state}"
                )
            if job.state.run != before.run and job.state.outcome == "running":
                if job.token and (fault := self._claim_violation(job, before, job.state)):
                    violated(
                        "jobs follow their schedule",
                        f"{job.name} ({job.missed}, {job.cut_off}) {fault}: {before} -> {job.state}",
                    )
                job.token = revision
            elif job.token and job.state.outcome != before.outcome:
                self._check_outcome(job, before)
            if job.token and job.state.run == before.run:
                self._check_plan(job, before)

    def _check_plan(self, job: _Job, before: JobState) -> None:
        """Check that a job is rescheduled only when it is resumed after a pause, or when overdue runs are skipped."""
        now, moved = EPOCH + self._world.now, job.state.next != before.next
        if before.resumed and not job.state.resumed:
            self._world.counts["jobs resumed"] += 1
            wrong = job.state.next < job.resumed_at - SKEW_S
        else:
            wrong = moved and not (job.missed == "skip" and before.next < now - LATE_S + SKEW_S)
        if job.state.resumed and not before.resumed:
            job.resumed_at = now
        if wrong:
            violated(
                "jobs follow their schedule",
                f"the schedule of {job.name} changed unexpectedly from {before} to {job.state}",
            )

    def _check_outcome(self, job: _Job, before: JobState) -> None:
        outcome, truth = job.state.outcome, job.calls.get(job.token, "not begun")
        self._world.counts[f"runs recorded as {outcome}"] += 1
        # A process that takes over a job records the unfinished run as "cut off". Only the process that started that
        # run knows its real outcome.
        guessed = before.outcome == "running" and outcome == "cut off" and job.state.duration_s < 0
        if outcome != truth and not guessed:
            violated(
                "jobs follow their schedule",
                f"the run of {job.name} with token {job.token} was incorrectly recorded as {outcome}",
            )

    def _claim_violation(self, job: _Job, before: JobState, claim: JobState) -> str:
        late_s = claim.started - claim.due
        owed = before.outcome == "not begun" or (job.cut_off == "repeat" and before.outcome == "cut off")
        if self._world.options.manual_runs and (claim.next, claim.asked) == (before.next, before.asked):
            # A manual run takes the place of a run that has to be repeated, even if the job is paused.
            must_repeat = job.cut_off == "repeat" and before.outcome in ("running", "cut off", "not begun")
            if claim.due == before.due and (owed or must_repeat):
                return ""
            if claim.due == claim.started:
                return "dropped a run" if must_repeat or (owed and job.missed != "skip") else ""
        if before.asked and not claim.asked and claim.next == before.next:
            return "" if claim.due != before.due else "dropped a manual run request"
        if before.paused:
            return "ran while paused"
        if claim.due == before.due:
            self._world.counts["job runs repeated"] += 1
            return "" if owed else "repeated a run"
        if owed and not (job.missed == "skip" and job.cut_off == "skip"):
            return "dropped a run"
        if claim.due != before.next or late_s < -_SLACK_S:
            return "ran at the wrong time"
        if job.missed == "all":
            return "" if abs(claim.next - claim.due - job.period_s) < _SLACK_S else "skipped a run"
        if job.missed == "skip" and late_s > LATE_S + _SLACK_S:
            return "started a run too late"
        return (
            ""
            if 0.9 * job.period_s - _SLACK_S <= claim.next - claim.started <= job.period_s + _SLACK_S
            else "scheduled its next run incorrectly"
        )
