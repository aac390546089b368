"""Measure how much a worker's memory grows during light use, while the map itself stays small.

Run with ``python -m benchmarks.memory``, which takes about two minutes.
"""

import argparse
import statistics
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.deployment import Deployment, deployments
from benchmarks.deployment_child import MAP_KEYS, VALUE
from benchmarks.options import add_common_options, scratch_directory
from benchmarks.results import Cell, Section

__all__ = ["measure_memory"]

REQUESTS: Final = 7200
"""An hour of light use, at two requests per second."""

_BATCH: Final = 120
"""The number of requests that the workers are given at a time, which is small so that Ctrl-C takes effect promptly."""


def measure_memory(directory: Path, *, requests: int = REQUESTS, baseline: Path | None = None) -> Section:
    """Measure three hosts with two workers each. Raise ChildFailedError if a process fails.

    ``baseline`` is a checkout of another version, which is measured afterwards.
    """
    rows: list[tuple[Cell, ...]] = []
    notes = []
    # The resident set of a forked process also grows when it first touches code that its parent had loaded.
    with deployments(directory, baseline, fork=False) as versions:
        for name, deployment in versions.items():
            deployment.grow(2)
            # Fill the map and warm up every worker. These requests are sequential, for comparison with the others.
            sequential = _serve(deployment, len(MAP_KEYS), at_once=1)
            before = [worker.call("resident_mb") for worker in deployment.workers]
            concurrent = _serve(deployment, requests, at_once=len(deployment.workers))
            rows += [(name, *row) for row in _rows(deployment, before)]
            notes.append(
                f"{name} wrote {concurrent:.2f} log entries per request ({sequential:.2f} for sequential requests)."
            )
            deployment.kill(*reversed(deployment.workers))
    return Section(
        "Memory growth of a worker",
        f"The resident set size before and after {requests:,} requests, each of which takes a lock and makes two puts"
        f" on a map of {len(MAP_KEYS)} keys with {len(VALUE)}-byte values. Three hosts run two asyncio workers each,"
        " and every worker handles one request at a time. Figures are medians of the three hosts, and are"
        " measured on Linux only.",
        ("system", "process", "before MB", "after MB", "growth MB"),
        rows,
        notes=notes,
    )


def _serve(deployment: Deployment, requests: int, *, at_once: int) -> float:
    """Spread requests evenly over the workers, and return the number of log entries per request.

    Up to ``at_once`` workers are busy at a time. Each handles its requests one after another, because a worker combines
    its concurrent commands into one log entry.
    """
    workers = deployment.workers
    before = workers[0].call("log_entries")
    with ThreadPoolExecutor(at_once) as pool:
        for first in range(0, requests, _BATCH):
            batch = range(first, min(first + _BATCH, requests))
            calls = [
                pool.submit(worker.call, "requests", f"lock-{number}", batch[number :: len(workers)])
                for number, worker in enumerate(workers)
            ]
            for call in calls:
                call.result()
    return float(max(worker.call("log_entries") for worker in workers) - before) / requests


def _rows(deployment: Deployment, before_mb: list[float | None]) -> Iterator[tuple[Cell, ...]]:
    before = dict(zip(deployment.workers, before_mb, strict=True))
    for position, process in ((1, "worker"), (0, "worker that runs the host's peer")):
        sizes = [(before[host[position]], host[position].call("resident_mb")) for host in deployment.hosts.values()]
        known = [(old, new, new - old) for old, new in sizes if old is not None]
        yield process, *(map(statistics.median, zip(*known, strict=True)) if known else [None] * 3)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    parser.add_argument("--requests", type=int, default=REQUESTS, help="number of requests (default: %(default)s)")
    add_common_options(parser)
    given = parser.parse_args()
    if given.requests < 1:
        parser.error("--requests must be at least 1")
    with scratch_directory(given.directory) as directory:
        print(measure_memory(directory, requests=given.requests, baseline=given.baseline))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
