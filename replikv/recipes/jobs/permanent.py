"""The rules for a ``forever()`` job, whose next run is due when the last one has ended.

During a run, ``next`` is ``NEVER``. After a run, it is the time of the restart, and ``failures`` counts the runs in a
row that ended early.
"""

import dataclasses
from typing import Final

from replikv.jobs.state import FOREVER, NEVER, STABLE_S, JobState
from replikv.recipes.jobs.job import CLOCK_SLACK_S, Job
from replikv.recipes.jobs.triggers import Never

__all__ = ["PERMANENT", "PermanentJob"]

PERMANENT: Final = Never(FOREVER)
"""The trigger of every permanent task."""

RESTART_S_MAX: Final = 60.0
"""The limit up to which the delay before a restart doubles."""


class PermanentJob(Job):
    """A job that is always running, unless it is paused or waiting for its restart."""

    __slots__ = ()

    is_permanent = True

    def planned(self, state: JobState, now: float, waited_s: float = 0.0, *, was_set_back: bool = False) -> JobState:  # noqa: ARG002
        """Return the state with the time of the next start. A request for a run only skips the backoff."""
        if state.when != FOREVER or state.resumed:
            state = dataclasses.replace(state, next=now, failures=0)
        elif state.asked:
            state = dataclasses.replace(state, next=now)
        elif state.next > now + self._delay_s(state) + CLOCK_SLACK_S:  # planned by a clock that was ahead of this one
            state = dataclasses.replace(state, next=now + max(0.0, self._delay_s(state) - waited_s))
        return dataclasses.replace(state, when=FOREVER, resumed=False, asked=False, retry_at=0.0, schedule_error="")

    def owes_run(self, state: JobState, now: float) -> bool:  # noqa: ARG002
        """Return False, because every start is a new run."""
        return False

    def first_attempt(self, state: JobState, due: float, *, manual: bool = False) -> JobState:
        """Return the state for a new run."""
        return dataclasses.replace(
            super().first_attempt(state, due, manual=manual),
            when=FOREVER,
            next=NEVER,
            attempt=state.failures + 1,
            interval_s=RESTART_S_MAX,
        )

    def with_retry(self, state: JobState, now: float) -> JobState:
        """Return the state with the time of the restart."""
        if state.when != FOREVER:  # a deploy has given the job a schedule
            return state
        ran_s = state.duration_s if state.duration_s >= 0 else now - state.started
        failures = 0 if state.graceful else 1 if ran_s >= STABLE_S else state.attempt
        state = dataclasses.replace(state, failures=failures)
        return dataclasses.replace(state, next=now + self._delay_s(state))

    def _delay_s(self, state: JobState) -> float:
        return self._backoff_s(dataclasses.replace(state, attempt=state.failures)) if state.failures else 0.0
