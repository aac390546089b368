"""Edge cases of rebuilding the startup state from ``meta``, the log and the newest snapshot S, whose index is s."""

import dataclasses
from pathlib import Path

import pytest

from replikv.errors import CorruptionError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.storage.assembly import assemble, encode_owner, find_owner
from replikv.storage.base import Identity
from replikv.storage.records import Marker
from replikv.storage.replay import Replay

DIRECTORY = Path("/data/a")
IDENTITY = Identity("cluster", "a", "incarnation", "10.0.0.1:7001", "0.0.0.0:7001")
MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001"})


def at(index: int, term: int = 1) -> SnapshotMetadata:
    return SnapshotMetadata(index, term, MEMBERSHIP)


def log(*entries: tuple[int, int], marker: int = 0, hard_state: HardState | None = None) -> Replay:
    """A log of entries with these indexes and terms."""
    replay = Replay()
    replay.add(encode_owner(IDENTITY))
    replay.add(Marker(*at(marker)))
    replay.add(hard_state or HardState(1, "b", 0))
    for index, term in entries:
        replay.add(Entry(index, term, b"data"))
    return replay


def test_a_log_follows_its_snapshot_without_a_gap() -> None:
    """The log may begin before s, at s, or at s + 1. If it begins at s + 2, an entry is missing."""
    for first in (2, 3, 4):
        found = assemble(DIRECTORY, log(*((index, 1) for index in range(first, 7))), at(3))
        assert ([4, 5, 6], True) == ([entry.index for entry in found.following], found.log_matches)
    with pytest.raises(CorruptionError, match="its first entry is 5, but the newest snapshot is at 3"):
        assemble(DIRECTORY, log((5, 1), (6, 1)), at(3))


@pytest.mark.parametrize(
    ("entries", "agrees"),
    [
        ([(2, 1), (3, 2), (4, 2)], True),
        ([(2, 1), (3, 1), (4, 1)], False),
        ([(2, 1), (3, 3), (4, 3)], False),
        ([(1, 1), (2, 1)], False),
        ([(4, 2)], True),
        ([(4, 3)], True),
        ([(4, 1)], False),
    ],
)
def test_a_log_that_the_snapshot_contradicts_is_discarded(entries: list[tuple[int, int]], agrees: bool) -> None:
    """The log is dropped if its entry s has another term or is missing, or if its entry s + 1 has an older term
    than S.
    """
    found = assemble(DIRECTORY, log(*entries), at(3, 2))
    assert agrees == found.log_matches
    assert [index for index, _ in entries if agrees and index > 3] == [entry.index for entry in found.following]


@pytest.mark.parametrize("newest", [None, 4])
def test_a_missing_snapshot_that_the_log_refers_to_is_damage(newest: int | None) -> None:
    """An older snapshot is enough only if the log has every entry since."""
    assert 4 == assemble(DIRECTORY, log((5, 1), (6, 1), marker=5), at(4)).snapshot.index
    for replay in (log((6, 1), marker=5), log((4, 1), marker=5), log((5, 2), marker=5)):
        with pytest.raises(CorruptionError, match="requires a snapshot at index 5"):
            assemble(DIRECTORY, replay, None if newest is None else at(newest))
    assert 5 == assemble(DIRECTORY, log((6, 1), marker=5), at(5)).snapshot.index


@pytest.mark.parametrize(
    ("known", "expected"),
    [
        (HardState(1, "b", 2), HardState(2, "", 3)),
        (HardState(2, "b", 2), HardState(2, "b", 3)),
        (HardState(3, "b", 9), HardState(3, "b", 9)),
    ],
)
def test_term_vote_and_commit_never_go_back(known: HardState, expected: HardState) -> None:
    """The vote is kept unless the snapshot has a later term. Entries that the snapshot covers count as committed."""
    assert expected == assemble(DIRECTORY, log((4, 2), hard_state=known), at(3, 2)).hard_state


@pytest.mark.parametrize("field", ["cluster_id", "node_id", "incarnation"])
def test_a_log_of_another_identity_is_damage(field: str) -> None:
    """The cluster id, node id and incarnation must match ``meta``. Only the addresses may differ."""
    find_owner(DIRECTORY, dataclasses.replace(IDENTITY, address="elsewhere:1", listen="x:1"), None, log(), 9)
    with pytest.raises(CorruptionError, match="another peer's log"):
        find_owner(DIRECTORY, dataclasses.replace(IDENTITY, **{field: "another"}), None, log(), 9)


def test_an_empty_log_without_meta_is_an_unfinished_first_start() -> None:
    """A log with only its header records is left over from a failed first start. If it has another frame, ``meta`` was
    lost.
    """
    assert None is find_owner(DIRECTORY, None, None, None, 0)
    assert None is find_owner(DIRECTORY, None, IDENTITY.incarnation, log(), 1)
    assert IDENTITY.incarnation == find_owner(DIRECTORY, None, None, log(), 2).incarnation
    assert None is find_owner(DIRECTORY, None, "drawn before it was cleared", log(), 2)
