"""The argument parser for the commands outside ``cli/client/``, each of which has its own module."""

import argparse
import functools
from collections.abc import Sequence
from typing import Final, NoReturn, override

from replikv.cli.escapes import echo, printable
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

_OVERVIEW: Final = """\
A replicated map inside your own processes.

read and write keys:
  get              print the value of a key
  put              store a value
  del              delete keys
  ls               list keys
  watch            print changes as they happen

manage settings, jobs and services:
  settings         list the live settings, show their history, or undo a change
  check            try new code's settings classes on the stored values
  jobs             list the scheduled jobs; show, run, pause or resume one
  services         list the registered endpoints; drain or resume one
  page             serve the dashboard for settings, jobs and the cluster

check the cluster:
  status           show the peer and its cluster
  doctor           report problems and how to fix them
  members          list the members
  top              show the cluster live

run processes:
  demo             start three peers that replicate a map, and kill one of them
  lock             run a command while holding a lock
  lead             run a command while holding a leadership
  run              run a standalone peer that can serve etcd clients

maintain the cluster:
  member           add, remove or promote a member
  transfer-leader  transfer leadership to another voter
  snapshot         take a snapshot now to compact the log

back up and move data:
  backup           write a backup to a file
  export           write the map as JSON Lines
  import           import keys from a file into a new or running cluster

recover from a disaster:
  verify           check a data directory and explain any damage
  restore          create a new cluster from a backup
  recover          create a new cluster from one survivor of a lost quorum
"""
"""Replaces argparse's own list of commands, which cannot be grouped."""


class _Parser(argparse.ArgumentParser):
    @override
    def error(self, message: str) -> NoReturn:
        super().error(printable(message))  # it may quote an argument


def run_command(args: Sequence[str]) -> int:
    """Run the command named by the first argument and return its exit code, or report an unknown command."""
    parser = _Parser(
        prog="replikv",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        description=_OVERVIEW,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="Run 'replikv COMMAND --help' for details and examples.",
    )
    parser.add_argument("--version", action="version", version=f"replikv {__version__}")
    commands = parser.add_subparsers(
        prog=parser.prog, dest="command", required=True, metavar="COMMAND", help=argparse.SUPPRESS
    )
    demo = commands.add_parser("demo", description="Start three peers that replicate a map, and kill one of them.")
    demo.set_defaults(run=lambda _: run_demo(echo))
    add_command = functools.partial(commands.add_parser, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_run(add_command("run"))
    add_page(add_command("page"))
    add_recover(add_command("recover"))
    add_restore(add_command("restore"))
    add_export(commands.add_parser("export"))
    add_import(add_command("import"))
    add_verify(add_command("verify"))
    for name in CLIENT_COMMANDS:
        commands.add_parser(name)
    assert all(f"\n  {name} " in _OVERVIEW for name in commands.choices), "the overview must list every command"
    if args and not args[0].startswith("-") and args[0] not in commands.choices:
        if meant := suggestion(args[0], commands.choices):
            parser.error(f"unknown command: did you mean 'replikv {meant}'?")
        parser.error(f"unknown command {args[0]!r}; run 'replikv --help' for a list of commands")
    options = parser.parse_args(args)
    try:
        return int(options.run(options))
    except ReplikvError as exc:
        reason = exc.strerror if isinstance(exc, AddressError) else cli_message(exc)  # without "[Errno 98]"
        echo(f"replikv {options.command}: {reason}", err=True)
        return 1
