"""Runs a scenario at one size, with in-memory peers in virtual time, and measures what its cases cost."""

import cProfile
import dataclasses
import inspect
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple

import trio
import trio.testing

from replikv import Cluster
from replikv.transport.memory import MemoryNetwork, MemoryTransport

__all__ = ["CONSTANT", "LINEAR", "Case", "Cost", "Scenario", "Site", "enter", "in_turn", "run", "tenants", "together"]

CONSTANT: Final = 0
LINEAR: Final = 1

_SAMPLES: Final = 5
_SAMPLE_S: Final = 0.002
"""Cheap steps are repeated until they take this long, which makes the cost of reading the clock negligible."""
_REPEATS_MAX: Final = 1000
_LONG_STEP_S: Final = 0.05
"""A step that takes this long is timed only once."""


class Case(NamedTuple):
    """A row of the results."""

    name: str
    """Names the public operations that it measures, as in "Store.attach+detach", followed by any details."""
    step: Callable[[], object]
    """Performs the operation, and can be repeated. Its result is awaited if it is awaitable."""
    growth: int = CONSTANT
    """The power of the size that the operation's work is proportional to."""
    operations: int = 1
    """How many operations a step performs."""


class Cost(NamedTuple):
    """What one operation costs all peers together."""

    cpu_us: float
    calls: float
    commands: float
    frames: float


class Site:
    """A scenario's cluster, which starts with a single voter."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._network = MemoryNetwork()
        self.cluster = Cluster("a", address="a", ephemeral=True, transport=MemoryTransport(self._network))

    async def add_workers(self, count: int) -> list[Cluster]:
        """Start learners, each with a round trip of 1 ms to the voter."""
        workers = [
            Cluster(f"w{n}", address=f"w{n}", join=["a"], learner=True, transport=MemoryTransport(self._network))
            for n in range(count)
        ]
        for worker in workers:
            await self.nursery.start(worker.run)
        await together(worker.store.put("started", True) for worker in workers)
        self._network.set_faults(delay_s=(0.0005, 0.0005))
        return workers

    async def hold(self, block: AbstractAsyncContextManager[Any]) -> Any:
        """Enter a context manager until the scenario is over, and return its result."""

        async def hold(task_status: trio.TaskStatus[Any]) -> None:
            async with block as held:
                task_status.started(held)
                await trio.sleep_forever()

        return await self.nursery.start(hold)


@dataclasses.dataclass(frozen=True, slots=True)
class Scenario:
    """Some cases that share their data, and the dimension along which it grows."""

    dimension: str
    usual: int
    cases: Callable[[Site, int], AsyncIterator[Case]]
    """Prepares data of the given size, and yields the cases. Each is measured before the generator resumes."""
    large: int | None = None
    """The size to compare with, unless that is ten times the usual one."""

    @property
    def sizes(self) -> tuple[int, int]:
        """The two sizes to measure."""
        return self.usual, self.large or 10 * self.usual


def run(scenario: Scenario, size: int) -> dict[tuple[str, int], Cost]:
    """Return the cost of each case, by its name and expected growth."""

    async def main() -> dict[tuple[str, int], Cost]:
        async with trio.open_nursery() as nursery:
            site = Site(nursery)
            await nursery.start(site.cluster.run)
            costs = {(case.name, case.growth): await _cost(site, case) async for case in scenario.cases(site, size)}
            nursery.cancel_scope.cancel()
        return costs

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def _cost(site: Site, case: Case) -> Cost:
    step = case.step
    if is_async := inspect.isawaitable(first := step()):
        await first

    async def cpu_s(repeats: int) -> float:
        began = time.process_time()
        for _ in range(repeats):
            result: Any = step()
            if is_async:
                await result
        return (time.process_time() - began) / repeats

    began = time.perf_counter()  # on Windows, the CPU clock is so coarse that even a slow step can take no time
    step_s = await cpu_s(1)
    if step_s < _LONG_STEP_S:
        repeats = 1 + int(_SAMPLE_S / max(step_s or time.perf_counter() - began, _SAMPLE_S / _REPEATS_MAX))
        step_s = statistics.median([await cpu_s(repeats) for _ in range(_SAMPLES)])

    before = site.cluster.metrics().applied_commands
    with cProfile.Profile() as profile:
        await cpu_s(1)
    commands = site.cluster.metrics().applied_commands - before
    calls = sum(function.callcount for function in profile.getstats())
    frames = sum(
        function.callcount for function in profile.getstats() if function.code is MemoryTransport.send.__code__
    )
    return Cost(*(total / case.operations for total in (1e6 * step_s, calls, commands, frames)))


# -- building blocks for cases -----------------------------------------------------------------------------------------


def tenants(count: int, limit: int = 0) -> dict[str, dict[str, int | str]]:
    """Return a nested value of about 50 bytes per row."""
    return {f"tenant-{n}": {"limit": limit + n, "plan": "standard", "region": "eu"} for n in range(count)}


async def enter(
    block: AbstractAsyncContextManager[Any], body: Callable[[Any], Awaitable[object]] | None = None
) -> None:
    """Enter a context manager, pass its result to ``body``, and exit it."""
    async with block as held:
        if body:
            await body(held)


async def in_turn(*calls: Awaitable[object]) -> None:
    """Await the calls one after another."""
    for call in calls:
        await call


async def together(calls: Iterable[Awaitable[object]]) -> None:
    """Await the calls concurrently."""
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(in_turn, call)
