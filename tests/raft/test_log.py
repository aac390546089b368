"""RaftLog, which combines stable storage with the unstable tail. Most tables come from etcd-io/raft's log_test."""

import pytest
from logs import all_entries, indexes, log_of, snapshot_at, span, storage_of, terms

from replikv.errors import InternalError
from replikv.raft.entries import Entry
from replikv.raft.log import RaftLog
from replikv.raft.stable import CompactedIndexError, UnavailableIndexError

# -- where two logs part -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entries", "conflict"),
    [
        ([], 0),
        (terms(1, 2, 3), 0),
        (terms(2, 3, at=2), 0),
        (terms(3, at=3), 0),
        (terms(1, 2, 3, 4, 4), 4),
        (terms(2, 3, 4, 5, at=2), 4),
        (terms(3, 4, 4, at=3), 4),
        (terms(4, 4, at=4), 4),
        (terms(4, 4, at=1), 1),
        (terms(1, 4, 4, at=2), 2),
        (terms(1, 2, 4, 4, at=3), 3),
    ],
)
def test_find_conflict_returns_the_first_conflicting_or_new_index(entries: list[Entry], conflict: int) -> None:
    """Entries conflict if they have the same index but different terms (paper 5.3). The result is 0 if the log already
    has every entry (TestFindConflict).
    """
    assert conflict == log_of(unstable=terms(1, 2, 3)).find_conflict(entries)


LOG_A = log_of(terms(2, 2, 5), terms(5, 5, at=4))
LOG_B = log_of(terms(3, 3, 4, at=11), terms(4, 4, at=14), base=(10, 3))


@pytest.mark.parametrize(
    ("log", "index", "term", "found"),
    [
        (LOG_A, 100, 2, (100, 0)),
        (LOG_A, 5, 6, (5, 5)),
        (LOG_A, 5, 5, (5, 5)),
        (LOG_A, 5, 4, (2, 2)),
        (LOG_A, 5, 2, (2, 2)),
        (LOG_A, 5, 1, (0, 0)),
        (LOG_A, 1, 2, (1, 2)),
        (LOG_A, 1, 1, (0, 0)),
        (LOG_A, 0, 0, (0, 0)),
        (LOG_B, 30, 3, (30, 0)),
        (LOG_B, 14, 9, (14, 4)),
        (LOG_B, 14, 4, (14, 4)),
        (LOG_B, 14, 3, (12, 3)),
        (LOG_B, 14, 2, (9, 0)),
        (LOG_B, 11, 5, (11, 3)),
        (LOG_B, 10, 5, (10, 3)),
        (LOG_B, 10, 3, (10, 3)),
        (LOG_B, 10, 2, (9, 0)),
        (LOG_B, 9, 2, (9, 0)),
        (LOG_B, 4, 2, (4, 0)),
        (LOG_B, 0, 0, (0, 0)),
    ],
)
def test_find_conflict_by_term_skips_entries_with_higher_terms(
    log: RaftLog, index: int, term: int, found: tuple[int, int]
) -> None:
    """Optimization: the result is the last entry at or below both the index and the term, so whole terms are skipped
    (paper 5.3; TestFindConflictByTerm). An index outside the log is returned as is, with term 0.
    """
    assert found == log.find_conflict_by_term(index, term)


@pytest.mark.parametrize("index", [2, 3, 4])
@pytest.mark.parametrize(("term", "up_to_date"), [(4, {2, 3, 4}), (2, set()), (3, {3, 4})])
def test_is_up_to_date_compares_the_last_term_and_then_the_length(index: int, term: int, up_to_date: set[int]) -> None:
    """Safety: the log with the later last term is more up-to-date, or the longer one if the terms are equal (paper
    5.4.1; TestIsUpToDate).
    """
    assert (index in up_to_date) == log_of(unstable=terms(1, 2, 3)).is_up_to_date(index, term)


# -- appending ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entries", "log", "offset"),
    [
        ([], terms(1, 2), 3),
        (terms(2, at=3), terms(1, 2, 2), 3),
        (terms(2, at=1), terms(2), 1),
        (terms(3, 3, at=2), terms(1, 3, 3), 2),
    ],
)
def test_append_replaces_existing_entries_from_its_first_index_on(
    entries: list[Entry], log: list[Entry], offset: int
) -> None:
    """This includes entries that are already durable (TestAppend)."""
    raft_log = log_of(terms(1, 2))

    raft_log.append(entries)

    assert log == all_entries(raft_log)
    assert offset == raft_log.unstable.offset


