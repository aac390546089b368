"""Snapshots by reference, with which a worker loads its state from its host's data directory.

Instead of the state, the host's peer sends the metadata of a snapshot file that it already has, followed by the
commands that it has applied since. The worker reads the file itself and applies the commands. All workers of a host
therefore share one file, and the state never crosses a socket. Only the worker's own StateMachine could apply
that machine's commands, so with a StateMachine the file is recent enough that no commands follow it. If the machine's
snapshots fail, a worker without any state gets the last good file instead, and *replays* the commands in its replica.

A reference travels as the chunks of an ordinary snapshot transfer (``docs/format.md``). Its first chunk starts with a
byte that no snapshot starts with.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from replikv.errors import InternalError, StorageError
from replikv.machine.chunks import pack_chunks
from replikv.machine.envelope import unpack_commands
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica, Restorer
from replikv.peer.applier import COMMANDS_PER_CLOCK_CHECK
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.snapshots.channel import TransferError
from replikv.peer.snapshots.slices import WRITE_BYTES, Slices, read_chunks
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.storage.filesystem import FileSystem
from replikv.storage.records import pack_snapshot, unpack_snapshot
from replikv.storage.snapshotter import SnapshotReader, snapshot_path

__all__ = ["ReferenceLoader", "adopt_loaded", "is_reference", "is_worth_referencing", "reference_chunks"]

_REFERENCE: Final = b"\x08"

REPLAYED_PER_CLOCK_CHECK: Final = 4
"""A StateMachine may take a millisecond per command, and the host's peer may share the event loop."""

LOG_BYTES_MIN: Final = 1024 * 1024
LOG_SHARE: Final = 1 / 16
"""How large the log after a snapshot may be, in bytes and relative to the snapshot, before a new snapshot is quicker
than having the worker apply that log. Per byte, applying commands costs several times more than loading a snapshot."""


def is_worth_referencing(snapshot_bytes: int, following: Sequence[Entry]) -> bool:
    """Return whether a snapshot of this size is recent enough, given the applied entries that follow it."""
    return sum(entry.size for entry in following) <= max(LOG_BYTES_MIN, LOG_SHARE * snapshot_bytes)


def reference_chunks(snapshot: SnapshotMetadata, following: Sequence[Entry]) -> Iterator[bytes]:
    """Encode a reference to a snapshot file, and the commands in the applied entries that follow it."""
    yield _REFERENCE + pack_snapshot(snapshot)
    yield from pack_chunks(entry.data for entry in following if entry.kind != EntryKind.MEMBERSHIP)


def is_reference(first_chunk: bytes) -> bool:
    """Return whether a snapshot that starts with this chunk is a reference."""
    return first_chunk.startswith(_REFERENCE)


class _Referenced(Replica):
    backlog: Sequence[bytes] = ()
    """The packed commands that follow this state, if the worker has to replay them."""


async def adopt_loaded(replica: Replica, loaded: Replica) -> None:
    """Give a replica the state from :meth:`ReferenceLoader.load`. If this is cancelled, the peer must stop."""
    replica.adopt(loaded)
    if isinstance(loaded, _Referenced):
        await _apply(replica, loaded.backlog, Slices(), REPLAYED_PER_CLOCK_CHECK)


class ReferenceLoader:
    """Resolves references into the data directory of the host's peer, on behalf of a worker's replica."""

    def __init__(self, replica: Replica, filesystem: FileSystem, host: HostPeer) -> None:
        self.replica = replica
        self.host = host
        self._filesystem = filesystem
        self.is_usable = True
        """Whether to ask for references. This is false once one could not be loaded."""

    @property
    def can_replay(self) -> bool:
        """Whether the replica has a StateMachine, and has served no reads that a replay would take back in time."""
        return self.replica.custom is not None and not self.replica.position

    async def load(self, chunks: Iterator[bytes], *, replays: bool = False) -> Replica:
        """Return the state that a reference describes, for ``Replica.adopt``. Raises TransferError.

        The state is built separately, because it passes through revisions that readers of the replica have left behind.
        With ``replays``, the commands that follow the file are left to :func:`adopt_loaded`.
        """
        snapshot = SnapshotMetadata(*unpack_snapshot(next(chunks)[len(_REFERENCE) :]))
        state, slices, current = _Referenced(OpaqueMachine()), Slices(), self.replica.keyspace
        state.keyspace.pinned_bytes_max = current.pinned_bytes_max
        twin = state.keyspace.twin = current if len(current) else current.twin
        if snapshot.index:  # index 0 stands for the empty state, which has no file
            await self._read(snapshot, state.restorer(), slices)
            state.keyspace.twin = twin
        if replays:
            state.backlog = list(chunks)
        else:
            await _apply(state, chunks, slices, COMMANDS_PER_CLOCK_CHECK)
        return state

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
            restorer.finish()
        except (StorageError, InternalError) as exc:
            self.is_usable = False
            get_logger("snapshots").warning("snapshot file unreadable", path=str(path), reason=str(exc))
            raise TransferError(f"cannot load {path}: {exc}") from exc


async def _apply(replica: Replica, chunks: Iterable[bytes], slices: Slices, step: int) -> None:
    for commands in map(unpack_commands, chunks):
        done = 0
        while done < len(commands):
            done += len(replica.apply_some(commands[done : done + step]))
            await slices.pause_if_due()
