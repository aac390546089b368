"""The health of scheduled jobs, for ``doctor()``, the log, the dashboard and metrics.

Everything is derived from the local replica, so every peer reports the same, whether or not it declares the jobs.

A name conflict is reported immediately, unless the functions differ only in their code or only in their schedule. Such
differences also occur during a deployment, so they are reported after ten minutes. A conflict between explicit names,
or between functions with the same module name, code and schedule, cannot be detected.

Stored errors are masked again when they are shown, because those stored up to 0.5.0 may have passwords in URLs.
"""

import contextlib
import dataclasses
import datetime
import functools
import itertools
import shlex
from collections.abc import Callable, Iterator
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.jobs import state as job_state
from replikv.jobs.state import (
    BRIEF_S,
    FOREVER,
    NEVER,
    OUTCOMES,
    PREFIX,
    STABLE_S,
    JobHistory,
    JobKeys,
    JobState,
    PastRun,
)
from replikv.masking import error_text
from replikv.process.logs import get_logger
from replikv.store.store import Store

__all__ = [
    "SLICE_JOBS",
    "JobStatus",
    "collect_job_findings",
    "collect_job_notices",
    "job_findings",
    "job_names",
    "job_notices",
    "job_statuses",
    "log_stuck_jobs",
    "rerun_advice",
]


TOLERANCE_S: Final = (10.0, 60.0)
"""A job is overdue once it is two intervals late, limited to this range. The minimum covers a failover."""

FINDINGS_MAX: Final = 10
"""The maximum number of job problems that ``doctor()`` lists individually."""

SLICE_JOBS: Final = 32
"""The number of jobs to examine before yielding to other tasks. That takes about a millisecond."""

CHECK_INTERVAL_S: Final = 5.0
"""How often the leader looks for jobs that are behind schedule."""

BRIEF_RUNS: Final = 5
"""How often in a row a permanent task has to return at once to get a notice."""

_FAILURES: Final = {"failed": "failed", "timed out": "timed out", "cut off": "aborted"}
"""Maps each unsuccessful outcome to the kind of problem that it is."""


def job_names(store: Store) -> list[str]:
    """Return the names of all jobs in the local replica."""
    return [key[len(PREFIX) : -len("/state")] for key in store.keys(PREFIX) if key.endswith("/state")]


def job_statuses(store: Store) -> Iterator[JobStatus]:
    """Iterate over the jobs in the local replica, reading each one on demand. Thread-safe."""
    return (job for name in job_names(store) if (job := JobStatus(store, name)).exists)


