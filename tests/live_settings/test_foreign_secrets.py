"""Secrets and credentials stay hidden from processes with other classes, and out of the history."""

import contextlib
import dataclasses
import json
import random
from pathlib import Path
from typing import Annotated

import pytest
import trio
from pydantic import BaseModel, SecretStr, create_model
from structlog.testing import capture_logs
from support.clusters import running
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST

from replikv import NOT_SECRET, Cluster, SchemaError, Settings, UnavailableError
from replikv.control.operations import Operations
from replikv.machine.json_values import from_json
from replikv.masking import HIDDEN

GOLDEN = Path(__file__).parents[1] / "storage/golden/added-in-0.8/secrets.jsonl"
URL = "pg://ann:hunter2@db/shop"


class Mail(BaseModel):
    host: str = "mx"
    login: SecretStr | None = None


class Worker(BaseModel):
    hook: SecretStr | None = None
    mail: Mail = Mail()
    api_token: str = ""
    database: str = ""
    options: dict[str, str] = {}
    routing_key: Annotated[str, NOT_SECRET] = ""
    key_path: Path = Path()


def holder(annotation):
    return create_model("Shop", x=(annotation | None, None))()


async def shown(cluster, key):
    return (await Operations(cluster, None).get(key, masked=True))["value"]


async def everything_shown(cluster):
    """Return all that the CLI's listings and the dashboard can get from a peer."""
    found = []

    async def send(item):
        found.append(item)

    calls = Operations(cluster, send)
    for prefix in "", "_replikv/":
        await calls.list(prefix, masked=True, local=True)
        with trio.move_on_after(0.01):
            await calls.watch(prefix, since=0, masked=True)
    found += [await calls.search(limit=1000), await calls.changes(1000), await calls.settings()]
    for key in cluster.store:
        found += [await calls.get(key, masked=True, local=True), await calls.history(key)]
        if list(cluster.store.keys(f"_replikv/history/{key}@")):
            found.append(await calls.setting_history(key))
    return json.dumps(found)


def stored_history(cluster):
    return repr(list(cluster.store.items("_replikv/")))


async def states(cluster, key):
    """Return the new state in each of a setting's records, oldest first."""
    return [record["new"] for record in (await Operations(cluster, None).setting_history(key))["records"]][::-1]


WORKER_VALUES = {
    "w/hook": "hunter2",
    "w/mail": {"host": "smtp", "login": "hunter2"},
    "w/mail/login": "hunter2",
    "w/api_token": "hunter2",
    "w/database": URL,
    "w/options": {"region": "eu", "password": "hunter2"},
    "w/routing_key": "orders",
    "w/key_path": "/etc/shop",
}
WORKER_SHOWN = dict.fromkeys(WORKER_VALUES, HIDDEN) | {
    "w/database": f"pg://ann:{HIDDEN}@db/shop",
    "w/options": {"region": "eu", "password": HIDDEN},
    "w/routing_key": "orders",
    "w/key_path": "/etc/shop",
}


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@pytest.mark.parametrize("own", [None, "web/", "w/"], ids=["no class", "other prefix", "other class"])
async def test_a_process_masks_the_settings_of_another_service(autojump_clock, own, is_running):
    async with running() as peers:
        worker, web, script = peers.all
        worker.bind("w/", Worker())
        if own:
            web.bind(own, holder(int))
        await trio.sleep(5)
        if not is_running:
            await peers.shutdown("a")
        await script.store.update(WORKER_VALUES)
        await web.store.barrier()
        assert WORKER_SHOWN == {key: await shown(web, key) for key in WORKER_VALUES}
        assert WORKER_SHOWN == await Operations(web, None).mask(WORKER_VALUES)
        await trio.sleep(5)
        assert "hunter2" not in await everything_shown(web) + stored_history(web)
        assert "hunter2" == (await Operations(web, None).get("w/api_token"))["value"]


@pytest.mark.parametrize("asked", "ab")
async def test_a_listing_flags_exactly_the_entries_in_which_something_is_masked(autojump_clock, asked):
    async with running("ab") as peers:
        cluster = peers["a"]
        cluster.bind("w/", Worker())
        await cluster.store.update(WORKER_VALUES | {"other": HIDDEN, "v/api_token": "a", "x/hook": "b"})
        await peers["b"].store.barrier()
        entries = []

        async def send(page):
            entries.extend(page)

        await Operations(peers[asked], send).list(masked=True)
    assert {key for key, value in WORKER_VALUES.items() if value != WORKER_SHOWN[key]} == {
        entry["key"] for entry in entries if entry.get("masked")
    }


