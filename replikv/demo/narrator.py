"""The demo's output: plain text lines prefixed with the elapsed time."""

from typing import Final, Protocol

import trio

__all__ = ["Echo", "Narrator", "duration"]

INDENT: Final = " " * 11
"""Padding as wide as the timestamp column."""


class Echo(Protocol):
    """The CLI's function for writing a line of output."""

    def __call__(self, line: str, /, *, err: bool = False, flush: bool = False) -> None:
        """Write the line to stdout, or with ``err``, to stderr."""


class Narrator:
    """Prints the demo's progress to stdout. Times are relative to when this object was created."""

    def __init__(self, echo: Echo) -> None:
        self._echo = echo
        self._began = trio.current_time()

    def title(self, text: str) -> None:
        """Print the demo's title."""
        self._write(text, "")

    def report(self, text: str, *details: str) -> None:
        """Print an event that just happened, with the elapsed time."""
        elapsed_s = trio.current_time() - self._began
        self._write(f"{elapsed_s:6.2f} s   {text}", *(INDENT + detail for detail in details))

    def _write(self, *lines: str) -> None:
        for line in lines:
            self._echo(line, flush=True)


def duration(seconds: float) -> str:
    """Format a duration in seconds or milliseconds, with three significant digits."""
    return f"{seconds:.2f} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"