def test_append_refuses_to_overwrite_a_committed_entry() -> None:
    """Safety: a committed entry is never replaced (paper 5.4; TestAppend)."""
    log = log_of(terms(1, 2))
    log.commit_to(2)

    with pytest.raises(InternalError, match="committed"):
        log.append(terms(3, at=2))


@pytest.mark.parametrize(
    ("previous", "entries", "committed", "last_new", "expected_committed", "log"),
    [
        pytest.param((3, 2), terms(4, at=4), 3, None, 1, terms(1, 2, 3), id="previous term differs"),
        pytest.param((4, 3), terms(4, at=5), 3, None, 1, terms(1, 2, 3), id="previous beyond the end"),
        pytest.param((3, 3), [], 3, 3, 3, terms(1, 2, 3), id="nothing new, all committed"),
        pytest.param((3, 3), [], 4, 3, 3, terms(1, 2, 3), id="committed not beyond the last new"),
        pytest.param((3, 3), [], 2, 3, 2, terms(1, 2, 3), id="committed below the last new"),
        pytest.param((3, 3), [], 0, 3, 1, terms(1, 2, 3), id="committed never falls"),
        pytest.param((0, 0), [], 3, 0, 1, terms(1, 2, 3), id="origin"),
        pytest.param((3, 3), terms(4, at=4), 3, 4, 3, terms(1, 2, 3, 4), id="one more"),
        pytest.param((3, 3), terms(4, at=4), 4, 4, 4, terms(1, 2, 3, 4), id="one more, committed"),
        pytest.param((3, 3), terms(4, at=4), 5, 4, 4, terms(1, 2, 3, 4), id="one more, more is committed"),
        pytest.param((3, 3), terms(4, 4, at=4), 4, 5, 4, terms(1, 2, 3, 4, 4), id="two more"),
        pytest.param((2, 2), terms(4, at=3), 3, 3, 3, terms(1, 2, 4), id="conflict at the last"),
        pytest.param((1, 1), terms(4, at=2), 2, 2, 2, terms(1, 4), id="conflict in the middle"),
        pytest.param((1, 1), terms(4, 4, at=2), 2, 3, 2, terms(1, 4, 4), id="conflict, then more"),
        pytest.param((0, 0), terms(1, 2), 1, 2, 1, terms(1, 2, 3), id="a late one never shortens (akka-raft#66)"),
    ],
)
def test_maybe_append_accepts_entries_only_if_the_previous_entry_matches(
    previous: tuple[int, int],
    entries: list[Entry],
    committed: int,
    last_new: int | None,
    expected_committed: int,
    log: list[Entry],
) -> None:
    """Safety: a follower checks the previous entry, truncates only on a conflict, and commits no further than the last
    new entry (paper 5.3, figure 2; TestLogMaybeAppend).

    The log starts with the terms [1, 2, 3] and a commit index of 1.
    """
    raft_log = log_of(unstable=terms(1, 2, 3))
    raft_log.commit_to(1)

    assert last_new == raft_log.maybe_append(*previous, entries, committed)

    assert expected_committed == raft_log.committed
    assert log == all_entries(raft_log)


def test_maybe_append_raises_on_a_conflict_with_a_committed_entry() -> None:
    """Safety: every leader has all committed entries (paper 5.4), so such a conflict indicates a bug. The node stops
    rather than lose the entry (TestLogMaybeAppend).
    """
    log = log_of(unstable=terms(1, 2, 3))
    log.commit_to(1)

    with pytest.raises(InternalError, match="conflicts"):
        log.maybe_append(0, 0, terms(4), 1)

    assert terms(1, 2, 3) == all_entries(log)


# -- compaction and snapshots ------------------------------------------------------------------------------------------


def test_compaction_leaves_later_terms_and_unstable_entries_intact() -> None:
    """From etcd's TestCompactionSideEffects."""
    storage = storage_of([Entry(index, index) for index in range(1, 751)])
    log = RaftLog(storage)
    for index in range(751, 1001):
        log.append([Entry(index, index)])
    assert log.maybe_commit(1000, 1000)
    log.applied_to(log.committed)

    storage.compact(500)

    assert 1000 == log.last_index()
    for index in range(500, 1001):
        assert index == log.term(index)
        assert log.matches(index, index)
    assert list(range(751, 1001)) == indexes(log.unstable.take_next()[0])
    log.append([Entry(1001, 1001)])
    assert [1001] == indexes(log.entries(1001))
    assert [] == log.entries(1002)


