"""Command output, as human-readable lines or as JSON.

Confirmation messages are only written to a terminal, because cron would otherwise send them by email.
"""

import json
import os
import sys
from collections.abc import Iterable
from typing import Any, Final, override

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from replikv.cli.escapes import Styled, echo, printable

__all__ = ["as_text", "console", "print_if_tty", "printable", "styled", "table", "write_json"]

PIPE_COLUMNS: Final = 100_000
"""The table width when output goes to a file or pipe, large enough that nothing is truncated."""

_STYLES: Final = {"key": 36, "good": 32, "bad": 31, "dim": 2}


def as_text(value: Any) -> str:
    """Format a value from the control socket for display: strings without quotes, and everything else as JSON."""
    return value if type(value) is str else json.dumps(value, ensure_ascii=False)


def write_json(data: Any) -> None:
    """Write a line of JSON."""
    echo(json.dumps(data))


def print_if_tty(text: str, *, err: bool = False) -> None:
    """Print a status message if the output is a terminal. Scripts use the exit code and ``--json`` instead."""
    if (sys.stderr if err else sys.stdout).isatty():
        echo(text, err=err, flush=True)


def styled(text: str, style: str) -> str | Styled:
    """Return a column for ``echo``, which is coloured if standard output is a terminal and colours are enabled."""
    if not sys.stdout.isatty() or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return text
    if sys.platform == "win32" and console().legacy_windows:  # this console would print the escape sequences
        return text
    return Styled(text, _STYLES[style])


class _Console(Console):
    @override
    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Escape control characters. A table's cells should be escaped beforehand, so that their widths are right."""
        for each in super().render(renderable, options):
            yield each if each.control else each._replace(text=printable(each.text, keep="\n"))

    @override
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
