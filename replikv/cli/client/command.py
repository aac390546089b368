"""Infrastructure shared by all client commands: common options, the connection, error reporting and exit codes."""

import enum
import functools
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from replikv.cli.escapes import discard_output, echo, echo_lines, is_broken_pipe
from replikv.control.client import ControlClient, NoPeerError, socket_of
from replikv.control.host_client import HostClient
from replikv.control.protocol import startup_path
from replikv.errors import (
    ClusterClosedError,
    OutcomeUnknownError,
    ReplikvError,
    SchemaError,
    UnavailableError,
    cli_message,
)
from replikv.project.directory import default_data_dir

__all__ = ["Exit", "Handler", "command", "comment_option", "data_dir_option", "json_option", "run", "seconds"]


class Exit(enum.IntEnum):
    """The exit codes. ``docs/cli.md`` lists them."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    COMPARE_FAILED = 4
    NOT_HELD = 5
    NO_PEER = 6
    UNAVAILABLE = 7
    OUTCOME_UNKNOWN = 8
    MASKED = 9
    INTERRUPTED = 130
    CLOSED_PIPE = 141


type Handler = Callable[..., Exit | int | None]
"""A command's implementation, which takes the peer connection and the parsed options and returns the exit code."""

comment_option = click.option(
    "--comment", "-m", metavar="TEXT", help="Say why, for the history of the bound settings that change."
)


def seconds(text: str) -> float:
    """Convert a duration option such as 10, 10s, 5m, 2h or 7d to seconds."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    if not match:
        raise click.BadParameter(f"{text!r} is not a valid duration; use a value like 10s, 5m, 2h or 7d")
    return float(match[1]) * {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}[match[2]]


class _CommandWithNegativeArguments(click.Command):
    """A command that takes a word such as -1 for an argument instead of an unknown option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        takes_value = {
            name for each in self.params if isinstance(each, click.Option) and not each.is_flag for name in each.opts
        }
        options: list[str] = []
        arguments: list[str] = []
        for word in (words := iter(args)):
            if word == "--":
                arguments += words
            elif re.match(r"-(?!\.?\d|$)", word):
                options.append(word)
                if word in takes_value:
                    if (value := next(words, None)) is None:
                        return super().parse_args(ctx, options)  # reports the missing value
                    options.append(value)
            else:
                arguments.append(word)
        return super().parse_args(ctx, [*options, "--", *arguments])


def command(
    name: str, *examples: str, json: bool = True, negative_arguments: bool = False
) -> Callable[[Handler], click.Command]:
    """Decorator that turns a function into a command.

    The function is called with the peer connection, and with its options as keyword arguments.
    """

    def decorate(handler: Handler) -> click.Command:
        @functools.wraps(handler)
        def connected(data_dir: Path, **options: Any) -> int:
            with connect(data_dir) as peer:
                return int(handler(peer, **options) or Exit.DONE)

        epilog = "\b\nExamples:\n" + "\n".join(f"  replikv {example}" for example in examples)
        kind = _CommandWithNegativeArguments if negative_arguments else click.Command
        cmd = click.command(name, kind, epilog=epilog)(connected)
        cmd.params += [*([json_option()] if json else []), data_dir_option(_or_default)]
        return cmd

    return decorate


def json_option() -> click.Option:
    """Return the ``--json`` option."""
    return click.Option(["--json", "as_json"], is_flag=True, help="Print machine-readable JSON.")


def data_dir_option(callback: Callable[..., Path | None] | None) -> click.Option:
    """Return the ``--data-dir`` option, whose value passes through the callback."""
    return click.Option(
        ["--data-dir"],
        type=click.Path(path_type=Path, readable=False),
        callback=callback,
        metavar="DIR",
        help="The running peer's data_dir or socket. Defaults to REPLIKV_DATA_DIR, then a peer in .replikv.",
    )


def _or_default(context: click.Context, option: click.Parameter, given: Path | None) -> Path | None:
    data_dir = given or default_data_dir()
    if data_dir is None and not context.resilient_parsing:
        raise click.MissingParameter(
            "You can also set REPLIKV_DATA_DIR, or start your program and run this command from its directory.",
            context,
            option,
        )
    return data_dir


def connect(data_dir: Path) -> ControlClient:
    """Connect to a running peer, given its data directory or the path of its control socket."""
    path = socket_of(data_dir)
    try:
        return HostClient(path)
    except NoPeerError as exc:
        if startup := _describe_startup(path):
            raise NoPeerError(startup) from exc
        from replikv.storage.meta import META_NAME  # noqa: PLC0415 - importing it takes longer than most commands do

        if isinstance(exc.__cause__, TimeoutError) or not (data_dir / META_NAME).exists():
            raise
        raise NoPeerError(f"{exc}. If it fails to start, check its files with 'replikv verify {data_dir}'") from exc


def _describe_startup(path: Path) -> str:
    """Say what the peer of this control socket is waiting for. Return an empty string unless it is starting."""
    try:
        with ControlClient(startup_path(path)) as peer:
            findings = peer.call("doctor", jobs=False)
    except ReplikvError:
        return ""
    return "the peer is still starting" + (": " + "; ".join(findings) if findings else "")


def run(commands: dict[str, click.Command], args: Sequence[str]) -> int:
    """Run the command named by the first argument and return its exit code."""
    name, *arguments = args
    try:
        with commands[name].make_context(f"replikv {name}", arguments) as context:
            code = commands[name].invoke(context)
            sys.stdout.flush()
            return int(code or Exit.DONE)
    except click.exceptions.Exit as exc:  # raised by --help
        return exc.exit_code
    except click.UsageError as exc:
        where = exc.ctx.command_path if exc.ctx else f"replikv {name}"
        if exc.ctx:
            echo_lines(exc.ctx.get_usage(), err=True)
        reason = exc.format_message().removesuffix(".")
        if isinstance(exc, click.NoSuchOption) and not exc.possibilities:
            reason += ": put -- before arguments that start with a dash"
        echo(f"{where}: {reason}", err=True)
        echo(f"Try '{where} --help'.", err=True)
        return Exit.USAGE
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except SchemaError as exc:  # the message is the key followed by the application's own error text
        echo(str(exc), err=True)
        return Exit.FAILED
    except ReplikvError as exc:
        code = exit_code(exc)
        reads_locally = any(each.name == "local" for each in commands[name].params)
        hint = "; use --local to read this peer's replica" if code is Exit.UNAVAILABLE and reads_locally else ""
        echo(f"replikv {name}: {cli_message(exc)}{hint}", err=True)
        return code
    except OSError as exc:
        if not is_broken_pipe(exc):
            raise
        discard_output()
        return Exit.CLOSED_PIPE


def exit_code(error: ReplikvError) -> Exit:
    """Return the exit code for an error reported by the peer."""
    if isinstance(error, NoPeerError | ClusterClosedError):
        return Exit.NO_PEER
    if isinstance(error, OutcomeUnknownError):
        return Exit.OUTCOME_UNKNOWN
    return Exit.UNAVAILABLE if isinstance(error, UnavailableError) else Exit.FAILED
