"""Range reads and counts, at the current revision and at past ones."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from local_replicator import LocalReplicator

from replikv.errors import CompactedError, ConfigurationError, FutureRevisionError
from replikv.machine import commands
from replikv.machine.values import encode_value
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub


async def test_a_range_can_be_read_at_a_past_revision(store: Store) -> None:
    """Keys, values and metadata are as of that revision, in either direction and in scopes."""
    await store.update({"a/1": "old", "a/2": "old", "b": "old"})
    await store.put("a/1", "new")
    await store.delete("a/2")
    await store.put("a/3", "new")
    assert ["a/1", "a/2"] == list(store.keys("a/", revision=1))
    assert [("2", "old"), ("1", "old")] == list(store.scoped("a/").items(reverse=True, revision=1))
    assert ["new", "old"] == list(store.values("a/", revision=2))
    assert [(1, 1)] == [(each.mod_revision, each.version) for each in store.entries("a/", limit=1, revision=1)]
    assert [] == list(store.keys(revision=0))
    assert ["a/1", "a/3", "b"] == list(store.keys(revision=4)) == list(store)


@pytest.mark.parametrize("view", ["keys", "items", "values", "entries", "count"])
async def test_range_reads_reject_compacted_future_and_invalid_revisions(store: Store, view: str) -> None:
    """The call itself raises, before any iteration."""
    read: Callable[..., Any] = getattr(store, view)
    for number in range(5):
        await store.put("key", number)
    await store.compact(3)
    with pytest.raises(CompactedError) as compacted:
        read(revision=2)
    with pytest.raises(FutureRevisionError, match="revision 6 is in the future") as future:
        read(revision=6)
    assert (3, 5) == (compacted.value.revision, future.value.revision)
    for wrong in (-1, 1.0, True, "1"):
        with pytest.raises(ConfigurationError, match="revision"):
            read(revision=wrong)


async def test_get_compact_and_watch_raise_the_same_error_for_a_future_revision(store: Store) -> None:
    """FutureRevisionError carries the latest revision."""
    await store.put("key", 1)
    for call in (lambda: store.get("key", revision=2), lambda: store.compact(2)):
        with pytest.raises(FutureRevisionError) as caught:
            await call()
        assert 1 == caught.value.revision
    with pytest.raises(FutureRevisionError):
        async with store.watch(since=2):
            pass


async def test_count_respects_the_prefix_bounds_and_scope(store: Store) -> None:
    await store.update(dict.fromkeys(["a/1", "a/2", "a/3", "b"], 0))
    assert (4, 3, 2, 1) == (
        store.count(),
        store.count("a/"),
        store.count(start="a/2", stop="b"),
        store.scoped("a/").count(start="3"),
    )
    assert 0 == store.count("c")


KEYS = ["", "a", "aa", "ab", "b", "ba"]


@pytest.mark.portable
@given(
    steps=st.lists(st.tuples(st.sampled_from(KEYS), st.booleans()), max_size=30),
    bounds=st.tuples(st.sampled_from(["", "a", "b"]), *[st.none() | st.sampled_from(KEYS)] * 2),
)
def test_counts_match_the_iterators(steps: list[tuple[str, bool]], bounds: tuple[str, str | None, str | None]) -> None:
    """This holds at every revision and for every range, whether the range or the history is shorter."""
    replicator = LocalReplicator()
    store = Store(replicator, WatchHub(replicator))
    for key, put in steps:
        name = key.encode()
        replicator.sweep(commands.encode_put(name, encode_value(0, 100)) if put else commands.encode_delete(name))
    prefix, start, stop = bounds
    for revision in itertools.chain([None], range(store.revision + 1)):
        keys = list(store.keys(prefix, start=start, stop=stop, revision=revision))
        assert len(keys) == store.count(prefix, start=start, stop=stop, revision=revision)


async def test_a_count_at_a_past_revision_leaves_no_revision_pinned(store: Store, replicator: LocalReplicator) -> None:
    """This covers both ways of counting: scanning the range, and scanning the history."""
    for number in range(10):
        await store.put(f"k{number}", number)
    assert (2, 0, 8) == (store.count(revision=2), store.count("x", revision=2), store.count(revision=8))
    keyspace = replicator.replica.keyspace
    assert ({}, {}) == (keyspace._firm_pins, keyspace._breakable_pins)
