"""A declared job, and the rules for when it runs. The rules are pure functions of the stored state and the time."""

import dataclasses
import inspect
import math
import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import ClassVar, Final, Literal, cast

from replikv.jobs.state import FOREVER, NEVER, JobKeys, JobState, backoff_s
from replikv.process.expiring import ExpiringEvent
from replikv.process.stopping import ending_waits
from replikv.recipes.jobs.origins import Origin
from replikv.recipes.jobs.triggers import Cron, Every, Trigger
from replikv.recipes.runs import Run

__all__ = ["CutOff", "Job", "Missed"]

type Missed = Literal["once", "all", "skip"]
type CutOff = Literal["skip", "repeat"]

LATE_S: Final = 60.0
"""How late a run may start before ``missed="skip"`` drops it. Long enough to cover a failover or a restart."""

SKEW_S: Final = 86_400.0
"""The maximum tolerated clock skew.

If the next run is too far ahead for this much skew to explain, it is assumed to have been scheduled by a faulty clock.
"""

CLOCK_SLACK_S: Final = 1.0
"""How far the wall clock may fall behind the monotonic clock before an interval job stops waiting for it."""

CRASH_REPEATS: Final = 3
"""How often a run is repeated after its process died or lost its lease, unless the job allows more retries.

The run itself may be the cause, for example by exceeding a memory limit.
"""

