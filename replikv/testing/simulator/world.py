"""The time of one run: it advances from event to event, in the order of one heap."""

from __future__ import annotations

import collections
import heapq
import math
from collections.abc import Callable, Generator
from random import Random
from typing import Any, Final, NoReturn, TypeAlias

from replikv.testing.simulator.options import Options

__all__ = ["EPOCH", "SKEW_S", "BaseHost", "InvariantViolationError", "Script", "World", "violated"]

EPOCH: Final = 1_700_000_000
"""The Unix time at which each run begins."""
SKEW_S: Final = 0.2
"""By how much the time of day of a machine may be wrong."""

Script: TypeAlias = Generator[float, None, None]
"""A sequence of steps that yields the seconds to wait between them."""


class InvariantViolationError(Exception):
    """An invariant is violated. The message begins with its name."""


def violated(invariant: str, message: str) -> NoReturn:
    """Raise BrokenInvariantError."""
    raise InvariantViolationError(f"{invariant}: {message}")


class World:
    """The events, the transcript and the counts of a run."""

    def __init__(self, options: Options, *, transcript: bool = False, pending_events_max: float = math.inf) -> None:
        self.options = options
        self._pending_events_max = pending_events_max
        self.with_transcript = transcript
        self.transcript: list[str] = []
        self.counts: collections.Counter[str] = collections.Counter()
        self.now = 0.0
        self.events = 0
        self.faults_ended = False
        """Whether the faults have ended."""
        self._failure: BaseException | None = None
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def random(self, purpose: str) -> Random:
        """Return a generator that depends only on the seed and the purpose."""
        return Random(f"{purpose} of {self.options.seed}")  # noqa: S311

    def at(self, when: float, event: Callable[..., object], *arguments: Any) -> None:
        """Schedule an event at a time."""
        self.events += 1
        heapq.heappush(self._heap, (when, self.events, event, arguments))

    def after(self, seconds: float, event: Callable[..., object], *arguments: Any) -> None:
        """Schedule an event after some seconds."""
        self.at(self.now + seconds, event, *arguments)

    def play(self, script: Script) -> None:
        """Run a script alongside all other events."""
        if (seconds := next(script, None)) is not None:
            self.after(seconds, self.play, script)

    def until(self, condition: Callable[[], object], limit_s: float, step_s: float = 0.02) -> Script:
        """A script that waits until the condition holds, or for ``limit_s``."""
        deadline = self.now + limit_s
        while not condition() and self.now < deadline:
            yield step_s

    def advance_until(self, condition: Callable[[], object], limit_s: float, step_s: float = 0.25) -> bool:
        """Let time pass until the condition holds, or for ``limit_s``. Returns whether it holds."""
        for seconds in self.until(condition, limit_s, step_s):
            self.advance(seconds)
        return bool(condition())

    def log(self, line: str) -> None:
        """Add a line to the transcript."""
        if self.with_transcript and self._failure is None:
            self.transcript.append(f"{self.now:.6f} {line}")

    def fail(self, failure: BaseException) -> None:
        """End the run after the present event. An exception inside a process might be handled there."""
        self._failure = self._failure or failure

    def advance(self, seconds: float) -> None:
        """Let time pass. Raises the first failure."""
        heap, until = self._heap, self.now + seconds
        while heap and heap[0][0] <= until and self._failure is None:
            self.now, _, event, arguments = heapq.heappop(heap)
            event(*arguments)
            if len(heap) > self._pending_events_max:
                violated("bounded traffic", f"more than {self._pending_events_max:,} frames and timers wait")
        if self._failure is not None:
            raise self._failure
        self.now = until


class BaseHost:
    """A machine with a clock, for any number of processes."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = world.random(name)
        self.on = True
        """Without power it is silent: it neither closes connections nor refuses new ones."""
        self.superseded = False
        """Whether it is gone, and another machine has its address and resets its connections."""
        self.rate = self.random.uniform(1 - world.options.drift, 1 + world.options.drift)
        """Seconds of its clock per simulated second."""
        self.offset_s = 1000 + self.random.random() * 100
        self.asleep_s = 0.0
        """How long it has been suspended. Its clock does not count that time."""
        self._skew_s = world.random(f"skew of {name}").uniform(-SKEW_S, SKEW_S)

    def time_of_day(self) -> float:
        """Return its Unix time, which differs a little from that of other machines."""
        return EPOCH + self.world.now + self._skew_s

    def time(self) -> float:
        """Return the time of its clock."""
        return self.offset_s + self.world.now * self.rate

    def set_rate(self, rate: float) -> None:
        """Change the rate of the clock."""
        self.offset_s += self.world.now * (self.rate - rate)
        self.rate = rate
