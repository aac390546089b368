"""What a process reports and hides when its class differs from the one that stored the values."""

import dataclasses
import itertools
import json
import sys
import uuid
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pytest
import trio
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    model_validator,
)
from support.clusters import running
from typing_extensions import TypedDict

from replikv import SchemaError
from replikv.control.operations import Operations

needs_both_typed_dicts = pytest.mark.not_in_wine("there, the TypedDict of typing_extensions stands in for typing's")


class Rule(BaseModel):
    share: int = 100


class StructRule(msgspec.Struct, tag=True):
    share: int = 100


class DictRule(TypedDict, total=False):
    share: int


class Regional(BaseModel):
    country: str
    percent: int = 0


class Pair(NamedTuple):
    name: str
    rule: Rule


class Group(BaseModel):
    rules: list[Rule] = []


class Stamped(Rule):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


class AliasOnly(BaseModel):
    percent: int = Field(100, alias="Percent")


class Rollout(BaseModel):
    kind: Literal["rollout"]
    percent: int = 0


class Switch(BaseModel):
    kind: Literal["switch"]


class BothNames(BaseModel):
    share: int = Field(100, validation_alias=AliasChoices("share", "percent"))


class ByPath(BaseModel):
    share: int = Field(100, validation_alias=AliasPath("percent"))


class Migrating(Rule):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return data | {"share": data["percent"]} if "percent" in data else data


class Fallback(Rule):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"share": data.get("percent", 100)} | data


class Inverting(BaseModel):
    enabled: bool = True

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"enabled": not data.pop("disabled", False)}


class Exiting(Rule):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"share": data["percent"]} if type(data.get("percent", 0)) is int else sys.exit("not a number")


def rename_all(rows):
    return [{"share": row["percent"]} if "percent" in row else row for row in rows]


class Open(Rule, extra="allow"):
    pass


class Computed(Rule):
    @computed_field
    def percent(self) -> int:
        return self.share


def holder(annotation):
    if annotation == list[StructRule]:
        return msgspec.defstruct("Shop", [("x", annotation, [])])()
    return create_model("Shop", x=(annotation, None), other=(int, 0))()


ROW = {"percent": 5}


@pytest.mark.parametrize(
    ("annotation", "value", "name"),
    [
        (list[Rule], [{"share": 1}, ROW], "percent"),
        (list[Rule], json.dumps([ROW]), "percent"),
        (list[StructRule], [{"type": "StructRule"} | ROW], "percent"),
        pytest.param(list[DictRule], [ROW], "percent", marks=needs_both_typed_dicts),
        (list[Regional | Rule], [ROW], "percent"),
        (list[Pair], [["a", ROW]], "percent"),
        (list[Stamped], [ROW], "percent"),
        (list[AliasOnly], [ROW], "percent"),
        (list[Migrating], [ROW | {"weight": 1}], "weight"),
        (Annotated[list[Rule], BeforeValidator(rename_all)], [ROW, {"shaer": 7}], "shaer"),
        (list[Rollout | Switch], [{"kind": "rollout"} | ROW, {"kind": "switch"} | ROW], "percent"),
        (list[Rule | None] | None, [None, ROW], "percent"),
        (tuple[int, Rule], [1, ROW], "percent"),
        (dict[str, list[tuple[Rule, ...]]], {"eu": [[ROW]]}, "percent"),
        (dict[str, Rule] | dict[str, Stamped], {"eu": ROW}, "percent"),
        (list[Group], [{"rules": [ROW]}], "rules.percent"),
        (RootModel[list[Rule]], [ROW], "percent"),
    ],
    ids=itertools.count(),
)
async def test_an_ignored_field_in_an_item_gets_a_notice(autojump_clock, annotation, value, name):
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(annotation))
        await cluster.store.put("s/x", value)

        (notice,) = cluster.doctor()
        assert f"s/x: the items have no field '{name}'. It is ignored" in notice
        assert [] == cluster.doctor(notices=False)

        await cluster.store.delete("s/x")
        assert [] == cluster.doctor()


@pytest.mark.parametrize("item", [BothNames, ByPath, Migrating, Open, Computed, dict, Any, Rule | dict[str, int]])
async def test_an_entry_that_the_class_reads_or_writes_gets_no_notice(autojump_clock, item):
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(list[item]))
        await cluster.store.put("s/x", [{"percent": 100}])
        assert [] == cluster.doctor()


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[Inverting], [{"disabled": True}]),
        (list[Fallback], [{"share": 5} | ROW, {"percent": 7}]),
        (Annotated[list[Rule], BeforeValidator(rename_all)], [ROW]),
        (Annotated[list[Rule], BeforeValidator(rename_all)], [{"percent": 100}]),
        (Annotated[list[Stamped], BeforeValidator(rename_all)], [ROW]),
        (list[Exiting], [{"percent": 100}]),
    ],
    ids=["inverted", "in some rows", "by the list", "the default", "with an ID", "sys.exit"],
)
async def test_an_entry_that_a_validator_needs_gets_no_notice(autojump_clock, annotation, value):
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(annotation))
        await cluster.store.put("s/x", value)
        assert [] == cluster.doctor()


