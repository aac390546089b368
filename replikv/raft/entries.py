"""Log entries, and the other state that must survive a crash."""

import enum
from typing import Final, NamedTuple

from replikv.raft.membership import Membership

__all__ = [
    "ENTRY_OVERHEAD_BYTES",
    "NO_NODE",
    "Entry",
    "EntryKind",
    "HardState",
    "SnapshotMetadata",
    "payload_bytes",
    "total_size",
]

NO_NODE: Final = ""
"""The placeholder node id that means "no vote" or "no leader"."""

ENTRY_OVERHEAD_BYTES: Final = 24
"""The per-entry overhead that counts towards size limits: index, term, length and kind, rounded up."""


class EntryKind(enum.IntEnum):
    """The kind of data in an entry. The values are used on disk and on the wire, so they must never change."""

    COMMANDS = 0
    """A CBOR sequence of state machine commands. Empty in a new leader's no-op entry."""
    MEMBERSHIP = 1
    """A MembershipChange, which the core applies."""


class Entry(NamedTuple):
    """A log entry. Entries with the same index and term are identical in every log (Log Matching, paper 5.3)."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls on an entry
    term: int
    data: bytes = b""
    kind: int = EntryKind.COMMANDS

    @property
    def size(self) -> int:
        """The size in bytes that counts towards message, memory and log limits."""
        return ENTRY_OVERHEAD_BYTES + len(self.data)


class HardState(NamedTuple):
    """The state that must be durable before a message that depends on it is sent (paper, figure 2: persistent state).

    ``commit`` may lag behind the current commit index, because it is usually written only along with other data.
    """

    term: int = 0
    vote: str = NO_NODE
    commit: int = 0


class SnapshotMetadata(NamedTuple):
    """A snapshot's log position and the membership at that position. The snapshot data itself is kept in storage."""

    index: int  # type: ignore[assignment]  # as in Entry
    term: int
    membership: Membership


def payload_bytes(entries: tuple[Entry, ...] | list[Entry]) -> int:
    """Return the total payload size of the entries, excluding overhead. Flow control is based on this size."""
    total = 0
    for entry in entries:  # faster than a comprehension for the usual one or two entries
        total += len(entry.data)
    return total


def total_size(entries: tuple[Entry, ...] | list[Entry]) -> int:
    """Return the sum of :attr:`Entry.size` over the entries."""
    return ENTRY_OVERHEAD_BYTES * len(entries) + payload_bytes(entries)
