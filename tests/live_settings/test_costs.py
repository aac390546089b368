"""The cost of a change next to a large field, and that the values shared to keep it low cannot be corrupted."""

import dataclasses
import json
import urllib.parse
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest
import trio.testing
from support.clusters import running
from support.costs import counting_calls
from support.tiers import slow

from replikv import Cluster, SchemaError, Settings, ValueTooLargeError
from replikv.control.operations import Operations
from replikv.machine.values import encode_value
from replikv.masking import HIDDEN

Table = dict[str, dict[str, int | str]]


class Model(pydantic.BaseModel):
    flag: int = 0
    table: Table = {}
    _label: str = ""

    def model_post_init(self, context):
        self._label = str(self.flag)


@dataclasses.dataclass
class Data:
    flag: int = 0
    table: Table = dataclasses.field(default_factory=dict)

    def __post_init__(self):
        self.label = str(self.flag)


@attrs.define
class Attrs:
    flag: int = 0
    table: Table = attrs.Factory(dict)


class Struct(msgspec.Struct):
    flag: int = 0
    table: Table = {}


class Nested(pydantic.BaseModel):
    inner: Model = Model()


@dataclasses.dataclass
class Absent:
    inner: Attrs | None = None


def rows(count, limit=0):
    return {f"tenant-{number}": {"limit": limit, "plan": "standard", "region": "eu"} for number in range(count)}


async def calls_of(function, *arguments):
    await trio.testing.wait_all_tasks_blocked()
    with counting_calls() as calls:
        await function(*arguments)
        await trio.testing.wait_all_tasks_blocked()
    return calls


@pytest.mark.parametrize("kind", [Model, Data, *map(slow, (Attrs, Struct, Nested, Absent))])
async def test_changing_a_flag_does_not_touch_a_large_field(autojump_clock, kind):
    """This covers the writer's check, the update, the history, a callback and monitoring."""
    prefix, costs = "s/inner/" if kind in (Nested, Absent) else "s/", []
    async with Cluster("a") as cluster:
        cluster.bind("s/", kind())
        cluster.on_change("s/")(lambda: None)

        async def change(value):
            await cluster.store.put(f"{prefix}flag", value)
            assert [] == cluster.doctor()
            cluster.metrics()

        await change(0)
        for count in 1, 2000:
            await cluster.store.put(f"{prefix}table", rows(count))
            costs.append(await calls_of(change, count))
    assert costs[1].total() < costs[0].total() + 1000


async def test_only_the_writer_composes_a_history_record(autojump_clock):
    """The other peers find the record in the same log entry, and no type is analysed for a scalar value."""
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Data())
        await peers["a"].store.put("s/flag", 1)
        calls = await calls_of(peers["a"].store.put, "s/flag", 2)
        assert [2, 2, 2] == [cluster.store["s/flag"] for cluster in peers.all]
    assert (1, 0, 0) == (calls["change_of"], calls["_write_pending"], calls["alternatives"])


async def test_a_change_decodes_no_other_field(autojump_clock):
    """Each other field costs only a few lookups."""
    costs = []
    for count in 20, 200:
        async with Cluster("a") as cluster:
            cluster.bind("s/", dataclasses.make_dataclass("Wide", [(f"f{n}", int, 0) for n in range(count)])())
            await cluster.store.update({f"s/f{n}": 1 for n in range(count)})
            costs.append(await calls_of(cluster.store.put, "s/f0", 2))
    assert costs[0]["decode_value"] == costs[1]["decode_value"]
    assert costs[1].total() - costs[0].total() < 50 * 180


@pytest.mark.parametrize("kind", [Model, *map(slow, (Data, Attrs, Struct))])
async def test_changing_a_table_takes_few_calls_for_each_row(autojump_clock, kind):
    """Neither the annotation nor the rules for credentials are evaluated for each row."""
    async with Cluster("a") as cluster:
        cluster.bind("s/", kind())
        await cluster.store.put("s/table", rows(1000))
        unbound = await calls_of(cluster.store.put, "other", rows(1000, 1))
        calls = await calls_of(cluster.store.put, "s/table", rows(1000, 1))
    assert calls.total() - unbound.total() < 70 * 1000
    assert calls["alternatives"] + calls["is_credential"] + calls["displayed"] < 100


