"""Rebuilds a peer's startup state from the ``meta`` file, the log and the newest snapshot.

Let the newest snapshot S have index s and term t (thesis, section 5.1). There are three cases:

- The log contains entry s with term t. The entries after s are kept.
- The log ends before s, or entry s has a different term. S was received from the leader, and the peer crashed before
  recording it in the log. All entries are dropped, and the log continues after s.
- The log starts after s + 1. Entries are missing, so the directory is damaged.

A lost file is harmless if the remaining files hold the same information: the log also contains the identity, and may
reach back to an older snapshot.

This module does no I/O.
"""

import dataclasses
import json
from pathlib import Path
from typing import NamedTuple

from replikv.errors import CorruptionError
from replikv.raft.entries import NO_NODE, Entry, EntryKind, HardState, SnapshotMetadata
from replikv.raft.membership import MembershipChange
from replikv.storage.base import REPAIR_ADVICE, Identity
from replikv.storage.meta import META_NAME
from replikv.storage.replay import Replay

__all__ = ["RecoveredState", "assemble", "encode_owner", "find_owner"]


class RecoveredState(NamedTuple):
    """The state that a peer recovers from disk at startup."""

    snapshot: SnapshotMetadata
    following: list[Entry]
    """The entries after the snapshot."""
    log_matches: bool
    """Whether the log is consistent with the newest snapshot. If not, the snapshot must be recorded in the log before
    anything else is written."""
    hard_state: HardState


def encode_owner(identity: Identity) -> bytes:
    """Encode the identity fields that are written into every log segment."""
    fields = {name: dataclasses.asdict(identity)[name] for name in ("cluster_id", "node_id", "incarnation")}
    return json.dumps(fields, separators=(",", ":")).encode()


def find_owner(
    directory: Path, meta: Identity | None, drawn: str | None, replay: Replay | None, frames_written: int
) -> Identity | None:
    """Return the identity of the peer that owns the directory, or None if the directory is empty.

    ``drawn`` is the id in the ``incarnation`` file, which is used when the directory is next initialized. If the
    ``meta`` file was lost, the identity is recovered from the log. Raises CorruptionError.
    """
    if meta is not None:
        if replay is None:
            raise _corruption_error(directory / "wal", f"the log is missing, but {META_NAME} exists")
        if replay.identity != encode_owner(meta):
            raise _corruption_error(directory / "wal", "it contains another peer's log")
        return meta
    if replay is None or replay.identity is None or replay.marker is None:
        return None
    owner = json.loads(replay.identity)
    cleared = drawn not in (None, owner["incarnation"])
    initialized = frames_written > 1 or (drawn is None and replay.marker.index > 0)
    if cleared or not initialized:
        return None
    record = replay.marker.membership.members.get(owner["node_id"])
    address = "" if record is None else record.address
    for entry in replay.entries:
        if entry.kind == EntryKind.MEMBERSHIP and entry.index > replay.marker.index:
            for change in MembershipChange.decode(entry.data).changes:
                if change.node_id == owner["node_id"]:
                    address = change.address or address
    return Identity(**owner, address=address, listen=address)


def assemble(directory: Path, replay: Replay, newest: SnapshotMetadata | None) -> RecoveredState:
    """Combine the log and the newest snapshot. Raises CorruptionError."""
    marker, snapshot = replay.marker, newest
    assert marker is not None
    if snapshot is None or snapshot.index < marker.index:
        snapshot = snapshot or replay.initial_snapshot
        if snapshot is None or not _leads_to(replay, snapshot, marker):
            raise _corruption_error(
                directory / "snapshots",
                f"the log requires a snapshot at index {marker.index} or later, but there is none",
            )
    index, term = snapshot.index, snapshot.term
    first_index = replay.last_index - len(replay.entries) + 1
    if first_index > index + 1:
        raise _corruption_error(
            directory / "wal", f"its first entry is {first_index}, but the newest snapshot is at {index}"
        )
    following = replay.entries[index + 1 - first_index :]
    if first_index == index + 1:
        # The entry at the snapshot's index was deleted, so its term cannot be compared. However, the snapshot is
        # committed, so the next entry is consistent with it if and only if that entry's term is at least the
        # snapshot's term (Leader Completeness, paper 5.4).
        log_matches = not following or following[0].term >= term
    else:
        log_matches = replay.last_index >= index and replay.entries[index - first_index].term == term
    hard_state = replay.hard_state
    if term > hard_state.term:
        # This peer cannot have voted in the snapshot's term, because it first learned of that term from the snapshot.
        hard_state = HardState(term, NO_NODE, hard_state.commit)
    hard_state = hard_state._replace(commit=max(hard_state.commit, index, marker.index))
    return RecoveredState(snapshot, following if log_matches else [], log_matches, hard_state)


def _leads_to(replay: Replay, older: SnapshotMetadata, lost: SnapshotMetadata) -> bool:
    """Return whether the log contains every entry between the older snapshot and the lost snapshot.

    If the last of these entries matches, so do all earlier ones (Log Matching, paper 5.3).
    """
    first_index = replay.last_index - len(replay.entries) + 1
    if older.index == lost.index:
        return True
    whole = first_index <= older.index + 1 and lost.index <= replay.last_index
    return whole and replay.entries[lost.index - first_index].term == lost.term


def _corruption_error(path: Path, problem: str) -> CorruptionError:
    advice = f"If files were moved, put them back. {REPAIR_ADVICE}"
    return CorruptionError(f"{path} is damaged: {problem}. {advice}", str(path), 0)
