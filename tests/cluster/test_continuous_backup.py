"""``backup=``: the cluster keeps its backup location up to date, and a new cluster restores from it."""

import re
import shutil
import uuid
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import QuickDisk
from support.disks import using_disk
from support.pods import NOTICED_S, RECOVERY_S, deployment, logged
from support.polling import until

from replikv import Cluster, ConfigurationError, Settings, StateMachine, UpgradeRequiredError
from replikv.machine.envelope import unpack_commands
from replikv.machine.leases import NUMBERS
from replikv.machine.replica import Replica
from replikv.offline.restore import read_backup
from replikv.peer.membership.description import Description
from replikv.peer.snapshots.backup import back_up
from replikv.storage.generations import Generation, generations_in

GOLDEN = Path(__file__).parents[1] / "storage/golden"
MEMBERS = {name: f"{name}:7000" for name in "abc"}
KINDS = {
    "pods": {},
    "members": {"members": MEMBERS, "join": False, "expect": None, "ephemeral": None, "workers": False},
    "hosts": {"members": MEMBERS, "join": True, "expect": None, "ephemeral": None},
    "memory": {"members": MEMBERS, "join": True, "expect": None, "ephemeral": None, "workers": False, "data_dir": None},
}


@pytest.fixture
def location(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
def quick_disk():
    with using_disk(QuickDisk):
        yield


def backups(location):
    return sorted(location.glob("*.backup"))


def saved(location, key="discount"):
    """Whether the newest backup has the key."""
    return bool(backups(location)) and key in read_backup(backups(location)[-1])[1].keyspace


async def write(location, **values):
    async with Cluster("a", backup=location) as cluster:
        return await cluster.store.update(values)


async def read(location):
    async with Cluster("a", backup=location) as cluster:
        return dict(cluster.store.items())


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("kind", KINDS)
async def test_a_new_cluster_has_everything_from_before_a_clean_shutdown(autojump_clock, tmp_path, location, kind):
    """No process sees the map empty, and every member votes again. Keys with a TTL are kept."""
    async with deployment(tmp_path, backup=location, **KINDS[kind]) as pods:
        await pods.begin()
        await pods["b"].store.put("session", 1, ttl_s=3600)
        revision = await pods["c"].store.put("discount", 20)
        with capture_logs() as logs:
            await pods.delete("abc")
            pods.start("xyz" if kind == "pods" else "abc")
            seen = set()

            async def look(worker):
                await worker._lifecycle._run.opened_or_ended.wait()
                seen.add((worker.store["discount"], worker.store["session"]))

            async with trio.open_nursery() as nursery:
                for worker in pods.all:
                    await until(lambda worker=worker: worker._lifecycle.is_running, RECOVERY_S)
                    nursery.start_soon(look, worker)
            await pods.check(20)
        assert {(20, 1)} == seen
        assert pods.all[0].store.revision > revision
        await until(lambda: len(pods.voters()) == 3, 2)
        assert [] == logged(logs, "cluster bootstrapped empty") + logged(logs, "the last copy of the data is stopping")
        assert [] == logged(logs, "restored backup may be out of date")


@pytest.mark.slow
async def test_a_change_is_saved_within_ten_seconds_by_one_peer(autojump_clock, tmp_path, location):
    """An idle cluster writes no further backups."""
    async with deployment(tmp_path, backup=location) as pods:
        await pods.begin()
        await until(lambda: saved(location), 9.5)
        await trio.sleep(10)
        assert 1 == len(backups(location))
        await pods.kill("abc")
        pods.start("def")
        await pods.check()


@pytest.mark.slow
async def test_a_follower_steps_in_for_a_leader_without_a_location(autojump_clock, tmp_path, location):
    """This happens during the rollout that first sets ``REPLIKV_BACKUP``."""
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods["a"].transfer_leadership("a")
        pods.start("d", backup=location)
        await pods.ready()
        await until(lambda: saved(location), 10)


async def test_revisions_grow_even_if_a_restored_cluster_leaves_no_backup(autojump_clock, tmp_path, location):
    revisions = [await write(location, discount=15)]
    async with deployment(tmp_path, backup=location, expect=1, workers=False) as pods:
        for name in "abc":
            pods.start(name)
            await pods.ready()
            revisions.append(await pods[name].store.put("lost", 1))
            await pods.kill(name)
    assert 1 == len(backups(location))
    assert sorted(set(revisions)) == revisions


async def test_a_large_map_is_saved_less_often_and_completely_at_shutdown(autojump_clock, location):
    settings = Settings(backup_bytes_per_s=1000, backups_kept=100)
    async with Cluster("a", backup=location, settings=settings) as cluster:
        await cluster.store.put("large", bytes(20_000))
        for number in range(25):
            await cluster.store.put("number", number)
            await trio.sleep(1)
        assert 1 <= len(backups(location)) <= 2
    assert 24 == (await read(location))["number"]


async def test_several_generations_are_kept_but_not_all(autojump_clock, location):
    location.mkdir()
    (location / "notes.txt").touch()
    async with Cluster("a", backup=location, settings=Settings(backup_history_bytes_max=1)) as cluster:
        for number in range(10):
            await cluster.store.put("number", number)
            await trio.sleep(4)
    assert len(backups(location)) in (5, 6)  # the test may cross a full hour
    assert (location / "notes.txt").exists()


def break_location(location):
    shutil.move(location, f"{location}-away")
    location.touch()


def repair_location(location):
    location.unlink()
    shutil.move(f"{location}-away", location)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["members", "pods"])
