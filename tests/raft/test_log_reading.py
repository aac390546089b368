"""Reading terms, slices and pages from RaftLog, across stable storage and the unstable tail.

Most tables come from etcd-io/raft's log_test.
"""

import pytest
from logs import all_entries, indexes, log_of, snapshot_at, span, terms

from replikv.errors import InternalError
from replikv.raft.entries import Entry
from replikv.raft.log import check_slice
from replikv.raft.stable import CompactedIndexError, UnavailableIndexError

# -- reading -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("index", "term"), [(100, 1), (150, 50), (199, 99)])
def test_term_is_known_from_the_snapshot_index_to_the_last_index(index: int, term: int) -> None:
    """From etcd's TestTerm."""
    assert term == log_of(base=(100, 1), unstable=terms(*range(1, 100), at=101)).term(index)


@pytest.mark.parametrize(("index", "error"), [(99, CompactedIndexError), (200, UnavailableIndexError)])
def test_term_raises_for_a_compacted_or_unavailable_index(index: int, error: type[Exception]) -> None:
    """Each side of the log has its own exception (TestTerm)."""
    with pytest.raises(error):
        log_of(base=(100, 1), unstable=terms(*range(1, 100), at=101)).term(index)


@pytest.mark.parametrize(
    ("index", "expected"),
    [
        (100, CompactedIndexError),
        (101, CompactedIndexError),
        (104, CompactedIndexError),
        (105, 1),
        (106, UnavailableIndexError),
    ],
)
def test_an_unstable_snapshot_hides_the_terms_in_storage(index: int, expected: int | type[Exception]) -> None:
    """From etcd's TestTermWithUnstableSnapshot."""
    log = log_of(base=(100, 1))
    log.restore(snapshot_at(105, 1))

    if isinstance(expected, int):
        assert expected == log.term(index)
    else:
        with pytest.raises(expected):
            log.term(index)


@pytest.mark.parametrize(
    ("low", "high", "error"),
    [
        (99, 102, CompactedIndexError),
        (100, 102, CompactedIndexError),
        (101, 101, None),
        (151, 151, None),
        (200, 200, None),
        (201, 201, None),
        (201, 202, InternalError),
        (202, 202, InternalError),
    ],
)
def test_slice_distinguishes_compacted_bounds_from_bounds_beyond_the_log(
    low: int, high: int, error: type[Exception] | None
) -> None:
    """Asking for compacted entries is an expected error, whereas asking for entries that never existed is a bug
    (TestIsOutOfBounds).
    """
    log = log_of(base=(100, 1), unstable=span(101, 200))

    if error is None:
        assert [] == log.slice(low, high)
    else:
        with pytest.raises(error):
            log.slice(low, high)


SEAM_LOG = log_of(span(101, 149, data=b"same"), span(150, 199, data=b"same"), base=(100, 1))
S = all_entries(SEAM_LOG)[0].size


@pytest.mark.parametrize(
    ("low", "high", "bytes_max", "found"),
    [
        (101, 199, None, range(101, 199)),
        (101, 150, None, range(101, 150)),
        (148, 151, None, range(148, 151)),
        (149, 150, None, [149]),
        (150, 200, None, range(150, 200)),
        (101, 199, 0, [101]),
        (149, 151, 0, [149]),
        (150, 199, 0, [150]),
        (148, 151, S - 1, [148]),
        (149, 151, S - 1, [149]),
        (150, 199, S - 1, [150]),
        (148, 151, S, [148]),
        (149, 151, S, [149]),
        (150, 199, S, [150]),
        (148, 151, S + 1, [148]),
        (149, 151, S + 1, [149]),
        (150, 199, S + 1, [150]),
        (101, 199, 2 * S, [101, 102]),
        (148, 151, 2 * S, [148, 149]),
        (149, 151, 2 * S, [149, 150]),
        (150, 199, 2 * S, [150, 151]),
        (148, 151, 3 * S - 1, [148, 149]),
        (149, 152, 3 * S, [149, 150, 151]),
    ],
)
def test_slice_returns_at_least_one_entry_and_then_as_many_as_fit(
    low: int, high: int, bytes_max: int | None, found: list[int] | range
) -> None:
    """The entries up to 149 are durable, and the rest are unstable (TestSlice)."""
    assert list(found) == indexes(SEAM_LOG.slice(low, high, bytes_max))


def test_a_size_limited_slice_has_no_gap_before_the_unstable_entries() -> None:
    """If the limit is reached among the durable entries, no unstable entry is added, even one that would fit."""
    log = log_of([Entry(1, 1), Entry(2, 1, b"x" * 100)], [Entry(3, 1)])

    assert [1] == indexes(log.slice(1, 4, 3 * Entry(1, 1).size))


