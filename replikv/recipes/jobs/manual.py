"""The parts of ``Schedule.run_now`` that all three APIs share.

A manual run is claimed in the same way as a scheduled run, but by any process instead of the job's owner. The two kinds
of runs therefore never overlap.
"""

import contextlib
import datetime
from collections.abc import AsyncGenerator, Awaitable, Iterator

import trio

from replikv import Cluster, Compare, ConfigurationError, Lease, ReplikvError, Store
from replikv.jobs import state as job_state
from replikv.process.expiring import ExpiringEvent
from replikv.process.logs import get_logger
from replikv.recipes.changes import wait_changed
from replikv.recipes.jobs import records
from replikv.recipes.jobs.attempts import Attempt, describe_error
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.live import LiveSchedule
from replikv.recipes.jobs.spans import RunSpan
from replikv.recipes.jobs.validity import Validity, cancelled_by_clock
from replikv.recipes.runs import Run
from replikv.store.lowlevel.leases import acquiring
from replikv.store.lowlevel.runs import pinned

__all__ = ["claim_run", "finish_by_clock", "traced", "unfenced_run"]


def unfenced_run(job: Job) -> Run:
    """Return the Run for a job that is called without a cluster, and warn that it is."""
    reason = "the job runs with the default settings, and nothing keeps another run from starting"
    get_logger("cluster").warning("no cluster to connect to", job=job.name, reason=reason)
    fence = Compare.create_revision(job.keys.running, "==", 0)
    return Run(job.name, datetime.datetime.now(datetime.UTC), 0, fence, ExpiringEvent(), None)


@contextlib.contextmanager
def traced(job: Job, run: Run) -> Iterator[None]:
    """Record the block that calls the job's function as a span, which is a child of the caller's span."""
    span, outcome, error = RunSpan(), "cut off", ""
    span.start(run, is_root=False)
    try:
        with span.current():
            yield
        outcome = "done"
    except Exception as exc:
        outcome, error = "failed", describe_error(job, exc)
        raise
    finally:
        if isinstance(run._lease, Validity) and run._lease.is_overdue:
            outcome, error = "timed out", ""
        span.end(outcome, error)


async def finish_by_clock(run: Run, awaitable: Awaitable[object]) -> object:
    """Await a job's result in an asyncio task, which is cancelled if the run times out or its lease expires."""
    if not isinstance(validity := run._lease, Validity):  # there is no cluster
        return await awaitable
    with cancelled_by_clock(lambda: run.remaining_s, validity.cancel):
        return await awaitable


@contextlib.asynccontextmanager
async def claim_run(job: Job, cluster: Cluster, ttl_s: float) -> AsyncGenerator[Run]:
    """Wait until the job is idle and claim a run, which the block performs. The block's outcome is recorded.

    If the job's timeout expires, the block is cancelled and raises TimeoutError.
    """
    store, error = pinned(cluster.store), None
    async with store.lease(ttl_s, lazy=True) as lease:
        with acquiring(lease):
            attempt, run = await _claim(job, cluster, lease)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_enforce_timeout, store, attempt)
                try:
                    with attempt.performed_by_caller():
                        yield run
                except trio.Cancelled:
                    raise
                except BaseException as exc:  # raised below, because the nursery would wrap it in a group
                    error = exc
                nursery.cancel_scope.cancel()
        finally:
            with lease.cleanup(), contextlib.suppress(ReplikvError):  # revoking the lease ends the run in any case
                await records.record_outcome(store, attempt)
        if attempt.timed_out:
            raise TimeoutError(f"the job {job.name!r} timed out: {attempt.error}") from error
        if error is not None:
            raise error


@trio.lowlevel.enable_ki_protection
async def _enforce_timeout(store: Store, attempt: Attempt) -> None:
    await trio.sleep_until(attempt.validity.deadline)
    await records.time_out(store, attempt)
    with contextlib.suppress(ReplikvError):
        await records.record_outcome(store, attempt)


async def _claim(job: Job, cluster: Cluster, lease: Lease) -> tuple[Attempt, Run]:
    store, keys, node_id = cluster.store, job.keys, cluster.status().node_id
    schedule = LiveSchedule(job, cluster.job_host.next_settings_change)
    while True:
        if keys.running in store:
            if job.is_permanent and not records.read_state(store, job)[0].paused:
                raise ConfigurationError(f"the permanent task {job.name!r} is already running; pause it first")
            await wait_changed(store, keys.prefix, since=store.revision)
            continue
        now = job_state.time_of_day()
        state, revision = records.read_state(store, job)
        if not records.is_settled(state):
            await records.settle(store, job)
            continue
        job = schedule.current(state)
        if not state.when:  # the job is new, and its first scheduled run needs a due time that differs from this one's
            state = job.planned(state, now + 0.001)
        # If a run has to be retried or repeated, this run takes its place.
        state = job.next_attempt(state) if job.owes_run(state, now) else job.first_attempt(state, now, manual=True)
        attempt = Attempt(job, state, lease, node_id, now)
        if run := await records.claim(store, attempt, [Compare.mod_revision(keys.state, "==", revision)]):
            return attempt, run
