"""Plans and claims the runs of a job, so that each takes place in only one of the cluster's processes.

1. Each job elects its own leader with ``cluster.leading()``. Only the job's leader checks the clock.
2. Before a run starts, a single transaction advances the next run time and creates the ``running`` key with the
   holder's lease. The transaction compares the revision of the job's state, so a due run is claimed only once, even if
   several processes believe they are the holder. The next run time moves backwards only if clocks differ by more than
   ``SKEW_S``.
3. No run is claimed while the ``running`` key exists. The key is deleted when the run finishes or the lease expires.
4. If a process claims a run but cannot call the function, it records the failure and the run is claimed again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import inspect
from collections.abc import Callable
from typing import Final, Literal, TypeAlias

import trio

from replikv import Cluster, ClusterClosedError, Compare, Leadership, Lease, Put, ReplikvError, Store, Transaction
from replikv.process.expiring import ExpiringEvent
from replikv.process.logs import get_logger
from replikv.recipes.changes import wait_changed
from replikv.recipes.job_state import JobKeys, JobState, time_of_day
from replikv.recipes.runs import Attempt, Awaiter, Run
from replikv.recipes.triggers import Cron, Every

__all__ = ["CutOff", "Job", "JobRunner", "Missed", "read_state", "record_outcome"]

Missed: TypeAlias = Literal["once", "all", "skip"]
CutOff: TypeAlias = Literal["skip", "repeat"]

LATE_S: Final = 60.0
"""How late a run may start before ``missed="skip"`` drops it. Long enough to cover a failover or a restart."""

SKEW_S: Final = 86_400.0
"""The maximum tolerated clock skew.