@pytest.mark.parametrize(
    ("compacted", "left", "error"),
    [
        ([1001], [], UnavailableIndexError),
        ([300, 500, 800, 900], [700, 500, 200, 100], None),
        ([300, 299], [700], CompactedIndexError),
    ],
)
def test_compaction_discards_exactly_the_entries_up_to_its_index(
    compacted: list[int], left: list[int], error: type[Exception] | None
) -> None:
    """An index beyond the log, or below an earlier compaction, is refused (TestCompaction)."""
    storage = storage_of(span(1, 1000))
    log = RaftLog(storage)
    log.commit_to(1000)
    log.applied_to(1000)

    for index, expected in zip(compacted, left, strict=False):
        storage.compact(index)
        assert expected == len(all_entries(log))

    if error is not None:
        with pytest.raises(error):
            storage.compact(compacted[-1])


def test_a_log_begins_at_the_snapshot() -> None:
    """A log that is created from a snapshot is empty, and is committed and applied up to its index (TestLogRestore)."""
    log = log_of(base=(1000, 1000))

    assert [] == all_entries(log)
    assert (1001, 1000, 1000) == (log.first_index(), log.last_index(), log.term(1000))
    assert (1000, 1000, 1000) == (log.committed, log.applying, log.applied)
    assert (1001, 1000) == (log.unstable.offset, log.stable_index())


def test_restore_replaces_the_log_and_commits_up_to_the_snapshot() -> None:
    """A received snapshot supersedes the log (paper 7), even before it is durable. One below the commit index is
    refused.
    """
    log = log_of(terms(1, 1, 1), terms(1, at=4))
    log.commit_to(2)
    snapshot = snapshot_at(9, 2)

    log.restore(snapshot)

    assert (10, (9, 2), 9) == (log.first_index(), log.last_entry_id(), log.committed)
    assert [] == all_entries(log)
    assert log.unstable.snapshot is not None
    assert snapshot is log.snapshot()
    assert ((), snapshot) == log.unstable.take_next()
    with pytest.raises(InternalError, match="undo"):
        log.restore(snapshot_at(8, 2))


def test_a_durable_snapshot_is_read_from_storage() -> None:
    """Once it is written, the snapshot leaves the unstable tail, and the entries that follow it are kept."""
    storage = storage_of(terms(1, 1))
    log = RaftLog(storage)
    snapshot = snapshot_at(9, 2)
    log.restore(snapshot)
    log.append(terms(2, at=10))

    log.unstable.take_next()
    assert not log.unstable.has_next()
    assert log.unstable.snapshot is not None

    storage.install(snapshot)
    storage.append(terms(2, at=10))
    log.unstable.stable_snapshot_to(9)
    log.unstable.stable_to(10, 2)

    assert log.unstable.snapshot is None
    assert snapshot == log.snapshot()
    assert (10, terms(2, at=10)) == (log.stable_index(), all_entries(log))


# -- applying ----------------------------------------------------------------------------------------------------------


def applying_log(applied: int, stable: int = 6) -> RaftLog:
    """Snapshot at (3, 1), L[1,1,1]@4, committed up to 5."""
    storage = storage_of(base=(3, 1))
    log = RaftLog(storage)
    log.append(terms(1, 1, 1, at=4))
    storage.append(terms(1, 1, 1, at=4)[: stable - 3])
    log.unstable.stable_to(stable, 1)
    assert log.maybe_commit(5, 1)
    log.applied_to(applied)
    return log


@pytest.mark.parametrize(
    ("applied", "applying", "stable", "found"),
    [
        (3, 3, 6, [4, 5]),
        (3, 4, 6, [5]),
        (3, 5, 6, []),
        (4, 4, 6, [5]),
        (4, 5, 6, []),
        (5, 5, 6, []),
        (3, 3, 4, [4]),
        (3, 4, 4, []),
        (3, 5, 4, []),
        (4, 4, 4, []),
        (4, 5, 4, []),
        (5, 5, 4, []),
    ],
)
def test_take_committed_entries_returns_each_durable_committed_entry_once(
    applied: int, applying: int, stable: int, found: list[int]
) -> None:
    """From etcd's TestHasNextCommittedEnts and TestNextCommittedEnts."""
    log = applying_log(applied, stable)
    log.applying = applying

    assert bool(found) == log.has_next_committed_entries()
    assert found == indexes(log.take_committed_entries())
    assert not log.has_next_committed_entries()


