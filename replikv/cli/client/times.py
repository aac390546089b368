"""Formatting of times and durations for command output."""

import datetime

__all__ = ["format_duration", "format_time"]


def format_time(timestamp: float) -> str:
    """Format a time in UTC, the zone that the messages about problems use."""
    try:
        return f"{datetime.datetime.fromtimestamp(timestamp, datetime.UTC):%Y-%m-%d %H:%M:%S}"
    except OverflowError, ValueError, OSError:
        return "an invalid time"


def format_duration(seconds: float) -> str:
    """Format a duration, rounded to a single unit."""
    for unit, length in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else f"{max(0.0, seconds) * 1000:.0f} ms"
