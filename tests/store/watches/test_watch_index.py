"""The index finds the key, prefix and range watches of a changed key, after any sequence of additions and removals."""

import random
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from local_replicator import LocalReplicator

from replikv.store.watches.hub import WatchHub
from replikv.store.watches.index import Intervals, WatchIndex
from replikv.store.watches.selection import select
from replikv.store.watches.watch import Watch, WatchOptions

type Arguments = tuple[str, str | None, str | None, str | None]
"""Prefix, key, start and stop."""

WORDS = ["", "a", "aa", "ab", "abc", "b", "ba", "c", "é", "\U0010ffff"]
WORD = st.sampled_from(WORDS)
STOP = st.none() | WORD
SELECTIONS = st.one_of(
    st.tuples(st.just(""), WORD, st.none(), st.none()),
    st.tuples(WORD, st.none(), st.none(), st.none()),
    st.tuples(WORD, st.none(), STOP, STOP),
)


def matches(arguments: Arguments, key: str) -> bool:
    prefix, only, start, stop = arguments
    if only is not None:
        return bool(key == only)
    return key.startswith(prefix) and (start or "") <= key and (stop is None or key < stop)


@given(st.lists(st.tuples(SELECTIONS, st.integers(0, 20)), max_size=25))
def test_a_change_finds_exactly_its_matching_watches(steps: list[tuple[Arguments, int]]) -> None:
    """It finds each matching watch once. After the last removal, the index is empty."""
    hub = WatchHub(LocalReplicator())
    index = WatchIndex()
    there: list[tuple[Arguments, Watch]] = []
    for arguments, leaves in steps:
        watch = Watch(hub, WatchOptions(select("", *arguments, None)), 0)
        index.add(watch, watch._selection)
        there.append((arguments, watch))
        if leaves < len(there):
            _, leaving = there.pop(leaves)
            index.remove(leaving, leaving._selection)
        for key in [*WORDS, "abcd", "x"]:
            found = [one for audience in index.groups_of(key) for one in audience]
            expected = [one for arguments, one in there if matches(arguments, key)]
            assert sorted(map(id, expected)) == sorted(map(id, found))
    assert sorted(id(one) for _, one in there) == sorted(map(id, index))
    for _, watch in there:
        index.remove(watch, watch._selection)
    assert not index
    assert (index._lengths, index._intervals._root) == ([], None)


@given(
    st.dictionaries(st.tuples(WORD, STOP), st.integers(), max_size=12),
    st.lists(st.tuples(WORD, STOP), max_size=12),
)
def test_a_lookup_finds_all_intervals_that_contain_the_key(items: dict[tuple[str, str | None], int], gone: Any) -> None:
    """The result matches a linear search, including for empty and unbounded intervals."""
    intervals: Intervals[int] = Intervals()
    for ends, item in items.items():
        intervals.add(*ends, item)
    for ends in gone:
        if ends in items:
            intervals.remove(*ends)
            del items[ends]
    for key in [*WORDS, "abcd", "x"]:
        expected = [item for (start, stop), item in items.items() if start <= key and (stop is None or key < stop)]
        assert sorted(expected) == sorted(intervals.at(key))
    assert bool(items) is (intervals._root is not None)


@pytest.mark.slow
def test_the_interval_tree_stays_balanced() -> None:
    """Ten thousand intervals give a depth of at most forty, whether they are added in sorted or random order."""

    def depth(node: Any) -> int:
        return 0 if node is None else 1 + max(depth(node.left), depth(node.right))

    ascending = [(f"{number:05}", f"{number:05}~") for number in range(10_000)]
    shuffled = random.Random(1).sample(ascending, len(ascending))
    for order in (ascending, shuffled):
        intervals: Intervals[str] = Intervals()
        for start, stop in order:
            intervals.add(start, stop, start)
        assert depth(intervals._root) <= 40
        assert ["05000"] == intervals.at("05000/x")


@pytest.mark.slow
@pytest.mark.posix("needs a CPU clock finer than the 15.6 ms of Windows")
def test_watches_that_do_not_match_cost_nothing() -> None:
    """A search takes about as long among ten thousand watches of each sort as among ten."""

    def duration_s(count: int) -> float:
        hub, index = WatchHub(LocalReplicator()), WatchIndex()
        for number in range(count):
            name = f"{number:05}"
            sorts: list[Arguments] = [("", name, None, None), (name, None, None, None), ("", None, name, name + "~")]
            for arguments in sorts:
                selection = select("", *arguments, None)
                index.add(Watch(hub, WatchOptions(selection), 0), selection)
        best = float("inf")
        for _ in range(20):
            began = time.process_time()
            for _ in range(200):
                assert 3 == len(index.groups_of("00007"))
            best = min(best, time.process_time() - began)
        return best

    assert duration_s(10_000) < 10 * duration_s(10)


@pytest.mark.slow
@pytest.mark.posix("needs a CPU clock finer than the 15.6 ms of Windows")
def test_removing_a_watch_costs_the_same_for_shared_keys() -> None:
    """Removing many watches of one prefix takes about as long as removing watches of different prefixes, in any
    order."""

    def duration_s(prefixes: int) -> float:
        hub, index = WatchHub(LocalReplicator()), WatchIndex()
        watches = [
            Watch(hub, WatchOptions(select("", f"{number % prefixes:05}", None, None, None, None)), 0)
            for number in range(20_000)
        ]
        for watch in watches:
            index.add(watch, watch._selection)
        began = time.process_time()
        for watch in reversed(watches):
            index.remove(watch, watch._selection)
        return time.process_time() - began

    assert duration_s(1) < 10 * duration_s(20_000)
