"""MemoryStorage, tested with the tables of etcd-io/raft's storage_test.

The interface differs from etcd's. Snapshot data is stored elsewhere, so ``record_snapshot`` (CreateSnapshot) and
``install`` (ApplySnapshot) take only metadata. An out-of-date snapshot raises InternalError, because only a bug in the
peer can cause one.
"""

import pytest
from logs import indexes, snapshot_at, storage_of, terms

from replikv.errors import InternalError
from replikv.raft.entries import Entry, HardState
from replikv.raft.stable import CompactedIndexError, MemoryStorage, UnavailableIndexError, Write

BASE = (3, 3)
SIZED = [Entry(4, 4, b"four"), Entry(5, 5, b"fives"), Entry(6, 6, b"sixsix")]
S4, S5, S6 = (entry.size for entry in SIZED)


@pytest.mark.parametrize(("index", "term"), [(3, 3), (4, 4), (5, 5)])
def test_term_is_known_from_the_last_compacted_index_on(index: int, term: int) -> None:
    """From etcd's TestStorageTerm."""
    assert term == storage_of(terms(4, 5, at=4), base=BASE).term(index)


@pytest.mark.parametrize(("index", "error"), [(2, CompactedIndexError), (6, UnavailableIndexError)])
def test_term_raises_for_a_compacted_or_unavailable_index(index: int, error: type[Exception]) -> None:
    """Each side of the log has its own exception (TestStorageTerm)."""
    with pytest.raises(error):
        storage_of(terms(4, 5, at=4), base=BASE).term(index)