class JobStatus:
    """One job, as the local replica describes it."""

    def __init__(self, store: Store, name: str) -> None:
        self.name = name
        self._store = store
        self._keys = keys = JobKeys(name)
        # In another thread, the replica can change between two reads. A run's start and end both change the state.
        stored = store.local.get(keys.state)
        self.is_running = keys.running in store
        state = JobState.of(stored)
        if state.outcome == "running" and not self.is_running and store.local.get(keys.state) == stored:
            state = dataclasses.replace(state, outcome="cut off")  # its lease has expired
        self.state = state

    @property
    def exists(self) -> bool:
        """Whether the job's state is stored, and well-formed enough to describe a job."""
        return bool(self.state.when or self.state.run)

    @property
    def processes(self) -> int:
        """The number of processes that are able to run the job."""
        return self._store.count(self._keys.candidates)

    @functools.cached_property
    def history(self) -> JobHistory:
        """The stored history, which does not include a run that is in progress or whose end is not recorded yet."""
        return JobHistory.of(self._store.local.get(self._keys.history))

    @property
    def runs(self) -> tuple[PastRun, ...]:
        """The recent runs, oldest first, including one that is in progress."""
        is_listed = not self.state.run or self.state.outcome == "not begun" or self.history.find(self.state.run)
        return self.history.runs if is_listed else (*self.history.runs, self.state.last_run)

    @property
    def last_finished(self) -> PastRun | None:
        """The most recent run that has an outcome."""
        if self.state.run and self.state.outcome in OUTCOMES:
            return self.state.last_run
        return self.history.runs[-1] if self.history.runs else None

    def problems(self, now: float | None) -> dict[str, str]:
        """Return a message for each kind of problem that the job has. Some kinds depend on knowing ``now``."""
        found = ({} if now is None else self.delays(now)) | self._failure()
        if self.state.conflict and self.processes > 1 and now is not None and now >= self.state.conflict_at:
            found["name conflict"] = (
                f"is declared by {self.state.conflict}, and only one of them runs; unless a deploy is changing the"
                " function, give each job its own name"
            )
        if error := " ".join(error_text(self.state.schedule_error).split()):
            effect = "does not run" if self.state.next == NEVER else f"keeps its last valid one ({self.state.when})"
            found["invalid schedule"] = (
                f"has an invalid schedule, so it {effect}: {error}; correct the setting or the schedule's function"
            )
        return {kind: f"job {self.name!r} {text}" for kind, text in found.items()}

    def _failure(self) -> dict[str, str]:
        state, last = self.state, self.last_finished
        if last is None or last.outcome not in _FAILURES:
            return {}
        if state.when == FOREVER and state.outcome == "running" and job_state.time_of_day() >= state.started + STABLE_S:
            return {}
        is_completed = state.completed and last.due == state.due
        if last.outcome == "cut off" and is_completed:
            return {}
        what = "was aborted" if last.outcome == "cut off" else last.outcome
        attempt = f"attempt {last.attempt}, " if last.attempt > 1 else ""
        cause = error_text(last.error) or "its process stopped, died or lost its lease"
        if state.outcome == "running":
            advice = "another run is in progress"
        elif is_completed:
            advice = "the function returned later, so it is not retried; consider raising the job's timeout_s"
        elif state.retry_at or state.when == FOREVER:
            advice = "it will be tried again" + (" once the job is resumed" if state.paused else "")
        else:
            advice = rerun_advice(self.name)
        text = f"{what} on {last.node} ({attempt}started {_utc(last.started)}): {' '.join(cause.split())}; {advice}"
        return {_FAILURES[last.outcome]: text}

    def delays(self, now: float) -> dict[str, str]:
        """Return the problems that arise from the mere passing of time. The messages lack the job's name."""
        state, (least_s, most_s) = self.state, TOLERANCE_S
        if state.interval_s:
            interval_s = max(state.interval_s, state.next - state.started)  # a cron line's intervals can differ
        else:  # the job has not run yet, or its state was stored before 0.2.0
            interval_s = state.next - state.due if state.due else most_s
        tolerance_s = max(2 * interval_s, least_s)
        if self.is_running and state.outcome == "running" and now - state.started > tolerance_s:
            text = (
                f"has been running on {state.node} since {_utc(state.started)}, far longer than its interval"
                f" ({state.when}), so no other run can start; if it hangs, restart that process and give the job a"
                " timeout_s"
            )
            return {"running long": text}
        if self.is_running or state.paused:
            return {}
        due, free_since = state.retry_at or state.next, state.started + max(state.duration_s, 0.0)
        # If a permanent task's last process has died, none is left to plan the restart.
        is_orphaned = state.when == FOREVER and due == NEVER and not self.processes
        if is_orphaned or now - max(due, free_since) > min(tolerance_s, most_s):
            if self.processes:
                advice = "check the logs and clocks of the processes that run it"
                return {} if state.resumed else {"overdue": f"is overdue since {_utc(due)}; {advice}"}
            what = "is not running" if is_orphaned else f"is overdue since {_utc(due)}"
            text = (
                f"{what}, because no process is available to run it; start one, or if the job is"
                f" obsolete, remove it with: replikv del {shlex.quote(self._keys.prefix)} --prefix"
            )
            return {"overdue": text}
        if state.due > now + most_s:
            text = f"last ran for {_utc(state.due)}, which is in the future, so it may be late; check the hosts' clocks"
            return {"clock skew": text}
        return {}


def rerun_advice(name: str) -> str:
    """Return the advice that ends the message about a failed job, unless the job is retried automatically."""
    return f"to run it again now, use: replikv jobs run {shlex.quote(name)}"


