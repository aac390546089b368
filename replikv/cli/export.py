"""The ``replikv export`` command, which writes the map as JSON Lines."""

import argparse
import json
import sys
from pathlib import Path

from replikv.cli.escapes import echo, write_data
from replikv.cli.restore import leased_keys_note
from replikv.offline.restore import export_map

__all__ = ["add_export"]


def add_export(parser: argparse.ArgumentParser) -> None:
    """Add the description, arguments and handler of the ``export`` subcommand to its parser."""
    parser.description = "Read the map from a backup or a stopped peer's data directory, and write it as JSON Lines."
    parser.add_argument("source", type=Path, metavar="BACKUP|DATA_DIR", help="the backup or directory to read")
    parser.add_argument(
        "--with-ttl",
        action="store_true",
        help="include keys with a TTL, with the time that they have left, but not locks",
    )
    parser.set_defaults(run=run_export)


def run_export(options: argparse.Namespace) -> int:
    """Run the export and return the exit code. Raise ReplikvError on failure."""
    lines = export_map(options.source, with_ttl=options.with_ttl)
    is_terminal = sys.stdout.isatty()
    for line in lines:
        if is_terminal:  # with JSON's own escapes, so that an export through 'ssh -t' or 'docker exec -t' stays valid
            echo("".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in line.removesuffix("\n")))
        else:
            write_data(line.encode())
    sys.stdout.flush()
    if lines.leased_keys_left_out:
        note = leased_keys_note(lines.leased_keys_left_out, with_ttl=options.with_ttl)
        advice = "" if options.with_ttl else "; add --with-ttl to export the keys with a TTL"
        echo(f"replikv export: {note}{advice}", err=True)
    return 0
