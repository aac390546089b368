"""``backup=``: the location follows the cluster, and a new cluster starts from it."""

from __future__ import annotations

import re
import shutil
import subprocess
import uuid
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from support.pages import ROOT
from support.pods import NOTICED_S, deployment, logged, until

from replikv import Cluster, ConfigurationError, Settings, StateMachine, UpgradeRequiredError
from replikv.machine.envelope import unpack_commands
from replikv.machine.replica import Replica
from replikv.offline.restore import read_backup
from replikv.peer.snapshots.backup import back_up
from replikv.storage.generations import Generation

MEMBERS = {name: f"{name}:7000" for name in "abc"}
KINDS = {
    "pods": {},
    "members": {"members": MEMBERS, "join": (), "expect": None, "ephemeral": None, "workers": False},
    "hosts": {"members": MEMBERS, "join": True, "expect": None, "ephemeral": None},
    "memory": {"members": MEMBERS, "join": True, "expect": None, "ephemeral": None, "workers": False, "data_dir": None},
}


@pytest.fixture
def location(tmp_path):
    return tmp_path / "backups"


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


@pytest.mark.sampled(every=4)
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
                await worker._opened.wait()
                seen.add((worker.store["discount"], worker.store["session"]))

            async with trio.open_nursery() as nursery:
                for worker in pods.all:
                    await until(lambda worker=worker: worker._running)
                    nursery.start_soon(look, worker)
            await pods.check(20)
        assert {(20, 1)} == seen
        assert pods.all[0].store.revision > revision
        await until(lambda: len(pods.voters()) == 3, 2)
        assert [] == logged(logs, "cluster bootstrapped empty") + logged(logs, "the last copy of the data is stopping")


async def test_a_change_is_saved_within_ten_seconds_by_one_peer(autojump_clock, tmp_path, location):
    """An idle cluster writes nothing more."""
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
    """As in the rollout that introduces the variable."""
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
    async with Cluster("a", backup=location) as cluster:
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


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", ["members", "pods"])
async def test_an_unreadable_location_blocks_the_bootstrap_until_it_works(autojump_clock, tmp_path, location, kind):
    await write(location, discount=15)
    break_location(location)
    async with deployment(tmp_path, backup=location, **KINDS[kind]) as pods:
        pods.start("abc")
        await trio.sleep(15)
        assert not any(worker._peer for worker in pods.all)
        assert f"cannot read the directory {location}" in " ".join(pods["a"].doctor())
        assert "waiting for a to restore" in " ".join(pods["b"].doctor())
        assert not re.search("repair the network|cannot be reached", " ".join(pods["b"].doctor()))
        repair_location(location)
        await pods.check()


@pytest.mark.slow
async def test_the_other_founders_restore_if_the_first_is_deleted(autojump_clock, tmp_path, location):
    await write(location, discount=15)
    break_location(location)
    async with deployment(tmp_path, backup=location) as pods:
        pods.start("abc")
        await trio.sleep(4)
        await pods.kill("a")
        repair_location(location)
        await pods.check()


@pytest.mark.parametrize("fault", ["damaged", "no parent"])
async def test_a_cluster_never_starts_empty_or_older_by_mistake(autojump_clock, location, fault):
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


@pytest.mark.slow
async def test_a_running_cluster_takes_its_location_back_from_a_second_one(autojump_clock, location):
    """Staging was started with production's manifest."""
    async with Cluster("production", backup=location) as production:
        await production.store.put("discount", 15)
        await trio.sleep(5)
        first = backups(location)
        async with Cluster("staging", backup=location) as staging:
            for number in range(20):
                await staging.store.put("discount", 100 + number)
                await trio.sleep(4)
            assert "belongs to another cluster" in staging.doctor()[0]
        assert [] == production.doctor()
    assert set(first) < set(backups(location))
    assert {"discount": 15} == await read(location)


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
            await until(lambda: saved(location, "later"))
            await pods.kill("ab")
        await pods.check(20)
        await until(lambda: saved(location, "checks"))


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
            await until(lambda: saved(location, "later"))
            await pods.kill("ab")
        await pods.check(20)


@pytest.mark.slow
async def test_recovery_keeps_a_log_that_goes_beyond_the_backup(autojump_clock, tmp_path, location):
    """The survivor knows of neither entry that it is committed, and the backup ends between them."""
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
        runtime, state = pods["c"]._peer.supervisor.runtime, Replica(Total())
        state.restore(runtime.replica.snapshot())
        log = runtime.driver.node.raft.log
        state.apply_some(unpack_commands(log.slice(log.last_index() - 1, log.last_index())[0].data))
        assert 21 == state.custom.total
        name = Generation.now(1, runtime.admission.origin, state.position).name
        await back_up(state, runtime.identity, location / name)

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


async def test_a_one_off_backup_is_restored_under_the_name_that_the_manual_gives(autojump_clock, tmp_path, location):
    async with Cluster("a") as cluster:
        await cluster.store.update({"discount": 15})
        await cluster.backup(tmp_path / "monday.backup")
    [command] = re.findall(r"^cp monday.backup .*", (ROOT / "docs/backup.md").read_text("utf-8"), re.MULTILINE)
    location.mkdir()
    subprocess.run(["sh", "-c", command.replace("/mnt/backups/shop", "backups")], cwd=tmp_path, check=True)  # noqa: ASYNC221
    await write(location, plan="pro")
    assert {"discount": 15, "plan": "pro"} == await read(location)


async def test_the_golden_location_is_restored(autojump_clock, location):
    shutil.copytree(Path(__file__).parents[1] / "storage/golden/location-1", location)
    assert {"discount": 20, "name": "shop"} == await read(location)


@pytest.mark.parametrize("wrong", ["", 5, Path("s3://bucket/shop"), "nonsense://user:hunter2@host/shop"])
async def test_an_invalid_location_is_refused_without_its_credentials(autojump_clock, wrong):
    with pytest.raises(ConfigurationError, match="backup") as raised:
        Cluster("a", backup=wrong)
    assert "hunter2" not in str(raised.value)
