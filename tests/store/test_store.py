"""The map's async operations."""

import copy
import datetime
import decimal
import enum
import pickle
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
import trio.testing
from local_replicator import LocalReplicator

import replikv
from replikv.errors import (
    ClusterClosedError,
    CompactedError,
    ConfigurationError,
    EncodingError,
    ValueTooLargeError,
)
from replikv.machine import commands
from replikv.machine.values import encode_value
from replikv.settings import Settings
from replikv.store.entry import ABSENT, Entry
from replikv.store.store import Store
from replikv.store.txn import Compare, Get, GetRange, Put


class Colour(enum.StrEnum):
    RED = "red"


# -- one key -----------------------------------------------------------------------------------------------------------


async def test_put_returns_the_revision_and_is_readable_at_once(store: Store) -> None:
    """Each put takes the next revision, and this process reads its own writes without an await."""
    assert await store.put("a", 1) == 1
    assert await store.put("a", 2) == 2
    assert store["a"] == 2
    assert store.revision == 2


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        -(2**70),
        1.5,
        "text",
        b"bytes",
        [1, [2]],
        {"k": {"nested": None}},
        {1, "two"},
        datetime.date(2024, 2, 29),
        datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC),
        decimal.Decimal("1.10"),
        uuid.UUID(int=5),
    ],
)
async def test_plain_data_round_trips_with_its_value_and_type(store: Store, value: object) -> None:
    await store.put("key", value)
    assert store["key"] == value
    assert type(value) is type(store["key"])
    assert await store.get("key") == value


async def test_tuple_comes_back_as_list(store: Store) -> None:
    """This is the only type that changes."""
    await store.put("key", (1, (2,)))
    assert store["key"] == [1, [2]]


async def test_put_copies_the_value_when_it_is_called(
    store: Store, replicator: LocalReplicator, nursery: trio.Nursery
) -> None:
    """Mutating the object during or after the put does not change the stored value."""
    value = [1]
    replicator.held = True
    nursery.start_soon(store.put, "key", value)
    await trio.testing.wait_all_tasks_blocked()
    value.append(2)
    replicator.release()
    await trio.testing.wait_all_tasks_blocked()
    value.append(3)
    assert store["key"] == [1]


async def test_reader_cannot_change_the_replica(store: Store) -> None:
    """Every reader gets a copy."""
    await store.put("key", {"list": [1]})
    store["key"]["list"].append(2)
    (await store.get("key"))["list"].append(2)
    store.entry("key").value["list"].append(2)
    next(store.values())["list"].append(2)
    assert store["key"] == {"list": [1]}


async def test_delete_returns_whether_there_was_a_key(store: Store) -> None:
    """Deleting a missing key does not create a revision."""
    await store.put("key", 1)
    assert await store.delete("key") is True
    assert "key" not in store
    assert await store.delete("key") is False
    assert store.revision == 2


async def test_pop_returns_the_value_and_removes_it(store: Store) -> None:
    """As with a dict, a missing key returns the default or raises KeyError. A stored None counts as a value."""
    await store.put("key", [1])
    await store.put("none", None)
    assert await store.pop("key") == [1]
    assert await store.pop("none", 5) is None
    assert await store.pop("key", "default") == "default"
    assert await store.pop("key", None) is None
    with pytest.raises(KeyError, match="key"):
        await store.pop("key")
    assert len(store) == 0


async def test_setdefault_sets_only_a_missing_key(store: Store) -> None:
    """It returns the key's current value as a reader would see it, so a tuple comes back as a list."""
    assert await store.setdefault("key", (1,)) == [1]
    assert await store.setdefault("key", 2) == [1]
    assert store["key"] == [1]
    assert store.revision == 1


async def test_increment_counts_from_zero(store: Store) -> None:
    """A missing key counts as 0. The step may be negative, and the result may exceed 64 bits."""
    assert await store.increment("n") == 1
    assert await store.increment("n", 2**70) == 2**70 + 1
    assert await store.increment("n", -(2**70)) == 1
    assert store["n"] == 1


