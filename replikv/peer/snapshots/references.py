"""Snapshots by reference, with which a worker loads its first state from its host's data directory.

Instead of the state, the host's peer sends the metadata of a snapshot file that it already has, followed by the
commands that it has applied since. The worker reads the file itself and applies the commands. All workers of a host
therefore share one file, and the state never crosses a socket.

A reference travels as the chunks of an ordinary snapshot transfer (``docs/format.md``). Its first chunk starts with a
byte that no snapshot starts with.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Final

import trio

from replikv.errors import InternalError, StorageError
from replikv.machine.chunks import pack_chunks
from replikv.machine.envelope import unpack_commands
from replikv.machine.replica import Replica, Restorer
from replikv.peer.applier import COMMANDS_PER_CLOCK_CHECK
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.snapshots.channel import TransferError
from replikv.peer.snapshots.taking import WRITE_BYTES, read_chunks
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.storage.base import Storage
from replikv.storage.filesystem import FileSystem
from replikv.storage.records import pack_snapshot, unpack_snapshot
from replikv.storage.snapshotter import SnapshotReader, snapshot_path

__all__ = ["ReferenceLoader", "Slices", "is_worth_referencing", "reference_chunks"]

_REFERENCE: Final = b"\x08"

LOG_BYTES_MIN: Final = 1024 * 1024
LOG_SHARE: Final = 1 / 16
"""How large the log after a snapshot may be, in bytes and relative to the snapshot, before a new snapshot is quicker
than having the worker apply that log. Per byte, applying commands costs several times more than loading a snapshot."""

SLICE_S: Final = 0.005
"""How long loading a replica may run before yielding to other tasks."""


class Slices:
    """Divides the work of loading a replica into time slices."""

    def __init__(self) -> None:
        self._end = trio.current_time() + SLICE_S

    async def pause_if_due(self) -> None:
        """Let other tasks run if the current slice is used up."""
        if trio.current_time() >= self._end:
            await trio.lowlevel.checkpoint()
            self._end = trio.current_time() + SLICE_S


def is_worth_referencing(snapshot_bytes: int, following: Sequence[Entry]) -> bool:
    """Return whether a snapshot of this size is recent enough, given the applied entries that follow it."""
    return sum(entry.size for entry in following) <= max(LOG_BYTES_MIN, LOG_SHARE * snapshot_bytes)


def reference_chunks(snapshot: SnapshotMetadata, following: Sequence[Entry]) -> Iterator[bytes]:
    """Encode a reference to a snapshot file, and the commands in the applied entries that follow it."""
    yield _REFERENCE + pack_snapshot(snapshot)
    yield from pack_chunks(entry.data for entry in following if entry.kind != EntryKind.MEMBERSHIP)


class ReferenceLoader:
    """Loads a worker's replica from a reference into the data directory of its host's peer."""

    def __init__(self, replica: Replica, filesystem: FileSystem, host: HostPeer) -> None:
        self._replica = replica
        self._filesystem = filesystem
        self.host = host
        self._failed = False

    @property
    def is_usable(self) -> bool:
        """Whether to ask for a reference instead of the state.

        Loading passes through older states, so it is limited to an empty replica, which nothing is reading yet.
        """
        return not self._failed and not self._replica.position

    async def load(self, storage: Storage, index: int) -> None:
        """If the snapshot that the empty ``storage`` has just received is a reference, load it into the replica.

        Raises TransferError if that is not possible. The replica is then unchanged and the storage is empty, so the
        caller can ask for the state itself. After a cancellation, the replica must not be used.
        """
        with storage.open_snapshot(index) as (_, chunks):
            first = next(chunks, b"")
            if not first.startswith(_REFERENCE):
                return
            slices = Slices()
            try:
                await self._restore(SnapshotMetadata(*unpack_snapshot(first[len(_REFERENCE) :])), slices)
            except TransferError:
                storage.clear()  # otherwise the reference would outrank a snapshot with a lower index
                raise
            for commands in map(unpack_commands, chunks):
                done = 0
                while done < len(commands):
                    done += len(self._replica.apply_some(commands[done : done + COMMANDS_PER_CLOCK_CHECK]))
                    await slices.pause_if_due()
        storage.drop_snapshot_data()

    async def _restore(self, snapshot: SnapshotMetadata, slices: Slices) -> None:
        """Give the replica the state of a snapshot file. Index 0 stands for the empty state, which has no file."""
        restorer = self._replica.restorer()
        try:
            if snapshot.index:
                await self._read(snapshot, restorer, slices)
            if not self.is_usable:
                raise TransferError("the worker began to serve a copy of its host's state in the meantime")
            if snapshot.index:
                restorer.finish()
        finally:
            restorer.abandon()

    async def _read(self, snapshot: SnapshotMetadata, restorer: Restorer, slices: Slices) -> None:
        path = snapshot_path(self.host.directory, snapshot)
        try:
            with contextlib.closing(await run_in_thread(SnapshotReader, self._filesystem, path)) as reader:
                if reader.metadata != snapshot:
                    raise StorageError("it belongs to a different cluster")
                chunks = reader.chunks()
                while batch := await run_in_thread(read_chunks, chunks, WRITE_BYTES):
                    for chunk in batch:
                        restorer.feed(chunk)
                        await slices.pause_if_due()
        except (StorageError, InternalError) as exc:
            self._failed = True
            get_logger("snapshots").warning("snapshot file unreadable", path=str(path), reason=str(exc))
            raise TransferError(f"cannot load {path}: {exc}") from exc