@pytest.mark.parametrize(
    ("low", "high", "error"),
    [
        (99, 101, CompactedIndexError),
        (100, 101, CompactedIndexError),
        (100, 100, CompactedIndexError),
        (150, 149, InternalError),
        (199, 201, InternalError),
        (201, 201, InternalError),
    ],
)
def test_slice_raises_for_compacted_inverted_or_out_of_range_bounds(
    low: int, high: int, error: type[Exception]
) -> None:
    """From etcd's TestSlice."""
    with pytest.raises(error):
        SEAM_LOG.slice(low, high)


def pages_of(low: int, high: int, page_bytes: int) -> list[list[Entry]]:
    """The pages of a whole scan."""
    pages = []

    def visit(page: list[Entry]) -> bool:
        pages.append(page)
        return True

    SEAM_LOG.scan(low, high, page_bytes, visit)
    return pages


@pytest.mark.parametrize("page_bytes", [0, 1, 10, 100, S, S + 1, 2 * S])
@pytest.mark.parametrize(("low", "high"), [(101, 200), (120, 130), (145, 155), (150, 200), (160, 160)])
def test_scan_splits_a_slice_into_pages_within_the_size_limit(low: int, high: int, page_bytes: int) -> None:
    """A page exceeds the limit only if it holds a single entry (TestScan)."""
    pages = pages_of(low, high, page_bytes)

    assert SEAM_LOG.slice(low, high) == [entry for page in pages for entry in page]
    assert all(len(page) == 1 or sum(entry.size for entry in page) <= page_bytes for page in pages)


def test_scan_fills_its_pages() -> None:
    """If a page has room for two entries, every page holds two (TestScan)."""
    assert {2} == {len(page) for page in pages_of(101, 199, 2 * S)}


def test_the_visitor_can_stop_a_scan() -> None:
    visited = []

    def visit(page: list[Entry]) -> bool:
        visited.append(page)
        return len(visited) < 3

    SEAM_LOG.scan(101, 199, 0, visit)

    assert 3 == len(visited)


def test_an_exception_in_the_visitor_stops_the_scan_and_propagates() -> None:
    """From etcd's TestScan."""
    visited = []

    def visit(page: list[Entry]) -> bool:
        visited.append(page)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        SEAM_LOG.scan(101, 199, 0, visit)

    assert 1 == len(visited)


# -- received slices ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("term", "previous", "entries", "valid"),
    [
        pytest.param(0, (0, 0), [], True, id="empty at the origin"),
        pytest.param(0, (123, 10), [], False, id="leader without a term"),
        pytest.param(9, (123, 10), [], False, id="leader below the previous term"),
        pytest.param(10, (123, 10), [], True, id="leader of the previous term"),
        pytest.param(11, (123, 10), [], True, id="leader above the previous term"),
        pytest.param(0, (0, 0), [(1, 1)], False, id="leader below the entry's term"),
        pytest.param(1, (0, 0), [(1, 1)], True, id="leader of the entry's term"),
        pytest.param(2, (0, 0), [(1, 1)], True, id="leader above the entry's term"),
        pytest.param(2, (0, 0), [(2, 1), (3, 1), (4, 2)], False, id="gap at the origin"),
        pytest.param(1, (1, 1), [(2, 1), (3, 1), (4, 2)], False, id="leader below the last entry's term"),
        pytest.param(2, (1, 1), [(2, 1), (3, 1), (4, 2)], True, id="three entries"),
        pytest.param(10, (123, 5), [(111, 5)], False, id="index falls"),
        pytest.param(10, (123, 5), [(124, 4)], False, id="term falls"),
        pytest.param(10, (123, 5), [(234, 6)], False, id="gap"),
        pytest.param(10, (123, 5), [(124, 6)], True, id="next"),
        pytest.param(10, (12, 2), [(13, 2), (12, 2)], False, id="index falls between entries"),
        pytest.param(10, (12, 2), [(13, 2), (15, 2)], False, id="gap between entries"),
        pytest.param(10, (12, 2), [(13, 2), (14, 1)], False, id="term falls between entries"),
        pytest.param(10, (12, 2), [(13, 2), (14, 3)], True, id="term grows between entries"),
    ],
)
def test_check_slice_rejects_entries_that_no_leader_could_have_sent(
    term: int, previous: tuple[int, int], entries: list[tuple[int, int]], valid: bool
) -> None:
    """Indexes must be consecutive, and terms must neither decrease nor exceed the leader's term (TestLogSlice)."""
    received = [Entry(index, entry_term) for index, entry_term in entries]

    if valid:
        check_slice(term, *previous, received)
    else:
        with pytest.raises(ValueError, match=r"term|indexes"):
            check_slice(term, *previous, received)
