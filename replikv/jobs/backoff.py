"""The delays between the attempts of a job or a callback."""

from __future__ import annotations

import math
from typing import Final

__all__ = ["backoff_s"]

BACKOFF_S: Final = (1.0, 600.0)
"""The delay before the second attempt, and the limit up to which it doubles."""


def backoff_s(attempt: int, jitter: float, limit_s: float = math.inf) -> float:
    """Return the delay after a failed attempt, counting from 1. A ``jitter`` from 0 to 1 adds up to 25 %."""
    first_s, last_s = BACKOFF_S
    return min(first_s * 2.0 ** min(attempt - 1, 30), last_s, max(first_s, limit_s)) * (1 + jitter / 4)
