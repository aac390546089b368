"""The core's view of the durable part of the log: a protocol, and an in-memory implementation.

Reads never block, because all durable entries that have not been compacted are kept in memory. The disk storage
maintains a ``MemoryStorage`` as its in-memory image for this purpose. The core emits the data to persist as an ordered
sequence of ``Write`` objects.
"""

from dataclasses import dataclass
from typing import Protocol

from replikv.errors import InternalError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata, total_size
from replikv.raft.membership import Membership
from replikv.raft.messages import Message

__all__ = ["CompactedIndexError", "MemoryStorage", "StableStorage", "UnavailableIndexError", "Write"]


class CompactedIndexError(Exception):
    """The requested index precedes the first index in storage. Only the core and its storage see this exception."""


class UnavailableIndexError(Exception):
    """The requested index is past the last index in storage. Only the core and its storage see this exception."""


@dataclass(slots=True)
class Write:
    """Data that must be persisted together, and the messages that are waiting for it.

    Storage persists ``snapshot``, ``entries`` and ``hard_state``, in that order. The snapshot replaces the whole log up
    to its index, and the entries replace everything at or after the first new index. Writes complete in the order they
    were issued. Storage ignores ``responses``, which are returned by ``RawNode.persisted``.
    """

    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    snapshot: SnapshotMetadata | None = None
    responses: tuple[Message, ...] = ()

    @property
    def must_sync(self) -> bool:
        """Whether there is any data to persist. If not, the write serves only to preserve ordering."""
        return bool(self.entries) or self.hard_state is not None or self.snapshot is not None


class StableStorage(Protocol):
    """The core's read-only view of the durable state. Element access is O(1), and no method blocks.

    Invariant: ``snapshot().index == first_index() - 1`` or lower, ``last_index() >= first_index() - 1``, and the term
    at ``first_index() - 1`` is known.
    """

    def initial_state(self) -> tuple[HardState, Membership]:
        """Return the hard state and the latest snapshot's membership."""
        ...

    def entries(self, low: int, high: int, bytes_max: int | None = None) -> list[Entry]:
        """Return the entries in [low, high), stopping before their total ``size`` exceeds ``bytes_max``.

        The first entry is returned even if it exceeds the limit.

        Raises CompactedIndexError for ``low < first_index()``, UnavailableIndexError for ``high > last_index() + 1``.
        """
        ...

    def term(self, index: int) -> int:
        """Return the term at the index, which must be in [first_index() - 1, last_index()].

        Raises CompactedIndexError below that range and UnavailableIndexError above it.
        """
        ...

    def first_index(self) -> int:
        """Return the first index available from ``entries``, or last_index() + 1 if there is none."""
        ...

    def last_index(self) -> int:
        """Return the last index in the log, or first_index() - 1 if the log is empty."""
        ...

    def snapshot(self) -> SnapshotMetadata:
        """Return the latest durable snapshot or, if there is none yet, index 0 with the initial membership."""
        ...


