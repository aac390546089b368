"""A performance regression check for CI.

It exits with status 1 if puts are far slower than in the bare pipeline, the minimal baseline in ``pipeline.py``.
"""

import itertools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks.compare import Workload, compare
from benchmarks.results import Section

__all__ = ["ATTEMPTS", "RATIO_MIN", "best_ratio", "guard"]

RATIO_MIN: Final = 0.2
"""The lowest acceptable put throughput, as a fraction of the throughput of the baseline in ``pipeline.py``.

On two busy cores, replikv achieves a ratio of 0.3 to 0.5. A ratio below the threshold means that a put
costs about twice as much as usual, which is too much to blame on background load.
"""

ATTEMPTS: Final = 3
"""The number of 5-second attempts. The check fails only if throughput is below the threshold in every attempt."""

_PUT: Final = Workload("put", 64, "replikv", "leader")


def guard(directory: Path, *, seconds: float, rounds: int, ratio_min: float = RATIO_MIN) -> Section:
    """Compare put throughput with the baseline in ``pipeline.py``. Exit with an explanation if it is too low."""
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
            f"Puts are too slow: with {_PUT.in_flight} in flight, replikv reaches {ratio:.2f} of the bare pipeline's"
            f" throughput and must reach {ratio_min}. For details, run: python -m benchmarks puts"
        )
    return Section(
        "Puts per second, relative to the bare pipeline",
        f"{_PUT.in_flight} in flight, issued on the leader. Median of {rounds} interleaved windows of {seconds} s.",
        ("ratio", "minimum"),
        [(ratio, ratio_min)],
    )


def best_ratio(measure: Callable[[], float], ratio_min: float) -> float:
    """Return the first measured ratio that reaches ``ratio_min``, or the best ratio if no attempt does."""
    best = 0.0
    for _ in range(ATTEMPTS):
        best = max(best, measure())
        if best >= ratio_min:
            break
    return best
