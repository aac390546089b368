"""With ``ignore_unknown=True``, an older release keeps the fields that a newer one has added."""

import dataclasses
import uuid
from pathlib import PurePosixPath
from typing import Literal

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
    fields = {"one": part, "gone": part | None, "named": dict[str, part], "many": list[part]}
    whole = LIBRARIES[library]("Whole", fields)

    def stored(n, more):
        return {"n": n, "more": more}

    await store.put(
        "k",
        V1
        | {"one": stored(1, "a"), "gone": stored(1, "b"), "named": {"x": stored(1, "c"), "y": stored(1, "d")}}
        | {"many": [stored(1, "e"), stored(2, "f")], "top": [None]},
    )
    two = part(n=2)
    new = whole(one=two, gone=None, named={"x": two, "z": two}, many=[two])
    await write(store.typed("", whole, ignore_unknown=True), "k", new)
    assert (
        V1
        | {"one": stored(2, "a"), "gone": None, "named": {"x": stored(2, "c"), "z": {"n": 2}}}
        | {"many": [stored(2, "f")], "top": [None]}
    ) == store["k"]


def lines(text, kind=Line):
    return [kind(int(word[0]), word[1]) for word in text.split()]


@pytest.mark.parametrize("name", ["id", "sku"])
@pytest.mark.parametrize(
    ("before", "after", "origins", "needs_id"),
    [
        pytest.param("1a 1b 1c", "1c 1a 1b", [2, 0, 1], False, id="reordered"),
        pytest.param("1a 1b 1c", "1b 1c", [1, 2], False, id="removed"),
        pytest.param("1a 1b", "1c 1a 1b", [None, 0, 1], False, id="inserted"),
        pytest.param("1a 1b", "", [], False, id="emptied"),
        pytest.param("1a 1b", "1a 1c", [0, None], True, id="one replaced"),
        pytest.param("1a 1b", "1c 1d", [None, None], True, id="all replaced"),
        pytest.param("1a 1a", "2a 1a", [0, 1], True, id="a duplicate edited"),
        pytest.param("1a 2b", "2a 1b", [0, 1], True, id="all edited"),
        pytest.param("1a 2b 3c", "1d 2a 3b", [None, 0, 1], True, id="a ranking"),
        pytest.param("1a 1b 1c", "1n 1a 2b", [None, 0, 1], True, id="edited in a sliding window"),
        pytest.param("1a 2a", "3a 4a", None, True, id="IDs that are not unique"),
    ],
)
async def test_the_fields_of_a_list_item_follow_that_item(store, name, before, after, origins, needs_id):
    line = dataclasses.make_dataclass("Line", [("count", int), (name, str)])
    order = dataclasses.make_dataclass("Order", [("lines", list[line])])
    stored = [dataclasses.asdict(each) | {"origin": at} for at, each in enumerate(lines(before, line))]
    await store.put("k", V1 | {"lines": stored})
    orders = store.typed("", order, ignore_unknown=True)
    if origins is None or (needs_id and name != "id"):
        with pytest.raises(SchemaError, match=r"Order\.lines: .* a unique field named 'id'"):
            await replace(orders, "k", order(lines(after, line)))
        assert stored == store["k"]["lines"]
    else:
        await replace(orders, "k", order(lines(after, line)))
        assert lines(after, line) == orders["k"].lines
        assert origins == [each.get("origin") for each in store["k"]["lines"]]


async def test_a_fixed_tuple_keeps_the_fields_at_each_position(store):
    pair = dataclasses.make_dataclass("Pair", [("pair", tuple[int, Line])])
    await store.put("k", V1 | {"pair": [0, {"count": 1, "sku": "a", "more": 1}]})
    await transact(store.typed("", pair, ignore_unknown=True), "k", pair((1, Line(2, "a"))))
    assert [1, {"count": 2, "sku": "a", "more": 1}] == store["k"]["pair"]


async def test_an_id_counts_under_any_stored_name(store):
    item = msgspec.defstruct("Item", [("id", int), ("count", int)], rename="pascal")
    basket = msgspec.defstruct("Basket", [("items", list[item])])
    await store.put("k", V1 | {"items": [{"Id": 1, "Count": 1, "more": 1}]})
    await transact(store.typed("", basket, ignore_unknown=True), "k", basket([item(2, 1), item(1, 2)]))
    assert [None, 1] == [each.get("more") for each in store["k"]["items"]]


async def test_items_that_a_validator_changes_and_sorts_are_not_paired_by_position(store):
    @dataclasses.dataclass
    class Order:
        lines: list[Line]

        def __post_init__(self):
            self.lines = sorted((Line(line.count, line.sku.lower()) for line in self.lines), key=repr)

    await store.put("k", V1 | {"lines": [{"count": 1, "sku": sku, "more": sku} for sku in "BA"]})
    orders = store.typed("", Order, ignore_unknown=True)
    with pytest.raises(SchemaError, match="either changed or replaced"):
        await transact(orders, "k", orders["k"])
    await transact(orders, "k", Order([]))


async def test_only_a_stored_field_is_an_id(store):
    class Part(pydantic.BaseModel):
        count: int
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4, exclude=True)

    whole = pydantic.create_model("Whole", part=Part)
    await store.put("k", V1 | {"part": {"count": 1, "more": 1}})
    await transact(store.typed("", whole, ignore_unknown=True), "k", whole(part=Part(count=2)))
    assert {"count": 2, "more": 1} == store["k"]["part"]


def tagged_models():
    return [pydantic.create_model(tag, kind=(Literal[tag, tag.upper()], tag), number=int) for tag in ("card", "bank")]


def untagged_models():
    return [pydantic.create_model(name, **{name: (int, 0)}, number=int) for name in ("expiry", "branch")]


def tagged_structs():
    return [msgspec.defstruct(tag, [("number", int)], tag=tag) for tag in ("card", "bank")]


@pytest.mark.parametrize("members", [tagged_models, untagged_models, tagged_structs])
async def test_another_member_of_a_union_does_not_inherit_the_fields(store, members):
    card, bank = members()
    account = LIBRARIES["msgspec" if members is tagged_structs else "pydantic"]("Account", {"pay": card | bank})
    accounts = store.typed("", account, ignore_unknown=True)
    await accounts.put("k", account(pay=card(number=1)))
    await store.put("k", V1 | {"pay": store["k"]["pay"] | {"verified": True}})
    await transact(accounts, "k", account(pay=card(number=2)))
    assert store["k"]["pay"]["verified"]
    await transact(accounts, "k", account(pay=bank(number=2)))
    assert "verified" not in store["k"]["pay"]


async def test_a_nested_record_with_another_id_does_not_inherit_the_fields(store):
    card = dataclasses.make_dataclass("Card", [("id", int)])
    account = dataclasses.make_dataclass("Account", [("card", card)])
    await store.put("k", V1 | {"card": {"id": 1, "token": "t"}})
    await transact(store.typed("", account, ignore_unknown=True), "k", account(card(2)))
    assert {"id": 2} == store["k"]["card"]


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
