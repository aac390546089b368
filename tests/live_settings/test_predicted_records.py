"""A change to a setting and its history record share a log entry, and the record never has the wrong author."""

import contextlib
import dataclasses
import importlib
import itertools
import random
from typing import Any

import pytest
import trio
from support.clusters import id_of, peer_of, running
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST
from support.tiers import long, slow

import replikv
from replikv import KEEP, Cluster, Compare, Put, QuotaExceededError, ReplikvError, Settings
from replikv.control.operations import Operations
from replikv.live_settings import history, predictions
from replikv.live_settings.attribution import Attribution, attributed
from replikv.live_settings.temporary import replacing_permanent
from replikv.machine.commands import encode_put
from replikv.machine.envelope import CommandKind
from replikv.machine.reserved_keys import HISTORY_PREFIX
from replikv.peer.applier import Applier
from replikv.peer.requests.brackets import Bracket


@dataclasses.dataclass
class Shop:
    rate: float = 0
    motd: str = ""
    token: str = dataclasses.field(default="", repr=False)


def records_of(cluster, key="s/rate"):
    """The stored records by revision."""
    return {int(name): record for name, record in cluster.store.scoped(f"{HISTORY_PREFIX}{key}@0").items()}


async def entries_for(cluster, write):
    """Return the number of log entries and revisions that a write has taken by the time it returns."""
    await cluster.store.put("session", 0)
    await trio.sleep(1)
    index, revision = cluster.status().applied_index, cluster.store.revision
    await write()
    return cluster.status().applied_index - index, cluster.store.revision - revision


@pytest.fixture
async def follower():
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        await peers["a"].store.put("s/rate", 1)
        await peers["a"].store.put("ttl", 0, ttl_s=600)
        await peers["a"].store.put("s/rate", 2)
        yield (await peers.followers())[0]


def edit(cluster, change):
    """Make a change as the dashboard does, which is conditional on the revision that its page shows."""
    revisions = {"s/rate": cluster.store.entry("s/rate").mod_revision}
    return Operations(cluster, None).change_settings({"s/rate": change}, revisions)


WRITES = {
    "put": (lambda cluster: cluster.store.put("s/rate", 3), {"value": 3}),
    "keep": (lambda cluster: cluster.store.put("s/rate", 3, lease=KEEP), {"value": 3}),
    "update": (lambda cluster: cluster.store.update({"other": 0, "s/rate": 3, "s/motd": "hi"}), {"value": 3}),
    "compare_and_set": (lambda cluster: cluster.store.compare_and_set("s/rate", 2, 3), {"value": 3}),
    "delete": (lambda cluster: cluster.store.delete("s/rate"), None),
    "cli put": (lambda cluster: Operations(cluster, None).put("s/rate", 3), {"value": 3}),
    "edit": (lambda cluster: edit(cluster, {"text": "3"}), {"value": 3}),
    "reset": (lambda cluster: edit(cluster, {"reset": True}), None),
    "undo": (lambda cluster: Operations(cluster, None).undo_settings(["s/rate"]), {"value": 1}),
}


@pytest.mark.parametrize(("write", "new"), WRITES.values(), ids=WRITES)
async def test_a_change_and_its_record_take_one_entry_and_two_revisions(autojump_clock, follower, write, new):
    with attributed(Attribution("ops", "dashboard", "why")):
        assert (1, 2) == await entries_for(follower, lambda: write(follower))
    revision, record = records_of(follower).popitem()
    assert (follower.store.revision - 1, {"value": 2}, new) == (revision, record["old"], record["new"])
    assert ("ops", "dashboard", "why") == (record["author"], record["via"], record["comment"])
    await trio.sleep(10)
    assert revision + 1 == follower.store.revision


