"""A frozendict is stored as a dict. A field that is annotated as one gets a frozendict back."""

import dataclasses
import math
from pathlib import Path
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

from replikv import Cluster, Compare, EncodingError, Put, SchemaError, ValueTooLargeError
from replikv.machine.values import DEPTH_MAX, encode_value
from replikv.recipes import ServiceRegistry

pytestmark = pytest.mark.not_in_wine("needs the built-in frozendict")

RATES = frozendict(eur=1, other=frozendict(usd=(2, 3)))
READ = {"eur": 1, "other": {"usd": [2, 3]}}


@pytest.fixture
async def store(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster.store


def test_the_stored_form_is_that_of_a_dict():
    assert encode_value(READ, 100) == encode_value(RATES, 100)


async def test_every_write_and_comparison_accepts_it(store):
    await store.update(frozendict(a=RATES))
    assert (READ, dict) == (store["a"], type(store["a"]["other"]))
    assert await store.txn([Compare.value("a", "==", RATES)], [Put("a", frozendict(x=math.nan))])
    assert await store.compare_and_set("a", frozendict(x=math.nan), RATES)
    await store.transact(lambda tx: tx.put("b", RATES))
    assert READ == store["a"] == store["b"]
    registry = ServiceRegistry(store)
    async with registry.register("shop", "here:80", metadata=RATES):
        assert [READ] == [endpoint.metadata for endpoint in registry.resolve("shop")]


@pytest.mark.parametrize("value", [{frozendict(): 1}, {frozendict(a=1)}, {(1, frozendict())}], ids=repr)
def test_it_is_refused_as_a_key_or_an_element(value):
    with pytest.raises(EncodingError, match="a frozendict cannot be a dict key or a set element"):
        encode_value(value, 100)


def test_the_limits_of_a_dict_apply():
    deep = frozendict()
    for _ in range(DEPTH_MAX):
        deep = frozendict(a=deep)
    for value in (deep, frozendict.fromkeys(range(2000)), frozendict(a="x" * 100_000)):
        with pytest.raises(ValueTooLargeError):
            encode_value(value, 100_000)
    with pytest.raises(EncodingError, match=r"convert it with dict\(\)"):
        encode_value(type("Subclass", (frozendict,), {})(), 100)


CLASSES = {
    "dataclass": lambda kind: dataclasses.make_dataclass("Record", [("item", kind)]),
    "attrs": lambda kind: attrs.define(type("Record", (), {"__annotations__": {"item": kind}})),
    "pydantic": lambda kind: pydantic.create_model("Record", item=kind),
    "strict pydantic": lambda kind: pydantic.create_model("Record", __config__={"strict": True}, item=kind),
    "msgspec": lambda kind: msgspec.defstruct("Record", [("item", kind)]),
}


@pytest.mark.parametrize("library", CLASSES)
async def test_a_typed_map_restores_and_validates_it(store, library):
    record = CLASSES[library](frozendict[str, frozendict[int, Path]] | None)
    records, value = store.typed("records/", record), record(item=frozendict(a=frozendict({1: Path("srv")})))
    await records.put("1", value)
    assert {"a": {1: "srv"}} == records.untyped["1"]["item"]
    assert repr(value) == repr(records["1"])
    assert await records.compare_and_set("1", value, record(item=None))
    await records.untyped.put("1", records.untyped["1"] | {"item": {"a": {1: 5}}})
    with pytest.raises(SchemaError):
        records["1"]


@pytest.mark.parametrize("library", CLASSES)
async def test_an_untyped_field_reads_it_as_a_dict(store, library):
    records = store.typed("records/", record := CLASSES[library](Any))
    await records.put("1", record(item=RATES))
    assert (READ, dict) == (records["1"].item, type(records["1"].item))


@pytest.mark.parametrize("library", ["dataclass", "pydantic", "msgspec"])
async def test_an_upgrade_may_supply_it(store, library):
    record = CLASSES[library](frozendict[str, int])
    await store.put("records/1", {})
    records = store.typed("records/", record, upgrade={0: lambda fields: fields | {"item": frozendict(a=1)}})
    assert frozendict(a=1) == records["1"].item


async def test_a_computed_field_inside_it_may_change(store):
    calls = iter(range(1000))

    class Row(pydantic.BaseModel):
        @pydantic.computed_field
        def call(self) -> int:
            return next(calls)

    records = store.typed("records/", record := CLASSES["pydantic"](frozendict[str, Row]))
    await records.put("1", value := record(item=frozendict(a=Row())))
    assert value == records["1"]