@pytest.mark.parametrize("in_progress", [False, True])
def test_no_entries_are_returned_for_applying_until_a_snapshot_is_durable(in_progress: bool) -> None:
    """This is the last row of TestNextCommittedEnts. The snapshot is at index 5 here, because one at 4 would be below
    the commit index.
    """
    log = applying_log(3)
    log.restore(snapshot_at(5, 1))
    if in_progress:
        log.unstable.take_next()

    assert not log.has_next_committed_entries()
    assert [] == log.take_committed_entries()


@pytest.mark.parametrize(("index", "applying"), [(4, 4), (5, 5)])
def test_applied_to_also_advances_the_applying_index(index: int, applying: int) -> None:
    """The applied index can overtake the entries returned so far, as it does when a snapshot is installed
    (TestAppliedTo).
    """
    log = applying_log(3)
    log.applying = 4

    log.applied_to(index)

    assert (index, applying) == (log.applied, log.applying)


def test_the_applied_index_cannot_decrease_or_exceed_the_commit_index() -> None:
    """Safety: only committed entries are applied, and the applied index increases monotonically (paper, figure 2)."""
    log = applying_log(4)

    with pytest.raises(InternalError, match="applied"):
        log.applied_to(3)
    with pytest.raises(InternalError, match="applied"):
        log.applied_to(6)


# -- the way to the disk, and committing -------------------------------------------------------------------------------


@pytest.mark.parametrize("stable", [2, 0])
def test_only_unstable_entries_are_passed_to_the_writer(stable: int) -> None:
    """Once they are durable, all entries are read from storage (TestNextUnstableEnts)."""
    entries = terms(1, 2)
    storage = storage_of(entries[:stable])
    log = RaftLog(storage)
    log.append(entries[stable:])

    assert (stable == 0) == log.unstable.has_next()
    assert (tuple(entries[stable:]), None) == log.unstable.take_next()

    storage.append(entries[stable:])
    log.unstable.stable_to(2, 2)
    assert 3 == log.unstable.offset
    assert entries == all_entries(log)


@pytest.mark.parametrize(("index", "committed"), [(3, 3), (1, 2)])
def test_commit_to_never_decreases_the_commit_index(index: int, committed: int) -> None:
    """Safety: the commit index increases monotonically (paper, figure 2; TestCommitTo)."""
    log = log_of(unstable=terms(1, 2, 3))
    log.commit_to(2)

    log.commit_to(index)

    assert committed == log.committed


def test_commit_to_raises_for_an_index_beyond_the_log() -> None:
    """Safety: such an index means that the node has lost entries, so it stops (TestCommitTo)."""
    log = log_of(unstable=terms(1, 2, 3))

    with pytest.raises(InternalError, match="beyond"):
        log.commit_to(4)


@pytest.mark.parametrize(
    ("index", "term", "committed"), [(2, 2, 2), (3, 3, 3), (2, 3, 1), (1, 1, 1), (4, 3, 1), (0, 0, 1)]
)
def test_maybe_commit_advances_only_to_an_entry_of_the_given_term(index: int, term: int, committed: int) -> None:
    """Safety: entries from older terms are not committed by counting replicas (paper 5.4.2; logcabin#44)."""
    log = log_of(unstable=terms(1, 2, 3))
    log.commit_to(1)

    assert (committed > 1) == log.maybe_commit(index, term)

    assert committed == log.committed


@pytest.mark.parametrize(("index", "term", "offset"), [(1, 1, 2), (2, 2, 3), (2, 1, 1), (3, 1, 1)])
def test_stable_to_ignores_an_index_and_term_that_are_not_in_the_log(index: int, term: int, offset: int) -> None:
    """Safety: writing an entry does not make a different entry at the same index durable (TestStableTo)."""
    log = log_of(unstable=terms(1, 2))

    log.unstable.stable_to(index, term)

    assert (offset, offset - 1) == (log.unstable.offset, log.stable_index())


@pytest.mark.parametrize("new", [[], terms(2, at=6)], ids=["no entries", "one entry"])
@pytest.mark.parametrize(("index", "term"), [(6, 2), (5, 2), (4, 2), (6, 3), (5, 3), (4, 3)])
def test_stable_to_ignores_indexes_covered_by_the_snapshot(index: int, term: int, new: list[Entry]) -> None:
    """From etcd's TestStableToWithSnap."""
    log = log_of(unstable=new, base=(5, 2))

    log.unstable.stable_to(index, term)

    assert (7 if new and (index, term) == (6, 2) else 6) == log.unstable.offset
