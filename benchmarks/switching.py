"""Measure how much a shorter GIL switch interval slows down a CPU-bound application.

Run with ``python -m benchmarks.switching``.
"""

import contextlib
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from replikv.blocking import Cluster, Settings

ROUNDS = 7
ADDITIONS = 30_000_000


def add(count: int) -> None:
    total = 0
    for number in range(count):
        total += number


def seconds(threads: int, *, lease: bool, shorten: bool) -> float:
    """Return how long a fixed pure Python workload takes when split across ``threads`` threads while a peer runs."""
    with Cluster("a", settings=Settings(shorten_switch_interval=shorten)) as cluster:
        held = cluster.store.lease(60) if lease else contextlib.nullcontext()
        with held, ThreadPoolExecutor(threads) as pool:
            begun = time.perf_counter()
            list(pool.map(add, [ADDITIONS // threads] * threads))
            return time.perf_counter() - begun


def main() -> None:
    print("computation time relative to shorten_switch_interval=False; median of", ROUNDS)
    for threads in (1, 2, 4):
        for lease in (False, True):
            ratios = [
                seconds(threads, lease=lease, shorten=True) / seconds(threads, lease=lease, shorten=False)
                for _ in range(ROUNDS)
            ]
            print(f"{threads} threads, {'with' if lease else 'without'} a lease: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
