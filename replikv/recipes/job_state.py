"""What the map holds of scheduled jobs. The shell and the page use these keys, too (``control/jobs.py``).

A job has two keys. ``state`` is a dict with the fields of :class:`JobState`. ``running`` exists during a run, with the
lease of its process. Times are seconds since 1970.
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
    """As ``time.time()``. Under trio's MockClock it passes as that does, so that a test need not wait for a job."""
    if not hasattr(trio.lowlevel.current_clock(), "jump"):
        return time.time()
    _origin.set(_origin.get(time.time() - trio.current_time()))
    return _origin.get() + trio.current_time()


class JobKeys:
    """The keys of a job, and the name of the leadership whose holder runs it."""

    def __init__(self, name: str) -> None:
        self.prefix = f"{PREFIX}{name}/"
        self.state = f"{self.prefix}state"
        self.running = f"{self.prefix}running"
        self.leadership = f"job {name}"


@dataclasses.dataclass(frozen=True, slots=True)
class JobState:
    """The plan of a job, and its last run."""

    when: str = ""
    """The timetable in words, by which ``next`` was computed."""
    next: float = 0.0
    """When the next run is due."""
    paused: bool = False
    resumed: bool = False
    """Whether a pause has ended, and ``next`` may still be within it."""
    asked: bool = False
    """Whether somebody has asked for a run now."""
    # -- of the last run --
    run: str = ""
    """Its id, which is also the value of the key ``running``; empty before the first run."""
    due: float = 0.0
    started: float = 0.0
    node: str = ""
    outcome: RunOutcome = "done"
    duration_s: float = -1.0
    """Negative if it is not known."""
    error: str = ""

    @classmethod
    def of(cls, stored: object) -> JobState:
        """The state that a value of the map describes. What is missing or has another type has its default."""
        if not isinstance(stored, dict):
            return cls()
        fields = dataclasses.fields(cls)
        return cls(**{one.name: stored[one.name] for one in fields if type(stored.get(one.name)) is type(one.default)})

    def stored(self, **changes: object) -> dict[str, Any]:
        """The value for the map, with some changes."""
        return dataclasses.asdict(self) | changes
