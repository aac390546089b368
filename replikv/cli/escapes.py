"""Output handling shared by all commands, for terminals, files and pipes."""

import errno
import io
import os
import sys

__all__ = ["discard_output", "escape_unknown_characters", "is_broken_pipe", "printable"]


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