async def test_an_unreadable_location_blocks_the_bootstrap_until_it_works(autojump_clock, tmp_path, location, kind):
    await write(location, discount=15)
    break_location(location)
    async with deployment(tmp_path, backup=location, **KINDS[kind]) as pods:
        pods.start("abc")
        await trio.sleep(15)
        assert not any(worker._runner.peer for worker in pods.all)
        assert f"cannot read the directory {location}" in " ".join(pods["a"].doctor())
        assert "waiting for a to restore" in " ".join(pods["b"].doctor())
        assert not re.search("repair the network|cannot be reached", " ".join(pods["b"].doctor()))
        repair_location(location)
        await pods.check()


@pytest.mark.slow
async def test_the_other_initial_members_restore_if_the_first_is_deleted(autojump_clock, tmp_path, location):
    await write(location, discount=15)
    break_location(location)
    async with deployment(tmp_path, backup=location) as pods:
        pods.start("abc")
        await trio.sleep(4)
        await pods.kill("a")
        repair_location(location)
        await pods.check()


@pytest.mark.slow
async def test_a_member_that_is_restoring_does_not_trigger_a_quorum_recovery(autojump_clock, tmp_path, location):
    """The location is down for so long that the waiting members are already checking whether to recover.

    The restoring member drops its connections. If it still claimed to be stranded, another would restore as well.
    """
    await write(location, discount=15)
    break_location(location)
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        pods.start("abc")
        await trio.sleep(14)
        supervisor = pods["a"]._runner.created_peer.supervisor
        assert Description.of_hello(supervisor.connections.hello()).stranded is not None
        hellos, waiting = [], supervisor.runtime

        class Sampler(trio.abc.Instrument):
            def after_task_step(self, task):
                if not waiting.running and supervisor.runtime is waiting:
                    hellos.append(supervisor.connections.hello())

        trio.lowlevel.add_instrument(sampler := Sampler())
        repair_location(location)
        await pods.check()
        trio.lowlevel.remove_instrument(sampler)
        assert {None} == {Description.of_hello(hello).stranded for hello in hellos}


@pytest.mark.parametrize("fault", ["damaged", "no parent"])
async def test_an_unusable_backup_blocks_the_start_instead_of_giving_empty_or_older_data(
    autojump_clock, location, fault
):
    await write(location, discount=15)
    await write(location, discount=20)
    newest = backups(location)[-1]
    newest.write_bytes(newest.read_bytes()[:-1])
    with capture_logs() as logs, trio.move_on_after(5):
        await read(location if fault == "damaged" else location / "not mounted" / "shop")
        pytest.fail("it has started")
    (reason,) = logged(logs, "cannot restore the backup")
    assert (newest.name if fault == "damaged" else "parent directory does not exist") in reason
    newest.unlink()
    assert {"discount": 15} == await read(location)


@pytest.mark.slow
async def test_failures_are_reported_on_every_worker_and_do_not_block_new_pods(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location) as pods:
        await pods.begin(workers=2)
        break_location(location)
        await pods["a"].store.put("later", 1)
        pods.start("d")
        await pods.check()
        await trio.sleep(10)
        for worker in pods.all:
            assert "backups are failing on a, b, c, d" in worker.doctor()[0]
            assert 4 == worker.metrics().failing_backups
        repair_location(location)
        await trio.sleep(6)
        assert saved(location, "later")
        assert [([], 0)] * 7 == [(worker.doctor(), worker.metrics().failing_backups) for worker in pods.all]


