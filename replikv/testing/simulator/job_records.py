"""Checks each committed change to a simulated job's keys against the job's earlier runs and what really happened."""

import dataclasses
import math
from collections.abc import Callable
from typing import Final

from replikv.jobs.state import OUTCOMES, RUNS_MAX, JobHistory, JobKeys, JobState, RunOutcome
from replikv.machine.keyspace import Changes
from replikv.machine.record import value_of
from replikv.machine.values import decode_value
from replikv.recipes.jobs.job import REPEATS_MAX
from replikv.recipes.jobs.validity import Validity
from replikv.recipes.schedule import CutOff, Missed
from replikv.testing.simulator.options import SAFE_DRIFT_MAX
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import EPOCH, SKEW_S, World, violated

__all__ = ["CRASH_REPEATS", "LATE_S", "SET_BACK_S", "Call", "JobRecords", "SimulatedJob"]

LATE_S: Final = 1.0
"""The maximum delay in starting a run of a ``missed="skip"`` job. A run that would start later is skipped.

This overrides the real limit of one minute.
"""
CRASH_REPEATS: Final = 1
"""How often a run is repeated after a crash. This overrides the real limit, which few runs would reach."""
SET_BACK_S: Final = 3600.0
"""How far the jobs' wall clock is set back in some runs."""
_SLACK_S: Final = 1e-3


@dataclasses.dataclass(slots=True)
class Call:
    """One call of a job's function."""

    process: Process
    validity: Validity
    is_manual: bool
    outcome: RunOutcome = "cut off"
    """What the function did. This is "cut off" until it finishes."""
    is_active: bool = True
    ignores_abort: bool = False
    duration_s: float = math.inf
    recorded_running_s: float = -math.inf
    """The duration in the last record that was made while the function was still running."""

    @property
    def remaining_s(self) -> float:
        """The value of ``run.remaining_s``. Reading that would count as the function having seen it."""
        return 0.0 if self.validity.is_overdue else self.validity.until_lost_s()


@dataclasses.dataclass(slots=True)
class SimulatedJob:
    """A job's declaration, and what is known about its runs."""

    name: str
    period_s: float
    missed: Missed
    cut_off: CutOff
    timeout_s: float | None
    retries: int
    grace_s: float
    state: JobState = dataclasses.field(default_factory=JobState)
    """The job's state at the latest revision."""
    token: int = 0
    """The revision at which the job's last run was claimed, or 0 if no claim has been observed."""
    calls: dict[int, Call] = dataclasses.field(default_factory=dict)
    """Maps each run's fencing token to its call."""
    called_at: float = -math.inf
    clock: Callable[[], float] = lambda: EPOCH
    """The wall clock of the host on which the job last ran."""