@dataclasses.dataclass
class Limits:
    size: int = 0
    limit: int = 5
    flag: int = 0

    def __post_init__(self):
        if self.size > self.limit:
            raise ValueError("too large")


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ([{"limit": 20}, {"size": 10, "limit": 1}], Limits(10, 20)),
        ([{"size": 10}, {"size": "x", "limit": 10}, {"limit": "x"}], Limits(0, 10)),
    ],
)
async def test_replaying_all_changes_gives_the_same_result_as_replaying_each(autojump_clock, writes, expected):
    """A running process replays only the new changes, and one that starts replays all of them."""
    async with running("ab") as peers:
        early = peers["a"].bind("s/", Limits())
        for values in writes:
            await peers["b"].store.scoped("s/").update(values)
            await trio.sleep(0.3)
        assert expected == early == peers["b"].bind("s/", Limits())


async def test_a_rejected_table_is_searched_for_credentials_once(autojump_clock):
    rows = {f"tenant-{n}": {"limit": n} for n in range(100)}
    async with Cluster("a") as cluster:
        cluster.bind("s/", Model())
        with counting_calls() as calls, pytest.raises(SchemaError, match="valid dictionary"):
            await cluster.store.put("s/table", rows | {"last": 0})
    assert len(rows) <= calls["_is_harmless_row"] < 2 * len(rows)


async def test_an_invalid_table_that_was_stored_unchecked_is_searched_for_credentials_once(autojump_clock):
    """Both the message about it and the masking of later errors need its credentials."""
    rows = {f"tenant-{n}": {"limit": n} for n in range(100)}
    async with Cluster("a") as cluster:
        await cluster.store.put("s/table", rows | {"last": 0})
        with counting_calls() as calls:
            cluster.bind("s/", Model())
            await cluster.store.put("s/flag", 1)
    assert len(rows) <= calls["_is_harmless_row"] < 2 * len(rows)


async def test_only_the_latest_invalid_value_is_tried_again(autojump_clock):
    """An earlier invalid value must not take effect later, because a newly started process would reach a different
    result.
    """
    async with Cluster("a") as cluster:
        for size in 1, *range(10, 30):
            await cluster.store.put("s/size", size)
        early = cluster.bind("s/", Limits())
        await cluster.store.put("s/limit", 10)
        calls = await calls_of(cluster.store.put, "s/flag", 1)
        assert Limits(1, 10, 1) == early == cluster.bind("s/", Limits())
    assert calls["Binding.make"] <= 5


@pytest.mark.parametrize("depth", [slow(0), slow(8), 60])
@pytest.mark.parametrize("culprit", ["field validator", "input validator", "hook", "application"])
async def test_modifying_a_value_does_not_affect_later_versions(autojump_clock, culprit, depth):
    """Validation starts from the stored value each time."""

    def innermost(value):
        return innermost(value[0]) if type(value) is list else value

    def modify(who, value):
        if who == culprit and value:
            innermost(value).add(len(innermost(value)))
        return value

    class Modifying(pydantic.BaseModel):
        flag: int = 0
        data: Annotated[Any, pydantic.BeforeValidator(lambda value, _: modify("field validator", value))] = None

        def model_post_init(self, context):
            modify("hook", self.flag and self.data)

        if culprit == "input validator":

            @pydantic.model_validator(mode="before")
            @classmethod
            def prepare(cls, values):
                modify(culprit, values.get("data"))
                return values

    value = {0}
    for _ in range(depth):
        value = [value]
    async with Cluster("a") as cluster:
        settings = cluster.bind("s/", Modifying())
        await cluster.store.put("s/data", value)
        for flag in 1, 2, 3:
            await cluster.store.put("s/flag", flag)
            assert {0, 1} == innermost(modify("application", settings.data))