def _utc(timestamp: float) -> str:
    try:
        return f"{datetime.datetime.fromtimestamp(timestamp, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError, ValueError, OSError:
        return "an invalid time"


def job_findings(store: Store, *, is_current: bool) -> list[str]:
    """Return the ``doctor()`` findings about jobs. Thread-safe.

    Unless the replica ``is_current``, every job would seem to fall behind schedule, so that is not reported.
    """
    return _findings([job for name in job_names(store) for job in _suspect(store, name)], is_current)


async def collect_job_findings(store: Store, *, is_current: bool) -> list[str]:
    """Like :func:`job_findings`, but let other tasks run in the meantime."""
    return _findings(await _scan(store, _suspect), is_current)


def _suspect(store: Store, name: str) -> list[JobStatus]:
    """Return a list with the job's status, unless the job is obviously healthy. Most are, and this is much faster."""
    match store.local.get(f"{PREFIX}{name}/state"):
        case {"schedule_error": _}:
            pass
        case {"outcome": "done", "conflict": "", "due": float(due), "next": float(following)} if (
            due <= job_state.time_of_day() < following
        ):
            return []
    return [job] if (job := JobStatus(store, name)).exists else []


async def _scan[T](store: Store, examine: Callable[[Store, str], list[T]]) -> list[T]:
    found = []
    for number, name in enumerate(job_names(store), 1):
        found += examine(store, name)
        if number % SLICE_JOBS == 0:
            await trio.lowlevel.checkpoint()
    return found


def _findings(jobs: list[JobStatus], is_current: bool) -> list[str]:
    now = job_state.time_of_day() if is_current else None
    found = list(itertools.islice((text for job in jobs for text in job.problems(now).values()), FINDINGS_MAX + 1))
    if len(found) > FINDINGS_MAX:
        found[-1] = "there are more job problems; see: replikv jobs"
    return found


def job_notices(store: Store) -> list[str]:
    """Return the ``doctor()`` notices about jobs. Thread-safe."""
    return [notice for name in job_names(store) for notice in _notice(store, name)][:FINDINGS_MAX]


async def collect_job_notices(store: Store) -> list[str]:
    """Like :func:`job_notices`, but let other tasks run in the meantime."""
    return (await _scan(store, _notice))[:FINDINGS_MAX]


def _notice(store: Store, name: str) -> list[str]:
    """Return a list with a notice if the job is a permanent task that keeps returning at once. That may be intended."""
    match store.local.get(f"{PREFIX}{name}/state"):
        case {"when": when, "paused": False, "failures": int(count)} if when == FOREVER and count >= BRIEF_RUNS:
            job = JobStatus(store, name)
        case _:
            return []
    runs = job.history.runs[-BRIEF_RUNS:]
    if job.is_running and job_state.time_of_day() >= job.state.started + BRIEF_S:
        return []
    if not runs or not all(run.outcome == "done" and run.duration_s < BRIEF_S for run in runs):
        return []
    notice = (
        f"the permanent task {name!r} keeps returning at once, so it is idle for up to a minute between runs; raise an"
        " exception when it cannot do its work, or declare it with every() if it is meant to run periodically"
    )
    return [notice]


@trio.lowlevel.enable_ki_protection
async def log_stuck_jobs(store: Store, node_id: str, is_leader: Callable[[], bool]) -> None:
    """Log each job that becomes overdue or runs for too long, while this peer is the leader.

    The process that runs a job logs how the run ended, but these problems may have no such process.
    """
    logged: set[tuple[str, str]] = set()
    log = get_logger("jobs", node=node_id)
    with contextlib.suppress(ClusterClosedError):
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            found = set()
            for job in await _scan(store, _suspect) if is_leader() else ():
                for kind, text in job.delays(job_state.time_of_day()).items():
                    found.add((job.name, kind))
                    if (job.name, kind) not in logged:
                        log.warning("job is behind schedule", job=job.name, problem=kind, reason=f"the job {text}")
                    await trio.lowlevel.checkpoint()
            logged = found