async def test_a_class_that_fails_while_it_is_examined_does_not_stop_the_peer(autojump_clock):
    class Unprintable(Stamped):
        def __repr__(self):
            raise IndexError

    async with running("a") as peers:
        cluster = await peers.leader()
        settings = cluster.bind("s/", holder(list[Unprintable]))
        await cluster.store.put("s/x", [ROW])
        await cluster.store.put("s/other", 1)
        assert (1, 1) == (len(settings.x), settings.other)


async def test_finding_ignored_columns_costs_two_extra_validations_however_many_there_are(autojump_clock):
    calls, counts = [], []
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(Annotated[list[Migrating], AfterValidator(lambda rules: calls.append(1) or rules)]))
        for columns in "", "abcdefghi":
            calls.clear()
            await cluster.store.put("s/x", [{"percent": len(columns)} | dict.fromkeys(columns, 1)])
            counts.append(len(calls))
        assert (9, counts[0] + 2) == (len(cluster.doctor()), counts[1])


async def test_an_ignored_field_is_examined_only_when_its_value_changes(autojump_clock):
    calls = []
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(Annotated[list[Rule], AfterValidator(lambda rules: calls.append(1) or rules)]))
        await cluster.store.put("s/x", [ROW])
        calls.clear()
        await cluster.store.put("s/other", 1)
        assert (1, []) == (len(cluster.doctor()), calls)


# -- secrets after a rollback ------------------------------------------------------------------------------------------


class Alerts(BaseModel):
    channel: str = "ops"


class AlertsWithHook(Alerts):
    hook: SecretStr | None = None


class Old(BaseModel):
    alerts: Alerts = Alerts()
    targets: list[Alerts] = Field([], max_length=1)
    greeting: str = ""
    names: list[str] = []
    rows: list[DictRule] = []
    extras: list[Open] = []


class New(BaseModel):
    hook: SecretStr | None = None
    alerts: AlertsWithHook = AlertsWithHook()
    targets: list[AlertsWithHook] = []
    greeting: SecretStr = SecretStr("")
    names: list[str | AlertsWithHook] = []
    rows: list[AlertsWithHook] = []
    extras: list[AlertsWithHook] = []


SECRETS = {"s/hook": "hunter2", "s/alerts": {"hook": "hunter2"}, "s/targets": [{"hook": "hunter2"}, {}]}
SECRETS |= {f"s/{name}": [{"hook": "hunter2"}] for name in ("names", "rows", "extras")}


async def everything_shown(cluster):
    """Return what the CLI and the dashboard can get from a peer about the keys in ``SECRETS``."""
    shown = []

    async def send(item):
        shown.append(item)

    calls = Operations(cluster, send)
    for prefix in ("s/", "_replikv/"):
        await calls.list(prefix)
    with trio.move_on_after(1):
        await calls.watch("s/", since=0)
    shown += [await calls.search(), await calls.changes(), await calls.settings(), cluster.doctor()]
    for key in SECRETS:
        shown += [await calls.get(key), await calls.get(key, masked=True), await calls.history(key)]
        shown.append(await calls.setting_history(key))
    return json.dumps(shown)


@needs_both_typed_dicts
async def test_a_secret_stays_hidden_from_a_release_without_its_field(autojump_clock):
    async with running() as peers:
        new, old, _ = peers.all
        await peers.leader()
        new.bind("s/", New())
        old.bind("s/", Old())
        await new.store.update(SECRETS | {"s/greeting": "hello"})
        await trio.sleep(5)

        assert "hunter2" not in await everything_shown(old)
        assert (await Operations(old, None).get("s/greeting"))["secret"]
        await peers.shutdown("a")

        await old.store.put("s/rows", [*old.store["s/rows"], {}])
        await old.store.update({"s/alerts": {"channel": "sales"}, "s/targets": [], "s/names": ["ops"]})
        await trio.sleep(5)

        assert "hunter2" not in await everything_shown(old)
        assert "hunter2" not in repr(list(old.store.items("_replikv/history/")))
        assert {"channel": "sales"} == (await Operations(old, None).get("s/alerts"))["value"]


async def test_a_key_without_a_field_is_shown_if_it_never_was_a_secret(autojump_clock):
    async with running("ab") as peers:
        new, old = peers.all
        await peers.leader()
        new.bind("s/", dataclasses.make_dataclass("Shop", [("motd", str, "")])())
        old.bind("s/", Old())
        await new.store.put("s/motd", "hello")
        assert "hello" == (await Operations(old, None).get("s/motd"))["value"]


async def test_a_url_whose_field_was_renamed_stays_a_credential(autojump_clock):
    """``replikv get`` prints it, so that it can be copied to the new key."""
    async with running("ab") as peers:
        before, after = peers.all
        await peers.leader()
        before.bind("s/", holder(str))
        after.bind("s/", Old())
        calls = Operations(after, None)
        for url in "amqp://user:hunter2@mq/?heartbeat=5", "amqp://mq":
            await before.store.put("s/x", url)
            assert url == (await calls.get("s/x"))["value"]
            shown = [await calls.get("s/x", masked=True), await calls.search(), await calls.history("s/x")]
            assert "hunter2" not in repr([*shown, await calls.changes(), await calls.setting_history("s/x")])


