"""Measure the rate of writes with a TTL that a service sustains, including the expiry of their keys."""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.deployment import deployments
from benchmarks.expiry_child import TTL_S, USERS, ExpiryWorker
from benchmarks.results import Section

__all__ = ["measure_expiry"]

_CASES: Final = [(name, in_flight) for in_flight in (1, 16) for name in ("put", "rate limiter", "deduplication")]


def measure_expiry(directory: Path, *, seconds: float, rounds: int) -> Section:
    """Measure three hosts with two workers each. Raise ChildFailedError if a process fails."""
    rates: dict[tuple[str, int], list[float]] = {case: [] for case in _CASES}
    with deployments(directory, None, kind=ExpiryWorker) as versions:
        deployment = versions["replikv"]
        deployment.grow(2)
        with ThreadPoolExecutor(len(deployment.workers)) as pool:
            for case in rounds * _CASES:
                calls = [pool.submit(worker.call, "rate", *case, seconds) for worker in deployment.workers]
                rates[case].append(sum(call.result() for call in calls))
                time.sleep(min(seconds, 2 * TTL_S))  # let the remaining keys expire
    medians = {case: statistics.median(samples) for case, samples in rates.items()}
    return Section(
        "Expiring keys",
        f"Three hosts run two asyncio workers each, and all of them write. Keys have a TTL of {TTL_S} s. The rate"
        f" limiter has {USERS:,} users, and deduplication creates a key in every call. Results are medians of {rounds}"
        f" interleaved windows of {seconds:g} s.",
        ("operation", "in flight per worker", "calls per second", "relative to put"),
        [(name, in_flight, rate, rate / medians["put", in_flight]) for (name, in_flight), rate in medians.items()],
    )