@pytest.mark.parametrize("has_ttl", [True, False])
async def test_a_temporary_value_and_its_record_take_one_entry(autojump_clock, follower, has_ttl):
    lifetime = {"ttl_s": 60} if has_ttl else {"lease": follower.store.entry("ttl").lease}
    assert (1, 2) == await entries_for(follower, lambda: follower.store.put("s/motd", "sale", **lifetime))
    assert {"value": "sale", "leased": True} == records_of(follower, "s/motd").popitem()[1]["new"]


@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
async def test_a_predicted_record_equals_the_one_from_a_second_round(autojump_clock, monkeypatch, seed):
    async def history_after_writes():
        draw = random.Random(seed)
        values = {"s/rate": [1, 1.0, 2, float("inf")], "s/motd": ["a", "db://u:pw@host"], "s/token": ["one", "two"]}
        async with Cluster("a") as cluster:
            cluster.bind("s/", Shop())
            store, lease = cluster.store, await cluster.store.grant_lease(600)
            for _ in range(150):
                key = draw.choice([*values])
                chosen = {
                    each: draw.choice(values[each])
                    for each in draw.sample([*values], 3)
                    if each == key or draw.random() < 0.3
                }
                match draw.randrange(6):
                    case 0 | 1:
                        await store.update(chosen, lease=draw.choice([None, None, lease]))
                    case 2:
                        await store.put(key, chosen[key], ttl_s=draw.choice([None, 600]))
                    case 3:
                        await store.txn([Compare.value("s/rate", "==", 1)], [Put(key, chosen[key])])
                    case 4:
                        await store.delete(key)
                    case 5:
                        await Operations(cluster, None).undo_settings([key])
            found = {name: one | {"time": 0} for name, one in store.items(HISTORY_PREFIX) if isinstance(one, dict)}
            return repr([(name, sorted(one.items())) for name, one in found.items()]), cluster.status().applied_index

    with replacing_permanent(is_allowed=True):
        predicted, fewer_entries = await history_after_writes()
        monkeypatch.setattr(predictions, "BYTES_MAX", 0)
        expected, entries = await history_after_writes()
    assert expected == predicted
    assert fewer_entries < entries - 30
    assert not any(secret in predicted for secret in ("'one'", "'two'", "pw@"))


SECOND_ROUND = {
    "increment": lambda store: store.increment("s/rate"),
    "delete_prefix": lambda store: store.delete_prefix("s/"),
    "transact": lambda store: store.transact(lambda tx: tx.put("s/rate", 3)),
    "nan": lambda store: store.put("s/rate", float("nan")),
    "only a ttl": lambda store: store.put("s/rate", 2, ttl_s=60),
    "large value": lambda store: store.put("s/motd", "x" * predictions.BYTES_MAX),
    "two branches": lambda store: store.txn([Compare.version("x", "==", 0)], [Put("s/rate", 3)], [Put("s/rate", 3.0)]),
}


@pytest.mark.parametrize("write", SECOND_ROUND.values(), ids=SECOND_ROUND)
async def test_other_writes_are_recorded_in_a_second_entry(autojump_clock, follower, write):
    with replacing_permanent(is_allowed=True):
        assert (2, 2) == await entries_for(follower, lambda: write(follower.store))


async def test_a_mispredicted_revision_falls_back_to_recording_in_a_second_round(autojump_clock, follower):
    await follower.store.put("session", 0)
    before = follower.store.revision
    async with follower.store.watch(prefix="_replikv/") as changes:
        overtaking = peer_of(follower).propose_detached(CommandKind.MAP, encode_put(b"other", b"\x01", 0))
        revision = await follower.store.put("s/rate", 3)
        await overtaking.wait()
        assert (before + 2, before + 3) == (revision, follower.store.revision)
        assert history.record_key("s/rate", revision) == (await anext(changes)).key
    assert "process" == records_of(follower)[revision]["via"]


async def test_an_unreadable_value_can_be_replaced(autojump_clock, follower):
    await peer_of(follower).propose(CommandKind.MAP, encode_put(b"s/rate", b"\xff", 0))
    await trio.sleep(10)
    revision = await follower.store.put("s/rate", 3)
    assert history.UNKNOWN == records_of(follower)[revision]["old"]