class JobRecords:
    """The checks for one job. The wall clock is set back at ``set_back_at``, which may be infinity.

    ``on_claim`` is called with the node id of each process that claims a run.
    """

    def __init__(self, job: SimulatedJob, world: World, set_back_at: float, on_claim: Callable[[str], None]) -> None:
        self._job = job
        self._on_claim = on_claim
        self._world = world
        self._set_back_at = set_back_at
        self._keys = JobKeys(job.name)
        self._history = JobHistory()
        self._fence = 0  # the revision of the running key, or 0 if there is none
        self._claimed_at = self._resumed_at = -math.inf

    def changed(self, revision: int, changes: Changes | None) -> None:
        """Check the changes of one revision. None means that the whole map was replaced."""
        job, before = self._job, self._job.state
        if changes is None:
            job.token, job.state, self._history, self._fence = 0, JobState(), JobHistory(), 0
            return
        values = {key: value_of(record) for key, record, _ in changes if key.startswith(self._keys.prefix)}
        if stored := values.get(self._keys.state):
            job.state = JobState.of(decode_value(stored))
        is_claim = job.state.run != before.run and job.state.outcome == "running"
        if self._keys.running in values:
            self._check_running(is_claim)
            self._fence = revision if values[self._keys.running] else 0
        if stored:
            self._check_state(before, revision, is_claim)
        if history := values.get(self._keys.history):
            self._check_history(JobHistory.of(decode_value(history)))
        last = self._history.runs[-1] if self._history.runs else None
        if stored and job.token and job.state.outcome in OUTCOMES and (last and last.outcome) != job.state.outcome:
            violated(
                "jobs follow their schedule",
                f"the history of {job.name} ends with {last}, but its state is {job.state}",
            )

    def _check_running(self, is_claim: bool) -> None:
        job = self._job
        if is_claim and self._fence:
            violated("jobs run once", f"a run of {job.name} was claimed while another run still held its lease")
        call = job.calls.get(self._fence)
        is_live = call is not None and call.is_active and not call.process.exited and call.remaining_s
        if is_live and self._world.options.drift <= SAFE_DRIFT_MAX:
            violated(
                "jobs run once", f"the fence for {job.name} became invalid during the run with token {self._fence}"
            )

    def _check_state(self, before: JobState, revision: int, is_claim: bool) -> None:
        job, state = self._job, self._job.state
        if (before.paused and not (state.paused or state.resumed)) or (before.asked and not (state.asked or is_claim)):
            violated("jobs follow their schedule", f"a pause or a manual run request was lost: {before} -> {state}")
        if is_claim:
            if job.token and (fault := self._claim_violation(before, state)):
                violated(
                    "jobs follow their schedule",
                    f"{job.name} ({job.missed}, {job.cut_off}) {fault}: {before} -> {state}",
                )
            job.token, self._claimed_at = revision, self._world.now
            self._on_claim(state.node)
        elif job.token:
            if state.outcome != before.outcome:
                self._check_outcome(before)
            self._check_plan(before)
            call = job.calls.get(job.token)
            # After a pause, a run can be recorded as timed out and then return at the same instant.
            is_known = (
                call is not None
                and call.outcome == "done"
                and call.duration_s == state.duration_s != call.recorded_running_s
            )
            if is_known and (state.retry_at or not state.completed):
                violated("jobs run once", f"the last run of {job.name} returned, but is not complete: {state}")

    def _check_plan(self, before: JobState) -> None:
        """Check that a job is rescheduled only after a pause, to skip overdue runs, or after the clock was set back."""
        job, world = self._job, self._world
        now, is_set_back = EPOCH + world.now, world.now >= self._set_back_at
        if before.resumed and not job.state.resumed:
            world.counts["jobs resumed"] += 1
            wrong = job.state.next < self._resumed_at - SKEW_S and not is_set_back
        elif job.state.next < before.next:
            world.counts["jobs rescheduled after the clock was set back"] += 1
            left_s = job.state.next - (now - SET_BACK_S) + SKEW_S
            wrong = not is_set_back or job.missed == "all" or not self._has_passed(job.period_s - left_s)
        else:
            is_late = job.missed == "skip" and before.next < now - LATE_S + SKEW_S
            wrong = job.state.next != before.next and not is_late
        if job.state.resumed and not before.resumed:
            self._resumed_at = now
        if wrong:
            violated(
                "jobs follow their schedule",
                f"the schedule of {job.name} changed unexpectedly from {before} to {job.state}",
            )

    def _has_passed(self, seconds: float) -> bool:
        """Return whether some host's monotonic clock may have advanced by this much since the last claim."""
        options = self._world.options
        return bool(options.clock_jumps) or (self._world.now - self._claimed_at) * (1 + options.drift) >= seconds

    def _check_outcome(self, before: JobState) -> None:
        job, call = self._job, self._job.calls.get(self._job.token)
        outcome, truth = job.state.outcome, "not begun" if call is None else call.outcome
        self._world.counts[f"runs recorded as {outcome}"] += 1
        if outcome == "timed out":
            is_right = job.timeout_s is not None and call is not None and call.validity.is_overdue
            if self._fence == job.token:
                violated("jobs run once", f"the fence for {job.name} is still valid after its run timed out")
        else:
            # If the function has not finished or its process is gone, nobody knows the real outcome yet.
            is_unknown = job.state.duration_s < 0 or (call is not None and call.ignores_abort)
            is_right = outcome == truth or (before.outcome == "running" and outcome == "cut off" and is_unknown)
        if not is_right:
            violated(
                "jobs follow their schedule",
                f"the run of {job.name} with token {job.token} was {truth}, but recorded as {outcome}",
            )

    def _check_history(self, history: JobHistory) -> None:
        before, self._history = self._history, history
        has_shrunk = any(history.counts.get(outcome, 0) < count for outcome, count in before.counts.items())
        if has_shrunk or not len({run.id for run in history.runs}) == len(history.runs) <= RUNS_MAX:
            violated(
                "jobs follow their schedule", f"the history of {self._job.name} changed from {before} to {history}"
            )

    def _is_owed(self, before: JobState) -> bool:
        """Return whether the last run has to be started again, judging by the history of its due time."""
        job, outcome = self._job, before.outcome
        outcomes = [run.outcome for run in self._history.runs if run.due == before.due]
        if before.completed or "done" in outcomes:
            return False
        if outcome == "cut off":
            may_crash = before.graceful or before.crashes < max(CRASH_REPEATS, job.retries)
            return job.cut_off == "repeat" and may_crash and before.attempt - before.failures <= REPEATS_MAX
        failures = before.failures + 1
        return outcome == "not begun" or (outcome != "done" and failures <= job.retries and not before.manual)

    def _claim_violation(self, before: JobState, claim: JobState) -> str:
        job, owed = self._job, self._is_owed(before)
        # A manual run takes the place of a run that has to be repeated, even if the job is paused.
        may_be_manual = self._world.options.manual_runs and (claim.next, claim.asked) == (before.next, before.asked)
        if before.outcome == "running":
            return "did not record the last run"
        if claim.due == before.due:
            return self._repeat_violation(before, claim, may_be_manual) if owed else "repeated a run"
        is_extra = claim.next == before.next and (claim.manual if may_be_manual else before.asked and not claim.asked)
        if before.paused and not is_extra:
            return "ran while paused"
        may_drop = before.outcome == "not begun" and before.attempt == 1 and job.missed == job.cut_off == "skip"
        if owed and not may_drop:
            return "dropped a run"
        if is_extra:
            return ""
        late_s = claim.started - claim.due
        if claim.due != before.next or late_s < -_SLACK_S:
            return "ran at the wrong time"
        if job.missed == "all":
            return "" if abs(claim.next - claim.due - job.period_s) < _SLACK_S else "skipped a run"
        if job.missed == "skip" and late_s > LATE_S + _SLACK_S:
            return "started a run too late"
        is_right = 0.9 * job.period_s - _SLACK_S <= claim.next - claim.started <= job.period_s + _SLACK_S
        return "" if is_right else "scheduled its next run incorrectly"

    def _repeat_violation(self, before: JobState, claim: JobState, may_be_manual: bool) -> str:
        is_retry = before.outcome in ("failed", "timed out")
        self._world.counts["job runs retried" if is_retry else "job runs repeated"] += 1
        is_crash = before.outcome == "cut off" and not before.graceful
        expected = (
            before.attempt + (before.outcome != "not begun"),
            before.failures + is_retry,
            before.crashes + is_crash,
        )
        if (claim.attempt, claim.failures, claim.crashes) != expected:
            return "lost count of its attempts"
        if may_be_manual:
            return ""
        if before.paused and not before.asked:
            return "ran while paused"
        waits = (is_retry or is_crash) and not before.asked
        return "did not back off" if waits and not self._has_passed(1.0 - 2 * SKEW_S) else ""