async def test_a_secret_is_declared_before_its_first_value_is_written(autojump_clock):
    async with running("ab") as peers:
        script, web = peers.all
        await peers.leader()
        for number in range(200):
            script.bind(f"t/{number}/", Worker())
        revision = await script.store.put("t/199/hook", "hunter2")
        assert script.store.entry("_replikv/secrets/t/199/").mod_revision < revision
        await trio.sleep(5)
        assert 200 == len(list(web.store.keys("_replikv/secrets/")))


async def test_declaring_delays_no_start_and_waits_for_a_quorum(autojump_clock):
    async with running("ab") as peers:
        await peers.leader()
        with peers.network.partitioned("a", "b"):
            started = trio.current_time()
            peers["a"].bind("w/", Worker())
            assert started == trio.current_time()
            with pytest.raises(UnavailableError):
                await peers["a"].store.put("w/hook", "hunter2")
        await trio.sleep(30)
        assert ("w/hook" in peers["b"].store, "_replikv/secrets/w/" in peers["b"].store) == (False, True)


async def test_a_declaration_that_is_deleted_or_garbled_comes_back(autojump_clock):
    async with running("ab") as peers:
        worker, web = peers.all
        worker.bind("w/", Worker())
        await trio.sleep(5)
        for junk in None, 5, {"fields": {1: 2, "hook": []}, "secrets": "hook", "not_secret": [None]}:
            await (web.store.put("_replikv/secrets/w/", junk) if junk else web.store.delete_prefix("_replikv/"))
            await trio.sleep(1)
            assert {"w/hook": HIDDEN} == await Operations(web, None).mask({"w/hook": "hunter2"})


async def test_a_full_map_delays_the_declaration_but_no_write(autojump_clock):
    async with Cluster("a", settings=Settings(keys_max=10)) as cluster:
        await cluster.store.update({"w/hook": "first"} | {str(number): 0 for number in range(9)})
        with capture_logs() as logs:
            cluster.bind("w/", Worker())
            await cluster.store.put("w/hook", "second")
            await trio.sleep(60)
        assert 1 == [line["event"] for line in logs].count("secret settings not recorded")
        await cluster.store.delete("0")
        await trio.sleep(11)
        assert "_replikv/secrets/w/" in cluster.store


async def test_a_declaration_that_exceeds_a_limit_does_not_hold_up_the_others(autojump_clock):
    sizes = {"key_bytes_max": 100, "value_bytes_max": 1024, "command_bytes_max": 2200, "entry_bytes_max": 3300}
    async with running(settings=Settings(**sizes)) as peers:
        cluster = await peers.leader()
        cluster.bind("large/", dataclasses.make_dataclass("Shop", [(f"field_{n}", int, 0) for n in range(300)])())
        for number in range(20):
            cluster.bind(f"t/{number}/", Worker())
        await trio.sleep(60)
        assert 20 == len(list(cluster.store.keys("_replikv/secrets/")))


async def test_declarations_alone_do_not_make_an_empty_cluster_worth_a_backup(autojump_clock, tmp_path):
    for has_had_data in False, True:
        async with Cluster("a", backup=tmp_path) as cluster:
            for settings in Worker(), holder(int):
                cluster.bind("w/", settings)
                await until(lambda: "_replikv/secrets/w/" in cluster.store)
            if has_had_data:
                await cluster.store.put("x", 1)
                await cluster.store.delete("x")
        assert has_had_data == any(tmp_path.iterdir())


async def test_classes_that_disagree_stop_writing_and_the_last_to_start_decides(autojump_clock):
    async with running() as peers:
        old, new, web = peers.all
        for cluster, annotation, expected in (old, str, HIDDEN), (new, Annotated[str, NOT_SECRET], "orders"):
            cluster.bind("s/", create_model("Shop", routing_key=(annotation, ""))())
            await cluster.store.put("s/routing_key", "orders")
            await trio.sleep(5)
            assert expected == await shown(web, "s/routing_key")
        revision = web.store.revision
        await trio.sleep(60)
        assert revision == web.store.revision


@pytest.mark.parametrize("names", ["aa", "ab"])
async def test_classes_that_disagree_on_a_nested_field_stop_writing(autojump_clock, names):
    queue = create_model("Queue", routing_key=(str, ""))
    async with running("ab") as peers:
        for name, kind in zip(names, [queue | None, Annotated[dict[str, str] | None, NOT_SECRET]], strict=True):
            peers[name].bind("s/", create_model("Shop", queue=(kind, None))())
        await trio.sleep(5)
        assert 1 <= peers["a"].store.revision <= 2


@pytest.mark.parametrize("value", [10**5000, "[" * 5000 + "@" + "]" * 5000], ids=["digits", "depth"])
async def test_a_value_that_is_hard_to_examine_does_not_stop_the_peer(autojump_clock, value):
    async with running("ab") as peers:
        bound, script = peers.all
        bound.bind("s/", holder(int | str))
        for cluster in script, bound:
            for each in value, 1:
                await cluster.store.put("s/x", each)
                await trio.sleep(5)
        assert 4 == len(list(bound.store.keys("_replikv/history/")))