async def test_a_partly_applied_entry_is_not_recorded_twice(autojump_clock, monkeypatch):
    """The call can have its result before the rest of its entry is applied."""
    monkeypatch.setattr(Applier, "commands_per_clock_check", 1)
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
            applier = peer_of(cluster).supervisor.driver.applier
            monkeypatch.setattr(applier, "apply", lambda *_, apply=applier.apply: apply(1, itertools.count().__next__))
        for number, cluster in enumerate(peers.all * 3, start=1):
            await cluster.store.barrier()
            revision = await cluster.store.put("s/rate", number)
            assert "process" == records_of(cluster)[revision]["via"]
            await trio.sleep(3)
            assert 1 + 2 * number == cluster.store.revision  # the first one declared the prefix


async def test_writes_are_still_accepted_and_recorded_under_the_smallest_size_limits(autojump_clock):
    sizes = {"key_bytes_max": 100, "value_bytes_max": 1024, "command_bytes_max": 2200, "entry_bytes_max": 3300}
    async with running(settings=Settings(**sizes)) as peers:
        (cluster, _) = await peers.followers()
        cluster.bind("s/", Shop())
        for size in (1, 2, 1000, 999):
            assert await cluster.store.put("s/motd", "x" * size) in records_of(cluster, "s/motd")


async def test_the_writer_is_recorded_as_author_of_a_setting_bound_only_in_another_process(autojump_clock):
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        peers["c"].bind("other/", Shop())
        revision = await peers["b"].store.update({"s/rate": 1, "other/rate": 2})
        await trio.sleep(10)
        assert "process" == records_of(peers["a"], "other/rate")[revision]["via"]


async def test_a_secret_of_another_class_stays_omitted_after_its_history_is_deleted(autojump_clock):
    """The process whose field is not secret examined the change while the history still marked the value as a
    secret.
    """
    plain = dataclasses.make_dataclass("Plain", [("token", int, 0)])
    secret = dataclasses.make_dataclass("Secret", [("token", Any, dataclasses.field(default="", repr=False))])
    async with running() as peers:
        peers["a"].bind("s/", secret())
        peers["b"].bind("s/", plain())
        for pin in "12":
            await peers["a"].store.put("s/token", {"pin": pin})
            await peers["b"].store.barrier()
        await peers["a"].store.delete_prefix(HISTORY_PREFIX)
        await peers["b"].store.barrier()
        revision = await peers["b"].store.put("s/token", 5)
        record = records_of(peers["b"], "s/token")[revision]
        assert (history.SECRET, {"value": 5}) == (record["old"], record["new"])


async def test_a_value_that_follows_an_omitted_one_can_be_restored_before_it_is_recorded(autojump_clock):
    async with running() as peers:
        peers["a"].bind("s/", Shop())
        await peers["a"].store.put("s/motd", "db://user:password@host")
        await peers["b"].store.put("s/motd", "db://first")
        revision = await peers["a"].store.put("s/motd", "db://second")
        assert {"value": "db://first"} == records_of(peers["a"], "s/motd")[revision]["old"]


async def test_a_removed_peer_does_not_wait_for_the_whole_timeout(autojump_clock):
    async with running("abcd") as peers:
        leader = await peers.leader()
        removed = peers.without(leader)[0]
        removed.bind("s/", Shop())
        await removed.store.put("s/rate", 1)
        runtime = peer_of(removed).supervisor.runtime
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.remove_member, id_of(removed))
            await runtime.removed.wait()
            with trio.fail_after(1), pytest.raises(ReplikvError, match="was removed from the cluster"):
                await removed.store.put("s/rate", 2)
        await until(lambda: peers.removed)


# -- racing writers ----------------------------------------------------------------------------------------------------


def remove_guard(monkeypatch):
    monkeypatch.setattr(predictions, "Bracket", lambda _, after: Bracket(b"\x00", after))


