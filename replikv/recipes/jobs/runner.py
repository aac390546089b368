"""Runs one job in this process: decides on the job's next step, and supervises a run from its claim to its outcome."""

import contextlib
import dataclasses
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from replikv import Cluster, ClusterClosedError, Compare, Lease, LeaseExpiredError, Put, ReplikvError
from replikv.jobs import state as job_state
from replikv.jobs.state import JobHistory, JobState
from replikv.process.logs import get_logger
from replikv.recipes.changes import wait_changed
from replikv.recipes.jobs import records
from replikv.recipes.jobs.attempts import Attempt, Awaiter
from replikv.recipes.jobs.candidates import Candidates, Rank
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.live import LiveSchedule
from replikv.recipes.runs import Run
from replikv.store.lowlevel.leases import abandon

__all__ = ["RETRY_S", "JobRunner", "Process", "Step"]

RETRY_S: Final = 1.0
"""The delay before retrying a request that failed or timed out."""

CLEANUP_SHARE: Final = 0.25
"""The least time that an aborted function gets to clean up, as a fraction of ``settings.shutdown_timeout_s``."""

LEASE_POLL_INTERVAL_S: Final = 0.05
"""How often a run that is in its grace period checks whether its lease was revoked, or Ctrl-C was pressed."""

ABANDONED_MAX: Final = 10
"""How many timed-out functions of one job may still be running before this process stops running the job."""

DEPLOY_S: Final = 600.0
"""How long processes may disagree in one way about a job before they are assumed to be different services."""

STUCK_RUNS: Final = 3
"""After how many failed or brief runs in a row in another process this one stops yielding a permanent task to it."""

type Step = Callable[[Callable[[], None]], Awaitable[None]]
"""A job's next action. It calls its argument once it has claimed a run, because the rest may take any time."""


@dataclass(frozen=True, slots=True)
class Process:
    """What the jobs of one Schedule share while the cluster is running."""

    cluster: Cluster
    node_id: str
    ttl_s: float
    awaiter: Callable[[], Awaiter | None]
    nursery: trio.Nursery
    """The nursery for job functions, which may outlast ``Schedule.stop``."""
    abandoned: dict[str, list[Attempt]]
    """The runs of each job whose function did not stop when told to. A thread may even outlast the cluster."""


