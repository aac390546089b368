"""Measure how the cost of a put grows with the number of worker processes, each of which receives every write."""

import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.deployment import Deployment, deployments
from benchmarks.results import Cell, Section, percentile

__all__ = ["measure_workers"]

WORKERS_PER_HOST: Final = (2, 8, 16)

PAUSE_S: Final = 0.05
"""The pause after each put. It is long enough for 48 workers on two cores to apply one put before the next."""


class _Round(NamedTuple):
    """The results of one window of puts and the idle window that follows it."""

    leader_s: float
    """The CPU time per put in the leader's process, beyond what it uses when idle."""
    total_s: float
    """The same, summed over all processes."""
    idle_cores: float
    """The CPU usage of all processes in the idle window."""
    latencies_s: Sequence[float]


def measure_workers(
    directory: Path,
    *,
    per_host: Sequence[int] = WORKERS_PER_HOST,
    puts: int = 30,
    rounds: int = 3,
    settle_s: float = 3.0,
    baseline: Path | None = None,
) -> Section:
    """Grow a cluster to each size in ``per_host``, in ascending order. Raise ChildFailedError if a process fails.

    ``baseline`` is a checkout of another version, which is measured in alternating windows.
    """
    rows = []
    with deployments(directory, baseline) as versions:
        for count in per_host:
            for deployment in versions.values():
                deployment.grow(count)
                deployment.workers[-1].call("time", "put", 5, PAUSE_S)  # warm up the code that applies a put
            time.sleep(settle_s)
            found: dict[str, list[_Round]] = {name: [] for name in versions}
            for _ in range(rounds):
                for name, deployment in versions.items():
                    found[name].append(_measure(deployment, puts))
            rows += [_row(name, len(deployment.workers), found[name]) for name, deployment in versions.items()]
    return Section(
        "The cost of workers",
        "Three hosts run asyncio workers with Cluster.from_env() and a secret. A worker on a different host from the"
        f" leader makes single puts, with pauses of {PAUSE_S * 1e3:.0f} ms. CPU times are per put, minus the CPU time"
        f" of an equally long idle window, and are medians of {rounds} windows of {puts} puts.",
        ("system", "workers", "leader CPU ms", "total CPU ms", "put p50 ms", "put p99 ms", "idle, % of a core in all"),
        rows,
    )


def _measure(deployment: Deployment, puts: int) -> _Round:
    leader = deployment.leader()
    writer = deployment.remote_from(leader)[-1]
    before = deployment.cpu_s()
    began = time.monotonic()
    latencies_s = writer.call("time", "put", puts, PAUSE_S)
    elapsed_s = time.monotonic() - began
    between = deployment.cpu_s()
    time.sleep(elapsed_s)
    idle_s = {worker: cpu_s - between[worker] for worker, cpu_s in deployment.cpu_s().items()}
    per_put_s = {worker: (between[worker] - before[worker] - idle_s[worker]) / puts for worker in before}
    return _Round(per_put_s[leader], sum(per_put_s.values()), sum(idle_s.values()) / elapsed_s, latencies_s)


def _row(system: str, workers: int, rounds: Sequence[_Round]) -> tuple[Cell, ...]:
    latencies_s = [latency_s for one in rounds for latency_s in one.latencies_s]
    return (
        system,
        workers,
        1e3 * statistics.median(one.leader_s for one in rounds),
        1e3 * statistics.median(one.total_s for one in rounds),
        1e3 * statistics.median(latencies_s),
        1e3 * percentile(latencies_s, 0.99),
        100 * statistics.median(one.idle_cores for one in rounds),
    )
