"""The replicated log as the core reads it: stable storage, the entries that are not durable yet, and the positions."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from replikv.errors import InternalError
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.histories import DIVERGED_LOGS_ADVICE
from replikv.raft.stable import CompactedIndexError, StableStorage, UnavailableIndexError, limit_size
from replikv.raft.unstable import Unstable

__all__ = ["RaftLog", "check_slice"]


SCAN_PAGE_BYTES = 1 << 20
"""How much of the log a scan reads at once; etcd: 1 MiB as well."""


class RaftLog:
    """The log in its two parts, and three positions in it: committed, handed out for applying, applied.

    Invariant: applied <= applying <= committed <= last_index().
    """

    def __init__(self, storage: StableStorage) -> None:
        # All durable entries since the last compaction; read-only here.
        self.storage = storage
        # The entries that are not durable yet: those from unstable.offset on. Earlier ones are in storage.
        self.unstable = Unstable(storage.last_index() + 1)
        base = storage.first_index() - 1
        # The highest index known to be on a majority of disks. Never decreases.
        self.committed = base
        # The highest index that was handed out for applying.
        self.applying = base
        # The highest index that is applied. No entry up to it is handed out again.
        self.applied = base

    def __repr__(self) -> str:
        return (
            f"<RaftLog [{self.first_index()}, {self.last_index()}] committed={self.committed} applying={self.applying}"
            f" applied={self.applied} stable={self.stable_index()}>"
        )

    # -- positions -----------------------------------------------------------------------------------------------------

    def first_index(self) -> int:
        """The first index that is not compacted."""
        snapshot = self.unstable.snapshot
        return self.storage.first_index() if snapshot is None else snapshot.index + 1

    def last_index(self) -> int:
        """The last index, durable or not; first_index() - 1 when there are no entries."""
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    def stable_index(self) -> int:
        """The last durable index. A received snapshot counts at once, durable or not."""
        return self.unstable.offset - 1

    def last_term(self) -> int:
        """The term at last_index()."""
        return self.last_entry_id()[1]

    def last_entry_id(self) -> tuple[int, int]:
        """(index, term) of the end of the log."""
        entries = self.unstable.entries
        if entries:
            return entries[-1][:2]
        index = self.last_index()
        return index, self.term(index)

    def term(self, index: int) -> int:
        """The term at the index, known for [first_index() - 1, last_index()].

        Raises CompactedIndexError below that range and UnavailableIndexError above it.
        """
        unstable = self.unstable
        if index < unstable.offset and unstable.snapshot is None:
            return self.storage.term(index)  # it raises the same errors
        term = unstable.term(index)
        if term is not None:
            return term
        if index < self.first_index() - 1:
            raise CompactedIndexError(index)
        if index > self.last_index():
            raise UnavailableIndexError(index)
        return self.storage.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Whether the log is known to have an entry of this term at the index."""
        try:
            return self.term(index) == term
        except (CompactedIndexError, UnavailableIndexError):
            return False

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a log that ends in (index, term) is at least as up-to-date as this one (paper 5.4.1)."""
        own_index, own_term = self.last_entry_id()
        return (term, index) >= (own_term, own_index)

    # -- appending -----------------------------------------------------------------------------------------------------

    def maybe_append(
        self, previous_index: int, previous_term: int, entries: Sequence[Entry], committed: int
    ) -> int | None:
        """Take over a leader's entries and commit index (paper, figure 2: AppendEntries, steps 2 to 5).

        Returns the last index at which the log is known to match the leader's. If the log does not match at the
        previous entry, returns None and changes nothing. Later entries of the log stay unless an entry conflicts,
        because a late message must not shorten the log. Raises InternalError for a conflict at or below the commit
        index.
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
        """Replace all entries from the first one's index on.

        Raises InternalError if an entry is at or below the commit index, or if there would be a gap.
        """
        if entries:
            if entries[0].index <= self.committed:
                raise InternalError(f"appending entry {entries[0].index} would overwrite committed {self.committed}")
            self.unstable.truncate_and_append(entries)

    def find_conflict(self, entries: Sequence[Entry]) -> int:
        """The first of these indexes at which the log has another entry or none; 0 if it has all these entries."""
        for entry in entries:
            if not self.matches(entry.index, entry.term):
                return entry.index
        return 0

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """The last (index, term) of this log that is at or below both: the last place where two logs may match.

        So a leader and a follower skip a whole term per round trip (paper 5.3, the optimisation at its end). Outside of
        the known range, returns the index with term 0. O(entries skipped).
        """
        while index > 0:
            try:
                own_term = self.term(index)
            except (CompactedIndexError, UnavailableIndexError):
                return index, 0
            if own_term <= term:
                return index, own_term
            index -= 1
        return 0, 0

    def restore(self, snapshot: SnapshotMetadata) -> None:
        """A received snapshot replaces the whole log. Raises InternalError if it is older than the commit index."""
        if snapshot.index < self.committed:
            raise InternalError(f"restoring a snapshot at {snapshot.index} would undo the commit of {self.committed}")
        self.committed = snapshot.index
        self.unstable.restore(snapshot)

    # -- committing ----------------------------------------------------------------------------------------------------

    def commit_to(self, index: int) -> None:
        """Raise the commit index; a lower one changes nothing.

        Raises InternalError beyond the end of the log: then the log has lost entries.
        """
        if index <= self.committed:
            return
        if index > self.last_index():
            raise InternalError(
                f"commit index {index} is beyond the last index {self.last_index()}: the log has lost what it had"
                " acknowledged, as after the restore of an older disk; remove this peer from the cluster and let it"
                " join again with an empty directory"
            )
        self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to the index if the entry there is of this term. Returns whether the commit index has grown.

        With the leader's term this is the rule of paper 5.4.2: a majority does not commit entries of older terms.
        """
        if index <= self.committed or not self.matches(index, term):
            return False
        self.commit_to(index)
        return True

    # -- applying ------------------------------------------------------------------------------------------------------

    def max_appliable_index(self) -> int:
        """The last index that may be applied: committed, and durable on this node.

        While a received snapshot is not durable, no entry may be: the later ones need the state of the snapshot.
        """
        return self.applying if self.unstable.snapshot else min(self.committed, self.unstable.offset - 1)

    def has_next_committed_entries(self) -> bool:
        """Whether :meth:`take_committed_entries` has any. O(1)."""
        return self.applying < self.max_appliable_index()

    def take_committed_entries(self) -> list[Entry]:
        """Hand out the entries that may be applied and were not handed out yet."""
        low, index = self.applying + 1, self.max_appliable_index()
        if index < low:
            return []
        self.applying = index
        return self.slice(low, index + 1)

    def applied_to(self, index: int) -> None:
        """The entries up to the index are applied."""
        if not self.applied <= index <= self.committed:
            raise InternalError(f"applied {index} is not within applied {self.applied} to committed {self.committed}")
        self.applied = index
        # An installed snapshot may be ahead of the entries that were handed out.
        self.applying = max(self.applying, index)

    # -- reading -------------------------------------------------------------------------------------------------------

    def entries(self, low: int, bytes_max: int | None = None) -> list[Entry]:
        """The entries from ``low`` to the end, limited as in :meth:`slice`; none if ``low`` is beyond the end."""
        last_index = self.last_index()
        return [] if low > last_index else self.slice(low, last_index + 1, bytes_max)

    def slice(self, low: int, high: int, bytes_max: int | None = None) -> list[Entry]:
        """The entries of [low, high): at least one, then as many as fit ``bytes_max`` (their ``size`` added up).

        Raises CompactedIndexError for ``low < first_index()``, InternalError for invalid bounds.
        """
        unstable = self.unstable
        offset = unstable.offset
        if low >= offset:
            found = unstable.slice(low, high)
        elif unstable.snapshot is not None:
            raise CompactedIndexError(low)
        elif low > high:
            raise InternalError(f"entries [{low}, {high}): the first bound is above the second")
        else:
            found = self.storage.entries(low, min(high, offset), bytes_max)
            if high <= offset or len(found) < offset - low:
                return found
            found = found + unstable.slice(offset, high)
        return found if bytes_max is None else limit_size(found, bytes_max)

    def scan(self, low: int, high: int, page_bytes: int, visit: Callable[[list[Entry]], bool]) -> None:
        """Visit the entries of [low, high) in pages, each limited to ``page_bytes`` as in :meth:`slice`.

        The scan ends when ``visit`` returns False, or raises.
        """
        while low < high:
            page = self.slice(low, high, page_bytes)
            if not visit(page):
                return
            low += len(page)

    def changes_membership(self, low: int, high: int) -> bool:
        """Whether an entry of [low, high] changes the membership. Compacted entries are applied, and do not count."""
        found = False

        def visit(entries: list[Entry]) -> bool:
            nonlocal found
            found = any(entry.kind == EntryKind.MEMBERSHIP for entry in entries)
            return not found

        self.scan(max(low, self.first_index()), high + 1, SCAN_PAGE_BYTES, visit)
        return found

    def snapshot(self) -> SnapshotMetadata:
        """The newest snapshot, durable or not."""
        return self.storage.snapshot() if self.unstable.snapshot is None else self.unstable.snapshot


def check_slice(term: int, previous_index: int, previous_term: int, entries: Sequence[Entry]) -> None:
    """Check that a leader of this term can have sent these entries, before the log changes. Raises ValueError.

    In every log the indexes grow by one, and the terms never decrease and never exceed the leader's.
    """
    index, last_term = previous_index, previous_term
    for entry in entries:
        if entry.index != index + 1:
            raise ValueError(f"entry {entry.index} follows entry {index}: the indexes must grow by one")
        if entry.term < last_term:
            raise ValueError(
                f"entry {entry.index} of term {entry.term} follows term {last_term}: the terms must not decrease"
            )
        index, last_term = entry.index, entry.term
    if last_term > term:
        raise ValueError(f"entry {index} is of term {last_term}, but its leader is of term {term}")
