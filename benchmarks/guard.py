"""Ends the program with status 1 if puts have become much slower than the bare pipeline allows. CI runs it."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks.compare import Workload, compare
from benchmarks.results import Section

__all__ = ["ATTEMPTS", "RATIO_MIN", "best_ratio", "guard"]

RATIO_MIN: Final = 0.2
"""In pure Python, on two cores that have other load, the ratio is 0.35 to 0.5. Below this bound a put costs about twice
as much as it did, which no other load explains."""

ATTEMPTS: Final = 3
"""The guard fails only if each attempt stays below the bound. One takes 5 seconds."""

_PUT: Final = Workload("put", 64, "replikv", "leader")


def guard(directory: Path, *, seconds: float, rounds: int, ratio_min: float = RATIO_MIN) -> Section:
    """Compare puts with those of the pipeline. Raises SystemExit with the reason if they are too slow."""
    numbers = itertools.count(1)

    def measure() -> float:
        attempt_directory = directory / str(next(numbers))
        attempt_directory.mkdir()
        systems = (_PUT.system, "pipeline")
        found = compare(
            systems, [_PUT.operation], attempt_directory, seconds=seconds, rounds=rounds, in_flight=[_PUT.in_flight]
        )
        ratio = found.to_pipeline(_PUT)
        return sys.exit(" ".join(found.notes)) if ratio is None else ratio

    ratio = best_ratio(measure, ratio_min)
    if ratio < ratio_min:
        sys.exit(
            f"Puts are too slow: with {_PUT.in_flight} in flight, replikv reaches {ratio:.2f} of the rate of the bare"
            f" pipeline, and must reach {ratio_min}. To see more: python -m benchmarks puts"
        )
    return Section(
        "Puts per second, relative to the bare pipeline",
        f"{_PUT.in_flight} in flight, called on the leader. Median of {rounds} windows of {seconds} s, interleaved.",
        ("ratio", "must reach"),
        [(ratio, ratio_min)],
    )


def best_ratio(measure: Callable[[], float], ratio_min: float) -> float:
    """The first ratio that reaches the bound. If there is none, the best one of all attempts."""
    best = 0.0
    for _ in range(ATTEMPTS):
        best = max(best, measure())
        if best >= ratio_min:
            break
    return best
