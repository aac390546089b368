"""With ``ignore_unknown=True``, an older release keeps the fields that a newer one has added."""

import dataclasses
from pathlib import PurePosixPath

import attrs
import msgspec
import pydantic
import pytest
import trio
import trio.testing

from replikv import SchemaError
from replikv.machine.commands import encode_put
from replikv.machine.values import encode_value

V1 = {"schema-version": 1}


@dataclasses.dataclass(frozen=True)
class Line:
    count: int
    sku: str


@dataclasses.dataclass
class Order:
    lines: list[Line]


async def compare_and_set(typed, key, value):
    assert await typed.compare_and_set(key, typed[key], value)


async def replace(typed, key, value):
    assert await typed.replace(key, value, revision=typed.untyped.entry(key).mod_revision)


async def transact(typed, key, value):
    await typed.untyped.transact(lambda tx: tx.typed(typed).put(key, value))


every_write = pytest.mark.parametrize("write", [compare_and_set, replace, transact])

LIBRARIES = {
    "dataclass": lambda name, fields: dataclasses.make_dataclass(name, fields.items()),
    "attrs": lambda name, fields: attrs.make_class(name, {key: attrs.field(type=kind) for key, kind in fields.items()}),
    "pydantic": lambda name, fields: pydantic.create_model(name, **fields),
    "msgspec": lambda name, fields: msgspec.defstruct(name, [*fields.items()]),
}


@every_write
@pytest.mark.parametrize("library", LIBRARIES)
async def test_unknown_fields_are_kept_at_any_depth(store, write, library):
    """They go away with their record, and a new record gets none."""
    part = LIBRARIES[library]("Part", {"n": int})
    fields = {"one": part, "gone": part | None, "named": dict[str, part], "many": list[part], "pair": tuple[int, part]}
    whole = LIBRARIES[library]("Whole", fields)

    def stored(n, more):
        return {"n": n, "more": more}

    await store.put(
        "k",
        V1
        | {"one": stored(1, "a"), "gone": stored(1, "b"), "named": {"x": stored(1, "c"), "y": stored(1, "d")}}
        | {"many": [stored(1, "e"), stored(2, "f")], "pair": [0, stored(1, "g")], "top": [None]},
    )
    two, three = part(n=2), part(n=3)
    new = whole(one=two, gone=None, named={"x": two, "z": two}, many=[three, two], pair=(0, two))
    await write(store.typed("", whole, ignore_unknown=True), "k", new)
    assert (
        V1
        | {"one": stored(2, "a"), "gone": None, "named": {"x": stored(2, "c"), "z": {"n": 2}}}
        | {"many": [stored(3, "e"), stored(2, "f")], "pair": [0, stored(2, "g")], "top": [None]}
    ) == store["k"]


def lines(text):
    return [Line(int(word[0]), word[1]) for word in text.split()]


@pytest.mark.parametrize(
    ("before", "after", "origins"),
    [
        pytest.param("1a 1b 1c", "1c 1a 1b", [2, 0, 1], id="reordered"),
        pytest.param("1a 1b 1c", "1b 1c", [1, 2], id="removed"),
        pytest.param("1a 1b", "1c 1a 1b", [None, 0, 1], id="inserted"),
        pytest.param("1a 1b", "1a 2c", [0, 1], id="one edited in place"),
        pytest.param("1a 1a", "2a 1a", [0, 1], id="a duplicate edited"),
        pytest.param("1a 2b", "2a 3b", [0, 1], id="all edited"),
        pytest.param("1a 2b 3c", "2b 3c 4a", [1, 2, 0], id="edited and moved"),
        pytest.param("1a 1b", "1a 2b 1c", [0, 1, None], id="edited and appended"),
        pytest.param("1a 1b 1c", "1b 1c 1d", [1, 2, None], id="sliding window"),
        pytest.param("1a 1b", "", [], id="emptied"),
        pytest.param("1a 1b", "1c 1d", None, id="all replaced"),
        pytest.param("1a 2b", "2a 1b", None, id="either field could be the ID"),
    ],
)
async def test_the_fields_of_a_list_item_follow_that_item(store, before, after, origins):
    stored = [dataclasses.asdict(line) | {"origin": at} for at, line in enumerate(lines(before))]
    await store.put("k", V1 | {"lines": stored})
    orders = store.typed("", Order, ignore_unknown=True)
    if origins is None:
        with pytest.raises(SchemaError, match=r"Order\.lines: .* change one item per write"):
            await replace(orders, "k", Order(lines(after)))
        assert stored == store["k"]["lines"]
    else:
        await replace(orders, "k", Order(lines(after)))
        assert (lines(after), origins) == (orders["k"].lines, [line.get("origin") for line in store["k"]["lines"]])