async def test_an_empty_cluster_writes_no_backup(autojump_clock, location):
    assert {} == await read(location)
    assert [] == list(location.iterdir())


async def test_an_unrelated_cluster_leaves_the_location_alone(autojump_clock, tmp_path, location):
    await write(location, discount=99)
    before = sorted(location.iterdir())
    async with deployment(tmp_path, expect=1) as pods:
        await pods.begin("a")
        await pods.stop("a")
        pods.start("a", backup=location)
        await pods.check()
        await trio.sleep(5)
        assert "belongs to another cluster" in pods["a"].doctor()[0]
    assert before == sorted(location.iterdir())


async def test_a_replaced_cluster_never_gets_the_location_back(autojump_clock, location):
    """A blue/green deploy: the old cluster keeps running for a while, and then shuts down gracefully."""
    async with trio.open_nursery() as nursery:
        await nursery.start((blue := Cluster("blue", backup=location)).run)
        await blue.store.put("discount", 15)
        await trio.sleep(5)
        async with Cluster("green", backup=location) as green:
            await blue.store.put("discount", 20)
            await trio.sleep(5)
            assert "belongs to another cluster" in blue.doctor()[0]
            await blue.shutdown()
            await green.store.put("discount", 30)
            await trio.sleep(5)
            assert 0 == green.metrics().failing_backups
    async with Cluster("a", backup=location) as cluster:
        assert (30, []) == (cluster.store["discount"], cluster.doctor())


async def test_a_restore_warns_if_the_replaced_cluster_outlived_its_successor(autojump_clock, location):
    """A blue/green deploy is abandoned, so the latest writes are in the cluster that lost the location."""
    async with Cluster("blue", backup=location) as blue:
        await blue.store.put("discount", 15)
        await trio.sleep(5)
        await write(location, discount=20)
        await blue.store.put("discount", 30)
    async with Cluster("a", backup=location) as cluster:
        assert "later writes may be lost" in cluster.doctor()[0]


def named(name, location):
    return Cluster("a", backup=location, settings=Settings(cluster_name=name))


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("names", [("production", "staging"), ("", "staging"), ("production", "")])
@pytest.mark.parametrize("staging_is_first", [False, True])
async def test_clusters_with_different_names_keep_their_own_backups(autojump_clock, location, names, staging_is_first):
    async with trio.open_nursery() as nursery:
        production, staging = (named(name, location) for name in names)
        for cluster in (staging, production) if staging_is_first else (production, staging):
            await nursery.start(cluster.run)
            await cluster.store.put("payments", "live" if cluster is production else "sandbox")
            await trio.sleep(4)
        assert "different cluster_name" in (production if staging_is_first else staging).doctor()[0]
        for _ in range(2):
            await production.shutdown()
            for _ in range(7):
                await staging.store.increment("visits")
                await trio.sleep(4)
            with capture_logs() as logs:
                await nursery.start((production := named(names[0], location)).run)
                await production.wait_ready()
            assert "live" == production.store["payments"]
            assert "different cluster_name" in logged(logs, "restored backup may be out of date")[0]
        nursery.cancel_scope.cancel()
    async with named(names[1], location) as staging:
        assert {"payments": "sandbox", "visits": 14} == dict(staging.store)


async def test_a_renamed_cluster_keeps_its_data(autojump_clock, location):
    await write(location, discount=15)
    for discount in (15, 20):
        async with named("shop", location) as cluster:
            assert discount == cluster.store["discount"]
            await cluster.store.put("discount", 20)


@pytest.mark.portable
@pytest.mark.parametrize("after_a_restart", [False, True])
async def test_a_restore_after_a_crash_is_reported_by_every_worker(autojump_clock, tmp_path, location, after_a_restart):
    """That includes a crash so soon after a graceful restart that the newest backup is still the final one."""
    async with deployment(tmp_path, backup=location) as pods:
        await pods.begin()
        await until(lambda: saved(location), RECOVERY_S)
        if after_a_restart:
            await pods.delete("abc")
            pods.start("abc")
            await pods.ready()
        await pods.kill("abc")
        with capture_logs() as logs:
            pods.start("ddef")
            await pods.check()
        assert logged(logs, "restored backup may be out of date")
        for worker in pods.all:
            assert re.match(r"the cluster was restored \d+ s ago, and the backup was \d+ s old", worker.doctor()[0])