@pytest.mark.parametrize("stored", ["1", 1.0, True, None])
async def test_increment_of_a_non_integer_is_refused(store: Store, stored: object) -> None:
    """The state machine rejects the command, and the value is unchanged."""
    await store.put("n", stored)
    with pytest.raises(EncodingError, match="not an int"):
        await store.increment("n")
    assert store["n"] == stored
    assert store.revision == 1


@pytest.mark.parametrize("by", [1.0, True, "1", None])
async def test_increment_by_a_non_integer_is_refused(store: Store, by: Any) -> None:
    """It raises an error at the call, and nothing is proposed."""
    with pytest.raises(EncodingError, match="int"):
        await store.increment("n", by)
    assert store.revision == 0


@pytest.mark.parametrize(
    ("stored", "expected", "done"),
    [
        (1, 1, True),
        (1, 1.0, True),
        (1, True, True),
        ([1, 2], (1, 2), True),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True),
        (1, 2, False),
        (None, None, True),
        (None, ABSENT, False),
        (ABSENT, ABSENT, True),
        (ABSENT, None, False),
        (float("nan"), float("nan"), True),
    ],
)
async def test_compare_and_set_compares_as_python_does(
    store: Store, stored: object, expected: object, done: bool
) -> None:
    """Decoded values are compared. None is a value, unlike ABSENT. A failed comparison does not create a revision."""
    if stored is not ABSENT:
        await store.put("key", stored)
    before = store.revision
    assert await store.compare_and_set("key", expected, "new") is done
    assert (store.local.get("key") == "new") is done
    assert store.revision == before + done


async def test_compare_and_set_to_absent_removes_the_key(store: Store) -> None:
    """ABSENT as the new value is a conditional delete."""
    await store.put("key", 1)
    assert await store.compare_and_set("key", 2, ABSENT) is False
    assert await store.compare_and_set("key", 1, ABSENT) is True
    assert "key" not in store


async def test_replace_compares_the_revision_of_the_last_change(store: Store) -> None:
    """This detects a value that was changed and then changed back. Revision 0 means that the key is missing."""
    assert await store.replace("key", "a", revision=0) is True
    seen = store.entry("key").mod_revision
    await store.put("key", "b")
    await store.put("key", "a")
    assert await store.replace("key", "c", revision=seen) is False
    assert await store.replace("key", "c", revision=store.entry("key").mod_revision) is True
    assert await store.replace("key", "d", revision=0) is False
    assert store["key"] == "c"


async def test_an_invalid_lease_is_refused_with_a_reason(store: Store) -> None:
    with pytest.raises(ConfigurationError, match="lease"):
        await store.put("key", 1, lease=object())  # type: ignore[arg-type]  # the mistake under test
    assert store.revision == 0


# -- many keys ---------------------------------------------------------------------------------------------------------


async def test_update_writes_all_keys_at_one_revision(store: Store) -> None:
    await store.put("a", 0)
    assert await store.update({"a": 1, "b": (2,), "": None}) == 2
    assert {"": None, "a": 1, "b": [2]} == dict(store.local)
    assert {store.entry(key).mod_revision for key in store} == {2}


async def test_empty_update_returns_the_newest_revision(store: Store) -> None:
    """Nothing is proposed, but the call is a checkpoint."""
    await store.put("a", 0)
    with trio.testing.assert_checkpoints():
        assert await store.update({}) == 1


async def test_update_with_a_bad_item_changes_nothing(store: Store) -> None:
    """If one item cannot be stored, nothing is proposed."""
    with pytest.raises(EncodingError):
        await store.update({"a": 1, "b": object()})
    assert len(store) == 0


@pytest.mark.parametrize("mapping", [None, 5, [("a", 1, 2)], "ab"])
async def test_update_rejects_what_dict_rejects(store: Store, mapping: Any) -> None:
    with pytest.raises(EncodingError, match="dict"):
        await store.update(mapping)


async def test_delete_prefix_counts_what_it_removed(store: Store) -> None:
    """Only keys with the prefix are deleted, at one revision."""
    await store.update({"a": 0, "a/1": 1, "a/2": 2, "b": 3})
    assert await store.delete_prefix("a/") == 2
    assert list(store) == ["a", "b"]
    assert store.revision == 2
    assert await store.delete_prefix("zzz") == 0
    assert await store.delete_prefix("") == 2
    assert len(store) == 0


