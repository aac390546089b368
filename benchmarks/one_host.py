"""Measure the README's default setup, four asyncio workers on one host, compared with using Redis."""

import collections
import contextlib
import dataclasses
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from benchmarks.children import Child
from benchmarks.deployment import Deployment, deployments
from benchmarks.member import Member, free_addresses
from benchmarks.one_host_child import OPERATIONS, OneHostWorker
from benchmarks.results import Cell, Section
from benchmarks.systems import SYSTEMS

__all__ = ["REDIS", "measure_one_host", "start_redis"]

REDIS: Final = dataclasses.replace(
    SYSTEMS["Redis"], packages=["redis"], install="install Redis and run: pip install redis"
)

PAUSE_S: Final = 0.01
"""The pause between operations, so that each starts on an idle system, as most requests of a service do."""


def measure_one_host(
    directory: Path, *, rounds: int, workers: int = 4, operations: int = 5, baseline: Path | None = None
) -> Section:
    """Measure in an empty directory. Raise ChildFailedError if a process fails.

    In each round, every worker runs a window of ``operations`` for each operation and system. ``baseline`` is a
    checkout of another version to compare with. Redis is skipped if it is not installed.
    """
    with (
        deployments(directory, baseline, kind=OneHostWorker, fork=False, one_host=True) as versions,
        contextlib.ExitStack() as servers,
    ):
        systems = dict(versions)
        notes = [_measure_cpu_bound(versions["replikv"], 2 * rounds, operations)]
        for deployment in systems.values():
            deployment.grow(workers)
        if REDIS.is_installed():
            start_redis(servers, versions["replikv"], directory / "redis")
            systems["Redis"] = versions["replikv"]
        else:
            notes.append(REDIS.missing_note("Redis"))
        medians_ms = _medians_ms(systems, rounds, operations)

    others = [system for system in ("Redis", "baseline") if system in systems]
    rows: list[list[Cell]] = [
        [operation, *ms.values(), *(ms["replikv"] / ms[other] for other in others)]
        for operation, ms in medians_ms.items()
    ]
    return Section(
        "One host: median latency in ms",
        f"{workers} workers share a data directory, with Cluster.from_env() and asyncio's default event loop. For"
        " Redis, the same workers use redis-py to reach a server with appendfsync always, and both kinds of read are a"
        f" GET. A lock is acquired and released. The workers take turns, and pause {PAUSE_S * 1e3:.0f} ms between"
        f" operations. The systems alternate in windows of {operations} operations. A ratio below 1 means that replikv"
        f" is faster. Rounds: {rounds}.",
        ["operation", *systems, *(f"ratio to {other}" for other in others)],
        rows,
        notes=notes,
    )


def start_redis(stack: contextlib.ExitStack, deployment: Deployment, directory: Path) -> None:
    """Start a server without replicas, and connect the workers to it. Closing ``stack`` kills the server."""
    member = Member("redis", directory, {}, free_addresses(["redis"]))
    stack.callback(Child("Redis", REDIS.serve, member).kill)
    for worker in deployment.workers:
        worker.call("connect_to_redis", member.client_address)


def _medians_ms(systems: Mapping[str, Deployment], rounds: int, count: int) -> dict[str, dict[str, float]]:
    """Return the median latency over all workers, by operation and system."""
    found: dict[tuple[str, str], list[float]] = collections.defaultdict(list)
    for position in [*range(len(systems["replikv"].workers))] * rounds:
        for operation in OPERATIONS:
            for system, deployment in systems.items():
                name = f"Redis {operation}" if system == "Redis" else operation
                found[operation, system] += deployment.workers[position].call("time", name, count, PAUSE_S)
    return {
        operation: {system: 1e3 * statistics.median(found[operation, system]) for system in systems}
        for operation in OPERATIONS
    }


def _measure_cpu_bound(deployment: Deployment, rounds: int, count: int) -> str:
    """Describe the latency of a put when every thread switch has to wait for the GIL."""
    deployment.grow(1)  # messages to other workers would wait for the GIL too
    samples: list[float] = []
    for _ in range(rounds):
        samples += deployment.leader().call("time_while_computing", "put", count, PAUSE_S)
    return (
        f"If a host's only worker has a CPU-bound thread, its puts take {1e3 * statistics.median(samples):.0f} ms at"
        " Python's default GIL switch interval."
    )