async def test_the_warning_about_a_restore_clears_after_ten_minutes(autojump_clock, location):
    shutil.copytree(GOLDEN / "location-1", location)
    async with Cluster(
        "a", backup=location, settings=Settings(heartbeat_interval_s=5, election_timeout_s=50)
    ) as cluster:
        assert "not the final backup" in cluster.doctor()[0]
        await trio.sleep(601)
        assert [] == cluster.doctor()


async def test_a_durable_cluster_that_restarts_withdraws_its_final_backup(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location, expect=1, ephemeral=False) as pods:
        await pods.begin("a")
        await pods.stop("a")
        pods.start("a")
        await pods.check()
        await pods.kill("a")
    async with Cluster("a", backup=location) as cluster:
        assert "later writes may be lost" in cluster.doctor()[0]


async def test_a_location_that_is_ahead_of_the_cluster_is_reported(autojump_clock, quick_disk, tmp_path, location):
    """The disk was restored from an image."""
    disk, image = tmp_path / "disk", tmp_path / "image"
    for count in (1, 50):
        async with Cluster("a", data_dir=disk, backup=location) as cluster:
            for _ in range(count):
                await cluster.store.increment("visits")
            await trio.sleep(5)
            assert [] == cluster.doctor()
        if not image.exists():
            shutil.copytree(disk, image)
    async with Cluster(data_dir=image, backup=location) as cluster:
        await cluster.store.increment("visits")
        await until(cluster.doctor, 5)
        assert "has newer data than this cluster" in cluster.doctor()[0]
    assert {"visits": 51} == await read(location)


@pytest.mark.slow
async def test_a_backup_is_about_as_large_as_the_live_map(autojump_clock, quick_disk, tmp_path, location):
    """Neither the history nor the sessions of earlier processes count, and they do not slow backups down."""
    for _ in range(20):
        async with Cluster("a", data_dir=tmp_path / "disk") as cluster:
            await cluster.store.put("report", bytes(1000))
    settings = Settings(backup_bytes_per_s=1000)
    async with Cluster(data_dir=tmp_path / "disk", backup=location, settings=settings) as cluster:
        for key in ("first", "second"):
            await cluster.store.put(key, 1)
            await until(lambda key=key: saved(location, key), 5)
    assert backups(location)[-1].stat().st_size < 1800