# -- limits ------------------------------------------------------------------------------------------------------------

SMALL = Settings(
    key_bytes_max=8, value_bytes_max=64, command_bytes_max=1200, operations_per_command_max=10, entry_bytes_max=4096
)


@pytest.mark.parametrize("settings", [SMALL])
async def test_delete_prefix_splits_a_large_deletion_into_several_commands(
    store: Store, replicator: LocalReplicator
) -> None:
    """Each command deletes at most ``operations_per_command_max`` keys, and creates its own revision."""
    for start in range(0, 25, 5):
        await store.update({f"k{n:02}": n for n in range(start, start + 5)})
    before = store.revision
    assert await store.delete_prefix("k") == 25
    assert store.revision == before + 3
    assert len(store) == 0


@pytest.mark.parametrize("settings", [SMALL])
@pytest.mark.parametrize(
    ("call", "limit"),
    [
        (lambda store: store.put("k" * 9, 1), "key_bytes_max"),
        (lambda store: store.put("é" * 5, 1), "key_bytes_max"),
        (lambda store: store.scoped("scope/").put("abc", 1), "key_bytes_max"),
        (lambda store: store.get("k" * 9), "key_bytes_max"),
        (lambda store: store.delete_prefix("k" * 9), "key_bytes_max"),
        (lambda store: store.put("k", "v" * 64), "value_bytes_max"),
        (lambda store: store.put("k", [0] * 64), "value_bytes_max"),
        (lambda store: store.setdefault("k", "v" * 64), "value_bytes_max"),
        (lambda store: store.replace("k", "v" * 64, revision=0), "value_bytes_max"),
        (lambda store: store.compare_and_set("k", 1, "v" * 64), "value_bytes_max"),
        (lambda store: store.increment("k", 1 << 1000), "value_bytes_max"),
        (lambda store: store.update({"k": "v" * 64}), "value_bytes_max"),
        (lambda store: store.update({f"k{n}": n for n in range(11)}), "operations_per_command_max"),
    ],
)
async def test_exceeding_a_limit_names_the_setting_and_changes_nothing(
    store: Store, call: Callable[[Store], Awaitable[object]], limit: str
) -> None:
    with pytest.raises(ValueTooLargeError, match=limit):
        await call(store)
    assert store.revision == 0


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.put("here", 1j),
        lambda store: store.update({"there": 1, "here": [{"deep": 1j}]}),
        lambda store: store.setdefault("here", 1j),
        lambda store: store.compare_and_set("here", 1j, 1),
        lambda store: store.compare_and_set("here", 1, 1j),
        lambda store: store.replace("here", 1j, revision=0),
        lambda store: store.txn([], [Put("here", 1j)]),
        lambda store: store.txn([Compare.value("here", "==", 1j)], []),
        lambda store: store.transact(lambda tx: tx.put("here", 1j)),
    ],
)
async def test_an_encoding_error_names_the_key(store: Store, call: Callable[[Store], Awaitable[object]]) -> None:
    """An update may contain a thousand keys, so the caller needs to know which one failed."""
    with pytest.raises(
        EncodingError, match="a value for 'here' cannot be stored: a value of type complex is not plain"
    ):
        await call(store)
    assert store.revision == 0


@pytest.mark.parametrize(
    "settings", [Settings(key_bytes_max=8, value_bytes_max=2000, command_bytes_max=3500, entry_bytes_max=10_000)]
)
@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.update({"a": "v" * 1900, "b": "v" * 1900}),
        lambda store: store.compare_and_set("a", "v" * 1900, "w" * 1900),
    ],
)
async def test_values_within_their_limit_can_together_exceed_the_command_limit(
    store: Store, call: Callable[[Store], Awaitable[object]]
) -> None:
    with pytest.raises(ValueTooLargeError, match="command_bytes_max"):
        await call(store)


@pytest.mark.parametrize("settings", [SMALL])
async def test_sizes_exactly_at_the_limits_are_accepted(store: Store) -> None:
    await store.put("k" * 8, "v" * 62)
    await store.update({f"k{n}": n for n in range(10)})
    assert len(store) == 11