# -- a field becomes ordinary ------------------------------------------------------------------------------------------


async def test_a_former_secret_stays_hidden_until_the_new_class_stores_a_new_value(autojump_clock):
    async with running() as peers:
        old, new, script = peers.all
        old.bind("s/", holder(SecretStr))
        await old.store.put("s/x", "hunter1")
        await peers.shutdown("a")
        new.bind("s/", holder(str))
        for writer, value in (new, "hunter1"), (script, "hunter2"), (new, "hunter2"), (new, "hunter2 and more"):
            await writer.store.put("s/x", value)
            await trio.sleep(5)
            assert "hunter" not in await everything_shown(new) + stored_history(new)
        for writer, value in (new, "hello"), (script, "goodbye"):
            await writer.store.put("s/x", value)
            await trio.sleep(5)
            assert [value] * 2 == [await shown(new, "s/x"), await shown(script, "s/x")]
            assert value == (await Operations(new, None).settings())[0]["value"]
        await Operations(new, None).undo_settings(["s/x"])
        assert "hello" == new.store["s/x"]
        assert "secret" in (await Operations(new, None).undo_settings(["s/x"]))["errors"]["s/x"]
        for number in range(25):  # until no record mentions the secret
            await new.store.put("s/x", str(number))
        await script.store.barrier()
        assert "24" == await shown(script, "s/x")
        assert "hunter" not in await everything_shown(script) + stored_history(script)


async def test_deleting_the_key_lets_the_new_class_show_the_same_value(autojump_clock):
    async with running() as peers:
        old, new, _ = peers.all
        old.bind("s/", holder(SecretStr))
        await old.store.put("s/x", "hello")
        await peers.shutdown("a")
        new.bind("s/", holder(str))
        await new.store.delete("s/x")
        await new.store.put("s/x", "hello")
        assert "hello" == await shown(new, "s/x")


async def test_a_field_stays_secret_while_any_process_says_so(autojump_clock):
    async with running() as peers:
        old, new, web = peers.all
        old.bind("s/", holder(str))
        await old.store.put("s/x", "hunter1")
        new.bind("s/", holder(SecretStr))
        await trio.sleep(1)
        await old.store.put("s/x", "hunter2")
        await trio.sleep(1)
        for cluster in old, web:
            assert "hunter" not in await everything_shown(cluster) + stored_history(cluster)


async def test_a_nested_object_does_not_show_a_secret_of_another_release(autojump_clock):
    class PlainMail(BaseModel):
        host: str = "mx"
        login: str = ""

    async with running("ab") as peers:
        new, old = peers.all
        new.bind("w/", Worker())
        old.bind("w/", create_model("Shop", mail=(PlainMail | None, PlainMail()))())
        for key, value in ("w/mail", {"host": "smtp", "login": "hunter1"}), ("w/mail/login", "hunter2"):
            await new.store.put(key, value)
            await trio.sleep(5)
            rows = {row["name"]: row["value"] for row in await Operations(old, None).settings()}
            assert {"mail": HIDDEN, "mail/host": "smtp", "mail/login": HIDDEN} == rows


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
async def test_no_secret_is_shown_or_recorded_whichever_classes_come_and_go(autojump_clock, tmp_path, seed):
    """A value counts as a secret if a process with a ``SecretStr`` wrote it. Writers may crash during the call."""
    chance, kinds = random.Random(seed), dict.fromkeys("abc")
    async with running(disks=tmp_path) as peers:
        for step in range(40):
            name = chance.choice("abc")
            cluster, action = peers[name], chance.random()
            if action < 0.3:
                await chance.choice([peers.kill, peers.shutdown])(name)
                cluster, kinds[name] = await peers.restart(name), chance.choice([SecretStr, str, None])
                if kinds[name]:
                    cluster.bind("s/", holder(kinds[name]))
                continue
            with trio.move_on_after(chance.choice([0, 0.001, 30, 30])), contextlib.suppress(UnavailableError):
                if action < 0.4:
                    await cluster.store.delete("s/x")
                else:
                    value = f"{'hunter' if kinds[name] is SecretStr else 'plain'}-{step}"
                    try:
                        await cluster.store.put("s/x", value, ttl_s=chance.choice([None, 2]))
                    except SchemaError as exc:  # the key has a permanent value
                        assert "hunter" not in repr(exc)  # noqa: PT017
            await trio.sleep(chance.choice([0, 0, 3]))
            for each in peers.all:
                assert "hunter" not in await everything_shown(each) + stored_history(each)


# -- credentials in the history ----------------------------------------------------------------------------------------


