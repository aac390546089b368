"""The value cache: repeated reads of a key skip decoding, and every reader still gets the value that was stored."""

import datetime
import decimal
import gc
import math
import random
import tracemalloc
import uuid
from typing import Any

import pytest
from local_replicator import LocalReplicator
from support.costs import counting_calls

from replikv.errors import ClusterClosedError
from replikv.machine import commands, value_cache
from replikv.machine.record import pack_record
from replikv.machine.values import decode_value, encode_value
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub

VALUES: list[Any] = [
    None, True, False, 0, 1, 1.0, -0.0, math.nan, 2**70, "", "beta", "x" * 600, b"", b"\0" * 40,
    [], {}, set(), [1, "a"], [[1], {2}], {"a": 1, "b": None}, {"a": {"b": [1, 2]}}, {1, 2}, {(1, 2), frozenset({3})},
    {(1, 2): "tuple"}, {"n": math.nan, "zero": -0.0}, (1, (2,)), {"big": list(range(500))},
    datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC), [datetime.date(2024, 2, 29)],
    {"a": [decimal.Decimal("-0.0"), uuid.UUID(int=5)]},
    {f"row {n}": [n, {"tags": {"a"}, (n,): [[], [n]]}] for n in range(40)}, {math.nan: [1]},
]  # fmt: skip


def put(replicator: LocalReplicator, key: str, value: Any) -> None:
    replicator.sweep(commands.encode_put(key.encode(), encode_value(value, 1 << 20)))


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
    """Every read preserves the value, type and sign, even if earlier readers mutated their results."""
    put(replicator, "scope/key", value)
    expected = repr(decode_value(encode_value(value, 100_000)))
    for view in (store, store.scoped("scope/")) * 4:
        found = view["scope/key" if view is store else "key"]
        assert expected == repr(found)
        spoil(found)


@pytest.mark.fast_cases(first=1)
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


def test_a_slow_reader_cannot_put_a_stale_value_into_the_cache(store: Store, replicator: LocalReplicator) -> None:
    """A thread reads the old value, but fills the cache only after the key has changed."""
    put(replicator, "key", "old")
    assert store["key"] == "old"
    cell = replicator.replica.keyspace.value_cache["key"]
    put(replicator, "key", "new")
    old = pack_record(encode_value("old", 100), 1, 1, 1, 0)
    value_cache.fill_cell(replicator.replica.cache_budget, cell, "key", old)
    assert [store["key"] for _ in range(3)] == ["new"] * 3


def test_the_number_of_cached_keys_is_limited(
    store: Store, replicator: LocalReplicator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full cache is eventually cleared to admit other keys."""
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


def table(rows: int) -> dict[str, Any]:
    return {f"tenant-{n}": {"limit": n, "plan": "standard", "region": "eu"} for n in range(rows)}


def is_cached(store: Store, key: str) -> bool:
    """Read a key three times, and return whether the last read avoided decoding."""
    assert store[key] == store[key]
    with counting_calls() as calls:
        store[key]
    return not calls["decode_value"]


@pytest.mark.parametrize("rows", [1, 230, pytest.param(22_000, marks=pytest.mark.slow)])
async def test_rereading_decodes_nothing(store: Store, replicator: LocalReplicator, rows: int) -> None:
    put(replicator, "key", table(rows))
    assert is_cached(store, "key")
    with counting_calls() as calls:
        found = [store.local.get("key"), store.scoped("k")["ey"], await store.get("key")]
    assert 0 == calls["decode_value"]
    for value in found:
        assert table(rows) == value
        spoil(value)


def test_an_invalid_key_does_not_find_the_cached_empty_key(store: Store, replicator: LocalReplicator) -> None:
    put(replicator, "", 1)
    assert is_cached(store, "")
    assert store.local.get(5) is None


SMALL_CACHE_BYTES = 300_000


@pytest.fixture
def small_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_cache, "BYTES_MAX", SMALL_CACHE_BYTES)


SHAPES = {
    "table": table(20),
    "empty containers": [[], {}, set()] * 20,
    "numbers": [1000, 0.5, 2**200] * 100,
    "wide text": "x" * 3000 + "\N{ROCKET}",
    "compound keys": {("ab",) * 100: {frozenset(map(str, range(100)))}},
    "datetimes": [datetime.datetime.fromisoformat("2024-02-29T12:00+02:00")] * 100,
    "other atoms": [uuid.UUID(int=2**127), decimal.Decimal("1.5"), datetime.date.max] * 50,
}


@pytest.mark.usefixtures("small_cache")
@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_the_byte_limit_bounds_the_allocated_memory(store: Store, replicator: LocalReplicator, shape: str) -> None:
    for number in range(50):
        put(replicator, f"k{number}", SHAPES[shape])
    gc.collect()  # also empties the interpreter's free lists
    tracemalloc.start()
    try:
        assert all(SHAPES[shape] == store[f"k{number // 3}"] for number in range(150))
        gc.collect()
        with_cache, _ = tracemalloc.get_traced_memory()
        for cell in replicator.replica.keyspace.value_cache.values():
            cell.clear()
        gc.collect()
        without_cache, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert SMALL_CACHE_BYTES / 3 < with_cache - without_cache <= SMALL_CACHE_BYTES


@pytest.mark.usefixtures("small_cache")
def test_a_working_set_that_does_not_fit_stays_partly_cached(store: Store, replicator: LocalReplicator) -> None:
    keys = [f"k{number}" for number in range(10)]
    for key in keys:
        put(replicator, key, table(100))
    with counting_calls() as calls:
        for key in keys * 5:
            spoil(store[key])
    cached = sum(is_cached(store, key) for key in keys)
    assert 0 < cached < 10
    assert 2 * cached + 5 * (10 - cached) == calls["decode_value"]
    assert cached + 1 == calls["_plan_copy"]
    assert all(table(100) == store[key] for key in keys)

    put(replicator, "small", True)
    assert is_cached(store, "small")
    assert not is_cached(store, "k9")
    for _ in range(256):
        replicator.replica.trim(1)
    assert is_cached(store, "k9")


@pytest.mark.usefixtures("small_cache")
def test_rewritten_and_oversized_values_do_not_use_up_the_cache(store: Store, replicator: LocalReplicator) -> None:
    put(replicator, "oversized", table(1000))
    assert not is_cached(store, "oversized")
    for _ in range(10):
        put(replicator, "key", table(100))
        assert is_cached(store, "key")
    assert not replicator.replica.cache_budget.is_exhausted(replicator.replica.keyspace.value_cache)


def test_the_cache_has_its_documented_limits() -> None:
    assert (5000, 32 * 2**20) == (value_cache.KEYS_MAX, value_cache.BYTES_MAX)


def test_reading_a_cached_value_from_a_closed_cluster_raises(store: Store, replicator: LocalReplicator) -> None:
    put(replicator, "key", 1)
    assert [store["key"] for _ in range(3)] == [1] * 3
    replicator.close()
    for _ in range(3):
        with pytest.raises(ClusterClosedError):
            store["key"]
