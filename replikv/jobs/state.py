"""How scheduled jobs are stored in the map. The scheduler writes these keys, and ``status.py`` reports on them.

Each job has up to three keys under ``_replikv/jobs/NAME/``. Times are Unix timestamps.

-   ``state`` is a dict with the fields of :class:`JobState`.
-   ``history`` is a dict with the fields of :class:`JobHistory`.
-   ``running`` exists only during a run. It holds the run's ID, and is attached to the run's lease.

Each process that can run the job also has a leased key under ``_replikv/leading/job NAME/`` (see
``recipes/jobs/candidates.py``).
"""

import dataclasses
import math
import time
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, Self

import trio

from replikv.store import leadership

__all__ = [
    "BRIEF_S",
    "CANDIDATES",
    "FOREVER",
    "NEVER",
    "OUTCOMES",
    "PREFIX",
    "STABLE_S",
    "JobHistory",
    "JobKeys",
    "JobState",
    "PastRun",
    "RunOutcome",
    "backoff_s",
    "time_of_day",
]


PREFIX: Final = "_replikv/jobs/"
CANDIDATES: Final = f"{leadership.PREFIX}job "

type RunOutcome = Literal["running", "done", "failed", "timed out", "cut off", "not begun"]

OUTCOMES: Final = ("done", "failed", "timed out", "cut off")
"""The outcomes of runs that have taken place. Only these appear in the history."""

RUNS_MAX: Final = 20
"""How many past runs are kept for each job."""

BACKOFF_S: Final = (1.0, 600.0)
"""The delay before the second attempt of a job or a callback, and the limit up to which it doubles."""

NEVER: Final = 32_503_680_000.0
"""The value of ``next`` while no run is planned. It is a date in the year 3000, and is stored as such."""

FOREVER: Final = "forever"
"""The value of ``when`` for a permanent task. See ``recipes/jobs/permanent.py``."""

STABLE_S: Final = 60.0
"""How long a permanent task has to run before its last error and its backoff are forgotten."""

BRIEF_S: Final = 5.0
"""A permanent task that returns within this time counts as returning at once."""

_origin: Final = trio.lowlevel.RunVar[float]("the time of day at the zero of a mock clock")


def backoff_s(attempt: int, jitter: float, limit_s: float = math.inf) -> float:
    """Return the delay after a failed attempt, counting from 1. A ``jitter`` from 0 to 1 adds up to 25 %."""
    first_s, last_s = BACKOFF_S
    return min(first_s * 2.0 ** min(attempt - 1, 30), last_s, max(first_s, limit_s)) * (1 + jitter / 4)


def time_of_day() -> float:
    """Return ``time.time()``. Under trio's MockClock, follow that clock so that tests need not wait for jobs."""
    if not trio.lowlevel.in_trio_run() or not hasattr(trio.lowlevel.current_clock(), "jump"):
        return time.time()
    _origin.set(_origin.get(time.time() - trio.current_time()))
    return _origin.get() + trio.current_time()


class JobKeys:
    """The keys that belong to a job."""

    def __init__(self, name: str) -> None:
        self.prefix = f"{PREFIX}{name}/"
        self.state = f"{self.prefix}state"
        self.history = f"{self.prefix}history"
        self.running = f"{self.prefix}running"
        self.candidates = leadership.candidates(f"job {name}")

    @staticmethod
    def job_of(key: str) -> str:
        """Return the name of the job that a key under ``PREFIX`` or ``CANDIDATES`` belongs to."""
        if key.startswith(PREFIX):
            return key.removeprefix(PREFIX).partition("/")[0]
        return key.removeprefix(CANDIDATES).partition("/")[0].replace("%25", "%")


