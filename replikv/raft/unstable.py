"""The part of the log that is not yet durable: the most recent entries, and any received snapshot.

This data is either waiting for the writer or being written, and a new leader may still replace it. The log
(:mod:`replikv.raft.log`) looks here first, and then in stable storage.
"""

from collections.abc import Sequence

from replikv.errors import InternalError
from replikv.raft.entries import Entry, SnapshotMetadata

__all__ = ["Unstable"]


class Unstable:
    """Entries and a snapshot that are not durable yet. ``offset`` is the first index that is not durable.

    All methods return copies, which are unaffected by later appends or truncations.
    """

    def __init__(self, offset: int) -> None:
        # A received snapshot that is not in storage yet. It replaces the log up to its index, so the entries in storage
        # are obsolete.
        self.snapshot: SnapshotMetadata | None = None
        # Whether the snapshot has been passed to the writer. False if there is no snapshot.
        self.snapshot_in_progress = False
        # entries[i] has index offset + i.
        self.entries: list[Entry] = []
        # The index that follows the last durable entry, or that follows the snapshot if there is one. If storage
        # already has entries at or after this index, self.entries replaces them.
        self.offset = offset
        # The first index not yet passed to the writer: offset <= offset_in_progress <= offset + len(entries).
        self.offset_in_progress = offset

    # -- reading -------------------------------------------------------------------------------------------------------

    def term(self, index: int) -> int | None:
        """Return the term at the index, or None if the unstable part of the log does not cover it."""
        position = index - self.offset
        if 0 <= position < len(self.entries):
            return self.entries[position].term
        if position < 0 and self.snapshot is not None and index == self.snapshot.index:
            return self.snapshot.term
        return None

    def slice(self, low: int, high: int) -> list[Entry]:
        """Return the entries in [low, high). Raises InternalError if any is out of range. O(entries returned)."""
        if not self.offset <= low <= high <= self.offset + len(self.entries):
            end = self.offset + len(self.entries)
            raise InternalError(f"unstable entries [{low}, {high}) are not within [{self.offset}, {end})")
        return self.entries[low - self.offset : high - self.offset]

    # -- persisting ----------------------------------------------------------------------------------------------------

    def has_next(self) -> bool:
        """Return whether any entries or a snapshot have yet to be passed to the writer."""
        return self.offset_in_progress < self.offset + len(self.entries) or (
            self.snapshot is not None and not self.snapshot_in_progress
        )

    def take_next(self) -> tuple[tuple[Entry, ...], SnapshotMetadata | None]:
        """Return the entries and snapshot that have yet to be passed to the writer, and mark them as in progress."""
        entries = tuple(self.entries[self.offset_in_progress - self.offset :])
        snapshot = None if self.snapshot_in_progress else self.snapshot
        self.offset_in_progress = self.offset + len(self.entries)
        self.snapshot_in_progress = self.snapshot is not None
        return entries, snapshot

    def stable_to(self, index: int, term: int) -> None:
        """Record that the entries up to (index, term) are durable and in storage.

        Does nothing if the log now has a different entry at that index, because writing the replaced entries does not
        make the new ones durable (the ABA problem).
        """
        if index < self.offset or self.term(index) != term:
            return
        del self.entries[: index + 1 - self.offset]
        self.offset = index + 1
        self.offset_in_progress = max(self.offset_in_progress, self.offset)

    def stable_snapshot_to(self, index: int) -> None:
        """Record that the snapshot at the index is durable. Does nothing if a newer snapshot has replaced it."""
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    # -- changing ------------------------------------------------------------------------------------------------------

    def restore(self, snapshot: SnapshotMetadata) -> None:
        """Replace all entries with a received snapshot."""
        self.offset = self.offset_in_progress = snapshot.index + 1
        self.entries = []
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def truncate_and_append(self, entries: Sequence[Entry]) -> None:
        """Append one or more entries, replacing any existing entries at or after the first new index.

        ``offset_in_progress`` is rewound so that the new entries are also passed to the writer. Raises InternalError if
        there would be a gap. O(entries added and removed).
        """
        start = entries[0].index
        if start > self.offset + len(self.entries):
            raise InternalError(f"appending entry {start} after {self.offset + len(self.entries) - 1} leaves a gap")
        if start < self.offset:
            self.offset = start
        del self.entries[start - self.offset :]
        self.entries.extend(entries)
        self.offset_in_progress = min(self.offset_in_progress, start)
