"""In-memory storage for a peer without a data directory. Its contents are lost when the process exits."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence

from replikv.errors import InternalError
from replikv.raft.entries import NO_NODE, HardState, SnapshotMetadata
from replikv.raft.stable import MemoryStorage, Write
from replikv.storage.base import Identity, SnapshotWriter, Storage, random_id

__all__ = ["VolatileStorage"]


class VolatileStorage(Storage):
    """In-memory storage that never blocks. The log exists only in ``image``; the snapshot is a tuple of chunks."""

    blocking = False

    def __init__(self, new_id: Callable[[], str] = random_id, *, keeps_snapshots: bool = True) -> None:
        self.keeps_snapshots = keeps_snapshots
        self._new_id = new_id
        self.identity = None
        self.image = MemoryStorage()
        self._incarnation = self._new_id()
        self._snapshot: tuple[SnapshotMetadata, tuple[bytes, ...]] | None = None

    def draw_incarnation(self) -> str:
        """Implement :meth:`Storage.draw_incarnation`."""
        if self.identity is not None and self.identity.incarnation == self._incarnation:
            self._incarnation = self._new_id()
        return self._incarnation

    def clear(self) -> None:
        """Implement :meth:`Storage.clear`."""
        self.draw_incarnation()
        self.identity = None
        self.image = MemoryStorage()
        self._snapshot = None

    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> None:
        """Implement :meth:`Storage.initialize`. A snapshot with a nonzero index must already be committed."""
        if self.identity is not None:
            raise InternalError(f"this storage already belongs to {self.identity.node_id}")
        self._expect_covered(snapshot.index)
        self.image.install(snapshot)
        self.image.hard_state = HardState(snapshot.term, NO_NODE, snapshot.index)
        self.identity = identity

    def move(self, address: str, listen: str) -> None:
        """Implement :meth:`Storage.move`."""
        if self.identity is None:
            raise InternalError("this storage was moved before it was initialized")
        self.identity = dataclasses.replace(self.identity, address=address, listen=listen)

    def write(self, writes: Sequence[Write]) -> None:
        """Implement :meth:`Storage.write`.

        This only validates the writes, because the caller applies them to ``image``.
        """
        if self.identity is None:
            raise InternalError("this storage was written to before it was initialized")
        for write in writes:
            if write.snapshot is not None:
                self._expect_covered(write.snapshot.index)

    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        """Implement :meth:`Storage.create_snapshot`."""
        return _Writer(self, metadata)

    @contextlib.contextmanager
    def open_snapshot(self, index: int) -> Iterator[tuple[SnapshotMetadata, Iterator[bytes]]]:
        """Implement :meth:`Storage.open_snapshot`. Raises InternalError if there is no such snapshot."""
        if self._snapshot is None or self._snapshot[0].index < index:
            raise InternalError(f"no snapshot at or after {index}")
        metadata, chunks = self._snapshot
        yield metadata, iter(chunks)

    def drop_snapshot_data(self) -> None:
        """Implement :meth:`Storage.drop_snapshot_data`."""
        if self._snapshot is not None and not self.keeps_snapshots:
            self._snapshot = self._snapshot[0], ()

    @property
    def snapshot_bytes(self) -> int:
        """See :attr:`Storage.snapshot_bytes`. The cost is linear in the number of chunks."""
        return 0 if self._snapshot is None else sum(map(len, self._snapshot[1]))

    def release(self, index: int) -> None:
        """Implement :meth:`Storage.release`. This only validates the index, because the caller compacts ``image``."""
        self._expect_covered(index)

    def close(self) -> None:
        """Implement :meth:`Storage.close`. There is nothing to release."""

    def _publish(self, metadata: SnapshotMetadata, chunks: tuple[bytes, ...]) -> None:
        if self._snapshot is None or metadata.index >= self._snapshot[0].index:
            self._snapshot = metadata, chunks

    def _expect_covered(self, index: int) -> None:
        newest = 0 if self._snapshot is None else self._snapshot[0].index
        if index > newest:
            raise InternalError(f"no snapshot covers index {index}: the newest is at {newest}")


class _Writer(SnapshotWriter):
    def __init__(self, storage: VolatileStorage, metadata: SnapshotMetadata) -> None:
        self._storage = storage
        self._metadata = metadata
        self._chunks: list[bytes] | None = []

    def write(self, chunk: bytes) -> None:
        self._expect_open().append(chunk)

    def commit(self) -> None:
        chunks = self._expect_open()
        self._chunks = None
        self._storage._publish(self._metadata, tuple(chunks))

    def abort(self) -> None:
        self._chunks = None

    def _expect_open(self) -> list[bytes]:
        if self._chunks is None:
            raise InternalError("a snapshot was written to after it was committed or aborted")
        return self._chunks
