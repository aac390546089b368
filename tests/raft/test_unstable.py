"""Unstable, the tail of the log that is not durable yet. Most tables come from etcd-io/raft's log_unstable_test."""

import pytest
from logs import snapshot_at, terms

from replikv.errors import InternalError
from replikv.raft.entries import Entry, SnapshotMetadata
from replikv.raft.unstable import Unstable

SNAPSHOT_4 = snapshot_at(4, 1)


def tail(
    entries: list[Entry],
    offset: int,
    in_progress: int | None = None,
    snapshot: SnapshotMetadata | None = None,
    snapshot_in_progress: bool = False,
) -> Unstable:
    """An unstable tail in exactly this state."""
    unstable = Unstable(offset)
    unstable.entries = list(entries)
    unstable.offset_in_progress = offset if in_progress is None else in_progress
    unstable.snapshot = snapshot
    unstable.snapshot_in_progress = snapshot_in_progress
    return unstable


@pytest.mark.parametrize(
    ("entries", "offset", "snapshot", "index", "term"),
    [
        (terms(1, at=5), 5, None, 5, 1),
        (terms(1, at=5), 5, None, 6, None),
        (terms(1, at=5), 5, None, 4, None),
        (terms(1, at=5), 5, SNAPSHOT_4, 5, 1),
        (terms(1, at=5), 5, SNAPSHOT_4, 6, None),
        (terms(1, at=5), 5, SNAPSHOT_4, 4, 1),
        (terms(1, at=5), 5, SNAPSHOT_4, 3, None),
        ([], 5, SNAPSHOT_4, 5, None),
        ([], 5, SNAPSHOT_4, 4, 1),
        ([], 0, None, 5, None),
    ],
)
def test_term_is_known_only_for_the_entries_and_the_snapshot_index(
    entries: list[Entry], offset: int, snapshot: SnapshotMetadata | None, index: int, term: int | None
) -> None:
    """From etcd's TestMaybeTerm."""
    assert term == tail(entries, offset, snapshot=snapshot).term(index)


def test_restore_replaces_the_entries_and_any_earlier_snapshot() -> None:
    """The new snapshot has yet to be passed to the writer (TestUnstableRestore)."""
    unstable = tail(terms(1, at=5), 5, 6, SNAPSHOT_4, snapshot_in_progress=True)
    snapshot = snapshot_at(6, 2)

    unstable.restore(snapshot)

    assert (7, 7) == (unstable.offset, unstable.offset_in_progress)
    assert [] == unstable.entries
    assert snapshot is unstable.snapshot
    assert not unstable.snapshot_in_progress


@pytest.mark.parametrize(("in_progress", "found"), [(5, terms(1, 1, at=5)), (6, terms(1, at=6)), (7, [])])
def test_the_writer_receives_each_entry_once(in_progress: int, found: list[Entry]) -> None:
    """From etcd's TestUnstableNextEntries."""
    assert (tuple(found), None) == tail(terms(1, 1, at=5), 5, in_progress).take_next()


@pytest.mark.parametrize(
    ("snapshot", "in_progress", "found"),
    [(None, False, None), (SNAPSHOT_4, False, SNAPSHOT_4), (SNAPSHOT_4, True, None)],
)
def test_the_writer_receives_a_snapshot_once(
    snapshot: SnapshotMetadata | None, in_progress: bool, found: SnapshotMetadata | None
) -> None:
    """From etcd's TestUnstableNextSnapshot."""
    assert ((), found) == tail([], 5, snapshot=snapshot, snapshot_in_progress=in_progress).take_next()


@pytest.mark.parametrize(("snapshot", "snapshot_in_progress"), [(None, False), (SNAPSHOT_4, False), (SNAPSHOT_4, True)])
@pytest.mark.parametrize(
    ("entries", "in_progress", "expected"),
    [
        ([], 5, 5),
        (terms(1, at=5), 5, 6),
        (terms(1, 1, at=5), 5, 7),
        (terms(1, 1, at=5), 6, 7),
        (terms(1, 1, at=5), 7, 7),
    ],
)
def test_take_next_marks_all_entries_and_the_snapshot_as_in_progress(
    entries: list[Entry],
    in_progress: int,
    expected: int,
    snapshot: SnapshotMetadata | None,
    snapshot_in_progress: bool,
) -> None:
    """From etcd's TestUnstableAcceptInProgress."""
    unstable = tail(entries, 5, in_progress, snapshot, snapshot_in_progress)

    unstable.take_next()

    assert expected == unstable.offset_in_progress
    assert (snapshot is not None) == unstable.snapshot_in_progress
    assert ((), None) == unstable.take_next()


