"""SortedKeys compared with SortedList, using small blocks and pages that split and merge often."""

import gc
import itertools
import random
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from sortedcontainers import SortedList

from replikv.machine import sorted_keys
from replikv.machine.sorted_keys import SortedKeys

BLOCK_KEYS, PAGE_BLOCKS = sorted_keys.BLOCK_KEYS, sorted_keys.PAGE_BLOCKS
"""As they are meant to be."""

few = st.text("abc\ud7ff\U0010ffff", max_size=3)
bounds = st.none() | few


def check(keys: SortedKeys) -> None:
    """Check the invariants that the module states."""
    pages = list(zip(keys._fences, keys._pages, strict=True))
    assert "" == pages[0][0]
    fences = [fence for _, page in pages for fence in page.fences]
    blocks = [block for _, page in pages for block in page.blocks]
    assert len(fences) == len(blocks)
    assert all(lower < upper for lower, upper in itertools.pairwise(fences))
    for fence, block, stop in zip(fences, blocks, [*fences[1:], None], strict=True):
        assert list(block) == sorted(set(block))
        assert all(fence <= key and (stop is None or key < stop) for key in block)
        assert len(block) <= sorted_keys.BLOCK_KEYS
    for fence, page in pages:
        assert fence == page.fences[0]
        assert page.count == sum(map(len, page.blocks))
        assert len(page.fences) == len(page.blocks) <= sorted_keys.PAGE_BLOCKS
    assert len(keys) == sum(map(len, blocks))
    assert () not in blocks or [()] == blocks


@pytest.fixture(autouse=True, scope="module")
def small() -> Iterator[None]:
    """Reduce the sizes, so that hundreds of keys fill many blocks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sorted_keys, "BLOCK_KEYS", 4)
        patch.setattr(sorted_keys, "PAGE_BLOCKS", 4)
        yield


@settings(max_examples=50)
@given(st.lists(st.tuples(few, st.integers(0, 60), st.booleans()), max_size=8))
def test_keys_can_be_added_in_bulk(runs: list[tuple[str, int, bool]]) -> None:
    keys, expected = SortedKeys(), set()
    for prefix, count, removes in runs:
        run = [key for number in range(count) if (key := f"{prefix}{number}") not in expected]
        keys.update(run)
        expected.update(run)
        for key in run[::3] if removes else ():
            keys.remove(key)
            expected.remove(key)
        check(keys)
        assert sorted(expected) == list(keys)


class SortedKeysComparison(RuleBasedStateMachine):
    """Keys are added and removed, one by one and in runs."""

    def __init__(self) -> None:
        super().__init__()
        self.keys = SortedKeys()
        self.model: SortedList[str] = SortedList()

    def _add(self, key: str) -> None:
        if key not in self.model:
            self.keys.add(key)
            self.model.add(key)

    @rule(key=few)
    def add(self, key: str) -> None:
        """Add one key."""
        self._add(key)

    @rule(prefix=few, count=st.integers(1, 60), order=st.sampled_from([1, -1, 7]))
    def add_run(self, prefix: str, count: int, order: int) -> None:
        """Add many keys, ascending, descending or mixed."""
        for number in range(count):
            self._add(f"{prefix}{number * order % 61:02}")

    @precondition(lambda self: self.model)
    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        """Remove one key."""
        key = self.model[data.draw(st.integers(0, len(self.model) - 1))]
        self.model.remove(key)
        self.keys.remove(key)

    @rule(start=bounds, stop=bounds, every=st.integers(1, 3), backwards=st.booleans())
    def remove_run(self, start: str | None, stop: str | None, every: int, backwards: bool) -> None:
        """Remove many keys."""
        for key in list(self.model.irange(start, stop, reverse=backwards))[::every]:
            self.model.remove(key)
            self.keys.remove(key)
            check(self.keys)

    @rule(key=few)
    def remove_what_is_not_there(self, key: str) -> None:
        """Removing a missing key is an error."""
        assert (key in self.model) == (key in self.keys)
        if key not in self.model:
            with pytest.raises(KeyError):
                self.keys.remove(key)

    @rule(start=bounds, stop=bounds, inclusive=st.tuples(st.booleans(), st.booleans()), reverse=st.booleans(), at=few)
    def look(self, start: str | None, stop: str | None, inclusive: tuple[bool, bool], reverse: bool, at: str) -> None:
        """Iterate between bounds in both directions, and count the keys before a bound."""
        expected = list(self.model.irange(start, stop, inclusive, reverse))
        assert expected == list(self.keys.irange(start, stop, inclusive, reverse))
        assert self.model.bisect_left(at) == self.keys.bisect_left(at)

    @invariant()
    def they_are_the_same(self) -> None:
        """All keys and the internal counts are correct."""
        assert list(self.model) == list(self.keys) == [self.keys.at(rank) for rank in range(len(self.keys))]
        check(self.keys)


SortedKeysComparison.TestCase.settings = settings(max_examples=80, stateful_step_count=30)
TestSortedKeysComparison = SortedKeysComparison.TestCase


@pytest.mark.portable
@settings(max_examples=20)
@given(st.integers(0, 300), st.randoms(use_true_random=False))
def test_blocks_are_merged_when_keys_are_removed(count: int, randomness: random.Random) -> None:
    keys = SortedKeys()
    names = [f"{number:04}" for number in range(count)]
    randomness.shuffle(names)
    for name in names:
        keys.add(name)
    for index, name in enumerate(names):
        keys.remove(name)
        check(keys)
        blocks = sum(len(page.blocks) for page in keys._pages)
        assert blocks <= 1 + (count - index)

    assert ([], 0, 1) == (list(keys), len(keys), len(keys._pages))


def test_keys_are_freed_one_page_at_a_time() -> None:
    """Once all pages are freed, the set is empty and still usable."""
    keys = SortedKeys()
    for number in range(200):
        keys.add(f"{number:04}")
    pages = len(keys._pages)
    steps = 1
    while keys.free():
        steps += 1

    assert (pages, 0, []) == (steps, len(keys), list(keys))
    keys.add("again")
    assert ["again"] == list(keys)


def test_the_garbage_collector_does_not_walk_the_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of tracked objects grows with the blocks, not with the keys."""
    monkeypatch.setattr(sorted_keys, "BLOCK_KEYS", BLOCK_KEYS)
    monkeypatch.setattr(sorted_keys, "PAGE_BLOCKS", PAGE_BLOCKS)
    keys = SortedKeys()
    for number in range(50_000):
        keys.add(f"{number * 7919 % 50_000:06}")
    for _ in range(3):
        gc.collect()

    assert [] == [block for page in keys._pages for block in page.blocks if gc.is_tracked(block)]
    assert 50_000 / BLOCK_KEYS * 2 > sum(len(page.blocks) for page in keys._pages)
