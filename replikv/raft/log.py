"""The core's view of the replicated log: stable storage, entries that are not yet durable, and the log positions."""

from collections.abc import Callable, Sequence

from replikv.errors import InternalError
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.histories import DIVERGED_LOGS_ADVICE
from replikv.raft.stable import CompactedIndexError, StableStorage, UnavailableIndexError, limit_size
from replikv.raft.unstable import Unstable

__all__ = ["RaftLog", "check_slice"]


SCAN_PAGE_BYTES = 1 << 20
"""The number of bytes that a log scan reads at a time. etcd also uses 1 MiB."""


class RaftLog:
    """The stable and unstable parts of the log, with the committed, applying and applied indexes.

    Invariant: applied <= applying <= committed <= last_index().
    """

    def __init__(self, storage: StableStorage) -> None:
        # All durable entries since the last compaction. This class only reads from it.
        self.storage = storage
        # The entries from unstable.offset on, which are not yet durable. Earlier entries are in storage.
        self.unstable = Unstable(storage.last_index() + 1)
        base = storage.first_index() - 1
        # The highest index known to be durable on a majority. Never decreases.
        self.committed = base
        # The highest index that has been passed to the caller to apply.
        self.applying = base
        # The highest applied index. Entries up to this index are never passed to the caller again.
        self.applied = base

    def __repr__(self) -> str:
        return (
            f"<RaftLog [{self.first_index()}, {self.last_index()}] committed={self.committed} applying={self.applying}"
            f" applied={self.applied} stable={self.stable_index()}>"
        )

    # -- positions -----------------------------------------------------------------------------------------------------

    def first_index(self) -> int:
        """Return the first index that has not been compacted."""
        snapshot = self.unstable.snapshot
        return self.storage.first_index() if snapshot is None else snapshot.index + 1

    def last_index(self) -> int:
        """Return the last index, whether or not it is durable, or first_index() - 1 if there are no entries."""
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    def stable_index(self) -> int:
        """Return the last durable index. A received snapshot counts immediately, even before it is durable."""
        return self.unstable.offset - 1

    def last_term(self) -> int:
        """Return the term at last_index()."""
        return self.last_entry_id()[1]

    def last_entry_id(self) -> tuple[int, int]:
        """Return the (index, term) of the last entry."""
        entries = self.unstable.entries
        if entries:
            return entries[-1][:2]
        index = self.last_index()
        return index, self.term(index)

    def term(self, index: int) -> int:
        """Return the term at the index, which must be in [first_index() - 1, last_index()].

        Raises CompactedIndexError below that range and UnavailableIndexError above it.
        """
        unstable = self.unstable
        if index < unstable.offset and unstable.snapshot is None:
            return self.storage.term(index)  # the storage raises the same errors as this method
        term = unstable.term(index)
        if term is not None:
            return term
        if index < self.first_index() - 1:
            raise CompactedIndexError(index)
        if index > self.last_index():
            raise UnavailableIndexError(index)
        return self.storage.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the log is known to have an entry with this index and term."""
        try:
            return self.term(index) == term
        except CompactedIndexError, UnavailableIndexError:
            return False

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Return whether a log that ends at (index, term) is at least as up-to-date as this log (paper 5.4.1)."""
        own_index, own_term = self.last_entry_id()
        return (term, index) >= (own_term, own_index)

    # -- appending -----------------------------------------------------------------------------------------------------

    def maybe_append(
        self, previous_index: int, previous_term: int, entries: Sequence[Entry], committed: int
    ) -> int | None:
        """Accept the leader's entries and commit index (paper, figure 2: AppendEntries, steps 2 to 5).

        Returns the last index at which the log is known to match the leader's. If the log does not match at the
        previous entry, returns None and changes nothing. Later entries are kept unless there is a conflict, because a
        delayed message must not truncate the log. Raises InternalError for a conflict at or below the commit index.
        """
        if not self.matches(previous_index, previous_term):
            return None
        conflict = self.find_conflict(entries)
        if conflict:
            if conflict <= self.committed:
                raise InternalError(
                    f"the leader's entry {conflict} conflicts with a committed one (committed: {self.committed}):"
                    f" {DIVERGED_LOGS_ADVICE}"
                )
            self.append(entries[conflict - previous_index - 1 :])
        last_new = previous_index + len(entries)
        self.commit_to(min(committed, last_new))
        return last_new

    def append(self, entries: Sequence[Entry]) -> None:
        """Append the entries, replacing any existing entries at or after the first new index.

        Raises InternalError if an entry is at or below the commit index, or if there would be a gap.
        """
        if entries:
            if entries[0].index <= self.committed:
                raise InternalError(
                    f"appending entry {entries[0].index} would overwrite committed entries up to {self.committed}"
                )
            self.unstable.truncate_and_append(entries)

    def find_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the index of the first given entry that is missing from the log or conflicts with it, or 0 if none."""
        last_index = self.last_index()
        for entry in entries:
            if entry.index > last_index or not self.matches(entry.index, entry.term):  # usually, it is a new entry
                return entry.index
        return 0

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return the (index, term) of the last entry that is at or before ``index`` and has a term of at most ``term``.

        This is the last entry that can match another log. It lets a leader and a follower skip a whole term per round
        trip (the optimization at the end of paper 5.3). If the index is outside the known range, it is returned with
        term 0. O(entries skipped).
        """
        while index > 0:
            try:
                own_term = self.term(index)
            except CompactedIndexError, UnavailableIndexError:
                return index, 0
            if own_term <= term:
                return index, own_term
            index -= 1
        return 0, 0

    def restore(self, snapshot: SnapshotMetadata) -> None:
        """Replace the whole log with a received snapshot. Raises InternalError if it is behind the commit index."""
        if snapshot.index < self.committed:
            raise InternalError(f"restoring a snapshot at {snapshot.index} would undo the commit of {self.committed}")
        self.committed = snapshot.index
        self.unstable.restore(snapshot)

    # -- committing ----------------------------------------------------------------------------------------------------

    def commit_to(self, index: int) -> None:
        """Advance the commit index to ``index``. A lower index is ignored.

        Raises InternalError if the index is past the end of the log, which means that the log has lost entries.
        """
        if index <= self.committed:
            return
        if index > self.last_index():
            raise InternalError(
                f"commit index {index} is beyond the last index {self.last_index()}: the log has lost entries that it"
                " had acknowledged, for example through a disk rollback; keep its data directory, and if the other"
                " members have a quorum, remove this peer from the cluster and rejoin it with an empty directory"
            )
        self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to the index if the entry there has the given term. Return whether the commit index advanced.

        Passing the leader's term enforces paper 5.4.2: entries from older terms are not committed by counting replicas.
        """
        if index <= self.committed or not self.matches(index, term):
            return False
        self.commit_to(index)
        return True

    # -- applying ------------------------------------------------------------------------------------------------------

    def max_appliable_index(self) -> int:
        """Return the last index that may be applied, meaning that it is both committed and durable on this node.

        Nothing may be applied until a received snapshot is durable, because later entries depend on its state.
        """
        unstable = self.unstable
        if unstable.snapshot:
            return self.applying
        return self.committed if self.committed < unstable.offset else unstable.offset - 1  # faster than min()

    def has_next_committed_entries(self) -> bool:
        """Return whether :meth:`take_committed_entries` would return any entries. O(1)."""
        return self.applying < self.committed and self.applying < self.max_appliable_index()

    def take_committed_entries(self) -> list[Entry]:
        """Return the entries that are ready to be applied and have not been returned before."""
        low, index = self.applying + 1, self.max_appliable_index()
        if index < low:
            return []
        self.applying = index
        return self.slice(low, index + 1)

    def applied_to(self, index: int) -> None:
        """Record that the entries up to the index have been applied."""
        if not self.applied <= index <= self.committed:
            raise InternalError(f"applied index {index} is outside the valid range [{self.applied}, {self.committed}]")
        self.applied = index
        # An installed snapshot may be ahead of the entries passed to the caller so far.
        self.applying = max(self.applying, index)

    # -- reading -------------------------------------------------------------------------------------------------------

    def entries(self, low: int, bytes_max: int | None = None) -> list[Entry]:
        """Return the entries from ``low`` onwards, if any, with the same size limit as :meth:`slice`."""
        last_index = self.last_index()
        return [] if low > last_index else self.slice(low, last_index + 1, bytes_max)

    def slice(self, low: int, high: int, bytes_max: int | None = None) -> list[Entry]:
        """Return the entries in [low, high), stopping before their total ``size`` exceeds ``bytes_max``.

        The first entry is returned even if it exceeds the limit.

        Raises CompactedIndexError for ``low < first_index()``, InternalError for invalid bounds.
        """
        unstable = self.unstable
        offset = unstable.offset
        if low >= offset:
            found = unstable.slice(low, high)
        elif unstable.snapshot is not None:
            raise CompactedIndexError(low)
        elif low > high:
            raise InternalError(f"entries [{low}, {high}): the lower bound is above the upper bound")
        else:
            found = self.storage.entries(low, min(high, offset), bytes_max)
            if high <= offset or len(found) < offset - low:
                return found
            found = found + unstable.slice(offset, high)
        return found if bytes_max is None else limit_size(found, bytes_max)

    def scan(self, low: int, high: int, page_bytes: int, visit: Callable[[list[Entry]], bool]) -> None:
        """Visit the entries of [low, high) in pages, each limited to ``page_bytes`` as in :meth:`slice`.

        The scan stops when ``visit`` returns False or raises an exception.
        """
        while low < high:
            page = self.slice(low, high, page_bytes)
            if not visit(page):
                return
            low += len(page)

    def changes_membership(self, low: int, high: int) -> bool:
        """Return whether the entries in [low, high) include a membership change.

        Compacted entries are skipped, because they have already been applied.
        """
        found = False

        def visit(entries: list[Entry]) -> bool:
            nonlocal found
            found = any(entry.kind == EntryKind.MEMBERSHIP for entry in entries)
            return not found

        self.scan(max(low, self.first_index()), high + 1, SCAN_PAGE_BYTES, visit)
        return found

    def snapshot(self) -> SnapshotMetadata:
        """Return the latest snapshot, whether or not it is durable."""
        return self.storage.snapshot() if self.unstable.snapshot is None else self.unstable.snapshot


def check_slice(term: int, previous_index: int, previous_term: int, entries: Sequence[Entry]) -> None:
    """Raise ValueError unless a leader in ``term`` could have sent these entries. Call this before modifying the log.

    In a valid log, indexes are consecutive, and terms never decrease or exceed the leader's term.
    """
    index, last_term = previous_index, previous_term
    for entry in entries:
        if entry.index != index + 1:
            raise ValueError(f"entry {entry.index} follows entry {index}: indexes must be consecutive")
        if entry.term < last_term:
            raise ValueError(
                f"entry {entry.index} of term {entry.term} follows term {last_term}: the terms must not decrease"
            )
        index, last_term = entry.index, entry.term
    if last_term > term:
        raise ValueError(f"entry {index} has term {last_term}, but its leader is only in term {term}")
