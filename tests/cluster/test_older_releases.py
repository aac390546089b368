"""The fallbacks for older members, under faults and against released code. ``tests/mixed-versions.md`` lists them."""

import functools
import itertools
import random
import shutil

import pytest
import trio
from support.clusters import addresses
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.tiers import long

import replikv
from replikv import DeleteRange, UnavailableError
from replikv.recipes import DeadItem, Queue

pytestmark = pytest.mark.slow

# The last release without each feature.
WITHOUT_FRAGMENTS = WITHOUT_CHOSEN_IDS = "2ebc7ca"
WITHOUT_ORIGINS = "ff5da4e"
WITHOUT_EPHEMERAL_MEMBERS = WITHOUT_JOB_PLACEMENT = "9b14919"
WITHOUT_SPREAD_VOTES = WITHOUT_BACKUP_LABELS = "1f7432b"
WITHOUT_KEY_LEASES = WITHOUT_QUEUE_LINE = "792d0ce"

KIB = 1024
POD = {"join": list(addresses("abc").values()), "expect": 3}


async def test_an_older_member_that_was_removed_during_a_partition_rejoins(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", settings={"memory_member_remove_after_s": 5, "voter_replace_after_s": 3})
        await hosts.start("d", release(WITHOUT_ORIGINS), join=["memory-a"], learner=True, data_dir=None)
        with hosts.network.partitioned("abc", "d"):
            await until(lambda: "d" not in hosts["a"].status().members)
            await hosts["a"].store.put("missed", 1)
        await until(lambda: "missed" in hosts["d"].store)
        assert 2 == await hosts["d"].store.increment("missed")


async def test_a_member_whose_disk_was_rolled_back_rejoins_through_members_without_origins(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("bc", release(WITHOUT_ORIGINS))
        await hosts.start("a")
        await hosts.elect("b")
        await hosts.kill("a")
        shutil.copytree(tmp_path / "a", tmp_path / "stale")
        await hosts.start("a")
        await hosts["a"].store.put("count", 1)
        await trio.sleep(1)
        await hosts.kill("a")
        await hosts.start("a", data_dir=tmp_path / "stale")
        await until(lambda: "count" in hosts["a"].store)
        assert 2 == await hosts["a"].store.increment("count")


async def test_an_older_member_that_restarts_next_to_another_cluster_stays_separate(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path / "staging") as hosts:
        await hosts.start("abc", release(WITHOUT_ORIGINS))
        await hosts["c"].store.put("cluster", "staging")
        await trio.sleep(1)
    async with mixed_cluster(tmp_path / "production") as hosts:
        await hosts.start("abc")
        await hosts["c"].store.put("cluster", "production")
        await trio.sleep(1)
        await hosts.kill("c")
        await hosts.start("c", release(WITHOUT_ORIGINS), data_dir=tmp_path / "staging" / "c")
        await until(lambda: "does not recognize" in str(hosts["a"].doctor()))
        await trio.sleep(5)
        assert ("production", "staging") == (await hosts["a"].store.get("cluster"), hosts["c"].store["cluster"])


async def test_votes_are_not_withheld_until_the_older_member_is_upgraded(autojump_clock, tmp_path):
    zones = {name: {"zone": zone} for name, zone in zip("abcd", "xyzz", strict=True)}
    async with mixed_cluster(tmp_path) as hosts:
        for name in "abc":
            await hosts.start(name, settings=zones[name])
        await hosts.elect("a")
        await hosts.start("d", release(WITHOUT_SPREAD_VOTES), join=["memory-a"], settings=zones["d"])
        await hosts.kill("a")
        await hosts.start("a", settings=zones["a"])
        await hosts.elect("b")
        await trio.sleep(10)
        assert ("abcd", True) == (hosts.voters("b"), hosts["d"].ready())
        for package, count in ((replikv, 3), (release(WITHOUT_SPREAD_VOTES), 4)):
            await hosts.kill("d")
            await hosts.start("d", package, join=["memory-a"], settings=zones["d"])
            await until(lambda count=count: len(hosts.voters("b")) == count and hosts["d"].ready())


async def test_a_restarted_pod_gets_its_vote_back_from_an_older_leader(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", release(WITHOUT_EPHEMERAL_MEMBERS), data_dir=None, **POD)
        await hosts.start("d", ephemeral=True, **POD)
        await until(lambda: hosts.voters("a") == "abcd")
        await hosts.elect("a")
        await hosts.stop("d")
        assert "abc" == hosts.voters("a")
        await hosts.start("d", ephemeral=True, **POD)
        await hosts.kill("a")
        await until(lambda: "d" in hosts.voters("b"))


async def test_a_killed_older_pod_loses_its_vote_as_quickly_as_any_pod(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", release(WITHOUT_EPHEMERAL_MEMBERS), data_dir=None, **POD)
        await hosts.start("de", ephemeral=True, **POD)  # with an even number, any silent voter would be demoted
        await until(lambda: hosts.voters("d") == "abcde")
        await hosts.elect("d")
        await hosts.kill("a")
        await until(lambda: "a" not in hosts.voters("d"), within_s=10)


async def test_quorum_recovery_waits_while_an_older_pod_survives(autojump_clock, tmp_path, caplog):
    """That pod does not report its log position, so it may hold writes that the others lack."""
    pod = {**POD, "ephemeral": True, "settings": {"founding_timeout_s": 2}}
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", **pod)
        await hosts.start("d", release(WITHOUT_EPHEMERAL_MEMBERS), data_dir=None, **POD)
        await hosts["a"].store.put("discount", 15)
        await until(lambda: hosts.voters("a") == "abcd")
        hosts.network.partition("ad", "b", "c")
        for name in "bc":
            await hosts.kill(name)
        hosts.network.heal()
        async with trio.open_nursery() as nursery:
            for name, old in ("eb", "fc"):
                nursery.start_soon(functools.partial(hosts.start, name, address=f"memory-{old}", **pod))
            await until(lambda: "d is not taking part in recovery" in caplog.text)
            await hosts.kill("d")
            await hosts.start("g", address="memory-d", **pod)
        await until(hosts["g"].ready)
        assert 15 == await hosts["g"].store.get("discount")


@pytest.mark.parametrize("source", ["log", "snapshot"])
async def test_a_member_without_fragments_catches_up_once_the_leaders_frames_fit(autojump_clock, tmp_path, source):
    settings = {"trailing_entries": 1, "catch_up_log_bytes": 1} if source == "snapshot" else {}
    small = {"value_bytes_max": 8 * KIB, "command_bytes_max": 16 * KIB, "entry_bytes_max": 32 * KIB}
    small |= {"message_bytes_max": 16 * KIB, "snapshot_chunk_bytes": 16 * KIB, "frame_bytes_max": 128 * KIB}
    old, value = release(WITHOUT_FRAGMENTS), random.Random(0).randbytes(200 * KIB)
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("a", settings=settings)
        await hosts.start("b", settings=settings | small)
        await hosts.start("c", old)
        await hosts.elect("a")
        await hosts.kill("c")
        await hosts["a"].store.put("large", value)
        for name in "abab":
            await hosts[name].store.increment("later")
            await hosts[name].snapshot()
        await hosts.elect("b")
        await hosts.start("c", old)
        await trio.sleep(5)
        assert "large" not in hosts["c"].store
        await hosts.kill("b")
        await until(lambda: "later" in hosts["c"].store)
        assert value == hosts["c"].store["large"]


async def test_a_killed_member_keeps_the_cluster_on_its_command_version(autojump_clock, tmp_path):
    """The others know its version only from their logs. It later replays their commands with the same results."""
    old = release(WITHOUT_CHOSEN_IDS)
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("c", old)
        await hosts.start("ab")
        await hosts.elect("b")
        await hosts["a"].transfer_leadership("c")
        for batch in range(2):
            await hosts["a"].store.update({f"keys/{batch}/{number}": 0 for number in range(600)})
        for name in "cab":
            await hosts.kill(name)
        await hosts.start("ab")
        with pytest.raises(UnavailableError, match="c supports only command version 1"):
            await hosts["a"].store.grant_lease(60, id=77)
        with pytest.raises(replikv.QuotaExceededError):
            await hosts["a"].store.txn([], [DeleteRange("keys/")])
        await hosts.start("c", old)
        await until(lambda: len({cluster.digest() for cluster in hosts.running.values()}) == 1)
        await hosts.kill("c")
        await hosts.start("c")
        assert 77 == await hosts["a"].store.grant_lease(60, id=77)
        await hosts.kill("a")
        transport = replikv.MemoryTransport(hosts.network)
        with pytest.raises(old.UpgradeRequiredError, match="the new peer supports only 1"):
            await old.Cluster("d", address="memory-d", join=["memory-b"], transport=transport).run()


@pytest.mark.parametrize("leader", [long("b"), "c"])
async def test_a_ttl_write_that_waits_through_a_rollback_is_applied_once(autojump_clock, tmp_path, leader):
    """The partitioned writer still believes that every member supports key leases."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", settings={"request_timeout_s": 60})
        await hosts.elect("b")
        await hosts["a"].store.put("session", "open")
        async with trio.open_nursery() as nursery:
            with hosts.network.partitioned("a", "bc"):
                nursery.start_soon(functools.partial(hosts["a"].store.increment, "hits", ttl_s=10))
                await hosts.kill("c")
                await hosts.start("c", release(WITHOUT_KEY_LEASES))
                await hosts[leader].store.barrier()
                await hosts[leader].transfer_leadership(leader)
        assert [1, 1, 1] == [await hosts[name].store.get("hits") for name in "abc"]
        await until(lambda: not any("hits" in hosts[name].store for name in "abc"))
        assert 1 == len({hosts[name].digest() for name in "abc"})


@pytest.mark.parametrize("blocker", ["never connected", long(WITHOUT_KEY_LEASES)])
async def test_without_checkpoints_a_crash_only_extends_a_ttl(autojump_clock, tmp_path, blocker):
    async with mixed_cluster(tmp_path) as hosts:
        if blocker != "never connected":
            await hosts.start("c", release(blocker))
        await hosts.start("ab")
        await trio.sleep(15)
        await hosts.elect("a")
        await hosts["a"].store.put("session", "open", ttl_s=100)
        await trio.sleep(65)  # a checkpoint is due
        await hosts.kill("a")
        await hosts.start("a")
        await trio.sleep(30)
        assert ("open", 2) == (await hosts["a"].store.get("session"), hosts["a"].status().commands_version)
        await until(lambda: "session" not in hosts["a"].store, 80)


async def test_a_cluster_on_command_version_0_replays_its_data_without_limits(autojump_clock, tmp_path, monkeypatch):
    """No release is that old, so the current code stands in for one."""
    items = {f"key {number}": number for number in range(10)}
    async with mixed_cluster(tmp_path) as hosts:
        with monkeypatch.context() as patch:
            patch.setattr("replikv.machine.replica.KNOWN_VERSION", 0)
            await hosts.start("c")
        await hosts.start("ab", settings={"keys_max": 3})
        await hosts.elect("a")
        await hosts["a"].store.update(items)
        await hosts["a"].store.put("temporary", 1)
        await hosts["a"].snapshot()
        await hosts["a"].store.delete_prefix("temp")
        for name in "ab":
            await hosts.kill(name)
            await hosts.start(name, settings={"keys_max": 3})
            with pytest.raises(replikv.LeaseExpiredError):
                await hosts[name].store.put("leased", 1, lease=7)
            assert (items, 0) == (dict(hosts[name].store.items()), hosts[name].status().commands_version)


async def test_a_job_moves_between_releases_when_its_owner_is_killed(autojump_clock, tmp_path):
    runs = []

    async def schedule_job(package, cluster):
        schedule = package.recipes.Schedule(cluster, ttl_s=3)

        @schedule.every(seconds=1, name="report")
        async def report(run):
            runs.append((cluster.status().node_id, run.due, run.token))
            await trio.sleep(0.5)

    packages = {"a": release(WITHOUT_JOB_PLACEMENT), "b": replikv, "c": release(WITHOUT_JOB_PLACEMENT)}
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("bc")
        for name, package in packages.items():  # the oldest candidate owns the job
            if name in hosts.running:
                await hosts.stop(name)
            await hosts.start(name, package, schedule_job)
            await trio.sleep(5)
        for name in "abca":
            count = len(runs)
            await until(lambda count=count: len(runs) > count + 1)
            await hosts.kill(name)
            await hosts.start(name, packages[name], schedule_job)
    owners, dues, tokens = map(list, zip(*runs, strict=True))
    assert list("abca") == [owner for owner, _ in itertools.groupby(owners)][:4]
    assert (sorted(set(dues)), sorted(set(tokens))) == (dues, tokens)


@pytest.mark.parametrize("commit", [WITHOUT_CHOSEN_IDS, long(WITHOUT_SPREAD_VOTES), WITHOUT_QUEUE_LINE])
async def test_an_item_that_kills_consumers_of_both_releases_is_dead_lettered(autojump_clock, tmp_path, commit):
    deliveries = []

    async def consume(package, cluster):
        queue = package.recipes.Queue(cluster.store, "mails", visibility_s=5, max_deliveries=3)
        async with queue.receive() as delivery:
            deliveries.append((cluster.status().node_id, delivery.count))
            await trio.sleep_forever()

    async with mixed_cluster(tmp_path, "abcde") as hosts:
        await hosts.start("b", release(commit))
        await hosts.start("cde")
        await hosts.elect("c")
        await hosts.stop("b")
        queue = Queue(hosts["c"].store, "mails")
        await queue.put("poison")
        await hosts.start("a", replikv, consume)
        for holder, waiter, package in (("a", "b", release(commit)), ("b", "a", replikv), ("a", "b", release(commit))):
            await until(lambda holder=holder: deliveries and deliveries[-1][0] == holder)
            await hosts.start(waiter, package, consume)
            await trio.sleep(1)
            await hosts.kill(holder)
        await until(queue.dead_items)
        assert [("a", 1), ("b", 2), ("a", 3)] == deliveries
        assert [DeadItem(1, "poison", None if commit == WITHOUT_CHOSEN_IDS else 3, None)] == queue.dead_items()


async def test_the_unlabelled_backup_of_a_killed_cluster_is_restored(autojump_clock, tmp_path):
    location, settings = tmp_path / "a" / "backups", {"cluster_name": "shop"}
    location.mkdir(parents=True)  # within the host's directory, so that a kill leaves no final backup
    async with mixed_cluster(tmp_path, "a") as hosts:
        revision = 0
        for number, package in enumerate([release(WITHOUT_BACKUP_LABELS), replikv] * 2):
            await hosts.start("a", package, data_dir=tmp_path / str(number), backup=location, settings=settings)
            assert number + 1 == await hosts["a"].store.increment("starts")
            if package is replikv:
                assert revision < hosts["a"].store.revision
            await trio.sleep(10)
            for _ in range(5):
                revision = await hosts["a"].store.put("not backed up", number)
            await hosts.kill("a")


async def test_a_member_with_a_backup_location_restarts_in_a_cluster_without_an_origin(autojump_clock, tmp_path):
    location = tmp_path / "backups"
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("bc", release(WITHOUT_ORIGINS))
        await hosts["b"].store.put("starts", 0)
        await hosts.start("a", backup=location)
        await hosts.elect("a")
        for name in "abc":
            await hosts.kill(name)
            await hosts.start(name, backup=location)
            await hosts[name].store.increment("starts")
        await trio.sleep(10)
    async with replikv.Cluster("a", backup=location) as restored:
        assert 3 == await restored.store.get("starts")