REPEATS_MAX: Final = 20
"""How often an aborted run is repeated in total. A rolling deploy may abort a long run in one process after another."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job as the application declared it. See :meth:`Schedule.every` for the options."""

    is_permanent: ClassVar[bool] = False

    name: str
    function: Callable[..., object]
    takes_run: bool
    trigger: Trigger
    missed: Missed
    cut_off: CutOff
    timeout_s: float
    retries: int
    grace_s: float | None
    """None stands for the default, which depends on why the process stops (``JobHost.grace_for``)."""
    origin: Origin | None
    """What distinguishes the function from others with the same name. None if the application chose the name."""
    redact: Callable[[BaseException | str], str]
    """Returns an error as text without secrets."""
    calling: Callable[[Callable[[], bool]], AbstractContextManager[None]]
    """Marks the function's context, so that the function can enter the cluster even during a shutdown."""
    evaluate: Callable[[], Trigger] | None = None
    """Computes the trigger from live settings. If set, ``live.py`` supplies ``trigger`` and ``schedule_error``."""
    schedule_error: str = ""

    @property
    def keys(self) -> JobKeys:
        """The job's keys in the map."""
        return JobKeys(self.name)

    @property
    def is_async(self) -> bool:
        """Whether the function is a coroutine function. Any other function runs in a thread."""
        return inspect.iscoroutinefunction(self.function)

    def call(self, run: Run) -> object:
        """Call the function, and return its result, which may be awaitable. Return None after RunStopped."""
        with ending_waits(self.name, cast("ExpiringEvent", run.lost)):
            return self.function(run) if self.takes_run else self.function()
        return None

    # -- before a run. ``waited_s`` is how long the state has been unchanged, on the monotonic clock. ------------------

    def rescheduled(self, state: JobState, now: float) -> JobState:
        """Return the state after any change to a live schedule. Unlike the other rules, this applies during a run."""
        if state.schedule_error != self.schedule_error:
            state = dataclasses.replace(state, schedule_error=self.schedule_error)
        if state.when == FOREVER and not self.is_permanent:  # a former permanent task's restart is not owed
            is_interrupted = state.outcome in ("cut off", "not begun")
            state = dataclasses.replace(state, next=NEVER, completed=state.completed or is_interrupted)
        trigger = self.trigger
        if self.evaluate is None or state.when == trigger.description:
            return state
        if isinstance(trigger, Every) and state.run:
            due = max(now, trigger.after(state.due, state.started))
        elif isinstance(trigger, Cron) and 0 < state.next <= now:
            # A run was due before the change. It keeps its time, unless catch-up runs would follow from that.
            due = now if self.missed == "all" and trigger.after(state.next, state.next) <= now else state.next
        else:
            due = trigger.first(now, state.due)
        if state.retry_at:  # the interval limits the backoff
            state = dataclasses.replace(state, interval_s=float(trigger.after(due, due) - due))
        return dataclasses.replace(state, when=trigger.description, next=due)

    def planned(self, state: JobState, now: float, waited_s: float = 0.0, *, was_set_back: bool = False) -> JobState:
        """Return the job's state with the next run time recomputed from the job's trigger.

        ``was_set_back`` says whether this process has seen its wall clock jump backwards.
        """
        state = self.rescheduled(state, now)
        due, left_s = state.next, max(0.0, self._wait_max_s - waited_s)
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
        elif due > now + left_s + CLOCK_SLACK_S and (was_set_back or not left_s) and not state.paused:
            # The clock was set back, or is behind the one that planned this run. In the latter case, change the plan
            # only once a whole interval has passed. Otherwise, moving the job back and forth would cause extra runs.
            due = now + left_s
        retry_at = state.retry_at if self.owes_run(state, now) else 0.0  # a deploy may have changed ``cut_off``
        if retry_at > now + self._backoff_s(state) + CLOCK_SLACK_S:  # planned by a clock that was ahead of this one
            retry_at = now + max(0.0, self._backoff_s(state) - waited_s)
        return dataclasses.replace(state, when=self.trigger.description, next=due, resumed=False, retry_at=retry_at)

    @property
    def _wait_max_s(self) -> float:
        return self.trigger.period_s if isinstance(self.trigger, Every) and self.missed != "all" else float("inf")

    def owes_run(self, state: JobState, now: float) -> bool:
        """Return whether the last run has to be started again, now or after a delay."""
        if state.completed:
            return False
        if state.outcome == "not begun":
            return self.cut_off == "repeat" or self.missed != "skip" or state.attempt > 1 or state.due >= now - LATE_S
        return bool(state.retry_at) and (state.outcome != "cut off" or self.cut_off == "repeat")

    def due_in_s(self, state: JobState, now: float, waited_s: float) -> float:
        """Return how long to wait before a run has to be claimed or planned. The result is 0 only for a claim."""
        if state.asked:
            return 0.0
        if state.paused:
            return float("inf")
        if self.owes_run(state, now):  # scheduled runs wait for the retries, and count as missed in the meantime
            return max(0.0, state.retry_at - now)
        if state.next - now > CLOCK_SLACK_S and waited_s < self._wait_max_s:
            return min(state.next - now, self._wait_max_s - waited_s)
        return max(0.0, state.next - now)

    def claimed(self, state: JobState, now: float) -> JobState | None:
        """Return the state for the next run, or None if none is due. Call this once :meth:`due_in_s` has returned 0.

        A manual request is satisfied by whichever run that is. It never displaces a retry, even of a paused job.
        """
        is_asked, state = state.asked, dataclasses.replace(state, asked=False)
        if (is_asked or not state.paused) and self.owes_run(state, now):
            return self.next_attempt(state)
        if not state.paused and state.next <= now:
            following = self.trigger.after(state.next, state.next if self.missed == "all" else now)
            return self.first_attempt(dataclasses.replace(state, next=following), state.next)
        return self.first_attempt(state, now) if is_asked else None

    def first_attempt(self, state: JobState, due: float, *, manual: bool = False) -> JobState:
        """Return the state for a run with a new due time."""
        interval_s = float(self.trigger.after(state.next, state.next) - state.next)
        return dataclasses.replace(
            state, due=due, attempt=1, failures=0, crashes=0, completed=False, manual=manual, interval_s=interval_s
        )

    @staticmethod
    def next_attempt(state: JobState) -> JobState:
        """Return the state for another attempt at the last run."""
        return dataclasses.replace(
            state,
            attempt=state.attempt + (state.outcome != "not begun"),
            failures=state.failures + (state.outcome in ("failed", "timed out")),
            crashes=state.crashes + (state.outcome == "cut off" and not state.graceful),
        )

    # -- after a run ---------------------------------------------------------------------------------------------------

    def with_retry(self, state: JobState, now: float) -> JobState:
        """Return the state with the time of the next attempt, given the outcome of the last run."""
        if state.outcome == "cut off":
            may_crash = state.graceful or state.crashes < max(CRASH_REPEATS, self.retries)
            again = self.cut_off == "repeat" and may_crash and state.attempt - state.failures <= REPEATS_MAX
        else:
            again = state.outcome in ("failed", "timed out") and state.failures < self.retries and not state.manual
        return dataclasses.replace(
            state, retry_at=now + self._backoff_s(state) if again and not state.completed else 0.0
        )

    def _backoff_s(self, state: JobState) -> float:
        if state.graceful and state.attempt == 1:
            return 0.0
        jitter = zlib.crc32(state.run.encode()) % 256 / 256  # the same in every process
        # Waiting for longer than the interval would make a job with retries recover later than one without.
        return backoff_s(state.attempt, jitter, state.interval_s or math.inf)
