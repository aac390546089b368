"""The ``replikv export`` command, which writes the map as JSON Lines."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from replikv.cli.restore import leased_keys_note
from replikv.offline.restore import export_map

if TYPE_CHECKING:
    from replikv.cli.recover import Commands

__all__ = ["add_export"]


def add_export(commands: Commands) -> None:
    """Register the ``export`` subcommand."""
    parser = commands.add_parser(
        "export",
        help="write the map as JSON Lines",
        description="Read the map from a backup or a stopped peer's data directory, and write it as JSON Lines.",
    )
    parser.add_argument("source", type=Path, metavar="BACKUP|DATA_DIR", help="the backup or directory to read")
    parser.set_defaults(run=run_export)


def run_export(options: argparse.Namespace) -> int:
    """Run the export and return the exit code. Raise ReplikvError on failure."""
    lines = export_map(options.source)
    for line in lines:
        sys.stdout.buffer.write(line.encode())
    sys.stdout.buffer.flush()
    if lines.leased_keys_left_out:
        print(f"replikv export: {leased_keys_note(lines.leased_keys_left_out)}", file=sys.stderr)
    return 0
