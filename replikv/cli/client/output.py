"""Command output, as human-readable lines or as JSON.

Keys and values can contain anything, so terminal control characters are escaped. Confirmation messages are only written
to a terminal, because cron would otherwise send them by email.
"""

import json
import os
import sys
from typing import Any, Final, TextIO

from rich.console import Console
from rich.table import Table
from rich.text import Text

from replikv.cli.escapes import printable

__all__ = ["as_text", "console", "print_if_tty", "printable", "styled", "table", "write_json"]

PIPE_COLUMNS: Final = 100_000
"""The table width when output goes to a file or pipe, large enough that nothing is truncated."""

_STYLES: Final = {"key": "36", "good": "32", "bad": "31", "dim": "2"}


def as_text(value: Any) -> str:
    """Format a value from the control socket for display: strings without quotes, and everything else as JSON."""
    return value if type(value) is str else json.dumps(value, ensure_ascii=False)


def write_json(data: Any) -> None:
    """Write a line of JSON."""
    print(json.dumps(data))


def print_if_tty(text: str, file: TextIO | None = None) -> None:
    """Print a status message if the output is a terminal. Scripts use the exit code and ``--json`` instead."""
    file = file or sys.stdout
    if file.isatty():
        print(printable(text), file=file, flush=True)


def styled(text: str, style: str) -> str:
    """Return the text with ANSI colours if standard output is a terminal and colours are enabled."""
    if not sys.stdout.isatty() or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return text
    if sys.platform == "win32" and console().legacy_windows:  # this console would print the escape sequences
        return text
    return f"\x1b[{_STYLES[style]}m{text}\x1b[0m"


class _Console(Console):
    def on_broken_pipe(self) -> None:
        """Let the command report a closed pipe with its own exit code, instead of rich's."""
        self.quiet = True
        raise BrokenPipeError


def console() -> Console:
    """Return a console for tables and live views, with markup parsing disabled."""
    width = None if sys.stdout.isatty() else PIPE_COLUMNS
    return _Console(width=width, markup=False, highlight=False, emoji=False, soft_wrap=False)


def table(*columns: str) -> Table:
    """Return an empty table with the given headings. A trailing ``>`` marks a right-aligned numeric column."""
    result = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        result.add_column(
            Text(column.rstrip(">")), justify="right" if column.endswith(">") else "left", overflow="fold"
        )
    return result
