"""What all commands need to write to a terminal, a file or a pipe."""

from __future__ import annotations

import io
import os
import sys

__all__ = ["discard_output", "escape_unknown_characters", "printable"]


def discard_output() -> None:
    """Drop what is not yet written to standard output, and all that follows. Its reader has ended, or its disk is full.

    Python would try to write it again at the end of the process, and report another error.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def escape_unknown_characters() -> None:
    """Let standard output write escapes for the characters that its encoding does not have, as standard error does."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def printable(text: str, keep: str = "") -> str:
    """The text on one line, with escapes for control characters and other invisible ones, except those in ``keep``.

    Keys and values may contain anything, also characters that control a terminal.
    """
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each in keep else each.encode("unicode_escape").decode() for each in text
    )
