"""Every change to a bound setting has a record, which says who made it and lets it be undone."""

import dataclasses
import itertools
import json
import os
import random
import socket
import time

import pytest
import trio
from support.clusters import running
from support.tiers import slow

from replikv import ABSENT, Cluster, DeleteRange, Put, ReplikvError, Settings, blocking
from replikv.cli import main
from replikv.control.client import ControlClient, socket_of
from replikv.control.operations import Operations
from replikv.live_settings import predictions
from replikv.live_settings.attribution import Attribution, attributed
from replikv.live_settings.history import RECORDS_MAX, VALUE_BYTES_MAX
from replikv.live_settings.temporary import replacing_permanent
from replikv.machine.reserved_keys import HISTORY_PREFIX


@dataclasses.dataclass
class Shop:
    low: int = 0
    high: int = 1000
    motd: str = ""

    def __post_init__(self):
        if self.low > self.high:
            raise ValueError("low is above high")


def value_of(state):
    return state and state.get("value", state.get("omitted"))


def stored(cluster, key="s/low"):
    """The records that are in the map, oldest first."""
    return list(cluster.store.scoped(f"{HISTORY_PREFIX}{key}@0").values())


def steps(records, *names):
    return [(value_of(each["old"]), value_of(each["new"]), *map(each.get, names)) for each in records]


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        cluster.bind("s/", Shop())
        yield cluster


async def revoke(store):
    await store.attach("s/low", lease := await store.grant_lease(60))
    await store.revoke_lease(lease)


WRITES = {
    "put": (lambda store: store.put("s/low", 2), 2),
    "update": (lambda store: store.update({"other": 0, "s/low": 2}), 2),
    "increment": (lambda store: store.increment("s/low"), 2),
    "compare_and_set": (lambda store: store.compare_and_set("s/low", 1, 2), 2),
    "replace": (lambda store: store.replace("s/low", 2, revision=1), 2),
    "transact": (lambda store: store.transact(lambda tx: tx.put("s/low", 2)), 2),
    "delete": (lambda store: store.delete("s/low"), None),
    "pop": (lambda store: store.pop("s/low"), None),
    "delete_prefix": (lambda store: store.delete_prefix("s"), None),
    "DeleteRange": (lambda store: store.txn([], [DeleteRange(start="r", stop="t")]), None),
    "revoke_lease": (revoke, None),
}


@pytest.mark.parametrize(("write", "new"), WRITES.values(), ids=WRITES)
async def test_every_kind_of_write_is_recorded_before_it_returns(cluster, write, new):
    """The author is the process, and the time is that of the write."""
    began = time.time()
    await cluster.store.setdefault("s/low", 1)
    await write(cluster.store)
    assert [(None, 1, "process"), (1, new, "process")] == steps(stored(cluster), "via")
    assert all(f"(pid {os.getpid()}) on " in each["author"] and began <= each["time"] for each in stored(cluster))


async def test_a_write_that_changes_nothing_is_not_recorded(cluster, autojump_clock):
    """In particular, it is not recorded as the author of the earlier change whose revision it returns."""
    store = cluster.store
    async with trio.open_nursery() as nursery:
        for write in (
            lambda: store.put("s/low", 1),
            lambda: store.put("s/low", 1),
            lambda: store.compare_and_set("s/low", ABSENT, 2),
            lambda: store.setdefault("s/low", 2),
            lambda: store.delete("s/high"),
            lambda: store.txn([], [], [Put("s/low", 2)]),
        ):
            with attributed(Attribution("later" if nursery.child_tasks else "first", "cli")):
                nursery.start_soon(write)
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
    await trio.sleep(5)
    assert ([(None, 1, "first")], []) == (steps(stored(cluster), "author"), stored(cluster, "s/high"))


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
async def test_the_records_match_any_sequence_of_changes(autojump_clock, tmp_path, seed):
    """Values repeat and return after deletions, across compactions and restarts."""
    draw, current, expected = random.Random(seed), None, []
    async with running("a", disks=tmp_path) as peers:
        peers["a"].bind("s/", Shop())
        for _ in range(60):
            store, value = peers["a"].store, draw.choice([None, 1, 2])
            await (store.delete("s/low") if value is None else store.put("s/low", value))
            expected += [(current, value, "process")] * (value != current)
            current = value
            assert expected[-RECORDS_MAX:] == steps(stored(peers["a"]), "via")
            if draw.random() < 0.2:
                await store.compact(store.revision)
                await trio.sleep(3)
            if draw.random() < 0.2:
                await peers.kill("a")
                (await peers.restart("a")).bind("s/", Shop())
                await peers["a"].wait_leader()


