"""The command ``replikv``.

A command that fails writes one sentence with the reason to standard error, and exits with 1. Invalid arguments exit
with 2, as argparse does.

The commands of the shell, which talk to a running peer, are in ``cli/client/``. They need the extra ``cli``, and have
more exit codes. They are run in loops and by cron, so they import no more than they need.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from replikv.cli.escapes import discard_output, escape_unknown_characters
from replikv.cli.suggestions import CLIENT_COMMANDS, suggestion

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command. Returns the exit code of the process."""
    if arguments is None:
        _reexec_in_utf8_mode()
    if sys.stdout is None:  # it was closed, as by ">&-" in a shell
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - until the end of the process
    escape_unknown_characters()
    try:
        code = _run(list(sys.argv[1:] if arguments is None else arguments))
        sys.stdout.flush()
    except BrokenPipeError:  # the reader has ended, as ``head`` does
        discard_output()
        return 1
    except OSError as exc:  # of standard output, or of a file of another user
        discard_output()
        about = f"{exc.filename}: " if exc.filename else ""
        print(f"replikv: {about}{exc.strerror or exc}", file=sys.stderr)
        return 1
    except UnicodeEncodeError as exc:  # of a name that the locale does not have, or bytes that are no text in it
        print(
            f"replikv: {exc.object!a:.200} is no text in {exc.encoding}: use a locale that fits it (LC_ALL)",
            file=sys.stderr,
        )
        return 1
    return code


def _reexec_in_utf8_mode() -> None:
    """In an ASCII locale, begin again in Python's UTF-8 mode, as Python itself does in the locale C by default.

    Otherwise a word such as "Zoë" is either a valid key or a valid file name, and never both. The mode can be chosen
    only at the start of Python. The environment stays as it is, for the programs that a command runs.
    """
    if sys.getfilesystemencoding() == "ascii" and sys.executable and sys.orig_argv[1:2] != ["-Xutf8"]:
        os.execv(sys.executable, [sys.executable, "-Xutf8", *sys.orig_argv[1:]])  # noqa: S606 - this very command


def _run(args: list[str]) -> int:
    # An alias may begin with the directory.
    before = 2 if args[:1] == ["--data-dir"] else int(args[:1] != [] and args[0].startswith("--data-dir="))
    args = [*args[before : before + 1], *args[:before], *args[before + 1 :]]
    if args[:1] == ["help"]:
        args = [*args[1:], "--help"]
    if args and args[0] in CLIENT_COMMANDS and not suggestion(args, CLIENT_COMMANDS):
        return _run_client_command(args)
    from replikv.cli.parser import run_command  # noqa: PLC0415 - it needs most of the package

    return run_command(args)


def _run_client_command(args: Sequence[str]) -> int:
    try:
        from replikv.cli.client.commands import run_client_command  # noqa: PLC0415 - its dependencies are optional
    except ModuleNotFoundError as exc:
        if exc.name not in {"click", "rich"}:
            raise
        print(
            f"replikv {args[0]}: this command needs the package {exc.name}: pip install 'replikv[cli]'",
            file=sys.stderr,
        )
        return 1
    return run_client_command(args)