# -- nan ---------------------------------------------------------------------------------------------------------------

NAN = float("nan")


@pytest.mark.parametrize(
    "value",
    [
        NAN,
        decimal.Decimal("NaN"),
        [1, [NAN, {"a": NAN}], "x"],
        {"a": decimal.Decimal("NaN"), "b": (NAN, 1)},
        {NAN: 1, (1, NAN): 2},
        {NAN, 2},
        {frozenset({NAN})},
    ],
    ids=["a float", "a Decimal", "in lists", "in a dict", "as keys", "in a set", "in a set of sets"],
)
async def test_nan_equals_nan_in_compare_and_set(store: Store, value: object) -> None:
    """This holds at any depth, so a value that was read equals the stored one until that changes."""
    await store.put("a", value)
    revision = store.revision
    assert not await store.compare_and_set("a", [value], 1)
    assert not await store.compare_and_set("b", value, 1)
    assert revision == store.revision
    assert await store.compare_and_set("a", store["a"], value)
    assert await store.scoped("a").compare_and_set("", value, 5)
    assert not await store.compare_and_set("a", value, 6)
    assert 5 == store["a"]
    await store.put("a", value)
    assert await store.compare_and_set("a", value, ABSENT)
    assert "a" not in store


async def test_a_nan_is_compared_with_the_newest_value(store: Store, replicator: LocalReplicator) -> None:
    """This holds even if the local replica is behind, or changes while the command is in flight."""
    await store.put("a", [NAN, 0])
    replicator.fall_behind()
    replicator.sweep(commands.encode_put(b"a", encode_value([NAN, 1], 100)))
    assert [0] == store["a"][1:]
    done: list[tuple[int, bool]] = []

    async def change(old: int) -> None:
        done.append((old, await store.compare_and_set("a", [NAN, old], [NAN, 2])))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(change, 0)
        nursery.start_soon(change, 1)
        await trio.testing.wait_all_tasks_blocked()
        assert [] == done
        replicator.install_snapshot()
    assert [(0, False), (1, True)] == sorted(done)
    assert [2] == store["a"][1:]


async def test_values_next_to_a_nan_are_still_compared_as_in_python(store: Store) -> None:
    """1 == 1.0 == True, and 0.0 == -0.0. A set of two NaNs does not equal a set of one."""
    await store.put("a", [1, 0.0, NAN])
    assert await store.compare_and_set("a", [True, -0.0, NAN], [NAN, NAN])
    assert not await store.compare_and_set("a", [NAN], 1)
    assert not await store.compare_and_set("a", [NAN, None], 1)
    await store.put("a", {float("nan"), float("nan")})
    assert not await store.compare_and_set("a", {NAN}, 1)


# -- keys --------------------------------------------------------------------------------------------------------------

KEYED: list[Callable[[Store, Any], Awaitable[object]]] = [
    lambda store, key: store.put(key, 1),
    lambda store, key: store.delete(key),
    lambda store, key: store.pop(key, None),
    lambda store, key: store.setdefault(key, 1),
    lambda store, key: store.increment(key),
    lambda store, key: store.compare_and_set(key, 1, 1),
    lambda store, key: store.replace(key, 1, revision=0),
    lambda store, key: store.update({key: 1}),
    lambda store, key: store.get(key),
    lambda store, key: store.delete_prefix(key),
]


@pytest.mark.parametrize("call", KEYED)
@pytest.mark.parametrize("key", [None, 5, b"bytes", ("a",), 1 << 20_000, "\ud800"], ids=lambda key: repr(type(key)))
async def test_keys_must_be_valid_strings(
    store: Store, call: Callable[[Store, Any], Awaitable[object]], key: object
) -> None:
    """Every operation rejects other types and lone surrogates, with or without a scope."""
    for view in (store, store.scoped("scope/")):
        with pytest.raises(EncodingError):
            await call(view, key)
    assert store.revision == 0


class Fruit(str, enum.Enum):  # noqa: UP042  # as applications had it before StrEnum
    """A str enum. Formatted, a member is ``Fruit.APPLE``, but its value is the str ``red``."""

    APPLE = "red"


