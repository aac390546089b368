"""What the commands write: lines for people, JSON for programs.

Keys and values may contain anything, so each character that could control a terminal is escaped. Comments on what was
done are for people, and are written to a terminal only: cron sends mails otherwise.
"""

from __future__ import annotations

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
"""The width of tables that go into a file or a pipe: nothing is cut there."""

_STYLES: Final = {"key": "36", "good": "32", "bad": "31", "dim": "2"}


def as_text(value: Any) -> str:
    """A value in the form of the control socket, as people write it: text without quotes, all else as JSON."""
    return value if type(value) is str else json.dumps(value, ensure_ascii=False)


def write_json(data: Any) -> None:
    """Write a line of JSON."""
    print(json.dumps(data))


def print_if_tty(text: str, file: TextIO | None = None) -> None:
    """Tell people what was done. Programs have the exit code and ``--json``."""
    file = file or sys.stdout
    if file.isatty():
        print(printable(text), file=file, flush=True)


def styled(text: str, style: str) -> str:
    """The text in a colour, if standard output is a terminal that wants colours."""
    if not sys.stdout.isatty() or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return text
    return f"\x1b[{_STYLES[style]}m{text}\x1b[0m"


def console() -> Console:
    """The console for tables and live views. It takes no text as markup."""
    width = None if sys.stdout.isatty() else PIPE_COLUMNS
    return Console(width=width, markup=False, highlight=False, emoji=False, soft_wrap=False)


def table(*columns: str) -> Table:
    """An empty table with these headings. One that ends with ``>`` is of numbers."""
    result = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        result.add_column(
            Text(column.rstrip(">")), justify="right" if column.endswith(">") else "left", overflow="fold"
        )
    return result