async def test_a_set_keeps_the_fields_of_its_elements_in_any_stored_order(store):
    basket = dataclasses.make_dataclass("Basket", [("lines", frozenset[Line])])
    await store.put("k", V1 | {"lines": [{"count": 1, "sku": sku, "origin": sku} for sku in "cab"]})
    await transact(store.typed("", basket, ignore_unknown=True), "k", basket(frozenset(lines("1a 1c"))))
    assert {"a": "a", "c": "c"} == {line["sku"]: line["origin"] for line in store["k"]["lines"]}


async def test_a_key_that_a_validator_drops_from_a_dict_is_not_a_field(store):
    @dataclasses.dataclass
    class Counts:
        counts: dict[str, int]

        def __post_init__(self):
            self.counts = {name: count for name, count in self.counts.items() if count}

    await store.put("k", V1 | {"counts": {"a": 0}, "more": 1})
    await transact(store.typed("", Counts, ignore_unknown=True), "k", Counts({"b": 1}))
    assert V1 | {"counts": {"b": 1}, "more": 1} == store["k"]


async def test_a_name_that_the_class_reads_cannot_override_the_new_value(store):
    class Model(pydantic.BaseModel):
        name: str = pydantic.Field(validation_alias=pydantic.AliasChoices("former", "name"))
        sizes: dict[PurePosixPath, int] = {}

    await store.put("k", V1 | {"former": "old", "sizes": {"a//b": 1}, "more": 1})
    await transact(store.typed("", Model, ignore_unknown=True), "k", Model(name="new"))
    assert V1 | {"name": "new", "sizes": {}, "more": 1} == store["k"]


@every_write
async def test_writing_an_upgraded_record_drops_the_fields_of_its_old_version(store, write):
    await store.put("k", V1 | {"count": 1, "name": "a"})
    upgrade = {1: lambda fields: fields | {"sku": fields["name"]}}
    await write(store.typed("", Line, version=2, upgrade=upgrade, ignore_unknown=True), "k", Line(2, "a"))
    assert {"schema-version": 2, "count": 2, "sku": "a"} == store["k"]


@pytest.mark.parametrize("write", [replace, transact])
@pytest.mark.parametrize(
    "stored", [5, V1 | {"count": "1", "more": 1}, {"schema-version": 2, "count": 1, "sku": "a", "more": 1}]
)
async def test_a_record_that_the_map_cannot_read_is_overwritten_whole(store, write, stored):
    await store.put("k", stored)
    await write(store.typed("", Line, ignore_unknown=True), "k", Line(2, "a"))
    assert V1 | {"count": 2, "sku": "a"} == store["k"]


async def test_put_and_a_deletion_in_a_transaction_discard_unknown_fields(store):
    typed = store.typed("", Line, ignore_unknown=True)
    await store.update(dict.fromkeys("abc", V1 | {"count": 1, "sku": "a", "more": 1}))
    await typed.put("a", Line(2, "a"))

    def function(tx):
        tx.typed(typed).delete("b")
        for key in "bcc":
            tx.typed(typed).put(key, Line(2, "a"))

    await store.transact(function)
    assert [None, None, 1] == [value.get("more") for value in store.values()]


@pytest.mark.parametrize(
    "write",
    [
        lambda typed: typed.compare_and_set("k", Line(1, "a"), Line(2, "a")),
        lambda typed: typed.replace("k", Line(2, "a"), revision=2),
        lambda typed: transact(typed, "k", Line(2, "a")),
    ],
)
async def test_a_replica_that_is_behind_keeps_the_latest_unknown_fields(store, replicator, write):
    await store.put("k", V1 | {"count": 1, "sku": "a", "more": "stale"})
    replicator.fall_behind()
    replicator.sweep(encode_put(b"k", encode_value(V1 | {"count": 1, "sku": "a", "more": "latest"}, 100)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write, store.typed("", Line, ignore_unknown=True))
        await trio.testing.wait_all_tasks_blocked()
        replicator.install_snapshot()
    assert V1 | {"count": 2, "sku": "a", "more": "latest"} == store["k"]


async def test_replace_fails_for_a_stale_or_future_revision(store):
    typed = store.typed("", Line, ignore_unknown=True)
    assert await typed.replace("k", Line(1, "a"), revision=0)
    await typed.put("k", Line(2, "a"))
    assert [False] * 3 == [await typed.replace("k", Line(3, "a"), revision=revision) for revision in (0, 1, 3)]