@dataclasses.dataclass
class Tenant:
    api_key: str


@pytest.mark.parametrize("annotation", [Table, slow(dict[str, Tenant]), slow(str)], ids=str)
async def test_a_credential_that_was_removed_from_a_table_stays_hidden(autojump_clock, annotation):
    """Later changes that replace no credential do not make the process forget it."""
    table = {f"tenant-{n}": {"api_key": f"a+/hunter-{n}-hunter=="} for n in range(50)}
    async with Cluster("a") as cluster:
        cluster.bind("s/", dataclasses.make_dataclass("Shop", [("table", annotation, None), ("note", str, "")])())
        for value in table, {}:
            await cluster.store.put("s/table", json.dumps(value))
        for number in range(70):
            await cluster.store.put("s/note", str(number))
        secret, redact = table["tenant-7"]["api_key"], cluster._runner.registrations.bindings.redact
        for text in secret, secret[:13], secret[-13:], urllib.parse.quote(secret), urllib.parse.quote_plus(secret):
            assert f"tenant-7: {HIDDEN}!" == redact(f"tenant-7: {text}!")


async def test_a_large_value_is_masked_outside_the_event_loop():
    """``counting_calls`` counts only the calls made in the event loop's thread."""
    async with Cluster("a") as cluster:
        cluster.bind("s/", Model())
        for value in rows(600), rows(600) | {"last": {"token": "hunter2"}}:
            await cluster.store.put("s/table", value)
        peer, masked = Operations(cluster, None), rows(600) | {"last": {"token": HIDDEN}}
        with counting_calls() as calls:
            assert masked == (await peer.settings())[1]["value"]
            assert masked == (await peer.get("s/table", masked=True))["value"]
            assert rows(600) == (await peer.setting_history("s/table"))["records"][0]["old"]["value"]
    assert calls["Credentials._replaced"] < 100


def table_classes(library):
    """Return the class of a row, and that of settings with a list of rows."""

    def define(name, **fields):
        if library == "pydantic":
            return pydantic.create_model(name, **{field: (kind, ...) for field, kind in fields.items()})
        if library == "attrs":
            return attrs.make_class(name, {field: attrs.field(type=kind) for field, kind in fields.items()})
        return (msgspec.defstruct if library == "msgspec" else dataclasses.make_dataclass)(name, list(fields.items()))

    row = define("Row", limit=int, plan=str, region=str)
    return row, define("Tenants", table=list[row])


@pytest.mark.parametrize("library", ["pydantic", "dataclasses", "attrs", "msgspec"])
async def test_a_table_of_objects_costs_at_most_three_times_as_much_as_dicts(autojump_clock, library):
    (row, tenants), dicts = table_classes(library), list(rows(300).values())
    objects, costs = [row(**each) for each in dicts], []
    async with Cluster("a") as cluster:
        for prefix, table in [("dicts/", dicts), ("objects/", objects)]:
            settings = cluster.bind(prefix, tenants(table=[]))
            with counting_calls() as calls:
                await cluster.store.put(f"{prefix}table", table)
            costs.append(calls.total())
            assert objects == settings.table
    assert costs[1] <= 3 * costs[0]


async def test_conversion_stops_at_the_size_limit_and_not_before(autojump_clock):
    (row, tenants), plain = table_classes("pydantic"), {"limit": 1, "plan": "x" * 20, "region": "eu"}
    limit = len(encode_value([plain] * 100, 1 << 20))
    async with Cluster("a", settings=Settings(value_bytes_max=limit)) as cluster:
        cluster.bind("s/", tenants(table=[]))
        await cluster.store.put("s/table", [row(**plain)] * 100)
        with counting_calls() as calls, pytest.raises(ValueTooLargeError):
            await cluster.store.put("s/table", [row(**plain)] * 500)
    assert 0 < calls["_Converter._unpacked"] <= 101