async def test_deleted_records_do_not_come_back(autojump_clock):
    """Neither a process that was still waiting to see them written nor one that starts later writes them again."""
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        await peers["a"].store.put("s/low", 1)
        await trio.sleep(0.5)
        await peers["a"].store.delete_prefix(HISTORY_PREFIX)
        await trio.sleep(10)
        (await peers.join("d")).bind("s/", Shop())
        await trio.sleep(10)
        assert [] == stored(peers["a"])


async def test_history_records_are_not_visible_under_the_bound_prefix(cluster):
    """A put returns the revision of its own change, not that of the record."""
    async with cluster.store.watch("s/") as changes:
        revisions = [await cluster.store.put("s/low", number) for number in (1, 2)]
        seen = [await anext(changes), await anext(changes)]
    assert [("s/low", revision, True) for revision in revisions] == [(c.key, c.revision, c.last) for c in seen]
    assert ["low"] == list(cluster.store.scoped("s/"))


async def test_the_newest_records_outlast_compaction(cluster):
    """Older ones are deleted, and large values are left out."""
    for number in range(1, RECORDS_MAX + 6):
        await cluster.store.compact(await cluster.store.put("s/low", number))
    assert [(number, number + 1) for number in range(5, RECORDS_MAX + 5)] == steps(stored(cluster))
    await cluster.store.put("s/motd", "x" * VALUE_BYTES_MAX)
    assert [(None, "too large")] == steps(stored(cluster, "s/motd"))


@pytest.mark.slow
async def test_other_peers_record_the_changes_that_no_writer_records(autojump_clock):
    """Such a change comes from an expired lease, or from a peer without the class. If that peer knows the author, it
    adds it.
    """
    async with running() as peers:
        for name in "bc":
            peers[name].bind("s/", Shop())
        await peers["a"].store.put("s/low", 1)
        with attributed(Attribution("admin", "gateway", "why")):
            await peers["a"].store.put("s/low", 2)
        await peers["b"].store.delete("s/low")
        await peers["b"].store.put("s/low", 3, ttl_s=1)
        await trio.sleep(10)
        expected = [(None, 1, None, None), (1, 2, "gateway", "why"), (2, None, "process", None)]
        expected += [(None, 3, "process", None), (3, None, "lease", None)]
        assert expected == steps(stored(peers["a"]), "via", "comment")
        revision = peers["a"].store.revision
        await trio.sleep(60)
        assert revision == peers["a"].store.revision


async def test_changes_made_while_nothing_was_bound_are_recorded_at_the_next_start(autojump_clock, tmp_path):
    """Their time is unknown, and so is an old value that has been compacted."""

    async def run(change, *, is_bound):
        async with running("a", disks=tmp_path) as peers:
            cluster = peers["a"]
            if is_bound:
                cluster.bind("s/", Shop())
            await change(cluster.store)
            await cluster.store.compact(await cluster.store.put("other", 0))
            await trio.sleep(5)
            return steps(stored(cluster), "time")

    async def put_twice(store):
        await store.put("s/low", 1)
        await store.put("s/low", 2)

    await run(put_twice, is_bound=False)
    for _ in range(2):
        assert [("unknown", 2, None)] == await run(lambda store: store.barrier(), is_bound=True)
    await run(lambda store: store.delete("s/low"), is_bound=False)
    assert [("unknown", 2, None), (2, None, None)] == await run(lambda store: store.barrier(), is_bound=True)