class Word(str):
    """Another subclass of str."""

    __slots__ = ()

    def __str__(self) -> str:
        return "something else"


@pytest.mark.parametrize("red", [Colour.RED, Fruit.APPLE, Word("red")], ids=["StrEnum", "str, Enum", "subclass"])
async def test_a_str_enum_member_is_treated_as_its_value(store: Store, red: str) -> None:
    """This holds for keys and prefixes. The stored key is the plain str."""
    told: list[object] = []
    for view in (store, store.scoped(red)):
        for call in KEYED:
            await view.put("red", 1)
            await call(view, red)
        await view.put(red, 1)
        assert 1 == view[red] == view.local[red] == await view.get(red)
        async with view.watch(key=red, since=store.revision - 1) as by_key, view.watch(red, snapshot=True) as by_prefix:
            told += [(await anext(by_key)).key, (await anext(by_prefix)).key]
        told += [view.entry(red).key, *view.keys(red), *view.keys(start=red, stop=red + "x")]
        result = await view.txn([Compare.value(red, "==", 1)], [Put(red, 2), Get(red), GetRange(red)])
        told += [result.results[1].key, result.results[2][0].key]
        told.append(await view.transact(lambda tx: (tx.put(red, tx[red]), tx.delete("x"), next(tx.keys(red)))[-1]))
        told.append(await view.transact(lambda tx: tx.entry(red).key))
        await view.delete_prefix(red)
    assert {(str, "red")} == {(type(key), key) for key in told}


@pytest.mark.parametrize("key", ["", "\0", "ключ", "🔑", "\uffff", "\U0010ffff"])
async def test_any_unicode_string_is_a_valid_key(store: Store, key: str) -> None:
    """This includes the empty string."""
    await store.put(key, 1)
    assert key in store
    assert list(store) == [key]
    assert await store.get(key) == 1
    assert await store.delete(key)


# -- reads that wait ---------------------------------------------------------------------------------------------------


async def test_get_waits_for_what_was_committed_before(
    store: Store, replicator: LocalReplicator, nursery: trio.Nursery
) -> None:
    """On a peer that is behind, a local read returns the old value, and ``get`` the new one."""
    await store.put("key", "old")
    replicator.fall_behind()
    replicator.sweep(commands.encode_put(b"key", b"\x63new"))
    got: list[object] = []

    async def get() -> None:
        got.append(await store.get("key"))

    nursery.start_soon(get)
    await trio.testing.wait_all_tasks_blocked()
    assert store["key"] == "old"
    assert got == []
    replicator.install_snapshot()
    await trio.testing.wait_all_tasks_blocked()
    assert got == ["new"]


async def test_get_returns_the_default_for_a_missing_key(store: Store) -> None:
    """The default is None unless it is given. A stored None is returned as a value."""
    await store.put("none", None)
    assert await store.get("key") is None
    assert await store.get("key", 5) == 5
    assert await store.get("none", 5) is None


async def test_get_at_a_past_revision_is_a_local_read(store: Store, replicator: LocalReplicator) -> None:
    """No read barrier is needed, even if the key was missing at that revision."""
    for value in "abc":
        await store.put("key", value)
    await store.delete("key")
    assert [await store.get("key", revision=revision) for revision in range(5)] == [None, "a", "b", "c", None]
    assert await store.get("key", "default", revision=4) == "default"
    assert replicator.barriers == 0


async def test_get_at_a_compacted_revision_raises_compacted_error(store: Store, replicator: LocalReplicator) -> None:
    """The error carries the oldest revision that can still be read."""
    for value in "abc":
        await store.put("key", value)
    replicator.compact(2)
    with pytest.raises(CompactedError) as caught:
        await store.get("key", revision=1)
    assert caught.value.revision == 2
    assert await store.get("key", revision=2) == "b"


async def test_get_at_a_future_revision_raises_after_a_read_barrier(store: Store, replicator: LocalReplicator) -> None:
    """The barrier rules out that the local replica is merely behind."""
    await store.put("key", "a")
    with pytest.raises(ConfigurationError, match="future"):
        await store.get("key", revision=2)
    assert replicator.barriers == 1


