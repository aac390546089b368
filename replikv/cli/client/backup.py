"""The backup command."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Generator
from pathlib import Path
from typing import Any

import click
from rich.progress import BarColumn, DownloadColumn, Progress

from replikv.cli.client.command import command
from replikv.cli.client.output import console, print_if_tty, write_json
from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError, StorageError

__all__ = ["backup"]


@command("backup", "backup /backups/monday.backup", "backup monday.backup --json | jq .keys")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--local", is_flag=True, help="Back up this peer's replica, even without a leader.")
def backup(peer: ControlClient, file: Path, local: bool, as_json: bool) -> None:
    """Write a backup of the cluster's state from this peer to a file.

    An existing file is replaced only once the backup is complete. Use 'replikv restore' to create a new cluster from
    the backup.
    """
    metrics = peer.call("metrics")
    if _is_elsewhere(peer, file.absolute().parent):
        sizes = _download(peer, file, local=local)
    else:
        sizes = peer.items("backup", path=str(file.absolute()), **({"local": True} if local else {}))
    screen = console()
    progress = Progress(BarColumn(), DownloadColumn(), console=screen, transient=True, disable=not screen.is_terminal)
    with progress, contextlib.closing(sizes):
        task = progress.add_task("backup", total=metrics["state_bytes"] + metrics["history_bytes"])  # an estimate
        while True:
            try:
                progress.update(task, completed=next(sizes))
            except StopIteration as stop:
                info = stop.value
                break
    if as_json:
        write_json(info)
    else:
        print_if_tty(f"{file}: {info['keys']:,} keys at revision {info['revision']:,}")


def _is_elsewhere(peer: ControlClient, directory: Path) -> bool:
    """Return whether this directory's path means something else to the peer, as it does in another container."""
    try:
        own = directory.stat()
        return bool(peer.call("file_id", path=str(directory)) != [own.st_dev, own.st_ino])
    except (OSError, ConfigurationError):  # the path can only be the peer's, or its release lacks the call
        return False


def _download(peer: ControlClient, file: Path, *, local: bool) -> Generator[int, None, Any]:
    """Like the ``backup`` call, but write the file in this process."""
    from replikv.storage.backups import Backup, BackupWriter  # noqa: PLC0415 - other commands must start quickly
    from replikv.storage.filesystem import OsFileSystem  # noqa: PLC0415

    items, size = peer.items("stream_backup", local=local), 0
    header = next(items)
    writer = BackupWriter(OsFileSystem(private=True), file, Backup.decode(json.dumps(header).encode()))
    try:
        for chunk in map(base64.b64decode, items):  # raises unless the peer confirms that it has sent everything
            writer.write([chunk])
            yield (size := size + len(chunk))
        writer.commit()
    finally:
        with contextlib.suppress(StorageError):
            writer.abort()
    return header
