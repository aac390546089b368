"""Simulated time, which jumps from one event to the next. A single priority queue orders all events."""

import collections
import heapq
import math
from collections.abc import Callable, Generator
from random import Random
from typing import Any, Final, NoReturn

from replikv.testing.simulator.options import Options

__all__ = ["EPOCH", "SKEW_S", "BaseHost", "InvariantViolationError", "Script", "World", "violated"]

EPOCH: Final = 1_700_000_000
"""The Unix time at which every run starts."""
SKEW_S: Final = 0.2
"""The maximum error of a host's wall clock."""

type Script = Generator[float]
"""A generator that performs a sequence of steps, and yields the number of seconds to wait between them."""


class InvariantViolationError(Exception):
    """An invariant was violated. The message starts with the invariant's name."""


def violated(invariant: str, message: str) -> NoReturn:
    """Raise InvariantViolationError for the named invariant."""
    raise InvariantViolationError(f"{invariant}: {message}")


class World:
    """The event queue, transcript and counters of a run."""

    def __init__(self, options: Options, *, transcript: bool = False, pending_events_max: float = math.inf) -> None:
        self.options = options
        self._pending_events_max = pending_events_max
        self.with_transcript = transcript
        self.transcript: list[str] = []
        self.counts: collections.Counter[str] = collections.Counter()
        self.now = 0.0
        self.events = 0
        self.faults_ended = False
        """Whether fault injection has stopped."""
        self._failure: BaseException | None = None
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def random(self, purpose: str) -> Random:
        """Return a random number generator that depends only on the seed and ``purpose``."""
        return Random(f"{purpose} of {self.options.seed}")  # noqa: S311

    def at(self, when: float, event: Callable[..., object], *arguments: Any) -> None:
        """Schedule an event at the simulated time ``when``."""
        self.events += 1
        heapq.heappush(self._heap, (when, self.events, event, arguments))

    def after(self, seconds: float, event: Callable[..., object], *arguments: Any) -> None:
        """Schedule an event ``seconds`` from now."""
        self.at(self.now + seconds, event, *arguments)

    def play(self, script: Script) -> None:
        """Run a script concurrently with all other events."""
        if (seconds := next(script, None)) is not None:
            self.after(seconds, self.play, script)

    def until(self, condition: Callable[[], object], limit_s: float, step_s: float = 0.02) -> Script:
        """Return a generator that waits until ``condition`` is true or ``limit_s`` seconds have passed."""
        deadline = self.now + limit_s
        while not condition() and self.now < deadline:
            yield step_s

    def advance_until(self, condition: Callable[[], object], limit_s: float, step_s: float = 0.25) -> bool:
        """Advance time until ``condition`` holds, for at most ``limit_s``, and return whether it holds."""
        for seconds in self.until(condition, limit_s, step_s):
            self.advance(seconds)
        return bool(condition())

    def log(self, line: str) -> None:
        """Add a line to the transcript."""
        if self.with_transcript and self._failure is None:
            self.transcript.append(f"{self.now:.6f} {line}")

    def fail(self, failure: BaseException) -> None:
        """Fail the run after the current event. Use this inside a process, where an exception might be caught."""
        self._failure = self._failure or failure

    def advance(self, seconds: float) -> None:
        """Advance simulated time by ``seconds``, running the events that are due. Raises the first failure, if any."""
        heap, until = self._heap, self.now + seconds
        while heap and heap[0][0] <= until and self._failure is None:
            self.now, _, event, arguments = heapq.heappop(heap)
            event(*arguments)
            if len(heap) > self._pending_events_max:
                violated("bounded traffic", f"more than {self._pending_events_max:,} frames and timers are pending")
        if self._failure is not None:
            raise self._failure
        self.now = until


class BaseHost:
    """A simulated host with its own clock, which can run any number of processes."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = world.random(name)
        self.on = True
        """Whether the host has power. Without it, the host neither closes connections nor refuses new ones."""
        self.superseded = False
        """Whether the host is gone and another host has taken over its address.

        The new host resets any connections that were made to the old one.
        """
        self.rate = self.random.uniform(1 - world.options.drift, 1 + world.options.drift)
        """The number of seconds that the host's clock advances per simulated second."""
        self.offset_s = 1000 + self.random.random() * 100
        self.asleep_s = 0.0
        """The total time that the host has spent suspended, which its monotonic clock does not count."""
        self._skew_s = world.random(f"skew of {name}").uniform(-SKEW_S, SKEW_S)

    def time_of_day(self) -> float:
        """Return the host's Unix time, which is slightly skewed relative to other hosts."""
        return EPOCH + self.world.now + self._skew_s

    def time(self) -> float:
        """Return the current reading of the host's monotonic clock."""
        return self.offset_s + self.world.now * self.rate

    def set_rate(self, rate: float) -> None:
        """Change the rate of the host's clock."""
        self.offset_s += self.world.now * (self.rate - rate)
        self.rate = rate
