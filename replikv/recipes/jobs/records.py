"""The writes that claim a run and record its outcome, for both scheduled and manual runs."""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Final

import trio

from replikv import Compare, Put, ReplikvError, Store, Transaction, ValueTooLargeError
from replikv.jobs import state as job_state
from replikv.jobs.state import JobHistory, JobState, PastRun
from replikv.recipes.jobs.attempts import Attempt
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.validity import FENCE_S
from replikv.recipes.runs import Run

__all__ = ["claim", "is_settled", "read_state", "record_outcome", "settle", "time_out"]

PAST_ERROR_CHARACTERS_MAX: Final = 200
"""The maximum length of an error message in the history."""


def read_state(store: Store, job: Job) -> tuple[JobState, int]:
    """Return a job's state in the local replica, and the revision for a claim to compare (0 if the job is new)."""
    try:
        entry = store.entry(job.keys.state)
    except KeyError:
        return JobState(), 0
    return JobState.of(entry.value), entry.mod_revision


async def claim(store: Store, attempt: Attempt, conditions: Sequence[Compare]) -> Run | None:
    """Claim a run and return it, or return None if a condition does not hold."""
    keys, state, lease = attempt.job.keys, attempt.state, attempt.validity.lease
    claimed = await store.txn(conditions, [Put(keys.state, state.stored()), Put(keys.running, state.run, lease)])
    return attempt.validity.new_run(attempt.job, state, claimed.revision) if claimed else None


def is_settled(state: JobState) -> bool:
    """Return whether the outcome of an idle job's last run is fully recorded. If not, call :func:`settle`."""
    return not state.run or (state.outcome != "running" and state.attempt > 0)


async def settle(store: Store, job: Job) -> JobState | None:
    """Record the last run of an idle job whose process has died, and return the new state.

    This also adds a run that was stored before 0.2.0 to the history. Returns None if another process was faster.
    """

    def change(tx: Transaction, state: JobState, history: JobHistory) -> tuple[JobState, JobHistory]:
        if is_settled(state) or job.keys.running in tx:
            return state, history
        outcome = "cut off" if state.outcome == "running" else state.outcome
        state = dataclasses.replace(
            state, outcome=outcome, attempt=max(state.attempt, 1), error=job.redact(state.error)
        )
        past = history.find(state.run) or _shortened(state.last_run)
        if outcome == "cut off":  # a failure that was stored before 0.2.0 is final
            state = job.with_retry(state, job_state.time_of_day())
        return state, history.with_run(past)

    return await _update(store, job, change)


async def record_outcome(store: Store, attempt: Attempt, *, release: bool = True) -> JobState | None:
    """Record the outcome of a run so far, and return the job's state if it changed. This is idempotent.

    With ``release``, let the next run start. Otherwise, only break the fence of a run that has timed out.
    """
    job, run_id = attempt.job, attempt.state.run
    # Read these once and in this order, because the function may still be running in another thread.
    outcome = attempt.outcome
    facts = {"outcome": outcome, "duration_s": attempt.duration_s, "error": attempt.error}
    completed, graceful = attempt.completed, attempt.graceful and (outcome == "cut off" or job.is_permanent)

    def ended(state: JobState) -> JobState:
        return dataclasses.replace(state, graceful=graceful, **facts)  # type: ignore[arg-type]

    def change(tx: Transaction, state: JobState, history: JobHistory) -> tuple[JobState, JobHistory]:
        if tx.get(job.keys.running) == run_id:
            if release:
                tx.delete(job.keys.running)
            elif attempt.timed_out:
                tx.put(job.keys.running, run_id, lease=tx.entry(job.keys.running).lease)
        is_last = state.run == run_id
        if is_last or history.find(run_id):
            history = history.with_run(_shortened(ended(attempt.state).last_run))
        if completed and state.due == attempt.state.due:  # even if another attempt has started in the meantime
            state = dataclasses.replace(state, completed=True, retry_at=0.0)
        if is_last:
            state = dataclasses.replace(ended(state), attempt=attempt.state.attempt)
            state = job.with_retry(state, job_state.time_of_day())
            if outcome == "not begun" and attempt.was_requested and not job.is_permanent:
                state = dataclasses.replace(state, asked=True)  # without the request, a paused job would not run
        return state, history

    return await _update(store, job, change)


async def time_out(store: Store, attempt: Attempt) -> None:
    """Fence and abort a run whose timeout has expired, and wait for its function for at most the lease's TTL."""
    attempt.timed_out = True
    with trio.move_on_after(FENCE_S), contextlib.suppress(ReplikvError):  # releasing the run also breaks its fence
        await record_outcome(store, attempt, release=False)
    attempt.abort()
    with trio.move_on_after(attempt.validity.lease.ttl_s):
        await attempt.wait()


def _shortened(run: PastRun) -> PastRun:
    return run._replace(error=run.error[:PAST_ERROR_CHARACTERS_MAX])


async def _update(
    store: Store, job: Job, change: Callable[[Transaction, JobState, JobHistory], tuple[JobState, JobHistory]]
) -> JobState | None:
    """Change a job's state and history atomically, and return the state if it changed."""
    keys = job.keys

    def update(tx: Transaction, runs_max: int) -> JobState | None:
        old_state, old_history = JobState.of(tx.get(keys.state)), JobHistory.of(tx.get(keys.history))
        state, history = change(tx, old_state, old_history)
        if history != old_history:
            tx.put(keys.history, dataclasses.replace(history, runs=history.runs[-runs_max:]).stored())
        if state == old_state:
            return None
        tx.put(keys.state, state.stored())
        return state

    try:
        return await store.transact(update, job_state.RUNS_MAX)
    except ValueTooLargeError:  # a low ``value_bytes_max`` must not stop the job
        return await store.transact(update, 1)
