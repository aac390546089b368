"""Evaluates a schedule that depends on live settings.

The job's owner stores the result in the job's state, which is therefore also the last valid schedule after a restart.
The state and the settings come from one replica, so a process that lags behind cannot restore an outdated schedule: its
write compares the state's revision, and if it has seen that revision, it has also seen the settings behind it.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Final

import trio

from replikv.jobs.state import JobState
from replikv.recipes.jobs.attempts import describe_error
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.triggers import Trigger, parse_trigger

__all__ = ["LiveSchedule"]

RECHECK_S: Final = 1.0
"""The delay before a failed evaluation is repeated, once.

In ``settings = cluster.bind(...)``, the peer's thread can learn of the new object before the name is assigned.
"""


class LiveSchedule:
    """Caches the result of a job's schedule functions until the settings change. Use it in the peer's event loop."""

    def __init__(self, job: Job, next_change: Callable[[], trio.Event]) -> None:
        self._job = job
        self._next_change = next_change
        self._outdated: trio.Event | None = None
        self._trigger: Trigger | None = None
        self._error = ""
        self.recheck_at = math.inf
        """When to call :meth:`current` again, on trio's clock, even if no setting changes."""

    def current(self, state: JobState) -> Job:
        """Return the job with the trigger that is in effect. A job with a fixed schedule is returned unchanged."""
        job = self._job
        if job.evaluate is None:
            return job
        is_outdated = self._outdated is None or self._outdated.is_set()
        if is_outdated or trio.current_time() >= self.recheck_at:
            self._outdated = self._next_change()
            self._evaluate(job.evaluate)
            self.recheck_at = trio.current_time() + RECHECK_S if self._error and is_outdated else math.inf
        stored = parse_trigger(state.when) if self._error else None
        return dataclasses.replace(job, trigger=stored or self._trigger or job.trigger, schedule_error=self._error)

    def _evaluate(self, evaluate: Callable[[], Trigger]) -> None:
        try:
            self._trigger, self._error = evaluate(), ""
        except (Exception, SystemExit) as exc:
            self._error = describe_error(self._job, exc)
