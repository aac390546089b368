"""The storage interface. A storage persists writes in order and stores snapshots. Any call may block."""

import abc
import contextlib
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from replikv.errors import StorageError
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.stable import MemoryStorage, Write

__all__ = [
    "REPAIR_ADVICE",
    "Identity",
    "NoDescriptorError",
    "SnapshotWriter",
    "Storage",
    "StorageFullError",
    "random_id",
]

REPAIR_ADVICE = (
    "If a majority of the voters is running without this peer, move its data directory aside, remove it from the"
    " cluster and let it join again. Otherwise keep the directory, which may hold the only copy of the data, and run"
    " `replikv recover` on an intact member, or restore a backup into a new directory"
)
"""What to do about a damaged data directory. The storage cannot tell whether any other peer has the data."""


class StorageFullError(StorageError):
    """The disk is full. Nothing was written or damaged, so the call can be retried later."""


class NoDescriptorError(StorageFullError):
    """The process has run out of file descriptors. As with a full disk, the call can be retried later."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of the peer that owns a storage. It is set at first startup, and only the addresses can change."""

    cluster_id: str
    node_id: str
    incarnation: str
    address: str
    """The address that other peers connect to."""
    listen: str
    """The address that this peer listens on."""


class SnapshotWriter(abc.ABC):
    """A snapshot that is being written. It does not replace any existing snapshot until it is committed."""

    @abc.abstractmethod
    def write(self, chunk: bytes) -> None:
        """Append a chunk to the snapshot."""

    @abc.abstractmethod
    def commit(self) -> None:
        """Make the snapshot durable, then publish it under its final name. Until then, none of it is visible."""

    @abc.abstractmethod
    def abort(self) -> None:
        """Delete the unfinished snapshot. Does nothing after ``commit``."""


class Storage(abc.ABC):
    """The durable state of one peer.

    Thread safety: ``write``, ``release`` and ``close`` are called by one thread at a time. Another thread may read or
    write snapshots concurrently.
    """

    image: MemoryStorage
    """The in-memory copy of the durable state, which the Raft core reads. It is owned by the event loop thread.

    The storage populates the image on opening and does not touch it afterwards. The caller applies each write to the
    image after ``write`` returns.
    """
    identity: Identity | None
    """The identity of the peer that owns this storage. For empty storage, it is None until :meth:`initialize` runs."""
    blocking: bool = True
    """Whether calls may block and must therefore run in a worker thread."""
    keeps_snapshots: bool = True
    """Whether snapshots keep their chunks once the replica has their state. If not, a snapshot only marks where the log
    may be compacted, and the peer serializes its replica whenever it has to send one."""

    @abc.abstractmethod
    def draw_incarnation(self) -> str:
        """Return the incarnation to use for the next :meth:`initialize`.

        An incarnation is a random id that distinguishes this peer from earlier peers with the same node id.

        Repeated calls return the same value, even after a crash. If a peer crashes while waiting for the response to a
        join request, the cluster therefore recognizes it when it retries. If the storage already has an identity, a new
        incarnation is generated, for use after :meth:`clear`. Raises StorageError.
        """

    @abc.abstractmethod
    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> None:
        """Initialize an empty storage with the peer's identity and its first membership.

        The membership is passed as snapshot metadata, usually at index 0, in which case the snapshot has no data.
        """

    @property
    def unused(self) -> bool:
        """Whether the peer has neither voted nor acknowledged an entry since this storage was initialized.

        If so, no other peer relies on the stored state.
        """
        image = self.image
        return image.hard_state.term == 0 and image.last_index() == 0

    @property
    def abandoned(self) -> bool:
        """Whether the peer has abandoned its stored identity.

        This happens when :meth:`draw_incarnation` is called after :meth:`initialize`. The peer then clears the storage
        and rejoins the cluster.
        """
        return False

    outdated: bool = False
    """Whether :meth:`mark_outdated` was called, even by an earlier process, since the last :meth:`initialize` or
    :meth:`reinstate`."""

    def mark_outdated(self) -> None:
        """Durably record that this storage has lost writes and that its peer must rejoin. Raises StorageError."""
        self.outdated = True

    def reinstate(self) -> None:
        """Reset :attr:`outdated` and :attr:`abandoned`, after a quorum recovery has replaced the log.

        If that is not durable, the peer merely rejoins after its next restart. Raises StorageError.
        """
        self.outdated = False

    def clear(self) -> None:
        """Delete the identity and all other state. The storage ends up empty even if the process crashes midway.

        ``image`` is replaced with a new, empty image. Raises StorageError.
        """
        raise NotImplementedError

    @abc.abstractmethod
    def move(self, address: str, listen: str) -> None:
        """Store the peer's new addresses, leaving the rest of its identity unchanged. Raises StorageError."""

    @abc.abstractmethod
    def write(self, writes: Sequence[Write]) -> None:
        """Persist the writes together and in order. They are durable when this method returns.

        StorageFullError means that nothing was written and that the call can be retried. After any other StorageError,
        only ``close`` may be called.
        """

    @abc.abstractmethod
    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        """Start writing a snapshot. Only one is written at a time, possibly in a different thread from ``write``."""

    @abc.abstractmethod
    def open_snapshot(self, index: int) -> contextlib.AbstractContextManager[tuple[SnapshotMetadata, Iterator[bytes]]]:
        """Open the newest durable snapshot, yielding its metadata and an iterator over its checksum-verified chunks.

        The snapshot's index is at least ``index``. It remains readable while open, even if a newer snapshot is
        committed. Raises CorruptionError.
        """

    def drop_snapshot_data(self) -> None:  # noqa: B027  # most storages keep their snapshots
        """Free the newest snapshot's chunks, which the replica has loaded, unless :attr:`keeps_snapshots` is true."""

    @abc.abstractmethod
    def release(self, index: int) -> None:
        """Allow the storage to delete entries up to ``index``, which a durable snapshot now covers."""

    def check(self) -> None:  # noqa: B027  # most storages have no files
        """Check that no file needed for the next startup has been moved or deleted.

        The writer thread calls this. Raises StorageError if a file is missing, because further writes would be lost.
        """

    @property
    def snapshot_bytes(self) -> int:
        """The size of the newest snapshot in bytes, or 0 if there is none or its size is unknown. Never blocks."""
        return 0

    def free_bytes(self) -> int | None:
        """Return the free disk space in bytes, or None if there is no disk or the space cannot be determined."""
        return None

    @abc.abstractmethod
    def close(self) -> None:
        """Release the data directory. This method is idempotent."""


def random_id() -> str:
    """Return a new random id, which identifies either a cluster or one incarnation of a peer."""
    return uuid.uuid4().hex
