"""Latency histograms."""

from bisect import bisect_left
from dataclasses import dataclass
from typing import Final

__all__ = ["Distribution", "Histogram"]

BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The bucket bounds, ranging from an fsync on a fast disk to a typical ``request_timeout_s``."""


@dataclass(frozen=True, slots=True)
class Histogram:
    """The number of measured values in each bucket."""

    bounds: tuple[float, ...]
    """The inclusive upper bound of each bucket."""
    counts: tuple[int, ...]
    """The number of values in each bucket, followed by the number of values above the highest bound."""
    sum: float
    """The sum of all values."""

    @property
    def count(self) -> int:
        """The total number of values."""
        return sum(self.counts)


class Distribution:
    """Collects values for a histogram. Only one thread may add values, but any thread may read them."""

    __slots__ = ("_counts", "_sum")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_S) + 1)
        self._sum = 0.0

    def add(self, seconds: float) -> None:
        """Add a value."""
        self._counts[bisect_left(BOUNDS_S, seconds)] += 1
        self._sum += seconds

    def histogram(self) -> Histogram:
        """Return a histogram of the values added so far."""
        return Histogram(BOUNDS_S, tuple(self._counts), self._sum)
