"""Reads of the same key again and again: the value is decoded once, and every reader still gets what was put."""

from __future__ import annotations

import datetime
import decimal
import math
import random
import uuid
from typing import Any

import pytest
from local_replicator import LocalReplicator

from replikv.errors import ClusterClosedError
from replikv.machine import commands, value_cache
from replikv.machine.values import decode_value, encode_value
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub

VALUES: list[Any] = [
    None, True, False, 0, 1, 1.0, -0.0, math.nan, 2**70, "", "beta", "x" * 600, b"", b"\0" * 40,
    [], {}, set(), [1, "a"], [[1], {2}], {"a": 1, "b": None}, {"a": {"b": [1, 2]}}, {1, 2}, {(1, 2), frozenset({3})},
    {(1, 2): "tuple"}, {"n": math.nan, "zero": -0.0}, (1, (2,)), {"big": list(range(500))},
    datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC), [datetime.date(2024, 2, 29)],
    {"a": [decimal.Decimal("-0.0"), uuid.UUID(int=5)]},
]  # fmt: skip


def put(replicator: LocalReplicator, key: str, value: Any) -> None:
    replicator.sweep(commands.encode_put(key.encode(), encode_value(value, 100_000)))


@pytest.fixture
def replicator() -> LocalReplicator:
    return LocalReplicator()


@pytest.fixture
def store(replicator: LocalReplicator) -> Store:
    return Store(replicator, WatchHub(replicator))


def spoil(value: Any) -> None:
    """Change everything in a value that can be changed."""
    if isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            spoil(inner)
    if isinstance(value, (dict, list, set)):
        value.clear()


@pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value)[:30])
def test_every_read_returns_what_was_put(store: Store, replicator: LocalReplicator, value: Any) -> None:
    """Each read has the value, type and sign of the first one, whatever earlier readers did with theirs."""
    put(replicator, "scope/key", value)
    expected = repr(decode_value(encode_value(value, 100_000)))
    for view in (store, store.scoped("scope/")) * 4:
        found = view["scope/key" if view is store else "key"]
        assert expected == repr(found)
        spoil(found)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("seed", range(10))
def test_reads_follow_every_change(store: Store, replicator: LocalReplicator, seed: int) -> None:
    """Puts, deletes, updates of several keys and installed snapshots are seen by the next read."""
    chance = random.Random(seed)
    model: dict[str, Any] = {}
    for _ in range(1500):
        key = chance.choice("abcd")
        action = chance.random()
        if action < 0.08:
            model[key] = chance.choice(VALUES)
            put(replicator, key, model[key])
        elif action < 0.12:
            model.pop(key, None)
            replicator.sweep(commands.encode_delete(key.encode()))
        elif action < 0.16:
            both = {key: chance.randrange(9), "e": chance.choice(VALUES)}
            model |= both
            items = {name.encode(): encode_value(value, 100_000) for name, value in both.items()}
            replicator.sweep(commands.encode_update(items, 0))
        elif action < 0.17:
            replicator.fall_behind()
            model[key] = "newer"
            put(replicator, key, "newer")
            replicator.install_snapshot()
        elif key in model:
            assert repr(decode_value(encode_value(model[key], 100_000))) == repr(store[key])
        else:
            with pytest.raises(KeyError):
                store[key]


def test_a_late_reader_keeps_no_old_value(store: Store, replicator: LocalReplicator) -> None:
    """A thread that has read the old value, and goes on only after the change, has no effect on later reads."""
    put(replicator, "key", "old")
    assert store["key"] == "old"
    cell = replicator.replica.keyspace.value_cache["key"]
    put(replicator, "key", "new")
    value_cache.fill_cell(replicator.replica.keyspace.value_cache, cell, encode_value("old", 100))
    assert [store["key"] for _ in range(3)] == ["new"] * 3


@pytest.mark.interpreted
def test_the_kept_values_are_limited(
    store: Store, replicator: LocalReplicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only so many keys have one, fewer of them a nested one, and none is large. Others get one after some time."""
    monkeypatch.setattr(value_cache, "KEYS_MAX", 20)
    for number in range(50):
        put(replicator, f"k{number}", number)
        assert [store[f"k{number}"] for _ in range(3)] == [number] * 3
    keyspace = replicator.replica.keyspace
    assert [f"k{number}" for number in range(20)] == list(keyspace.value_cache)

    for _ in range(1000):
        replicator.replica.trim(1)  # as each tick does
    assert store["k49"] == 49
    assert list(keyspace.value_cache) == ["k49"]

    monkeypatch.setattr(value_cache, "NESTED_KEYS_MAX", 0)
    put(replicator, "nested", [[1]])
    assert [store["nested"] for _ in range(3)] == [[[1]]] * 3
    assert replicator.replica.keyspace.value_cache["nested"] == []
    put(replicator, "large", "x" * value_cache.VALUE_BYTES_MAX)
    assert store["large"] == store["large"]
    assert "large" not in replicator.replica.keyspace.value_cache


def test_a_closed_cluster_has_no_values(store: Store, replicator: LocalReplicator) -> None:
    """A value that was read often raises ClusterClosedError as any other."""
    put(replicator, "key", 1)
    assert [store["key"] for _ in range(3)] == [1] * 3
    replicator.close()
    for _ in range(3):
        with pytest.raises(ClusterClosedError):
            store["key"]
