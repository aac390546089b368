"""Scheduled jobs, each of which runs in only one of the cluster's processes.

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
from typing import Final, Literal, TypeAlias, TypeVar

import trio

from replikv import (
    Cluster,
    ClusterClosedError,
    Compare,
    ConfigurationError,
    Leadership,
    Put,
    ReplikvError,
    Transaction,
)
from replikv.process.expiring import ExpiringEvent
from replikv.process.logs import get_logger
from replikv.recipes.arguments import check_seconds
from replikv.recipes.changes import wait_changed
from replikv.recipes.job_state import JobKeys, JobState, time_of_day
from replikv.recipes.runs import Attempt, Awaiter, Run
from replikv.recipes.triggers import Cron, Every

__all__ = ["CutOff", "JobFunction", "Missed", "Schedule"]

JobFunction = TypeVar("JobFunction", bound=Callable[[], object] | Callable[[Run], object])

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


class Schedule:
    """A scheduler for recurring jobs, which runs each job in one of the cluster's processes while the cluster is up.

    ::

        schedule = Schedule(cluster)

        @schedule.every(minutes=5)
        async def refresh_rates() -> None: ...

    Declare the same jobs in every process, either before or after the cluster starts. A job function takes either no
    arguments or a :class:`Run`. Async functions run in the application's event loop, and regular functions run in a
    separate thread. If a job raises an exception, the error is logged, and the next run takes place as scheduled. See
    docs/jobs.md.

    Args:
        cluster: The cluster, which does not have to be running yet.
        ttl_s: How many seconds the other processes wait before taking over from one that has died. See
            :meth:`Store.lease`.
    """

    def __init__(self, cluster: Cluster, *, ttl_s: float = 5.0) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigurationError(
                f"Schedule needs a replikv.Cluster, not {cluster!r:.100}; if you use replikv.aio or replikv.blocking,"
                " import Schedule from replikv.aio.recipes or replikv.blocking.recipes"
            )
        check_seconds("ttl_s", ttl_s)
        self._cluster = cluster
        self._ttl_s = ttl_s
        # The asyncio and threads APIs override this.
        self._awaiter: Awaiter | None = lambda function: function()

    def every(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
    ) -> Callable[[JobFunction], JobFunction]:
        """Return a decorator that runs a function at a fixed interval.

        A job that is new to the cluster runs immediately.

        Args:
            days: The days in the interval. The four units are added together.
            hours: The hours in the interval.
            minutes: The minutes in the interval.
            seconds: The seconds in the interval.
            name: The job's cluster-wide name. Defaults to the function's name.
            missed: What to do about runs that could not start on time. ``"once"`` performs a single run in place of all
                of them, ``"all"`` performs each one, and ``"skip"`` drops any run that is more than a minute late.
            cut_off: What to do about a run that was aborted because its process stopped, died or lost its lease.
                ``"repeat"`` starts the run again, and ``"skip"`` does not.

        Raises:
            ConfigurationError: An argument is invalid, or the function cannot be used as a job.
        """
        return self._decorator(Every(days, hours, minutes, seconds), name, missed, cut_off)

    def cron(
        self,
        line: str,
        *,
        zone: str = "UTC",
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
    ) -> Callable[[JobFunction], JobFunction]:
        """Return a decorator that runs a function on a cron schedule. Requires the ``replikv[cron]`` extra.

        Args:
            line: A five-field cron expression, such as ``"0 3 * * *"``.
            zone: The time zone in which the expression is evaluated, such as ``"Europe/Berlin"``.
            name: The job's cluster-wide name. Defaults to the function's name.
            missed: What to do about runs that could not start on time. See :meth:`every`.
            cut_off: What to do about a run that was aborted. See :meth:`every`.

        Raises:
            ConfigurationError: An argument is invalid, or the function cannot be used as a job.
        """
        return self._decorator(Cron(line, zone), name, missed, cut_off)

    def _decorator(
        self, trigger: Every | Cron, name: str | None, missed: Missed, cut_off: CutOff
    ) -> Callable[[JobFunction], JobFunction]:
        if missed not in ("once", "all", "skip"):
            raise ConfigurationError(f"missed must be 'once', 'all' or 'skip', not {missed!r:.100}")
        if cut_off not in ("skip", "repeat"):
            raise ConfigurationError(f"cut_off must be 'skip' or 'repeat', not {cut_off!r:.100}")

        def declare(function: JobFunction) -> JobFunction:
            job_name = getattr(function, "__name__", None) if name is None else name
            if not isinstance(job_name, str) or not 0 < len(job_name) <= 200 or "/" in job_name:
                raise ConfigurationError(
                    f"a job needs a name= of 1 to 200 characters without '/', not {job_name!r:.100}"
                )
            job = _Job(str.__str__(job_name), function, _takes_run(function), trigger, missed, cut_off)
            self._cluster.accompany(
                f"job {job.name!r}", lambda: _Runner(job, self._cluster, self._awaiter).run(self._ttl_s)
            )
            return function

        return declare


def _takes_run(function: object) -> bool:
    """Return whether the function expects a Run argument. Raise ConfigurationError if it cannot be used as a job."""
    if callable(function) and not inspect.isgeneratorfunction(function) and not inspect.isasyncgenfunction(function):
        try:
            signature = inspect.signature(function)
        except ValueError:  # some C functions have no signature
            return False
        for count in (1, 0) if list(signature.parameters)[:1] == ["run"] else (0, 1):
            with contextlib.suppress(TypeError):
                signature.bind(*range(count))
                return bool(count)
    raise ConfigurationError(
        f"a job must be a non-generator function that takes no arguments or a single Run, not {function!r:.100}"
    )


@dataclasses.dataclass(frozen=True, slots=True)
class _Job:
    name: str
    function: Callable[..., object]
    takes_run: bool
    trigger: Every | Cron
    missed: Missed
    cut_off: CutOff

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
            if state.outcome in ("cut off", "not begun") and self.cut_off == "repeat":
                return state
            if state.outcome == "not begun" and (self.missed != "skip" or state.due >= now - LATE_S):
                return state
            if state.next <= now:
                following = self.trigger.after(state.next, state.next if self.missed == "all" else now)
                return dataclasses.replace(state, due=state.next, next=following, asked=False)
        return dataclasses.replace(state, due=now, asked=False) if state.asked else None


class _Runner:
    """Runs one job in this process, from cluster startup to shutdown."""

    def __init__(self, job: _Job, cluster: Cluster, awaiter: Awaiter | None) -> None:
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
        state = JobState.of(store.local.get(keys.state))
        revision = store.entry(keys.state).mod_revision if keys.state in store else 0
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
        running = state.stored(
            run=attempt.id, started=time_of_day(), node=self._node, outcome="running", duration_s=-1.0, error=""
        )
        # Shield the transaction so that shutdown waits for its result. Otherwise the claim could commit after shutdown,
        # when this process can no longer release it. The wait is bounded, because the request fails when the peer
        # stops.
        with trio.CancelScope(shield=True):
            claim = await self._store.txn(unchanged, [Put(keys.state, running), Put(keys.running, attempt.id, lease)])
        await trio.lowlevel.checkpoint_if_cancelled()
        if claim:
            due = datetime.datetime.fromtimestamp(state.due, datetime.UTC)
            fence = Compare.create_revision(keys.running, "==", claim.revision)
            lost = ExpiringEvent(lambda: lease.remaining_s)
            await attempt.call(Run(job.name, due, claim.revision, fence, lost, lease), self._awaiter)
        await self._end_run()
        if attempt.outcome == "cut off":  # avoid a busy loop if the job aborts on every run
            await trio.sleep(RETRY_S)

    def _log_failure(self, error: BaseException) -> None:
        self._log.exception("a job has failed", exc_info=error)

    async def _end_run(self) -> None:
        """Record the outcome of this process's last run, unless a later run has already started."""
        attempt, keys = self._attempt, self._keys
        if attempt is None:
            return

        def end(tx: Transaction) -> None:
            state = JobState.of(tx.get(keys.state))
            if state.run == attempt.id:
                ended = state.stored(outcome=attempt.outcome, duration_s=attempt.duration_s, error=attempt.error)
                tx.put(keys.state, ended)
            if tx.get(keys.running) == attempt.id:
                tx.delete(keys.running)

        await attempt.wait_thread()
        await self._store.transact(end)
        self._attempt = None
        if attempt.outcome == "cut off":
            self._log.warning("a run was cut off", on=self._node)