If the next run is too far ahead for this much skew to explain, it is assumed to have been scheduled by a faulty clock.
"""

SLEEP_MAX_S: Final = 30.0
"""The longest single sleep. Sleeps are capped because the wall clock may jump or the host may be suspended."""

RETRY_S: Final = 1.0
"""The delay before retrying a request that failed or timed out. A process also waits this long after an aborted run."""


@dataclasses.dataclass(frozen=True, slots=True)
class Job:
    """A job as the application declared it."""

    name: str
    function: Callable[..., object]
    takes_run: bool
    trigger: Every | Cron
    missed: Missed
    cut_off: CutOff

    @property
    def is_async(self) -> bool:
        """Whether the function is a coroutine function. Any other function runs in a thread."""
        return inspect.iscoroutinefunction(self.function)

    def call(self, run: Run) -> object:
        """Call the function, and return its result, which may be awaitable."""
        return self.function(run) if self.takes_run else self.function()

    def claimed_run(self, state: JobState, revision: int, lease: Lease) -> Run:
        """Return the Run for the claim that stored this state at this revision."""
        due = datetime.datetime.fromtimestamp(state.due, datetime.UTC)
        fence = Compare.create_revision(JobKeys(self.name).running, "==", revision)
        return Run(self.name, due, revision, fence, ExpiringEvent(lambda: lease.remaining_s), lease)

    def owes_run(self, state: JobState, now: float) -> bool:
        """Return whether the last run has to be started again."""
        if state.outcome in ("cut off", "not begun") and self.cut_off == "repeat":
            return True
        return state.outcome == "not begun" and (self.missed != "skip" or state.due >= now - LATE_S)

    def planned(self, state: JobState, now: float) -> JobState:
        """Return the job's state with the next run time recomputed from the job's trigger.

        Call this only while the job is not running.
        """
        due = state.next
        if state.when != self.trigger.description and not 0 < due <= now:
            due = self.trigger.first(now, state.due)
        elif not due or (state.resumed and due <= now):
            due = self.trigger.after(now, now)
        elif self.missed == "skip" and due < now - LATE_S and not state.paused:
            # Skip to the first run that is less than LATE_S / 2 overdue. With the full LATE_S, that run could also be
            # too late by the time it is claimed.
            due = self.trigger.after(now - LATE_S / 2, now - LATE_S / 2)
        elif self.missed != "all" and due > self.trigger.after(now + SKEW_S, now + SKEW_S):
            # The next run is implausibly far in the future, so reschedule it. That would be unsafe with missed="all":
            # if the real problem is that our own clock is behind, we would schedule the run in the past, and the next
            # process to take over the job would repeat every run since then.
            due = self.trigger.after(now, now)
        outcome = "cut off" if state.outcome == "running" else state.outcome
        return dataclasses.replace(state, when=self.trigger.description, next=due, resumed=False, outcome=outcome)

    def claimed(self, state: JobState, now: float) -> JobState | None:
        """If a run should start now, return the job state to store when claiming it. Otherwise, return None."""
        if not state.paused:
            if self.owes_run(state, now):
                return state
            if state.next <= now:
                following = self.trigger.after(state.next, state.next if self.missed == "all" else now)
                return dataclasses.replace(state, due=state.next, next=following, asked=False)
        return dataclasses.replace(state, due=now, asked=False) if state.asked else None


class JobRunner:
    """Runs one job in this process, from cluster startup to shutdown."""

    def __init__(self, job: Job, cluster: Cluster, awaiter: Callable[[], Awaiter | None]) -> None:
        self._job = job
        self._cluster = cluster
        self._awaiter = awaiter
        self._store = cluster.store
        self._node = cluster.status().node_id
        self._keys = JobKeys(job.name)
        self._log = get_logger("jobs", node=self._node, job=job.name)
        # The run whose outcome has not been recorded in the map yet.
        self._attempt: Attempt | None = None

    async def run(self, ttl_s: float) -> None:
        """Campaign for the job's leadership, and run the job while holding it. Campaign again after each loss."""
        while True:
            try:
                await self._end_run()
                async with self._cluster.leading(self._keys.leadership, ttl_s=ttl_s) as leadership:
                    try:
                        while True:
                            await self._step(leadership)
                    finally:
                        if self._attempt is not None:
                            with leadership.lease.cleanup(), contextlib.suppress(ReplikvError):
                                await self._end_run()
            except ClusterClosedError:
                return
            except ReplikvError as exc:
                self._log.warning("a job cannot run here for now", reason=str(exc))
                await trio.sleep(RETRY_S)

    async def _step(self, leadership: Leadership) -> None:
        """Perform one scheduling step: update the next run time, execute a due run, or wait."""
        store, keys, now = self._store, self._keys, time_of_day()
        if keys.running in store:
            await wait_changed(store, keys.prefix, since=store.revision)
            return
        state, revision = read_state(store, keys)
        unchanged = [leadership.fence, Compare.mod_revision(keys.state, "==", revision)]
        if (planned := self._job.planned(state, now)) != state:
            if await store.txn(unchanged, [Put(keys.state, planned.stored())]) and state.outcome == "running":
                self._log.warning("a run was cut off", on=state.node)
        elif (claimed := self._job.claimed(state, now)) is not None:
            await self._make_run(claimed, unchanged, leadership)
        else:
            with trio.move_on_after(SLEEP_MAX_S if state.paused else min(max(state.next - now, 0.001), SLEEP_MAX_S)):
                await wait_changed(store, keys.prefix, since=store.revision)

    async def _make_run(self, state: JobState, unchanged: list[Compare], leadership: Leadership) -> None:
        job, keys, lease = self._job, self._keys, leadership.lease
        await trio.lowlevel.checkpoint_if_cancelled()
        attempt = self._attempt = Attempt(job.function, job.takes_run, self._log_failure)
        running = state.running(attempt.id, self._node, time_of_day())
        # Shield the transaction so that shutdown waits for its result. Otherwise the claim could commit after shutdown,
        # when this process can no longer release it. The wait is bounded, because the request fails when the peer
        # stops.
        with trio.CancelScope(shield=True):
            claim = await self._store.txn(unchanged, [Put(keys.state, running), Put(keys.running, attempt.id, lease)])
        await trio.lowlevel.checkpoint_if_cancelled()
        if claim:
            await attempt.call(job.claimed_run(state, claim.revision, lease), self._awaiter())
        await self._end_run()
        if attempt.outcome == "cut off":  # avoid a busy loop if the job aborts on every run
            await trio.sleep(RETRY_S)

    def _log_failure(self, error: BaseException) -> None:
        self._log.exception("a job has failed", exc_info=error)

    async def _end_run(self) -> None:
        """Record the outcome of this process's last run."""
        if (attempt := self._attempt) is None:
            return
        await attempt.wait_thread()
        await record_outcome(self._store, self._keys, attempt)
        self._attempt = None
        if attempt.outcome == "cut off":
            self._log.warning("a run was cut off", on=self._node)


def read_state(store: Store, keys: JobKeys) -> tuple[JobState, int]:
    """Return a job's state in the local replica, and the revision for a claim to compare (0 if the job is new)."""
    revision = store.entry(keys.state).mod_revision if keys.state in store else 0
    return JobState.of(store.local.get(keys.state)), revision


async def record_outcome(store: Store, keys: JobKeys, attempt: Attempt) -> None:
    """Record the outcome of a run, unless a later run has already started."""

    def end(tx: Transaction) -> None:
        state = JobState.of(tx.get(keys.state))
        if state.run == attempt.id:
            ended = state.stored(outcome=attempt.outcome, duration_s=attempt.duration_s, error=attempt.error)
            tx.put(keys.state, ended)
        if tx.get(keys.running) == attempt.id:
            tx.delete(keys.running)

    await store.transact(end)