async def test_a_change_that_is_replayed_at_startup_has_no_timestamp(autojump_clock, tmp_path):
    """The time at which the process caught up is not the time of the change."""
    async with running(disks=tmp_path) as peers:
        await peers.shutdown("c")
        await peers["a"].store.put("s/low", 1)
        (await peers.restart("c")).bind("s/", Shop())
        await trio.sleep(10)
        await peers["a"].store.put("s/low", 2)
        await trio.sleep(10)
        assert [False, True] == ["time" in each for each in stored(peers["a"])]


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("seed", [0, slow(1)])
async def test_the_history_has_no_gaps_under_faults(autojump_clock, tmp_path, seed):
    """Peers write concurrently while calls are cancelled, the network splits and peers are killed."""
    draw, numbers, confirmed = random.Random(seed), itertools.count(1), set()

    async def write(cluster, name):
        number = next(numbers)
        with trio.move_on_after(draw.choice([0.001, 0.01, 30])), attributed(Attribution(name, "cli", str(number))):
            try:
                await cluster.store.put("s/low", number)
            except ReplikvError:
                return
            confirmed.add(number)

    async with running(seed=seed, disks=tmp_path) as peers, trio.open_nursery() as nursery:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        for _ in range(RECORDS_MAX // 2):
            for name in draw.choices("abc", k=2):
                nursery.start_soon(write, peers[name], name)
            await trio.sleep(draw.choice([0, 0.001, 0.005, 1]))
            victim = draw.choice("abc")
            if (fault := draw.random()) < 0.25:
                await peers.kill(victim)
                (await peers.restart(victim)).bind("s/", Shop())
            elif fault < 0.5:
                peers.network.isolate(victim)
                await trio.sleep(4)
                peers.network.heal()
        await trio.sleep(60)
        await peers.converge()
        async with peers["a"].store.watch(key="s/low", since=0) as changes:
            values = [(await anext(changes)).value for _ in range(peers["a"].store.entry("s/low").version)]
        records = stored(peers["a"])
        assert list(itertools.pairwise([None, *values])) == steps(records)
        assert all(each.get("comment") in (None, str(value_of(each["new"]))) for each in records)
        assert confirmed <= set(values)


async def test_a_full_map_does_not_fail_the_write(autojump_clock, caplog):
    """The record is dropped with a warning, and an undo does not revert the wrong change instead."""
    async with Cluster("a", settings=Settings(keys_max=2)) as cluster:
        settings = cluster.bind("s/", Shop())
        for number in (1, 2):
            await cluster.store.put("s/low", number)
        await trio.sleep(10)
        assert "not recorded" in (await Operations(cluster, None).undo_settings(["s/low"]))["errors"]["s/low"]
        assert (await Operations(cluster, None).setting_history("s/low"))["undo"] is None
        assert (2, 1) == (settings.low, caplog.text.count("history not recorded"))


# -- undo and concurrent edits -----------------------------------------------------------------------------------------


async def test_undo_walks_back_through_the_history(cluster):
    """Each undo is recorded, but is not undone by the next one. The last one deletes the key."""
    peer = Operations(cluster, None)
    for number in (1, 2, 3):
        await cluster.store.put("s/low", number)
    await peer.undo_settings(["s/low"])
    await cluster.store.put("s/low", 4)
    for expected in (2, 1, None):
        target = (await peer.setting_history("s/low"))["undo"]
        assert [target] == [each["revision"] for each in (await peer.undo_settings(["s/low"]))["undone"]]
        assert expected == cluster.store.local.get("s/low")
    assert {"errors": {"s/low": "there is no recorded change to undo"}} == await peer.undo_settings(["s/low"])
    assert 8 == len(stored(cluster))


async def test_rewriting_a_value_adds_no_record_after_a_restart(autojump_clock, tmp_path):
    """Such a record would be the target of every later undo."""
    async with running("a", disks=tmp_path) as peers:
        peers["a"].bind("s/", Shop())
        for number in [1] + [2] * (RECORDS_MAX + 2):
            await peers["a"].store.put("s/low", number)
        await peers.shutdown("a")
        (await peers.restart("a")).bind("s/", Shop())
        await trio.sleep(10)
        assert [(None, 1), (1, 2)] == steps(stored(peers["a"]))


async def test_an_undo_does_not_restore_a_temporary_value(cluster, autojump_clock):
    """It skips the value that had a TTL, and restores the one before it."""
    await cluster.store.put("s/low", 10)
    with replacing_permanent(is_allowed=True):  # as in a process that has not bound the class
        await cluster.store.put("s/low", 90, ttl_s=1)
    await trio.sleep(5)
    await Operations(cluster, None).undo_settings(["s/low"])
    assert 10 == cluster.store["s/low"]


async def test_an_undo_is_not_undone_before_its_record_is_written(autojump_clock):
    """Another peer recognizes it as soon as it has been applied. A large value makes the record take a second round."""
    async with running() as peers, trio.open_nursery() as nursery:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        await peers["a"].store.put("s/motd", "x" * predictions.BYTES_MAX)
        for number in (1, 2, 3):
            await peers["a"].store.put("s/low", number)
        async with peers["b"].store.watch(key="s/low", since=peers["a"].store.revision) as changes:
            nursery.start_soon(Operations(peers["a"], None).undo_settings, ["s/low", "s/motd"])
            await anext(changes)
            assert [3, 2] == [value_of(each["new"]) for each in stored(peers["b"])][:-3:-1]
            history = await Operations(peers["b"], None).setting_history("s/low")
        assert history["records"][2]["revision"] == history["undo"]


async def test_a_change_through_a_parent_key_is_attributed_to_it(cluster):
    """Undoing the field's own, older change instead would be a surprise."""
    cluster.bind("n/", dataclasses.make_dataclass("Site", [("shop", Shop)])(Shop()))
    await cluster.store.put("n/shop/low", 1)
    await cluster.store.delete("n/shop/low")
    await cluster.store.put("n/shop", {"low": 2})
    peer = Operations(cluster, None)
    assert ["n/shop"] == [row["last_change"]["key"] for row in await peer.settings() if row["key"] == "n/shop/low"]
    assert "through n/shop;" in (await peer.undo_settings(["n/shop/low"]))["errors"]["n/shop/low"]


async def test_an_undo_is_validated(cluster):
    """Fields that were changed together may have to be undone together."""
    peer = Operations(cluster, None)
    await cluster.store.update({"s/low": 2000, "s/high": 3000})
    assert [["s/low"]] == [each["together"] for each in stored(cluster, "s/high")]
    assert {"errors": {"s/high": "low is above high"}} == await peer.undo_settings(["s/high"])
    await peer.undo_settings(["s/high", "s/low"])
    assert not cluster.store.scoped("s/")


async def test_an_undo_reverts_a_change_that_has_no_record_yet(autojump_clock):
    """It must not revert the change before that one instead."""
    async with running() as peers:
        peers["b"].bind("s/", Shop())
        await peers["b"].store.put("s/low", 1)
        await peers["a"].store.put("s/low", 2)
        await Operations(peers["b"], None).undo_settings(["s/low"])
        assert 1 == peers["b"].store["s/low"]


async def test_one_of_two_concurrent_edits_fails_with_a_conflict(autojump_clock):
    """No part of the losing edit is written."""
    async with running() as peers:
        results = {}

        async def edit(name, other):
            changes = {"s/low": {"text": str(ord(name))}, other: {"text": "500"}}
            results[name] = await Operations(peers[name], None).change_settings(changes, {"s/low": 0})

        async with trio.open_nursery() as nursery:
            for name, other in (("a", "s/high"), ("b", "s/motd")):
                settings = peers[name].bind("s/", Shop())
                nursery.start_soon(edit, name, other)
        await peers.converge()
        assert {"conflicts": ["s/low"]} in results.values()
        assert (Shop(97, 500) if "revision" in results["a"] else Shop(98, motd="500")) == settings


# -- stored data -------------------------------------------------------------------------------------------------------

GOLDEN = {
    "s/low": 15,
    "_replikv/history/s/low@00000000000000000700": {"format": 1, "old": None, "new": {"value": 5}},
    "_replikv/history/s/low@00000000000000000900": {
        "format": 1,
        "time": 1800000000.5,
        "author": "admin",
        "via": "dashboard",
        "comment": "sale",
        "old": {"value": 5},
        "new": {"value": 15},
        "together": ["s/high"],
    },
    "_replikv/history/s/high@00000000000000000001": "not a record",
    "_replikv/history/s/motd@00000000000000000001": {"time": "soon", "old": 1, "new": {}, "together": [1]},
}


async def test_records_copied_from_another_cluster_sort_before_new_ones(autojump_clock):
    """Their revisions belong to the other cluster. Format 1 records stay readable, and damaged ones do no harm."""
    async with Cluster("a") as cluster:
        await cluster.store.update(GOLDEN)
        settings, peer = cluster.bind("s/", Shop()), Operations(cluster, None)
        assert ["admin", None, None] == [row["last_change"]["author"] for row in await peer.settings()]
        await cluster.store.put("s/low", 20)
        assert [(15, 20), (5, 15), (None, 5)] == steps((await peer.setting_history("s/low"))["records"])
        for expected in (15, 5, 0):
            await peer.undo_settings(["s/low"])
            assert expected == settings.low


def test_undoing_an_import_restores_the_value_from_before_the_import(tmp_path):
    """The history in the export is not imported."""
    lines = [{"format": "replikv-export", "format-version": 1}, *({"key": k, "value": v} for k, v in GOLDEN.items())]
    (tmp_path / "export").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    with blocking.Cluster("a", data_dir=tmp_path / "a") as cluster:
        settings = cluster.bind("s/", Shop())
        cluster.store["s/low"] = 70
        for words in (["import", str(tmp_path / "export")], ["settings", "undo", "low"]):
            assert 0 == main([*words, "--data-dir", str(tmp_path / "a")])
        assert [(None, 70), (70, 15), (15, 70)] == steps(stored(cluster))
        assert 70 == settings.low


def test_a_backup_contains_the_history(tmp_path):
    """The history names the OS user for CLI changes, and undo still works in the restored cluster."""
    with blocking.Cluster("a", data_dir=tmp_path / "a") as cluster:
        cluster.bind("s/", Shop())
        for number in "12":
            assert 0 == main(["put", "s/low", number, "--data-dir", str(tmp_path / "a")])
        cluster.backup(tmp_path / "backup")
    assert 0 == main(["restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "b"), "--node", "b"])
    with blocking.Cluster(data_dir=tmp_path / "b") as cluster, ControlClient(socket_of(tmp_path / "b")) as peer:
        settings = cluster.bind("s/", Shop())
        records = peer.call("setting_history", key="s/low")["records"]
        assert [(1, 2, "cli"), (None, 1, "cli")] == steps(records, "via")
        assert records[0]["author"].endswith(f"@{socket.gethostname()}")
        peer.call("undo_settings", keys=["s/low"])
        assert 1 == settings.low