class JobRunner:
    """Runs one job in this process. Its steps must not overlap."""

    def __init__(self, job: Job, process: Process) -> None:
        self.job = job
        self._process = process
        self._store = process.cluster.store
        self.log = get_logger("jobs", redact=job.redact, node=process.node_id, job=job.name)
        # The latest revision of the job's state, and when this process first saw it.
        self._revision, self._unchanged_since = -1, 0.0
        self._has_logged_conflict = False
        self._failed = 0  # see Rank.failed
        self._schedule = LiveSchedule(job, process.cluster.job_host.next_settings_change)

    @property
    def is_available(self) -> bool:
        """Whether this process may run the job. It may not while an aborted run continues within its timeout."""
        if abandoned := self._process.abandoned.get(self.job.name, []):
            abandoned[:] = [attempt for attempt in abandoned if attempt.is_active]
        return len(abandoned) < ABANDONED_MAX and all(attempt.validity.is_overdue for attempt in abandoned)

    # -- deciding ------------------------------------------------------------------------------------------------------

    def candidates(self, lease: Lease, *, is_standby: bool) -> Candidates:
        """Return the job's candidates, as seen by this process."""
        if self._failed and self._is_stuck_elsewhere():
            self._failed = 0
        return Candidates(self._store, self.job, lease, Rank(self._process.node_id, is_standby, self._failed))

    def _is_stuck_elsewhere(self) -> bool:
        """Return whether the task does no better in a process that will never yield it, so that this one must not.

        A process that crashes comes back with no record of that. One whose function returns at once records no
        failure either.
        """
        runs = JobHistory.of(self._store.local.get(self.job.keys.history)).runs[-STUCK_RUNS:]
        if runs and runs[-1].outcome == "cut off":
            return True
        nodes = [run.node for run in runs if run.outcome == "failed" or run.duration_s < job_state.BRIEF_S]
        return len(nodes) == STUCK_RUNS and len(set(nodes)) == 1 and self._process.node_id not in nodes

    def next_step(self, candidates: Candidates, *, was_set_back: bool) -> Step | float:
        """Return what to do now, or else how many seconds to wait unless one of the job's keys changes."""
        now = job_state.time_of_day()
        conflict, conflict_at = self._check_name(candidates, now)
        check_in_s = conflict_at - now if conflict_at > now else math.inf
        if not candidates.is_owner:
            return check_in_s
        state, revision = records.read_state(self._store, self.job)
        job = self._schedule.current(state)
        check_in_s = min(check_in_s, self._schedule.recheck_at - trio.current_time())
        unchanged = [candidates.fence, Compare.mod_revision(job.keys.state, "==", revision)]
        if job.keys.running in self._store:
            planned = job.rescheduled(state, now)
            return check_in_s if planned == state else partial(self._plan, planned, unchanged)
        if not records.is_settled(state):
            return self._settle
        if revision != self._revision:
            self._revision, self._unchanged_since = revision, trio.current_time()
        waited_s = trio.current_time() - self._unchanged_since
        planned = job.planned(state, now, waited_s, was_set_back=was_set_back)
        if (planned := dataclasses.replace(planned, conflict=conflict, conflict_at=conflict_at)) != state:
            return partial(self._plan, planned, unchanged)
        if due_in_s := job.due_in_s(state, now, waited_s):
            return min(due_in_s, check_in_s)
        return partial(self._make_run, state, unchanged)

    def _check_name(self, candidates: Candidates, now: float) -> tuple[str, float]:
        """Look for other functions with this job's name. Return the state's ``conflict`` and ``conflict_at``."""
        functions, is_certain = candidates.functions()
        if not functions:
            self._has_logged_conflict = False
            return "", 0.0
        conflict = f"different functions ({', '.join(functions[:3])})"
        conflict_at = records.read_state(self._store, self.job)[0].conflict_at or math.inf
        conflict_at = min(conflict_at, now if is_certain else now + DEPLOY_S)
        if conflict_at <= now and not self._has_logged_conflict:
            self._has_logged_conflict = True
            self.log.warning("job name conflict", reason=f"{conflict} share this name; give each job its own name")
        return conflict, conflict_at

    async def _plan(self, state: JobState, unchanged: list[Compare], _: Callable[[], None]) -> None:
        await self._store_plan(state, unchanged)

    async def _store_plan(self, state: JobState, unchanged: list[Compare]) -> bool:
        reported = records.read_state(self._store, self.job)[0].schedule_error
        is_stored = await self._store.txn(unchanged, [Put(self.job.keys.state, state.stored())])
        if is_stored and state.schedule_error not in ("", reported):
            self.log.error("job cannot be scheduled", reason=state.schedule_error, keeps=state.when)
        return bool(is_stored)

    async def _settle(self, _: Callable[[], None]) -> None:
        was_running = records.read_state(self._store, self.job)[0].outcome == "running"
        if (state := await records.settle(self._store, self.job)) is not None and was_running:
            self._log_outcome(state)

    # -- running -------------------------------------------------------------------------------------------------------

    async def _make_run(self, state: JobState, unchanged: list[Compare], on_claimed: Callable[[], None]) -> None:
        job, attempt, is_recorded = self.job, None, False
        try:
            # The lease is not lazy, so that an outage delays the grant and not the claim, which depends on the time.
            async with self._store.lease(self._process.ttl_s) as lease:
                await trio.lowlevel.checkpoint_if_cancelled()
                now = job_state.time_of_day()  # granting the lease may have taken a long time
                job = self._schedule.current(state)
                if job.planned(state, now) != state or (claimed := job.claimed(state, now)) is None:
                    return
                attempt = Attempt(job, claimed, lease, self._process.node_id, now)
                attempt.was_requested = state.asked
                try:
                    await self._perform(attempt, unchanged, on_claimed)
                    is_recorded = True
                finally:
                    is_recorded = is_recorded or await self._record_briefly(attempt)
        finally:
            if attempt is not None and (attempt.is_active or not is_recorded):
                self._process.abandoned.setdefault(job.name, []).append(attempt)
                self._process.nursery.start_soon(self._record_later, attempt)

    async def _perform(self, attempt: Attempt, unchanged: list[Compare], on_claimed: Callable[[], None]) -> None:
        # Shield the transaction so that shutdown waits for its result. Otherwise the claim could commit after shutdown,
        # when this process can no longer release it. The wait is bounded, because the request fails when the peer
        # stops.
        with trio.CancelScope(shield=True):
            run = await records.claim(self._store, attempt, unchanged)
        on_claimed()
        if run is not None:
            try:
                await self._process.cluster.job_host.check_may_start()
            except trio.Cancelled:
                # Unless the lease was lost, a permanent task restarts elsewhere without a backoff.
                attempt.graceful = attempt.validity.lease.remaining_s > 0
                raise
            await self._supervise(attempt, run)
            if self.job.is_permanent and attempt.outcome == "failed":
                self._failed = run.token
            await self._record(attempt)

    async def _supervise(self, attempt: Attempt, run: Run) -> None:
        """Call the function and wait for it. If cancelled, give the function its grace period, and then abort it."""
        log = self.log.bind(attempt=run.attempt)
        on_error = lambda error: log.exception("a job has failed", exc_info=error)  # noqa: E731
        attempt.start(self._process.nursery, run, self._process.awaiter(), on_error)
        with self._process.cluster.job_host.delaying_shutdown(self.job.grace_s), self._following(attempt):
            try:
                await attempt.wait_until_timeout()
                if attempt.timed_out or (attempt.is_active and attempt.outcome == "cut off"):
                    log.error("job timed out", timeout_s=self.job.timeout_s)
                    await records.time_out(self._store, attempt)
            except trio.Cancelled:
                with trio.CancelScope(shield=True):
                    await self._wind_down(attempt)
                raise
            finally:
                attempt.abort()

    @contextlib.contextmanager
    def _following(self, attempt: Attempt) -> Iterator[None]:
        """React to changes during a run, when the dispatcher does not examine the job."""
        followers: list[Callable[[], Awaitable[None]]] = []
        if self.job.evaluate is not None:
            followers = [self._follow_settings]
        elif self.job.is_permanent:
            followers = [partial(self._follow_state, attempt), partial(self._follow_candidates, attempt)]
        with contextlib.ExitStack() as stack:
            for follow in followers:
                scope = trio.CancelScope()
                stack.callback(scope.cancel)
                self._process.nursery.start_soon(self._repeat, follow, scope)
            yield

    @trio.lowlevel.enable_ki_protection
    async def _repeat(self, follow: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
        with scope:
            while True:
                try:
                    await follow()
                except ReplikvError:  # if the problem lasts, the run or the job's next step reports it
                    await trio.sleep(RETRY_S)
                except Exception as exc:  # one job must not stop the others
                    self.log.exception("job cannot be scheduled", exc_info=exc)
                    return

    async def _follow_settings(self) -> None:
        changed, now = self._process.cluster.job_host.next_settings_change(), job_state.time_of_day()
        state, revision = records.read_state(self._store, self.job)
        planned = self._schedule.current(state).rescheduled(state, now)
        unchanged = [Compare.mod_revision(self.job.keys.state, "==", revision)]
        # Write once per change. During a deploy, the job may have a new owner whose function gives a different result.
        if planned == state or await self._store_plan(planned, unchanged):
            await changed.wait()

    async def _follow_state(self, attempt: Attempt) -> None:
        """Stop a permanent task if it is paused or its keys are deleted."""
        keys, state = self.job.keys, records.read_state(self._store, self.job)[0]
        if not attempt.state.run == state.run == self._store.local.get(keys.running):
            attempt.abort()
        elif state.paused and attempt.is_active:
            # The run keeps its lease until the function has stopped, so that resuming cannot start a second copy.
            attempt.graceful = True
            attempt.abort()
        await wait_changed(self._store, keys.prefix, since=self._store.revision)

    async def _follow_candidates(self, attempt: Attempt) -> None:
        """Keep a permanent task's name conflict up to date, which the owner does only between runs."""
        keys, since = self.job.keys, self._store.revision
        state, revision = records.read_state(self._store, self.job)
        candidates = self.candidates(attempt.validity.lease, is_standby=False)
        conflict, conflict_at = self._check_name(candidates, job_state.time_of_day())
        planned = dataclasses.replace(state, conflict=conflict, conflict_at=conflict_at)
        unchanged = [Compare.mod_revision(keys.state, "==", revision)]
        if planned == state or state.run != attempt.state.run or await self._store_plan(planned, unchanged):
            await wait_changed(self._store, keys.candidates, since=since)

    async def _wind_down(self, attempt: Attempt) -> None:
        validity, began, host = attempt.validity, trio.current_time(), self._process.cluster.job_host
        with trio.move_on_at(validity.deadline) as grace:
            while attempt.is_active and (left_s := validity.until_lost_s()):
                grace.deadline = min(began + host.grace_for(self.job.grace_s), validity.deadline)
                with trio.move_on_after(min(left_s, LEASE_POLL_INTERVAL_S)):
                    await attempt.wait()
        if attempt.is_active and validity.lease.remaining_s:
            attempt.timed_out, attempt.graceful = validity.is_overdue, True
        attempt.abort()
        timeout_s = host.shutdown_timeout_s
        with trio.move_on_at(max(began + timeout_s, trio.current_time() + CLEANUP_SHARE * timeout_s)):
            await attempt.wait()

    async def _record(self, attempt: Attempt) -> None:
        """Record a run's outcome, however long it takes until the cluster accepts it."""
        while True:
            try:
                self._log_outcome(await records.record_outcome(self._store, attempt))
            except ClusterClosedError:
                raise
            except ReplikvError as exc:
                self.log.warning("a job cannot run here for now", reason=str(exc))
                await trio.sleep(RETRY_S)
            else:
                return

    async def _record_briefly(self, attempt: Attempt) -> bool:
        """Try to record the outcome of a run that was interrupted, and return whether that was its final outcome."""
        lease = attempt.validity.lease
        if is_active := attempt.is_active:
            abandon(lease)  # so that the next run cannot start until the lease has expired
        with lease.cleanup(), contextlib.suppress(ReplikvError):
            self._log_outcome(await records.record_outcome(self._store, attempt, release=not is_active))
            return not is_active
        return False

    @trio.lowlevel.enable_ki_protection
    async def _record_later(self, attempt: Attempt) -> None:
        """Record how a run really ended, after it has lost its lease. If it completed, it must not be repeated."""
        lease = attempt.validity.lease
        # After ``Schedule.stop``, the next copy of a permanent task waits for this one. A shutdown cancels this loop.
        while self.job.is_permanent and attempt.graceful and attempt.is_active:
            with trio.move_on_after(lease.ttl_s / 3):
                try:
                    await self._store.keep_alive(lease.id)
                except LeaseExpiredError:
                    break
                except ReplikvError:  # the lease may survive until the next renewal
                    pass
                await attempt.wait()
        await attempt.wait()
        with contextlib.suppress(ClusterClosedError):
            await self._record(attempt)

    def _log_outcome(self, state: JobState | None) -> None:
        if state is None or state.completed or state.outcome in ("running", "done", "not begun"):
            return
        log = self.log.bind(attempt=state.attempt)
        if state.outcome == "cut off":
            log.warning("a run was cut off", on=state.node)
        if state.attempt > 1 and not state.retry_at and not self.job.is_permanent:
            log.error("job has no attempts left")