@pytest.mark.parametrize("revision", [-1, 1.0, True, "1"])
async def test_a_revision_must_be_a_non_negative_int(store: Store, revision: Any) -> None:
    """Invalid revisions are rejected before a request is sent."""
    with pytest.raises(ConfigurationError, match="revision"):
        await store.get("key", revision=revision)
    with pytest.raises(ConfigurationError, match="revision"):
        await store.replace("key", 1, revision=revision)


async def test_barrier_makes_reads_fresh(store: Store, replicator: LocalReplicator, nursery: trio.Nursery) -> None:
    """It returns once the local replica has applied everything that was committed before the call."""
    replicator.fall_behind()
    replicator.sweep(commands.encode_put(b"key", b"\x01"))
    seen: list[object] = []

    async def read() -> None:
        await store.barrier()
        seen.append(store["key"])

    nursery.start_soon(read)
    await trio.testing.wait_all_tasks_blocked()
    assert "key" not in store
    replicator.install_snapshot()
    await trio.testing.wait_all_tasks_blocked()
    assert seen == [1]


# -- checkpoints, cancellation, the end --------------------------------------------------------------------------------

EVERY_CALL: dict[str, Callable[[Store], Awaitable[object]]] = {
    "put": lambda store: store.put("key", 1),
    "delete": lambda store: store.delete("key"),
    "pop": lambda store: store.pop("key", 1),
    "setdefault": lambda store: store.setdefault("key", 1),
    "increment": lambda store: store.increment("key"),
    "compare_and_set": lambda store: store.compare_and_set("key", ABSENT, 1),
    "replace": lambda store: store.replace("key", 1, revision=0),
    "update": lambda store: store.update({"key": 1}),
    "empty update": lambda store: store.update({}),
    "delete_prefix": lambda store: store.delete_prefix("key"),
    "get": lambda store: store.get("key"),
    "get at a revision": lambda store: store.get("key", revision=0),
    "barrier": lambda store: store.barrier(),
}


@pytest.mark.parametrize("call", EVERY_CALL.values(), ids=EVERY_CALL)
async def test_every_call_is_a_checkpoint(store: Store, call: Callable[[Store], Awaitable[object]]) -> None:
    """A loop of any of them lets other tasks run, and can be cancelled."""
    with trio.testing.assert_checkpoints():
        await call(store)


@pytest.mark.parametrize("call", EVERY_CALL.values(), ids=EVERY_CALL)
async def test_every_call_on_a_closed_cluster_raises(
    store: Store, replicator: LocalReplicator, call: Callable[[Store], Awaitable[object]]
) -> None:
    replicator.close()
    with pytest.raises(ClusterClosedError):
        await call(store)


async def test_concurrent_increments_each_take_effect_once(store: Store) -> None:
    async with trio.open_nursery() as tasks:
        for _ in range(50):
            tasks.start_soon(store.increment, "n")
    assert store["n"] == 50


# -- other names -------------------------------------------------------------------------------------------------------


def test_the_sentinels_are_singletons() -> None:
    """Each keeps its identity when copied or pickled, and has a readable repr."""
    for name in ("ABSENT", "KEEP", "NOT_SECRET"):
        marker = getattr(replikv, name)
        assert f"replikv.{name}" == repr(marker) == str(marker)
        assert copy.deepcopy(marker) is marker
        assert pickle.loads(pickle.dumps(marker)) is marker


async def test_entry_versions_restart_after_a_delete(store: Store) -> None:
    """``create_revision`` and ``version`` are reset when a deleted key is recreated."""
    await store.put("key", "a")
    await store.put("other", 0)
    await store.put("key", "b")
    assert store.entry("key") == Entry("key", "b", 1, 3, 2, None)
    await store.delete("key")
    with pytest.raises(KeyError):
        store.entry("key")
    await store.put("key", "c")
    assert store.entry("key") == Entry("key", "c", 5, 5, 1, None)


async def test_an_empty_update_raises_on_a_closed_cluster(store: Store, replicator: LocalReplicator) -> None:
    """An empty update proposes nothing, but still fails like any other write."""
    assert 0 == await store.update({})
    replicator.close()
    with pytest.raises(ClusterClosedError):
        await store.update({})