@pytest.mark.parametrize(
    ("entries", "offset", "in_progress", "snapshot", "index", "term", "expected"),
    [
        pytest.param([], 0, 0, None, 5, 1, (0, 0, 0), id="empty"),
        pytest.param(terms(1, at=5), 5, 6, None, 5, 1, (6, 6, 0), id="to the first entry"),
        pytest.param(terms(1, 1, at=5), 5, 6, None, 5, 1, (6, 6, 1), id="to the first entry, one more waiting"),
        pytest.param(terms(1, 1, at=5), 5, 7, None, 5, 1, (6, 7, 1), id="to the first entry, one more in progress"),
        pytest.param(terms(1, 1, at=5), 5, 5, None, 5, 1, (6, 6, 1), id="handed out again meanwhile"),
        pytest.param(terms(2, at=6), 6, 7, None, 6, 1, (6, 7, 1), id="another term"),
        pytest.param(terms(1, at=5), 5, 6, None, 4, 1, (5, 6, 1), id="stable already"),
        pytest.param(terms(1, at=5), 5, 6, SNAPSHOT_4, 5, 1, (6, 6, 0), id="with a snapshot"),
        pytest.param(terms(1, at=5), 5, 6, SNAPSHOT_4, 4, 1, (5, 6, 1), id="the snapshot's own index"),
        pytest.param(terms(1, at=5), 5, 6, None, 6, 1, (5, 6, 1), id="beyond the end"),
    ],
)
def test_stable_to_drops_durable_entries_unless_they_were_overwritten(
    entries: list[Entry],
    offset: int,
    in_progress: int,
    snapshot: SnapshotMetadata | None,
    index: int,
    term: int,
    expected: tuple[int, int, int],
) -> None:
    """Safety: writing an entry that has since been replaced does not make its replacement durable
    (TestUnstableStableTo).
    """
    unstable = tail(entries, offset, in_progress, snapshot)

    unstable.stable_to(index, term)

    assert expected == (unstable.offset, unstable.offset_in_progress, len(unstable.entries))


@pytest.mark.parametrize(("index", "left"), [(4, None), (3, SNAPSHOT_4), (5, SNAPSHOT_4)])
def test_stable_snapshot_to_drops_the_snapshot_only_if_the_index_matches(
    index: int, left: SnapshotMetadata | None
) -> None:
    """Safety: writing a snapshot that has since been replaced does not make its replacement durable."""
    unstable = tail([], 5, snapshot=SNAPSHOT_4, snapshot_in_progress=True)

    unstable.stable_snapshot_to(index)

    assert left == unstable.snapshot
    assert (left is not None) == unstable.snapshot_in_progress


@pytest.mark.parametrize(
    ("entries", "in_progress", "new", "offset", "expected_in_progress", "expected"),
    [
        pytest.param(terms(1, at=5), 5, terms(1, 1, at=6), 5, 5, terms(1, 1, 1, at=5), id="append"),
        pytest.param(terms(1, at=5), 6, terms(1, 1, at=6), 5, 6, terms(1, 1, 1, at=5), id="append, in progress"),
        pytest.param(terms(1, at=5), 5, terms(2, 2, at=5), 5, 5, terms(2, 2, at=5), id="replace"),
        pytest.param(terms(1, at=5), 5, terms(2, 2, 2, at=4), 4, 4, terms(2, 2, 2, at=4), id="replace from before"),
        pytest.param(terms(1, at=5), 6, terms(2, 2, at=5), 5, 5, terms(2, 2, at=5), id="replace, in progress"),
        pytest.param(terms(1, 1, 1, at=5), 5, terms(2, at=6), 5, 5, terms(1, 2, at=5), id="truncate"),
        pytest.param(terms(1, 1, 1, at=5), 5, terms(2, 2, at=7), 5, 5, terms(1, 1, 2, 2, at=5), id="truncate the last"),
        pytest.param(terms(1, 1, 1, at=5), 6, terms(2, at=6), 5, 6, terms(1, 2, at=5), id="truncate, before in prog."),
        pytest.param(terms(1, 1, 1, at=5), 7, terms(2, at=6), 5, 6, terms(1, 2, at=5), id="truncate, in progress"),
    ],
)
def test_truncate_and_append_replaces_entries_from_its_first_index_on(
    entries: list[Entry],
    in_progress: int,
    new: list[Entry],
    offset: int,
    expected_in_progress: int,
    expected: list[Entry],
) -> None:
    """If the writer already has the replaced entries, it receives the new ones as well
    (TestUnstableTruncateAndAppend).
    """
    unstable = tail(entries, 5, in_progress)

    unstable.truncate_and_append(new)

    assert (offset, expected_in_progress) == (unstable.offset, unstable.offset_in_progress)
    assert expected == unstable.entries


def test_append_raises_if_it_would_leave_a_gap() -> None:
    with pytest.raises(InternalError, match="gap"):
        tail(terms(1, at=5), 5).truncate_and_append(terms(1, at=7))


@pytest.mark.parametrize(("low", "high"), [(4, 6), (5, 8), (6, 5)])
def test_slice_raises_for_bounds_outside_the_unstable_entries(low: int, high: int) -> None:
    with pytest.raises(InternalError):
        tail(terms(1, 1, at=5), 5).slice(low, high)


def test_returned_entries_are_unaffected_by_later_changes() -> None:
    """Appending, truncating and marking entries as durable do not alter the results of ``slice`` and ``take_next``."""
    unstable = tail(terms(1, 1, at=5), 5)
    sliced = unstable.slice(5, 7)
    waiting, _ = unstable.take_next()

    unstable.truncate_and_append(terms(1, at=7))
    unstable.truncate_and_append(terms(2, 2, at=6))
    unstable.stable_to(6, 2)

    assert terms(1, 1, at=5) == list(waiting) == sliced