async def records_ever_written(cluster):
    """Return every version of every record, including those that were replaced or deleted, with its revision."""
    last, found = await cluster.store.put(HISTORY_PREFIX + "end", None), []
    async with cluster.store.watch(prefix=HISTORY_PREFIX, since=0) as changes:
        while (change := await anext(changes)).revision < last:
            if change.key[-20:].isdecimal() and isinstance(change.value, dict):
                found.append((int(change.key[-20:]), change.value))
    return found


@pytest.mark.parametrize("has_guard", [True, False])
@pytest.mark.parametrize("refusal", ["comparison", "full map"])
async def test_a_rejected_write_is_not_recorded_as_the_author_of_an_equal_one(
    autojump_clock, monkeypatch, refusal, has_guard
):
    """Another process writes an equal value at the predicted revision. Without the guard transaction, the record names
    the wrong author.
    """
    if not has_guard:
        remove_guard(monkeypatch)
    async with running(settings=Settings(state_bytes_max=1 << 20)) as peers:
        leader = await peers.leader()
        writer = peers.without(leader)[0]
        writer.bind("s/", Shop())
        with attributed(Attribution("earlier", "cli", "x" * 100)):  # so that the next record frees space
            for number in range(2, history.RECORDS_MAX + 3):
                revision = await writer.store.put("s/rate", number)
        if refusal == "full map":
            keyspace, room = peer_of(leader).replica.keyspace, 1 << 20
            await leader.store.put("filler", b"x" * 100_000)
            await leader.store.put("filler", b"x" * (100_000 + room - keyspace.state_bytes))
            assert room == keyspace.state_bytes
        await writer.store.barrier()
        with peers.network.partitioned([id_of(writer)], map(id_of, peers.without(writer))):
            theirs = await leader.store.put("s/rate", 1)
        assert theirs - 1 == writer.store.revision
        with attributed(Attribution("refused", "cli")), contextlib.suppress(QuotaExceededError):
            if refusal == "comparison":
                assert not await writer.store.replace("s/rate", 1.0, revision=revision)
            else:
                await writer.store.put("s/rate", 1.0)  # this takes more room than the int
        await trio.sleep(10)
        record = records_of(writer)[theirs]
        assert ((None, "1") if has_guard else ("refused", "1.0")) == (
            record.get("author"),
            repr(record["new"]["value"]),
        )
        assert history.RECORDS_MAX == len(writer.store.keys(HISTORY_PREFIX))


@pytest.mark.parametrize("operations_max", [4, 5, 9, 1000])
async def test_the_guard_leaves_no_marker_and_spares_the_history_of_other_settings(autojump_clock, operations_max):
    async with running(settings=Settings(operations_per_command_max=operations_max)) as peers:
        leader = await peers.leader()
        writer, other = peers.without(leader)
        writer.bind("s/", Shop())
        for number in range(history.RECORDS_MAX):
            await writer.store.put("s/motd", str(number))
        for rate, steps in enumerate([[], [Put("s/motd", "new")]], start=1):
            await trio.sleep(10)
            with peers.network.partitioned([id_of(writer)], [id_of(leader), id_of(other)]):
                await leader.store.put("s/rate", rate)
            assert not await writer.store.txn(
                [Compare.version("s/rate", "==", rate - 1)], [Put("s/rate", rate), *steps]
            )
        await trio.sleep(10)
        assert history.RECORDS_MAX == len(records_of(writer, "s/motd"))
        assert history.RECORDS_MAX + 2 == len(writer.store.keys(HISTORY_PREFIX))