@pytest.mark.parametrize(
    ("low", "high", "bytes_max", "found"),
    [
        (4, 5, None, [4]),
        (4, 6, None, [4, 5]),
        (4, 7, None, [4, 5, 6]),
        (4, 7, 0, [4]),
        (4, 7, S4 + S5, [4, 5]),
        (4, 7, S4 + S5 + S6 // 2, [4, 5]),
        (4, 7, S4 + S5 + S6 - 1, [4, 5]),
        (4, 7, S4 + S5 + S6, [4, 5, 6]),
    ],
)
def test_entries_returns_at_least_one_entry_and_then_as_many_as_fit(
    low: int, high: int, bytes_max: int | None, found: list[int]
) -> None:
    """From etcd's TestStorageEntries."""
    assert found == indexes(storage_of(SIZED, base=BASE).entries(low, high, bytes_max))


@pytest.mark.parametrize(
    ("low", "high", "error"), [(2, 6, CompactedIndexError), (3, 4, CompactedIndexError), (4, 8, UnavailableIndexError)]
)
def test_entries_raises_for_a_compacted_or_unavailable_range(low: int, high: int, error: type[Exception]) -> None:
    """From etcd's TestStorageEntries."""
    with pytest.raises(error):
        storage_of(SIZED, base=BASE).entries(low, high)


def test_append_advances_the_last_index() -> None:
    """From etcd's TestStorageLastIndex."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)
    assert 5 == storage.last_index()

    storage.append(terms(5, at=6))

    assert 6 == storage.last_index()


def test_compact_advances_the_first_index() -> None:
    """From etcd's TestStorageFirstIndex."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)
    assert 4 == storage.first_index()

    storage.compact(4)

    assert 5 == storage.first_index()


@pytest.mark.parametrize(("index", "left"), [(4, terms(5, at=5)), (5, [])])
def test_compact_discards_entries_but_keeps_the_term_of_the_last_one(index: int, left: list[Entry]) -> None:
    """The consistency check for the next entry needs that term (paper 7; TestStorageCompact)."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)

    storage.compact(index)

    assert left == storage.entries(storage.first_index(), storage.last_index() + 1)
    assert (index + 1, index) == (storage.first_index(), storage.term(index))
    assert sum(entry.size for entry in left) == storage.log_bytes


@pytest.mark.parametrize(
    ("index", "error"), [(2, CompactedIndexError), (3, CompactedIndexError), (6, UnavailableIndexError)]
)
def test_compact_raises_for_a_compacted_or_unavailable_index(index: int, error: type[Exception]) -> None:
    """The log is left unchanged (TestStorageCompact)."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)

    with pytest.raises(error):
        storage.compact(index)

    assert (4, 5) == (storage.first_index(), storage.last_index())


@pytest.mark.parametrize(("index", "term"), [(4, 4), (5, 5)])
def test_record_snapshot_stores_the_metadata_and_keeps_the_entries(index: int, term: int) -> None:
    """The entries remain until they are compacted (TestStorageCreateSnapshot)."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)
    snapshot = snapshot_at(index, term, "1", "2", "3")

    storage.record_snapshot(snapshot)

    assert snapshot == storage.snapshot()
    assert snapshot.membership == storage.initial_state()[1]
    assert (4, 5) == (storage.first_index(), storage.last_index())


def test_record_snapshot_refuses_an_older_snapshot_or_a_mismatched_term() -> None:
    """From etcd's TestStorageCreateSnapshot."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)
    storage.record_snapshot(snapshot_at(5, 5))

    with pytest.raises(InternalError, match="older"):
        storage.record_snapshot(snapshot_at(4, 4))
    with pytest.raises(InternalError, match="term"):
        storage.record_snapshot(snapshot_at(5, 4))

    assert snapshot_at(5, 5) == storage.snapshot()


@pytest.mark.parametrize(
    ("appended", "log"),
    [
        (terms(1, 2, at=1), terms(4, 5, at=4)),
        (terms(3, 4, 5, at=3), terms(4, 5, at=4)),
        (terms(3, 6, 6, at=3), terms(6, 6, at=4)),
        (terms(3, 4, 5, 5, at=3), terms(4, 5, 5, at=4)),
        (terms(3, 3, 5, at=2), terms(5, at=4)),
        (terms(5, at=4), terms(5, at=4)),
        (terms(5, at=6), terms(4, 5, 5, at=4)),
    ],
)
def test_append_skips_compacted_entries_and_replaces_conflicting_ones(appended: list[Entry], log: list[Entry]) -> None:
    """From etcd's TestStorageAppend."""
    storage = storage_of(terms(4, 5, at=4), base=BASE)

    storage.append(appended)

    assert log == storage.entries(4, storage.last_index() + 1)
    assert sum(entry.size for entry in log) == storage.log_bytes


def test_append_raises_if_it_would_leave_a_gap() -> None:
    """From etcd's TestStorageAppend."""
    with pytest.raises(InternalError, match="gap"):
        storage_of(terms(4, 5, at=4), base=BASE).append(terms(5, at=7))


def test_install_replaces_the_log_and_refuses_an_older_snapshot() -> None:
    """A received snapshot supersedes the log (paper 7; TestStorageApplySnapshot)."""
    storage = storage_of(terms(1, 1))

    storage.install(snapshot_at(4, 4, "1"))

    assert (5, 4, 4) == (storage.first_index(), storage.last_index(), storage.term(4))
    assert 0 == storage.log_bytes
    with pytest.raises(InternalError, match="older"):
        storage.install(snapshot_at(3, 3, "1"))
    assert snapshot_at(4, 4, "1") == storage.snapshot()


def test_a_snapshot_at_index_0_sets_only_the_initial_membership() -> None:
    """From etcd's TestStorageApplySnapshot."""
    storage = MemoryStorage()

    storage.install(snapshot_at(0, 0, "1", "2"))

    assert frozenset({"1", "2"}) == storage.initial_state()[1].voters
    assert (1, 0) == (storage.first_index(), storage.last_index())


def test_apply_installs_the_snapshot_before_appending_the_entries() -> None:
    """The hard state in the same write is stored as well."""
    storage = storage_of(terms(1, 1, 1))

    storage.apply(Write(HardState(7, "2", 5), tuple(terms(7, at=6)), snapshot_at(5, 6)))

    assert terms(7, at=6) == storage.entries(6, 7)
    assert (6, HardState(7, "2", 5)) == (storage.first_index(), storage.hard_state)
