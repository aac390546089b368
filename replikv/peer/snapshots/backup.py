"""Writes a point-in-time backup of a running cluster to a file while commands continue to be applied."""

import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC
from typing import Any

import trio

from replikv.errors import StorageError
from replikv.introspection.dates import datetime
from replikv.machine.replica import Replica
from replikv.peer.snapshots.slices import chunks_in_slices
from replikv.process.threads import run_in_thread
from replikv.storage.backups import Backup, BackupWriter
from replikv.storage.base import Identity
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.fingerprints import Fingerprints

__all__ = ["back_up", "capture_backup"]


async def back_up(
    replica: Replica,
    identity: Identity,
    path: str | os.PathLike[str],
    *,
    history: bool = True,
    filesystem: FileSystem | None = None,
    fingerprints: Fingerprints | None = None,
    run: Callable[..., Awaitable[Any]] = run_in_thread,
) -> Backup:
    """Write the replica's current state to a file, and return the metadata stored in the file's header.

    ``run`` executes the blocking calls. A cancelled call leaves nothing behind and preserves any existing file at the
    path. Raises StorageError, or ConfigurationError if the path is a directory.
    """
    with capture_backup(replica, identity, history=history) as (backup, chunks):
        writer = await run(BackupWriter, filesystem or OsFileSystem(private=True), path, backup, fingerprints)
        try:
            while batch := await chunks_in_slices(chunks):
                await run(writer.write, batch)
            await run(writer.commit)
        finally:
            with trio.CancelScope(shield=True), contextlib.suppress(StorageError):  # keep the original error
                await run(writer.abort)
    return backup


@contextlib.contextmanager
def capture_backup(
    replica: Replica, identity: Identity, *, history: bool = True
) -> Iterator[tuple[Backup, Iterator[bytes]]]:
    """Yield the metadata and the chunks of a backup of the replica's current state."""
    keyspace = replica.keyspace
    backup = Backup(
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        created=datetime.now(UTC),
        revision=keyspace.revision,
        keys=len(keyspace),
        machine=replica.has_custom_state,
    )
    # There is no checkpoint between building the metadata and taking this snapshot, so both describe the same state.
    held = [replica.snapshot(history=history)]
    try:
        yield backup, iter(lambda: next(held[0], None), None)
    finally:
        # Unpin the revision, even if a traceback still refers to the iterator, which has no close() method.
        held.clear()