async def race(directory, seed):
    """Return the wrong records after writers of both releases have raced to write equal values, under faults."""
    draw, numbers = random.Random(seed), itertools.count(1)
    old = release(LATEST)
    packages = {"a": replikv, "b": old, "c": replikv, "d": replikv, "e": old}
    # The revision of each write that returned, or None if it changed nothing.
    outcomes: dict[str, int | None] = {}

    async def start(name):
        arguments = {} if name in "abc" else {"join": ["memory-a", "memory-b"], "learner": True, "data_dir": None}
        await hosts.start(name, packages[name], **arguments)
        hosts[name].bind("s/", Shop())

    async def write(name, value):
        package, store, author = packages[name], hosts[name].store, f"{name} {next(numbers)}"
        module = importlib.import_module(f"{package.__name__}.live_settings.attribution")
        timeout_s, kind = draw.choice([0.003, 30, 30, 30]), draw.choice(["put", "edit", "edit", "expired lease"])
        await trio.sleep(draw.uniform(0, 0.004))
        origin = module.Attribution(author, "cli")
        with module.attributed(origin), trio.move_on_after(timeout_s), contextlib.suppress(package.ReplikvError):
            if kind == "edit":  # it names its author, in case the call does not return
                seen = store.entry("s/rate").mod_revision if "s/rate" in store else 0
                is_unchanged = package.Compare.mod_revision("s/rate", "==", seen)
                result = await store.txn([is_unchanged], [package.Put("s/rate", value), package.Put("by", author)])
                outcomes[author] = result.revision if result else None
            elif kind == "put":
                outcomes[author] = await store.put("s/rate", value)
            else:
                outcomes[author] = None
                await store.put("s/rate", value, lease=expired)

    async with mixed_cluster(directory) as hosts:
        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(start, name)
        await start("d")
        await start("e")
        await hosts.elect("abc"[seed % 3])
        await hosts["a"].store.revoke_lease(expired := await hosts["a"].store.grant_lease(60))
        hosts.network.set_faults(loss=0.01, duplication=0.05, reordering=0.05, delay_s=(0.0005, 0.002))
        async with trio.open_nursery() as nursery:
            for number in range(1, 41):
                for name in draw.sample("abcde", 4):
                    nursery.start_soon(write, name, draw.choice([number, float(number)]))
                await trio.sleep(draw.choice([0.002, 0.004, 0.1, 3, 3]))
                victim, fault = draw.choice("abcde"), draw.random()
                if fault < 0.1:
                    await trio.sleep(0.004)
                    await hosts.kill(victim)
                    await start(victim)
                elif fault < 0.2:
                    with hosts.network.partitioned(victim, set("abcde") - {victim}):
                        await trio.sleep(3)
        hosts.network.set_faults()
        await trio.sleep(30)
        store, records = hosts["a"].store, await records_ever_written(hosts["a"])
        authors = {revision: author for author, revision in outcomes.items()}
        values = {revision: repr(await store.get("s/rate", revision=revision)) for revision in range(1, store.revision)}
        assert [] == [key for key in store.keys(HISTORY_PREFIX) if key.endswith("guard")]
        changes = {revision for revision in values if values[revision] != values.get(revision - 1, "None")}
        assert changes == {revision for revision, _ in records}
        async with store.watch(key="by", since=0) as edits:
            for _ in range(store.entry("by").version):
                change = await anext(edits)
                authors[change.revision] = change.value

    def is_wrong(revision, record):
        author, sides = record.get("author"), [repr(record[side] and record[side]["value"]) for side in ("old", "new")]
        is_right_author = authors.get(revision, author) == author and outcomes.get(author, revision) == revision
        return sides != [values.get(revision - 1, "None"), values[revision]] or (author and not is_right_author)

    return [each for each in records if is_wrong(*each)]


@pytest.mark.parametrize("seed", [slow(0), *map(long, range(1, 30))])
async def test_racing_writers_of_two_releases_never_write_a_wrong_record(autojump_clock, tmp_path, seed):
    assert [] == await race(tmp_path, seed)


@pytest.mark.slow
async def test_the_racing_writers_test_finds_wrong_records_if_the_guard_is_removed(
    autojump_clock, tmp_path, monkeypatch
):
    remove_guard(monkeypatch)
    for seed in range(30):  # not every seed has the race
        (directory := tmp_path / str(seed)).mkdir()
        if await race(directory, seed):
            return
    pytest.fail("no seed found a wrong record")
