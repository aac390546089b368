"""Measure how many writes a second one host sustains when all of its workers write at once, compared with Redis."""

import collections
import contextlib
import math
import statistics
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.deployment import Deployment, deployments
from benchmarks.one_host import REDIS, start_redis
from benchmarks.results import Cell, Section
from benchmarks.sustained_child import SustainedWorker

__all__ = ["OPERATIONS", "measure_sustained"]

OPERATIONS: Final = {"increment": "increment", "own lock": "a lock for each worker", "lock": "one contended lock"}
"""Maps the workers' operations to their labels."""

PACE: Final = 100
"""The number of increments per second at which CPU usage is measured."""

_START_DELAY_S: Final = 0.1
"""Gives every worker time to receive its command, so that all of them start together."""


def measure_sustained(
    directory: Path, *, seconds: float, rounds: int, workers: Sequence[int], baseline: Path | None = None
) -> list[Section]:
    """Measure in an empty directory. Raise ChildFailedError if a process fails.

    ``baseline`` is a checkout of another version to compare with. Redis is skipped if it is not installed.
    """
    rates: list[list[Cell]] = []
    cores: list[list[Cell]] = []
    with deployments(directory, baseline, kind=SustainedWorker, one_host=True) as versions:
        systems = versions | ({"Redis": versions["replikv"]} if REDIS.is_installed() else {})
        for count in sorted(set(workers)):
            for deployment in versions.values():
                deployment.grow(count)
            with contextlib.ExitStack() as servers:
                if "Redis" in systems:
                    start_redis(servers, systems["Redis"], directory / f"redis-{count}")
                for operation, label in OPERATIONS.items():
                    own, *others = _median_rates(systems, operation, seconds, rounds)
                    rates.append([count, label, own, *others, *(own / other for other in others)])
            samples = [[_cores(deployment, seconds) for deployment in versions.values()] for _ in range(rounds)]
            cores.append([count, *map(statistics.median, zip(*samples, strict=True))])
    method = f"Results are medians of {rounds} interleaved windows of {seconds:g} s."
    return [
        Section(
            "Sustained load: calls per second",
            "The asyncio workers of one host each keep one call in flight. A lock is acquired and released. For Redis,"
            f" the same workers use redis-py to reach a server with appendfsync always. {method}",
            ["workers", "operation", *systems, *(f"ratio to {other}" for other in list(systems)[1:])],
            rates,
            notes=[] if "Redis" in systems else [REDIS.missing_note("Redis")],
        ),
        Section(
            f"Sustained load: cores used by {PACE} increments per second",
            f"The CPU time of all workers, which call at random times. {method}",
            ["workers", *versions],
            cores,
        ),
    ]


def _median_rates(systems: Mapping[str, Deployment], operation: str, seconds: float, rounds: int) -> list[float]:
    found = collections.defaultdict(list)
    for system, deployment in [*systems.items()] * rounds:
        name = f"Redis {operation}" if system == "Redis" else operation
        calls, elapsed_s = _run(deployment, "saturate", name, seconds)
        found[system].append(calls / elapsed_s)
    return [statistics.median(samples) for samples in found.values()]


def _cores(deployment: Deployment, seconds: float) -> float:
    workers = len(deployment.workers)
    each = math.ceil(PACE * seconds / workers)
    before_s = sum(deployment.cpu_s().values())
    calls, _ = _run(deployment, "pace", "increment", each * workers / PACE, each)
    return PACE * (sum(deployment.cpu_s().values()) - before_s) / calls


def _run(deployment: Deployment, command: str, operation: str, seconds: float, *more: object) -> tuple[int, float]:
    """Run a command in all workers at once, and return the number of calls and the elapsed time."""
    start = time.monotonic() + _START_DELAY_S
    with ThreadPoolExecutor(len(deployment.workers)) as pool:
        results = pool.map(lambda one: one.call(command, operation, start, start + seconds, *more), deployment.workers)
        calls, ends = zip(*results, strict=True)
    return sum(calls), max(ends) - start
