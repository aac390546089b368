"""The demo's output: plain text lines prefixed with the elapsed time."""

import sys
from typing import Final

import trio

__all__ = ["Narrator", "duration"]

INDENT: Final = " " * 11
"""Padding as wide as the timestamp column."""


class Narrator:
    """Prints the demo's progress to stdout. Times are relative to when this object was created."""

    def __init__(self) -> None:
        self._began = trio.current_time()

    def title(self, text: str) -> None:
        """Print the demo's title."""
        self._write(text, "")

    def report(self, text: str, *details: str) -> None:
        """Print an event that just happened, with the elapsed time."""
        elapsed_s = trio.current_time() - self._began
        self._write(f"{elapsed_s:6.2f} s   {text}", *(INDENT + detail for detail in details))

    def _write(self, *lines: str) -> None:
        sys.stdout.write("".join(f"{line}\n" for line in lines))
        sys.stdout.flush()


def duration(seconds: float) -> str:
    """Format a duration in seconds or milliseconds, with three significant digits."""
    return f"{seconds:.2f} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"