class MemoryStorage:
    """An in-memory ``StableStorage``. It is the only storage on a diskless peer, and mirrors the disk on others."""

    def __init__(self, membership: Membership | None = None) -> None:
        self.hard_state = HardState()
        self._snapshot = SnapshotMetadata(0, 0, membership or Membership())
        # The (index, term) just before the first entry, taken from the last compacted entry or the snapshot.
        self._base_index = 0
        self._base_term = 0
        # _entries[i] has index _base_index + 1 + i.
        self._entries: list[Entry] = []
        # The total size of _entries.
        self._bytes = 0

    def copy(self) -> MemoryStorage:
        """Return an independent copy of this storage."""
        other = MemoryStorage()
        other.hard_state, other._snapshot = self.hard_state, self._snapshot
        other._base_index, other._base_term = self._base_index, self._base_term
        other._entries, other._bytes = self._entries.copy(), self._bytes
        return other

    # -- reading -------------------------------------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, Membership]:
        """Implement :meth:`StableStorage.initial_state`."""
        return self.hard_state, self._snapshot.membership

    def first_index(self) -> int:
        """Implement :meth:`StableStorage.first_index`."""
        return self._base_index + 1

    def last_index(self) -> int:
        """Implement :meth:`StableStorage.last_index`."""
        return self._base_index + len(self._entries)

    def term(self, index: int) -> int:
        """Implement :meth:`StableStorage.term`."""
        offset = index - self._base_index
        if offset < 0:
            raise CompactedIndexError(index)
        if offset == 0:
            return self._base_term
        if offset > len(self._entries):
            raise UnavailableIndexError(index)
        return self._entries[offset - 1].term

    def entries(self, low: int, high: int, bytes_max: int | None = None) -> list[Entry]:
        """Implement :meth:`StableStorage.entries`. O(entries returned)."""
        if low <= self._base_index:
            raise CompactedIndexError(low)
        if high > self.last_index() + 1:
            raise UnavailableIndexError(high)
        start, stop = low - self._base_index - 1, high - self._base_index - 1
        if bytes_max is not None:
            # Using limit_size here would copy a slow follower's entire backlog for every batch of entries.
            total = 0
            for position in range(start, stop):
                total += self._entries[position].size
                if total > bytes_max and position > start:
                    stop = position
                    break
        return self._entries[start:stop]

    def snapshot(self) -> SnapshotMetadata:
        """Implement :meth:`StableStorage.snapshot`."""
        return self._snapshot

    @property
    def log_bytes(self) -> int:
        """The total size of all entries."""
        return self._bytes

    # -- writing -------------------------------------------------------------------------------------------------------

    def apply(self, write: Write) -> None:
        """Apply a write that has become durable."""
        if write.snapshot is not None:
            self.install(write.snapshot)
        if write.entries:
            self.append(write.entries)
        if write.hard_state is not None:
            self.hard_state = write.hard_state

    def append(self, entries: tuple[Entry, ...] | list[Entry]) -> None:
        """Append the entries, replacing any at or after the first new index. Already compacted entries are ignored.

        Raises InternalError if there would be a gap.
        """
        fresh = [entry for entry in entries if entry.index > self._base_index]
        if not fresh:
            return
        offset = fresh[0].index - self._base_index - 1
        if offset > len(self._entries):
            raise InternalError(f"appending entry {fresh[0].index} after entry {self.last_index()} leaves a gap")
        if offset < len(self._entries):
            self._bytes -= total_size(self._entries[offset:])
        self._entries[offset:] = fresh
        self._bytes += total_size(fresh)

    def compact(self, index: int) -> None:
        """Remove the entries up to and including ``index``.

        Raises CompactedIndexError if they are already compacted, and UnavailableIndexError if the index is too high.
        """
        if index <= self._base_index:
            raise CompactedIndexError(index)
        if index > self.last_index():
            raise UnavailableIndexError(index)
        term = self.term(index)
        dropped = index - self._base_index
        self._bytes -= total_size(self._entries[:dropped])
        del self._entries[:dropped]
        self._base_index, self._base_term = index, term

    def record_snapshot(self, snapshot: SnapshotMetadata) -> None:
        """Record that a snapshot taken by this node is durable. The entries are kept until :meth:`compact` is called.

        Raises InternalError if the snapshot is older than the latest one, or does not match the log.
        """
        if snapshot.index < self._snapshot.index:
            raise InternalError(f"snapshot at {snapshot.index} is older than the latest one at {self._snapshot.index}")
        if self.term(snapshot.index) != snapshot.term:
            raise InternalError(
                f"snapshot at {snapshot.index} has term {snapshot.term}, but the log has a different term there"
            )
        self._snapshot = snapshot

    def install(self, snapshot: SnapshotMetadata) -> None:
        """Replace the whole log with a received snapshot.

        Raises InternalError if the snapshot is older than the latest one.
        """
        if snapshot.index < self._snapshot.index:
            raise InternalError(f"snapshot at {snapshot.index} is older than the latest one at {self._snapshot.index}")
        self._snapshot = snapshot
        self._base_index, self._base_term = snapshot.index, snapshot.term
        self._entries, self._bytes = [], 0


def limit_size(entries: list[Entry], bytes_max: int) -> list[Entry]:
    """Return as many leading entries as fit in ``bytes_max``, but always at least one."""
    total = 0
    for count, entry in enumerate(entries):
        total += entry.size
        if total > bytes_max and count:
            return entries[:count]
    return entries
