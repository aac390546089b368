"""The argument parser for the commands outside ``cli/client/``, each of which has its own module."""

from __future__ import annotations

import argparse
import functools
import sys
from collections.abc import Sequence

from replikv.cli.export import add_export
from replikv.cli.importing.command import add_import
from replikv.cli.page import add_page
from replikv.cli.recover import add_recover
from replikv.cli.restore import add_restore
from replikv.cli.run import add_run
from replikv.cli.suggestions import CLIENT_COMMANDS, suggestion
from replikv.cli.verify import add_verify
from replikv.demo import run_demo
from replikv.errors import AddressError, ReplikvError, cli_message
from replikv.version import __version__

__all__ = ["run_command"]


def run_command(args: Sequence[str]) -> int:
    """Run the command named by the first argument and return its exit code, or report an unknown command."""
    parser = argparse.ArgumentParser(
        prog="replikv",
        description="A replicated map inside your own processes.",
        epilog="Run 'replikv COMMAND --help' for details and examples.",
    )
    parser.add_argument("--version", action="version", version=f"replikv {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    demo = commands.add_parser("demo", help="start three processes that replicate a map, and kill one of them")
    demo.set_defaults(run=lambda _: run_demo())
    add_command = functools.partial(commands.add_parser, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_run(add_command("run", help="run a standalone peer that can serve etcd clients"))
    add_page(add_command("page", help="show settings, jobs and the cluster in a browser"))
    add_recover(add_command("recover", help="create a new cluster from one survivor after permanent loss of quorum"))
    add_restore(add_command("restore", help="create a new cluster from a backup"))
    add_export(commands.add_parser("export", help="write the map as JSON Lines"))
    add_import(add_command("import", help="import keys from a file into a new or running cluster"))
    add_verify(add_command("verify", help="check a data directory and explain any damage"))
    for name, what in CLIENT_COMMANDS.items():
        commands.add_parser(name, help=what)
    if args and not args[0].startswith("-"):
        if meant := suggestion(args, commands.choices):
            parser.error(f"unknown command: did you mean 'replikv {meant}'?")
        if args[0] not in commands.choices:
            parser.error(f"unknown command {args[0]!r}; run 'replikv --help' for a list of commands")
    options = parser.parse_args(args)
    try:
        return int(options.run(options))
    except ReplikvError as exc:
        reason = exc.strerror if isinstance(exc, AddressError) else cli_message(exc)  # without "[Errno 98]"
        print(f"replikv {options.command}: {reason}", file=sys.stderr)
        return 1
