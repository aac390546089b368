"""The output of the demo: lines of plain text that begin with the time."""

from __future__ import annotations

import sys
from typing import Final

import trio

__all__ = ["Narrator", "duration"]

INDENT: Final = " " * 11
"""The width of the time."""


class Narrator:
    """Writes to standard output. Times count from the creation of this object."""

    def __init__(self) -> None:
        self._began = trio.current_time()

    def title(self, text: str) -> None:
        """Write the title of the demo."""
        self._write(text, "")

    def report(self, text: str, *details: str) -> None:
        """Write an event that has happened just now."""
        elapsed_s = trio.current_time() - self._began
        self._write(f"{elapsed_s:6.2f} s   {text}", *(INDENT + detail for detail in details))

    def _write(self, *lines: str) -> None:
        sys.stdout.write("".join(f"{line}\n" for line in lines))
        sys.stdout.flush()


def duration(seconds: float) -> str:
    """The duration with three digits, in seconds or milliseconds."""
    return f"{seconds:.2f} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"
