"""How scheduled jobs are stored in the map. The CLI and the dashboard also use these keys (see ``control/jobs.py``).

Each job has two keys. ``state`` is a dict with the fields of :class:`JobState`. ``running`` exists only during a run,
and is attached to the lease of the process that is running the job. Times are Unix timestamps.
"""

from __future__ import annotations

import dataclasses
import time
from typing import Any, Final, Literal, TypeAlias

import trio

__all__ = ["JobKeys", "JobState", "RunOutcome", "time_of_day"]

PREFIX: Final = "_replikv/jobs/"

RunOutcome: TypeAlias = Literal["running", "done", "failed", "cut off", "not begun"]

_origin: Final = trio.lowlevel.RunVar[float]("the time of day at the zero of a mock clock")


def time_of_day() -> float:
    """Return ``time.time()``. Under trio's MockClock, follow that clock so that tests need not wait for jobs."""
    if not hasattr(trio.lowlevel.current_clock(), "jump"):
        return time.time()
    _origin.set(_origin.get(time.time() - trio.current_time()))
    return _origin.get() + trio.current_time()


class JobKeys:
    """The keys that store a job's state, and the name under which processes campaign for the right to run the job."""

    def __init__(self, name: str) -> None:
        self.prefix = f"{PREFIX}{name}/"
        self.state = f"{self.prefix}state"
        self.running = f"{self.prefix}running"
        self.leadership = f"job {name}"


@dataclasses.dataclass(frozen=True, slots=True)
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

    @classmethod
    def of(cls, stored: object) -> JobState:
        """Parse a stored value. Fields that are missing or have the wrong type get their defaults."""
        if not isinstance(stored, dict):
            return cls()
        fields = dataclasses.fields(cls)
        return cls(**{one.name: stored[one.name] for one in fields if type(stored.get(one.name)) is type(one.default)})

    def stored(self, **changes: object) -> dict[str, Any]:
        """Return the dict to store in the map, with ``changes`` applied."""
        return dataclasses.asdict(self) | changes

    def running(self, run: str, node: str, now: float) -> dict[str, Any]:
        """Return the dict to store in the map when a run starts."""
        return self.stored(run=run, started=now, node=node, outcome="running", duration_s=-1.0, error="")