async def test_status_shows_the_last_backup_on_every_voter(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        await pods.begin()
        assert (str(location), None) == (pods["a"].status().backup_location, pods["a"].status().last_backup_time)
        await trio.sleep(8)
        [newest] = generations_in(path.name for path in backups(location))
        assert {newest.created.timestamp()} == {pod.status().last_backup_time for pod in pods.all}


async def test_recovery_retries_a_location_that_fails_briefly(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        await pods.begin()
        with pods.partitioned("ab", "c"):
            await pods["a"].store.update({"discount": 20, "later": 1})
            await until(lambda: saved(location, "later"), RECOVERY_S)
            await pods.kill("ab")
        break_location(location)
        with capture_logs() as logs:
            await until(lambda: logged(logs, "cannot restore the backup"), RECOVERY_S)
        repair_location(location)
        await pods.check_last_pod(20)


async def test_a_cluster_that_was_replaced_does_not_take_the_location_back(autojump_clock, tmp_path, location):
    """Its disks are started again long after its successor was restored."""
    async with deployment(tmp_path, backup=location, expect=1, ephemeral=False) as pods:
        await pods.begin("a")
        await pods.stop("a")
        await write(location, discount=20)
        pods.start("a")
        await pods.check(15)
        await trio.sleep(5)
    assert 20 == (await read(location))["discount"]


@pytest.mark.slow
async def test_recovery_uses_a_backup_that_is_newer_than_every_survivor(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location) as pods:
        await pods.begin()
        with pods.partitioned("ab", "c"):
            await pods["a"].store.update({"discount": 20, "later": 1})
            await until(lambda: saved(location, "later"), RECOVERY_S)
            await pods.kill("ab")
        await pods.check_last_pod(20)
        await until(lambda: saved(location, "checks"), RECOVERY_S)


class Total(StateMachine):
    total = 0

    def apply(self, position, command):
        self.total += int(command)
        return b""

    def snapshot(self):
        return iter([b"%d" % self.total])

    def restore(self, chunks):
        self.total = int(b"".join(chunks))


@pytest.mark.slow
async def test_recovery_prefers_the_backup_to_a_longer_log_that_was_never_committed(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        await pods.begin()
        await pods["a"].store.put("registered", 1)
        await pods["c"].transfer_leadership("c")
        with pods.partitioned("ab", "c"):
            for number in range(30):
                with trio.move_on_after(0.01):
                    await pods["c"].store.put("discount", -number)
            await pods["a"].store.update({"discount": 20, "later": 1})
            await until(lambda: saved(location, "later"), RECOVERY_S)
            await pods.kill("ab")
        await pods.check_last_pod(20)


@pytest.mark.slow
async def test_recovery_keeps_a_log_that_goes_beyond_the_backup(autojump_clock, tmp_path, location):
    """The survivor does not know whether its last two entries are committed, and the backup includes only the first."""
    async with deployment(tmp_path, backup=location, workers=False) as pods:
        machines = {name: Total() for name in "abc"}
        for name, machine in machines.items():
            pods.start(name, machine=machine)
        await pods.ready()
        await pods["c"].transfer_leadership("c")
        await pods["c"].propose(b"1")
        await pods.kill("ab")
        for command in (b"20", b"300"):
            with trio.move_on_after(0.01):
                await pods["c"].propose(command)
        runtime, state = pods["c"]._runner.peer.supervisor.runtime, Replica(Total())
        state.restore(runtime.replica.snapshot())
        log = runtime.driver.node.raft.log
        state.apply_some(unpack_commands(log.slice(log.last_index() - 1, log.last_index())[0].data))
        assert 21 == state.custom.total
        name = Generation.now(1, runtime.admission.origin, state.position).name
        await back_up(state, runtime.identity, location / name, history=False)

        await trio.sleep(NOTICED_S)
        await pods.ready()
        assert 321 == machines["c"].total


async def test_a_state_machine_is_restored_and_required(autojump_clock, location):
    async with Cluster("a", backup=location, machine=Total()) as cluster:
        await cluster.propose(b"7")
    with pytest.raises(UpgradeRequiredError, match="StateMachine"):
        await read(location)
    async with Cluster("a", backup=location, machine=(machine := Total())):
        assert 7 == machine.total


async def test_a_url_is_opened_by_fsspec(autojump_clock):
    pytest.importorskip("fsspec")
    url = f"memory://{uuid.uuid4().hex}/shop"
    for number in range(7):
        await write(url, **{f"key{number}": number})
    assert {f"key{number}": number for number in range(7)} == await read(url)


@pytest.mark.parametrize("emptied", [False, True])
async def test_fencing_tokens_keep_increasing_if_an_earlier_backup_is_put_back_by_hand(
    autojump_clock, tmp_path, location, emptied
):
    """Scripts written for release 0.2.0 do this, and may have made up the file's name."""
    await write(location, discount=15)
    monday = shutil.copy(backups(location)[-1], tmp_path)
    for _ in range(3):
        highest = await write(location, discount=20)
    for path in location.glob("*" if emptied else "*.backup"):
        path.unlink()
    shutil.copy(monday, location / f"{1:06}-{0:032}-{1:020}-20000101T000000Z.backup" if emptied else location)
    assert highest < await write(location, plan="pro") < 2**53
    assert {"discount": 15, "plan": "pro"} == await read(location)


@pytest.mark.parametrize("golden", ["location-1", "location-2"])
async def test_the_golden_location_is_restored(autojump_clock, location, golden):
    """The second one has labels, and a later backup from a cluster with a different name."""
    shutil.copytree(GOLDEN / golden, location)
    async with Cluster("a", backup=location) as cluster:
        assert {"discount": 20, "name": "shop"} == dict(cluster.store)
        assert ("not the final backup" in cluster.doctor()[0]) == (golden == "location-1")
        async with cluster.store.lease(10) as lease:
            assert lease.id < NUMBERS.start


@pytest.mark.parametrize("wrong", ["", 5, Path("s3://bucket/shop"), "nonsense://user:hunter2@host/shop"])
async def test_an_invalid_location_is_refused_without_exposing_its_credentials(autojump_clock, wrong):
    with pytest.raises(ConfigurationError, match="backup") as raised:
        Cluster("a", backup=wrong)
    assert "hunter2" not in str(raised.value)
