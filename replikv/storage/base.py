"""The interface of storages. A storage makes writes durable, in order, and keeps snapshots. Every call may block."""

from __future__ import annotations

import abc
import contextlib
import dataclasses
import uuid
from collections.abc import Iterator, Sequence

from replikv.errors import StorageError
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.stable import MemoryStorage, Write
from replikv.storage.uring import IoUring

__all__ = ["Identity", "NoDescriptorError", "SnapshotWriter", "Storage", "StorageFullError", "random_id"]


class StorageFullError(StorageError):
    """The disk is full. Nothing was written and nothing is damaged: the same call may be repeated later."""


class NoDescriptorError(StorageFullError):
    """The process has no free file descriptor. As with a full disk, the same call may be repeated later."""


@dataclasses.dataclass(frozen=True, slots=True)
class Identity:
    """The peer that this storage belongs to. Set once, at the first start; only the addresses may change later."""

    cluster_id: str
    node_id: str
    incarnation: str
    address: str
    """Where other peers connect to."""
    listen: str
    """Where the peer itself listens."""


class SnapshotWriter(abc.ABC):
    """A snapshot that is being written. It replaces nothing until it is committed."""

    @abc.abstractmethod
    def write(self, chunk: bytes) -> None:
        """Add one chunk."""

    @abc.abstractmethod
    def commit(self) -> None:
        """Make the snapshot durable, then visible under its final name. No part of it is visible before."""

    @abc.abstractmethod
    def abort(self) -> None:
        """Delete the unfinished snapshot. Does nothing after ``commit``."""


class Storage(abc.ABC):
    """Durable state of one peer.

    Threads: ``write``, ``release`` and ``close`` are called by one thread at a time. Another thread may use snapshots
    at the same time.
    """

    image: MemoryStorage
    """The durable state in memory, where the Raft core reads it. It belongs to the event loop's thread.

    The storage fills it when it is opened, and does not touch it afterwards. The caller applies each write to it, after
    ``write`` has returned.
    """
    identity: Identity | None
    """None while the storage is empty, that is until :meth:`initialize`."""
    blocking: bool = True
    """Whether calls may block, so that they must run in a worker thread."""

    @abc.abstractmethod
    def draw_incarnation(self) -> str:
        """The random incarnation for the next :meth:`initialize`. Repeated calls return the same, also after a crash.

        So a peer that asks to join, and crashes before the answer comes, is recognized when it asks again. A storage
        that has an identity draws another incarnation, for use after :meth:`clear`. Raises StorageError.
        """

    @abc.abstractmethod
    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> None:
        """Give an empty storage its identity and the first membership (a snapshot without data, usually at index 0)."""

    @property
    def unused(self) -> bool:
        """Whether this incarnation has never voted and never acknowledged an entry. Then no other peer relies on it."""
        image = self.image
        return image.hard_state.term == 0 and image.last_index() == 0

    @property
    def abandoned(self) -> bool:
        """Whether another incarnation was drawn after :meth:`initialize`. Then the peer clears this, and joins
        again."""
        return False

    outdated: bool = False
    """Whether :meth:`mark_outdated` was called after the last :meth:`initialize`, also by an earlier process."""

    def mark_outdated(self) -> None:
        """Note durably that this storage has lost writes, so that its peer must join again. Raises StorageError."""
        self.outdated = True

    def clear(self) -> None:
        """Delete the identity and all other state. After a crash in the middle, the storage is empty, too.

        ``image`` is replaced by a new, empty one. Raises StorageError.
        """
        raise NotImplementedError

    @abc.abstractmethod
    def move(self, address: str, listen: str) -> None:
        """Store new addresses of the peer. The rest of its identity stays. Raises StorageError."""

    @abc.abstractmethod
    def write(self, writes: Sequence[Write]) -> None:
        """Make the writes durable, together and in order. They are durable when this returns.

        Raises StorageFullError when nothing was written: the same call may be repeated. After any other StorageError,
        only ``close`` may be called.
        """

    ring: IoUring | None = None
    """Does the writes of :meth:`begin`, where that is possible."""

    def begin(self, writes: Sequence[Write]) -> bool:  # noqa: ARG002  # most storages have no ring
        """Begin to make the writes durable in the background. ``ring`` has the result when that has ended.

        Does not block. False if this is not possible for these writes: call :meth:`write`. Until :meth:`finish`, only
        ``check`` and snapshots may be used.
        """
        return False

    def finish(self) -> bool:
        """End what :meth:`begin` has begun; whether the writes are durable. If not, call :meth:`write` for them.

        Raises StorageError. After that, only ``close`` may be called.
        """
        raise NotImplementedError

    @abc.abstractmethod
    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        """Begin to write a snapshot, one at a time. The thread may be another one than that of ``write``."""

    @abc.abstractmethod
    def open_snapshot(self, index: int) -> contextlib.AbstractContextManager[tuple[SnapshotMetadata, Iterator[bytes]]]:
        """The newest durable snapshot: its metadata, and its chunks in order, with their checksums verified.

        Its index is at least ``index``. The snapshot stays readable while it is open, also when a newer one is
        committed. Raises CorruptionError.
        """

    @abc.abstractmethod
    def release(self, index: int) -> None:
        """Allow the storage to delete entries up to ``index``: a durable snapshot covers them."""

    def check(self) -> None:  # noqa: B027  # most storages have no files
        """Check that the files are still where the next start will look for them. Called by the thread that writes,
        also between :meth:`begin` and :meth:`finish`.

        Raises StorageError if one is missing, because further writes would be lost.
        """

    @property
    def snapshot_bytes(self) -> int:
        """The size of the newest snapshot in bytes; 0 if there is none, or if it is not known. Never blocks."""
        return 0

    def free_bytes(self) -> int | None:
        """The free space for writes, in bytes. None if there is no disk or it cannot be found out."""
        return None

    @abc.abstractmethod
    def close(self) -> None:
        """Release the directory. A second call does nothing."""


def random_id() -> str:
    """A new incarnation or cluster id."""
    return uuid.uuid4().hex