@dataclass(frozen=True, slots=True)
class JobState:
    """A job's schedule and the record of its last run."""

    when: str = ""
    """A description of the trigger that ``next`` was computed from."""
    next: float = 0.0
    """When the next run is due."""
    paused: bool = False
    resumed: bool = False
    """Whether the job was just resumed. If so, ``next`` may be a time that passed while the job was paused."""
    asked: bool = False
    """Whether an immediate run has been requested manually."""
    # -- the last run --
    run: str = ""
    """The last run's ID, which is also the value of the ``running`` key. Empty before the first run."""
    due: float = 0.0
    started: float = 0.0
    node: str = ""
    outcome: RunOutcome = "done"
    duration_s: float = -1.0
    """The duration of the last run, or a negative number if unknown."""
    error: str = ""
    # -- A state that was stored before 0.2.0 lacks the remaining fields. --
    attempt: int = 0
    """How many runs have been claimed for this ``due`` time. It is 0 in a state stored before 0.2.0."""
    failures: int = 0
    """How many of the earlier attempts raised an exception or timed out."""
    crashes: int = 0
    """How many of the earlier attempts were aborted by something other than a graceful shutdown."""
    graceful: bool = False
    """Whether the last run was aborted by a graceful shutdown."""
    completed: bool = False
    """Whether any attempt has completed, possibly after it was given up on. If so, there is no further attempt."""
    manual: bool = False
    """Whether the first attempt came from ``run_now``, whose failures go to the caller instead of being retried."""
    retry_at: float = 0.0
    """When the next attempt may start, or 0 if there will be none."""
    interval_s: float = 0.0
    """The time between two scheduled runs, as of the last run."""
    conflict: str = ""
    """A description of the different functions that are declared under this job's name, if there are any."""
    conflict_at: float = 0.0
    """When to start reporting that conflict. Until then, the functions may be two versions of one during a deploy."""
    schedule_error: str = ""
    """Why the schedule's function has no valid result. It is stored only if set."""

    @classmethod
    def of(cls, stored: object) -> JobState:
        """Parse a stored value. Fields that are missing or have the wrong type get their defaults."""
        if not isinstance(stored, dict):
            return cls()
        return cls(**{name: value for name, value in stored.items() if type(value) is _STATE_TYPES.get(name)})

    def stored(self) -> dict[str, Any]:
        """Return the dict to store in the map."""
        return {name: getattr(self, name) for name in _STATE_TYPES if name != "schedule_error" or self.schedule_error}

    @property
    def last_run(self) -> PastRun:
        """The last run as an entry of the history."""
        attempt = max(self.attempt, 1)
        return PastRun(
            self.run[:8], self.due, self.started, self.node, self.outcome, self.duration_s, self.error, attempt
        )


_STATE_TYPES: Final[dict[str, Any]] = {field.name: type(field.default) for field in dataclasses.fields(JobState)}


class PastRun(NamedTuple):
    """An entry of a job's history. It is stored as a list, because the whole history is rewritten after each run."""

    id: str
    """The first characters of the run's ID."""
    due: float
    started: float
    node: str
    outcome: str
    duration_s: float
    error: str
    attempt: int


_RUN_TYPES: Final = [str, float, float, str, str, float, str, int]


@dataclass(frozen=True, slots=True)
class JobHistory:
    """A job's most recent runs, and totals for all of its runs. The totals never decrease."""

    runs: tuple[PastRun, ...] = ()
    """The runs that have finished, oldest first."""
    counts: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of runs with each outcome."""
    timed_runs: int = 0
    """The number of runs whose duration is known."""
    duration_s: float = 0.0
    """The total duration of those runs."""
    succeeded: float = 0.0
    """When the last successful run finished, or 0 if there has been none."""

    @classmethod
    def of(cls, stored: object) -> Self:
        """Parse a stored value, and ignore any part that is malformed. Later releases may add fields to a run."""
        fields = stored if isinstance(stored, dict) else {}

        def field[T](name: str, default: T) -> T:
            return fields[name] if type(fields.get(name)) is type(default) else default

        rows = (row[: len(_RUN_TYPES)] for row in field("runs", list[Any]()) if type(row) is list)
        return cls(
            tuple(PastRun(*row) for row in rows if [*map(type, row)] == _RUN_TYPES),
            {outcome: count for outcome, count in field("counts", dict[str, int]()).items() if type(count) is int},
            field("timed_runs", 0),
            field("duration_s", 0.0),
            field("succeeded", 0.0),
        )

    def stored(self) -> dict[str, Any]:
        """Return the dict to store in the map."""
        return {
            "runs": [list(run) for run in self.runs],
            "counts": self.counts,
            "timed_runs": self.timed_runs,
            "duration_s": self.duration_s,
            "succeeded": self.succeeded,
        }

    def find(self, run_id: str) -> PastRun | None:
        """Return the entry for a run, if there is one."""
        return next((run for run in self.runs if run_id.startswith(run.id)), None)

    def with_run(self, run: PastRun) -> JobHistory:
        """Return the history with a run added, or with its entry corrected.

        A run that was presumed aborted may turn out to have finished. It then counts under both outcomes.
        """
        before = self.find(run.id)
        if run.outcome not in OUTCOMES:
            return dataclasses.replace(self, runs=tuple(each for each in self.runs if each is not before))
        runs = (*self.runs, run) if before is None else tuple(run if each is before else each for each in self.runs)
        counts = self.counts.copy()
        if before is None or before.outcome != run.outcome:
            counts[run.outcome] = counts.get(run.outcome, 0) + 1
        is_timed = run.duration_s >= 0 and (before is None or before.duration_s < 0)
        return JobHistory(
            runs[-RUNS_MAX:],
            counts,
            self.timed_runs + is_timed,
            self.duration_s + is_timed * run.duration_s,
            run.started + max(run.duration_s, 0.0) if run.outcome == "done" else self.succeeded,
        )
