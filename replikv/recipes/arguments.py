"""Validation of the recipes' numeric arguments."""

import math

from replikv import ConfigurationError

__all__ = ["check_count", "check_seconds"]


def check_seconds(name: str, seconds: object, *, or_zero: bool = False) -> None:
    """Raise ConfigurationError unless ``seconds`` is a positive, finite number (or zero, if ``or_zero`` is set)."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not math.isfinite(seconds):
        raise ConfigurationError(f"{name} must be a number of seconds, not {seconds!r:.100}")
    if seconds < 0 or (seconds == 0 and not or_zero):
        raise ConfigurationError(f"{name} must be {'at least' if or_zero else 'greater than'} 0, not {seconds!r}")


def check_count(name: str, count: object) -> None:
    """Raise ConfigurationError unless ``count`` is a positive int."""
    if type(count) is not int or count < 1:
        raise ConfigurationError(f"{name} must be an int of at least 1, not {count!r:.100}")
