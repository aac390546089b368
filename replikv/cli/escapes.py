"""Output handling shared by all commands, for terminals, files and pipes.

Keys, values, paths and the errors that quote them can contain anything, so all text is written by :func:`echo`, or by
the console of ``client/output.py``. Both pass it through :func:`printable`. Only :func:`write_data` does not.
"""

import errno
import io
import os
import sys
from typing import NamedTuple

__all__ = [
    "Styled",
    "discard_output",
    "echo",
    "echo_lines",
    "escape_unknown_characters",
    "is_broken_pipe",
    "printable",
    "write_data",
]


class Styled(NamedTuple):
    """Text to write in a colour."""

    text: str
    code: int
    """The colour's ANSI code."""


def echo(*columns: str | Styled, err: bool = False, end: str = "\n", flush: bool = False) -> None:
    """Write one line to standard output or standard error, with tabs between the columns.

    Control characters are escaped, including line breaks, so that a key cannot forge a line of a listing or a CI log.
    """
    cells = (
        f"\x1b[{each.code}m{printable(each.text)}\x1b[0m" if isinstance(each, Styled) else printable(each)
        for each in columns
    )
    print("\t".join(cells), end=end, file=sys.stderr if err else sys.stdout, flush=flush)


def echo_lines(text: str, *, err: bool = False) -> None:
    """Write a report that has several lines."""
    for line in text.split("\n"):
        echo(line, err=err)


def write_data(data: bytes) -> None:
    """Write bytes unchanged to standard output, which must be a file or a pipe, and must have no buffered text."""
    sys.stdout.buffer.write(data)


def is_broken_pipe(error: OSError) -> bool:
    """Return whether a write failed because the reader closed the pipe, as ``head`` does. Windows reports EINVAL."""
    return isinstance(error, BrokenPipeError) or (
        os.name == "nt" and error.errno == errno.EINVAL and not error.filename
    )


def discard_output() -> None:
    """Discard all buffered and future standard output, after a broken pipe or a full disk.

    Otherwise Python would try to flush the buffer again at exit and report a second error.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def escape_unknown_characters() -> None:
    """Make standard output escape characters that its encoding cannot represent, as standard error does."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def printable(text: str, keep: str = "") -> str:
    """Return the text as a single line, escaping all non-printable characters except those in ``keep``.

    Keys and values can contain anything, including terminal control characters.
    """
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each in keep else each.encode("unicode_escape").decode() for each in text
    )