async def test_the_manuals_recipe_removes_a_credential(autojump_clock):
    async with Cluster("a") as cluster:
        cluster.bind("w/", Worker())
        await cluster.store.update(WORKER_VALUES)
        await cluster.store.delete_prefix("w/")
        await cluster.store.compact(cluster.store.revision)
        assert "hunter2" not in stored_history(cluster)
        assert [{"omitted": "credential"}, None] == await states(cluster, "w/options")
        assert [{"value": "orders"}, None] == await states(cluster, "w/routing_key")


async def test_scrubbing_a_history_from_another_cluster_keeps_its_order_and_authors(autojump_clock):
    async with Cluster("a") as cluster:
        records = {
            f"_replikv/history/w/options@{revision:020}": {
                "format": 1,
                "old": None,
                "new": {"value": value},
                "via": "cli",
            }
            for revision, value in [(500, {"password": "hunter2"}), (600, {"region": "eu"})]
        }
        await cluster.store.update(records | {"w/options": {"region": "eu"}})
        await cluster.store.put("w/options", {"region": "us"})
        cluster.bind("w/", Worker())
        await trio.sleep(5)
        expected = [{"omitted": "credential"}, {"value": {"region": "eu"}}, {"value": {"region": "us"}}]
        assert expected == await states(cluster, "w/options")
        assert {"cli"} == {cluster.store[key]["via"] for key in records}


async def test_an_upgrade_scrubs_the_history_and_a_rollback_still_hides_secrets(autojump_clock, tmp_path):
    old = release(LATEST)
    fields = [("hook", SecretStr | None), ("api_token", str), ("old_token", str), ("database", str), ("motd", str)]

    def shop(*without):
        return dataclasses.make_dataclass("Shop", [(*one, "") for one in fields if one[0] not in without])()

    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", old)
        hosts["a"].bind("s/", shop())
        await hosts["a"].store.put("s/database", "sqlite://")
        values = {"s/hook": "hunter2", "s/api_token": "hunter2", "s/old_token": "hunter2", "s/database": URL}
        await hosts["a"].store.update(values | {"s/motd": "hello"})
        assert "hunter2" in stored_history(hosts["a"])

        await hosts.stop("b")
        await hosts.start("b")
        await hosts["b"].store.barrier()
        assert "hunter2" not in await everything_shown(hosts["b"])  # although only 0.7.0 has bound the prefix

        hosts["b"].bind("s/", shop("hook", "old_token"))
        await trio.sleep(1)
        await hosts["a"].store.put("s/api_token", "hunter3")  # which 0.7.0 records
        await trio.sleep(5)
        assert "hunter" not in await everything_shown(hosts["b"]) + stored_history(hosts["a"])
        calls = Operations(hosts["b"], None)
        assert [URL, HIDDEN] == [(await calls.get(key))["value"] for key in ("s/database", "s/hook")]
        assert [{"value": "sqlite://"}, {"omitted": "credential"}] == await states(hosts["b"], "s/database")
        assert [{"value": "hello"}] == await states(hosts["b"], "s/motd")

        await hosts.stop("b")
        await hosts.start("b", old)
        hosts["b"].bind("s/", shop("hook"))
        calls = old.control.operations.Operations(hosts["b"], None)
        assert HIDDEN == (await calls.get("s/hook"))["value"]
        assert "s/api_token" in (await calls.undo_settings(["s/api_token"]))["errors"]


async def test_a_deleted_url_that_0_7_0_recorded_as_a_secret_does_not_hide_the_next_value(autojump_clock):
    secret = {"omitted": "secret"}
    async with running("ab") as peers:
        cluster, script = peers.all
        for value, old, new in (URL, None, secret), (None, secret, None):
            await (script.store.put("s/x", value) if value else script.store.delete("s/x"))
            name = f"_replikv/history/s/x@{script.store.revision:020}"
            await script.store.put(name, {"format": 1, "old": old, "new": new})
        cluster.bind("s/", holder(str))
        await script.store.put("s/x", "hello")
        await trio.sleep(5)
        assert ["hello"] * 2 == [await shown(each, "s/x") for each in peers.all]
        assert "hunter2" not in await everything_shown(cluster)


async def test_the_golden_declaration_and_history_are_understood(autojump_clock):
    _, *lines = map(json.loads, GOLDEN.read_text("utf-8").splitlines())
    async with Cluster("a") as cluster:
        await cluster.store.update({line["key"]: from_json(line["value"]) for line in lines})
        assert WORKER_SHOWN == {key: await shown(cluster, key) for key in WORKER_VALUES}
        reasons = [await states(cluster, key) for key in ("w/hook", "w/api_token", "w/routing_key")]
        assert [[{"omitted": "secret"}], [{"omitted": "credential"}], [{"value": "orders"}]] == reasons
        revision = cluster.store.revision
        cluster.bind("w/", Worker())
        await trio.sleep(5)
        assert revision == cluster.store.revision
