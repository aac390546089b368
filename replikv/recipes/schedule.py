"""Jobs that run in one process of the cluster.

1. Each job is a leadership. Only its holder looks at the clock.
2. A run begins after one transaction has moved the time of the next run on, and has put the key ``running`` with the
   holder's lease. The transaction compares the revision of the job's state. So a due run is claimed once, whoever
   believes to be the holder. A plan goes back only if clocks differ by more than ``SKEW_S``.
3. No run is claimed while the key ``running`` exists. The end of the run deletes it, and so does the end of the lease.
4. A process that has claimed a run and could not call the function writes that down, and the run is claimed again.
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
"""How late a run may begin with ``missed="skip"``: longer than a takeover, or a restart."""

SKEW_S: Final = 86_400.0
"""By how much clocks may differ. A plan that is further ahead counts as made by a wrong clock."""

SLEEP_MAX_S: Final = 30.0
"""The longest sleep: the time of day may be set meanwhile, or the machine suspended."""

RETRY_S: Final = 1.0
"""The pause after the cluster has refused something or has not answered, and before a process repeats its own run."""


class Schedule:
    """Jobs that run in one process of the cluster, for as long as the cluster runs.

    ::

        schedule = Schedule(cluster)

        @schedule.every(minutes=5)
        async def refresh_rates() -> None: ...

    Every process declares the same jobs, before the start of the cluster or after it. A function takes no argument, or
    a :class:`Run`. An async one runs in the application's event loop, and a plain one in a thread. If it raises, the
    error is logged, and the next run comes as planned. See docs/jobs.md.

    Args:
        cluster: the cluster, which need not run yet.
        ttl_s: how long the others wait for a process that has died, as in :meth:`Store.lease`.
    """

    def __init__(self, cluster: Cluster, *, ttl_s: float = 5.0) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigurationError(
                f"Schedule needs a replikv.Cluster, not {cluster!r:.100}: with one of replikv.aio or replikv.blocking,"
                " import Schedule from replikv.aio.recipes or replikv.blocking.recipes"
            )
        check_seconds("ttl_s", ttl_s)
        self._cluster = cluster
        self._ttl_s = ttl_s
        # The faces for asyncio and threads replace it.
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
        """A decorator: run the function at this distance. A job that the cluster does not know yet runs at once.

        ``name`` is the job's name in the whole cluster, by default that of the function. ``missed`` is for runs that
        could not begin in time: "once" makes one run for all of them, "all" makes each, and "skip" none that is more
        than a minute late. ``cut_off`` is for a run whose process has stopped, died or lost its lease: with "repeat"
        it begins again. Raises ConfigurationError.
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
        """A decorator: run the function at the times of a cron line, such as ``"0 3 * * *"``, in a time zone.

        Needs the extra ``cron``. The other arguments are those of :meth:`every`. Raises ConfigurationError.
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
    """Whether the function has to get the run. Raises ConfigurationError unless it can be a job."""
    if callable(function) and not inspect.isgeneratorfunction(function) and not inspect.isasyncgenfunction(function):
        try:
            signature = inspect.signature(function)
        except ValueError:  # some functions in C have none
            return False
        for count in (1, 0) if list(signature.parameters)[:1] == ["run"] else (0, 1):
            with contextlib.suppress(TypeError):
                signature.bind(*range(count))
                return bool(count)
    raise ConfigurationError(f"a job is a function without yield that takes nothing or the run, not {function!r:.100}")


@dataclasses.dataclass(frozen=True, slots=True)
class _Job:
    name: str
    function: Callable[..., object]
    takes_run: bool
    trigger: Every | Cron
    missed: Missed
    cut_off: CutOff

    def planned(self, state: JobState, now: float) -> JobState:
        """The state with the next run by this declaration, while no run is under way."""
        due = state.next
        if state.when != self.trigger.description and not 0 < due <= now:
            due = self.trigger.first(now, state.due)
        elif not due or (state.resumed and due <= now):
            due = self.trigger.after(now, now)
        elif self.missed == "skip" and due < now - LATE_S and not state.paused:
            # Half of the time, so that the run which is found is not too late itself when it is claimed.
            due = self.trigger.after(now - LATE_S / 2, now - LATE_S / 2)
        elif self.missed != "all" and due > self.trigger.after(now + SKEW_S, now + SKEW_S):
            # Not with "all": if this clock is the wrong one, the next holder would repeat every run since its time.
            due = self.trigger.after(now, now)
        outcome = "cut off" if state.outcome == "running" else state.outcome
        return dataclasses.replace(state, when=self.trigger.description, next=due, resumed=False, outcome=outcome)

    def claimed(self, state: JobState, now: float) -> JobState | None:
        """The state with the run that is to begin now; None if there is none."""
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
    """One job in this process, from a start of the cluster to its stop."""

    def __init__(self, job: _Job, cluster: Cluster, awaiter: Awaiter | None) -> None:
        self._job = job
        self._cluster = cluster
        self._awaiter = awaiter
        self._store = cluster.store
        self._node = cluster.status().node_id
        self._keys = JobKeys(job.name)
        self._log = get_logger("jobs", node=self._node, job=job.name)
        # The run whose end is not in the map yet.
        self._attempt: Attempt | None = None

    async def run(self, ttl_s: float) -> None:
        """Be a candidate for the job, also after a loss, and run it while this process leads."""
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
        """Correct the plan, or make a run, or wait."""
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
        # A stop waits for the answer: it could not give a run back that is claimed only later. The peer's end ends it.
        with trio.CancelScope(shield=True):
            claim = await self._store.txn(unchanged, [Put(keys.state, running), Put(keys.running, attempt.id, lease)])
        await trio.lowlevel.checkpoint_if_cancelled()
        if claim:
            due = datetime.datetime.fromtimestamp(state.due, datetime.UTC)
            fence = Compare.create_revision(keys.running, "==", claim.revision)
            lost = ExpiringEvent(lambda: lease.remaining_s)
            await attempt.call(Run(job.name, due, claim.revision, fence, lost, lease), self._awaiter)
        await self._end_run()
        if attempt.outcome == "cut off":  # by itself, and perhaps every time
            await trio.sleep(RETRY_S)

    def _log_failure(self, error: BaseException) -> None:
        self._log.exception("a job has failed", exc_info=error)

    async def _end_run(self) -> None:
        """Write how the last run of this process has ended, unless a later one has begun."""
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