@pytest.mark.parametrize(
    "value",
    [
        {"db": "pg://u:p@h", "api": "hunter2"},
        "api=hunter2,db=pg://u:p@h",
        "pg://u:p@h;api=hunter2",
        '{"db":"pg://u:p@h","api":"hunter2"}',
    ],
)
async def test_a_former_secret_stays_hidden_if_it_contains_more_than_a_url(autojump_clock, value):
    async with running("ab") as peers:
        before, after = peers.all
        await peers.leader()
        before.bind("s/", holder(dict[str, SecretStr] | SecretStr))
        after.bind("s/", Old())
        await before.store.put("s/x", value)
        assert (await Operations(after, None).get("s/x"))["secret"]


async def test_a_validator_that_rejects_a_former_secret_does_not_reveal_it(autojump_clock, caplog):
    def refuse(value):
        raise ValueError(f"{value!r} is not a channel")

    async with running("ab") as peers:
        before, after = peers.all
        await peers.leader()
        before.bind("s/", holder(list[AlertsWithHook]))
        await before.store.put("s/x", [{"hook": "hunter2"}])
        await trio.sleep(5)
        after.bind("s/", holder(list[Annotated[Alerts, BeforeValidator(refuse)]]))
        shown = repr([await Operations(after, None).settings(), after.doctor(), caplog.text])
        assert (3, False) == (shown.count("is not a channel"), "hunter2" in shown)


@pytest.mark.parametrize("item", [Open, Migrating])
async def test_a_value_is_not_a_secret_because_an_earlier_one_had_a_password(autojump_clock, item):
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(list[item]))
        calls = Operations(cluster, None)
        for number, url in enumerate(["redis://user:password@cache", "redis://cache", "redis://other"]):
            await cluster.store.put("s/x", [{"percent": number, "url": url}])
        assert [{"percent": 2, "url": "redis://other"}] == (await calls.get("s/x"))["value"]
        await calls.undo_settings(["s/x"])
        assert [{"percent": 1, "url": "redis://cache"}] == (await calls.get("s/x"))["value"]


async def test_a_burst_of_changes_is_recorded_although_an_earlier_value_had_a_password(autojump_clock):
    async with running("a") as peers:
        cluster = await peers.leader()
        cluster.bind("s/", holder(list[str]))
        for url in "redis://user:password@cache", "a":
            await cluster.store.put("s/x", [url])
        async with trio.open_nursery() as nursery:
            for url in "bcde":
                nursery.start_soon(cluster.store.put, "s/x", [url])
        records = (await Operations(cluster, None).setting_history("s/x"))["records"]
        assert [*"abcde"] == sorted(record["new"]["value"][0] for record in records[:5])


async def test_a_former_secret_that_the_class_rejects_is_hidden(autojump_clock):
    async with running("ab") as peers:
        before, after = peers.all
        await peers.leader()
        before.bind("s/", holder(SecretStr | bool))
        after.bind("s/", holder(bool))
        await before.store.put("s/x", "hunter2")
        calls = Operations(after, None)
        assert "hunter2" not in repr([await calls.get("s/x"), await calls.settings()])


async def test_a_key_that_no_class_has_declared_is_not_a_secret(autojump_clock):
    async with running("a") as peers:
        cluster = await peers.leader()
        await cluster.store.put("s/hook", "hunter2")
        cluster.bind("s/", Old())
        assert "hunter2" == (await Operations(cluster, None).get("s/hook"))["value"]


# -- limits ------------------------------------------------------------------------------------------------------------


async def test_after_a_tighter_bound_the_last_valid_value_can_be_an_expired_one(autojump_clock):
    async with running("a") as peers:
        cluster = await peers.leader()
        await cluster.store.put("s/rate", 0, ttl_s=10)
        await cluster.store.put("s/rate", 5000)
        await trio.sleep(20)
        assert 0 == cluster.bind("s/", create_model("Shop", rate=(int, Field(100, le=1000)))()).rate
        assert "s/rate: at most 1000" in cluster.doctor()[0]


async def test_a_saved_form_is_converted_twice_and_cannot_toggle_an_optional_model(autojump_clock):
    milliseconds = Annotated[int, AfterValidator(lambda seconds: seconds * 1000)]
    form = create_model("Shop", wait=(milliseconds, 0), alerts=(Alerts | None, None))
    async with running("a") as peers:
        cluster = await peers.leader()
        settings = cluster.bind("s/", form())
        await cluster.store.update({"s/wait": form(wait=5).wait, "s/alerts/channel": "sales"})
        assert 5_000_000 == settings.wait
        with pytest.raises(SchemaError, match="s/alerts/channel is also set"):
            await cluster.store.put("s/alerts", None)
