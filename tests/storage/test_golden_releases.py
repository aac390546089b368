"""The files that each release's own code wrote stay usable. ``REPLIKV_REWRITE=1`` writes those of a new release."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import golden_release
import pytest
import trio
from golden_release import ADDRESS, ADDRESS_PATH, CLIENT_NONCE, ELAPSED_S, PEER_NONCE, TTL_S, VALUES, ZONES, Shop, peer
from support.releases import ROOT, check_out, releases_since

from replikv import Cluster, MemoryNetwork, RemovedError, Settings, blocking
from replikv.cluster.workers.removal import RemovalNote
from replikv.control.client import ControlClient
from replikv.control.notices import read_notices
from replikv.jobs.state import FOREVER, NEVER, JobKeys, JobState
from replikv.limits import ReplikvStorage
from replikv.offline.locations import cancel_restore
from replikv.offline.restore import import_map, restore
from replikv.recipes import Queue, Schedule, ServiceRegistry
from replikv.recipes.jobs.candidates import Rank
from replikv.storage.socket_files import LoopbackAddress

LEASED = {"leased/snapshot": 1, "leased/log": 2}

GOLDEN = Path(__file__).with_name("golden")
RELEASES = releases_since("792d0ce")

UNRELEASED = pytest.param("unreleased", marks=pytest.mark.long)
"""The files that the working tree writes, so that a mistake shows before the release instead of after it."""

with_additions = pytest.mark.parametrize("files", ["added-in-0.4", *RELEASES[1:], UNRELEASED], indirect=True)
since_0_5 = pytest.mark.parametrize("files", ["added-in-0.5", *RELEASES[2:], UNRELEASED], indirect=True)
released_since_0_5 = pytest.mark.parametrize("files", [*RELEASES[2:], UNRELEASED], indirect=True)
since_0_6 = pytest.mark.parametrize("files", [*RELEASES[3:], UNRELEASED], indirect=True)
since_0_7 = pytest.mark.parametrize("files", ["added-in-0.7", *RELEASES[4:], UNRELEASED], indirect=True)


def write_files(source, directory):
    command = [sys.executable, golden_release.__file__, source]
    subprocess.run(command, cwd=directory, env=os.environ | {"PYTHONPATH": str(source)}, check=True)
    return directory


@pytest.fixture(scope="module")
def unreleased(tmp_path_factory):
    return write_files(ROOT, tmp_path_factory.mktemp("unreleased"))


@pytest.fixture(params=[*RELEASES, UNRELEASED])
def files(request, tmp_path, tmp_path_factory):
    """A copy of one release's golden files."""
    name = request.param
    golden = GOLDEN / (f"release-{name}" if name in RELEASES else name)
    if name == "unreleased":
        golden = request.getfixturevalue(name)
    elif not golden.exists():
        assert os.environ.get("REPLIKV_REWRITE"), f"{golden} is missing; run this test with REPLIKV_REWRITE=1 and -n0"
        source = check_out(name, tmp_path / "released")
        shutil.copytree(write_files(source, tmp_path_factory.mktemp("written")), golden)
    return shutil.copytree(golden, tmp_path / "copy")


@pytest.fixture
def facts(files):
    """What the release reported about the cluster that wrote the files."""
    return json.loads((files / "facts.json").read_bytes())


def setting_history(directory):
    with ControlClient(directory / "control.sock") as client:
        return client.call("setting_history", key="settings/discount")["records"]


async def test_a_cluster_restarts_with_its_values_zones_leases_and_setting_history(files, facts):
    """Member a loads a snapshot, b replays its whole log, and c stays down."""
    network = MemoryNetwork()
    a, b = (peer(node, files, network) for node in "ab")
    shop = a.bind("settings/", Shop())
    async with a, b:
        await a.wait_leader()
        for cluster in (a, b):
            await cluster.store.barrier()
            assert VALUES == dict(cluster.store.items("data/"))
            assert facts["revision"] <= cluster.store.revision
            assert facts["origin"] == cluster.status().origin
            assert ZONES == {node: member.zone for node, member in cluster.status().members.items()}
            assert facts["leases"] == sorted(cluster.store.leases())

        assert 20 == shop.discount
        records = await trio.to_thread.run_sync(setting_history, files / "a")
        assert [("ann", "sale")] == [(record["author"], record["comment"]) for record in records]

        assert LEASED == dict(a.store.items("leased/"))
        for lease in facts["leases"]:
            if lease in facts.get("key_leases", ()):
                assert (await a.store.time_to_live(lease)).remaining_s <= TTL_S - ELAPSED_S
            else:
                assert lease in range(1 << 52, 1 << 53)  # chosen by a peer
            assert TTL_S == await a.store.keep_alive(lease)
            assert await a.store.revoke_lease(lease)
        assert [] == list(a.store.keys("leased/"))


@pytest.mark.slow
@pytest.mark.parametrize("files", ["792d0ce"], indirect=True)
async def test_leases_from_before_version_5_keep_their_elapsed_time_once_it_is_enabled(files, facts):
    """After the restart, member a loads a snapshot in the new format, and b replays the commands of both versions."""
    network = MemoryNetwork()
    async with peer("a", files, network) as a, peer("b", files, network):
        await a.store.put("mixed", 1, ttl_s=TTL_S)
        assert 4 == a.status().commands_version  # c last ran the old release
        await a.remove_member("c")
        await a.store.put("upgraded", 1, ttl_s=TTL_S)
        assert 5 == a.status().commands_version
        await trio.sleep(0.5)
        remaining_s = {lease: (await a.store.time_to_live(lease)).remaining_s for lease in a.store.leases()}
        await a.transfer_leadership("b" if a.is_leader else "a")
        await a.store.barrier()
        await a.snapshot()

    assert set(facts["leases"]) < set(remaining_s)
    async with peer("a", files, network) as a, peer("b", files, network) as b:
        for node, cluster in {"a": a, "b": b}.items():
            await cluster.store.barrier()
            await cluster.transfer_leadership(node)
            assert LEASED == dict(cluster.store.items("leased/"))
            for lease, before_s in remaining_s.items():
                assert before_s - 300 < (await cluster.store.time_to_live(lease)).remaining_s < before_s + 0.01

        await a.store.delete_prefix("leased/")
        assert set(facts["leases"]) < set(a.store.leases())  # their IDs may be in use, so they are not reclaimed


async def test_the_latest_epoch_of_a_backup_location_is_restored(autojump_clock, files, facts):
    assert {".backup", ".label", ".stopped"} <= {path.suffix for path in (files / "location").iterdir()}
    async with Cluster("e", backup=files / "location", settings=Settings(cluster_name="shop")) as cluster:
        assert VALUES | LEASED | {"settings/discount": 20, "restored": True} == dict(cluster.store)
        assert facts["restored_revision"] < await cluster.store.put("later", 1)
        assert [] == cluster.doctor()  # the name matches, and the backup is known to be final


@pytest.mark.parametrize(("name", "leased"), [("one-off.backup", LEASED), ("export.jsonl", {})])
async def test_a_backup_or_export_starts_a_new_cluster(files, name, leased):
    if name == "one-off.backup":
        restore(files / name, files / "new", "e")
    else:
        import_map((files / name).read_bytes().splitlines(keepends=True), files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        await cluster.store.barrier()
        assert VALUES | leased | {"settings/discount": 20} == dict(cluster.store)


def test_the_control_address_file_and_handshake_are_unchanged(files):
    assert ADDRESS == LoopbackAddress.read(files / "control-address")
    assert (files / "control-address").read_bytes() == ADDRESS.encode(ADDRESS_PATH)
    challenge, answer = (files / "control-handshake").read_bytes().splitlines(keepends=True)
    assert challenge == ADDRESS.challenge(CLIENT_NONCE, PEER_NONCE)
    assert answer == ADDRESS.answer(CLIENT_NONCE, challenge)


@with_additions
async def test_typed_fields_keep_their_text_encoding(files):
    restore(files / "records.backup", files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        typed = cluster.store.typed("typed/", golden_release.Texts)
        assert golden_release.TEXTS == await typed.get("texts")
        await typed.put("again", golden_release.TEXTS)
        assert typed.untyped["texts"] == typed.untyped["again"]


@with_additions
async def test_a_queue_consumer_waits_behind_a_restored_unresponsive_one_and_overtakes_it(autojump_clock, files):
    async with Cluster("e", backup=files / "pending-restore") as cluster, trio.open_nursery() as nursery:
        store, line = cluster.store, "queues/mails/waiting/"
        queue = Queue(store, "mails")
        (stored,) = store.keys(line)
        await queue.put("contested")
        for _ in range(2):
            nursery.start_soon(golden_release.hold_item, store)
        await trio.sleep(1)
        first, second = store.entries(line)
        assert stored == first.key
        for entry in (first, second):
            assert re.fullmatch(rf"{line}\d{{20}}-{entry.lease}/{entry.lease:020}", entry.key)
            assert entry.value is None

        await queue.put("ignored by the stored consumer")
        await trio.sleep(1)
        assert (3, 0) == (queue.statistics().held, store.count(line))
        nursery.cancel_scope.cancel()


@with_additions
async def test_a_pending_restore_can_be_cancelled(autojump_clock, files):
    cancel_restore(files / "pending-restore")
    async with Cluster("e", backup=files / "pending-restore") as cluster:
        assert {"current": True} == dict(cluster.store)


@with_additions
def test_a_worker_reads_the_removal_note_and_notices_of_another_release(files):
    host = files / "host"
    note = RemovalNote(host)
    shutil.copytree(files / "removed-host", host)
    with pytest.raises(RemovedError):
        note.check("a")
    os.utime(host / "workers/1/notice")
    assert [golden_release.NOTICE] == read_notices(host)


@released_since_0_5
def test_the_lease_notes_of_a_killed_worker_are_read_and_rewritten_unchanged(files):
    path = files / "killed-worker/leases"
    released = path.read_bytes()
    assert golden_release.NOTED_LEASES == golden_release.open_lease_notes(path.parent).previous
    assert released == path.read_bytes()


@released_since_0_5
async def test_an_export_with_ttls_keeps_the_time_that_each_key_had_left(files):
    lines = (files / "export-with-ttl.jsonl").read_bytes().splitlines(keepends=True)
    assert 2 == json.loads(lines[0])["format-version"]
    import_map(lines, files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        await cluster.store.barrier()
        assert VALUES | LEASED | {"settings/discount": 20} == dict(cluster.store)
        for key in LEASED:
            assert TTL_S - 300 < await cluster.store.ttl(key) <= TTL_S - ELAPSED_S
        assert await cluster.store.ttl("data/text") is None


@since_0_5
def test_rate_limits_keep_their_counts(files, monkeypatch):
    monkeypatch.setattr("time.time", lambda: golden_release.LIMITS_TIME + 1)
    restore(files / "limits.backup", files / "new", "e")
    with blocking.Cluster("e", data_dir=files / "new") as cluster:
        storage, used = ReplikvStorage(cluster=cluster, timeout_s=60), sum(golden_release.HITS)
        assert used + 1 == storage.incr("ann", TTL_S)
        assert golden_release.LIMITS_TIME + TTL_S == storage.get_expiry("ann")
        for acquire in (storage.acquire_entry, storage.acquire_sliding_window_entry):
            assert [True, False] == [acquire("ann", 10, TTL_S, cost) for cost in (10 - used, 1)]


@since_0_5
async def test_jobs_without_a_planned_run_resume(files):
    restore(files / "jobs.backup", files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        task, job = [JobState.of(await cluster.store.get(JobKeys(name).state)) for name in ("consume", "sync")]
        assert (FOREVER, NEVER, "running") == (task.when, task.next, task.outcome)
        assert ("unscheduled", NEVER) == (job.when, job.next)
        assert job.schedule_error
        for lease in cluster.store.leases():  # instead of waiting for them to expire
            await cluster.store.revoke_lease(lease)

        schedule, consumed, synced = Schedule(cluster), trio.Event(), trio.Event()

        @schedule.forever(name="consume")
        async def consume():
            consumed.set()
            await trio.sleep_forever()

        @schedule.every(seconds=0.1, name="sync")
        async def sync():
            synced.set()

        with trio.fail_after(30):
            await consumed.wait()
            await synced.wait()


@since_0_6
async def test_a_standby_key_keeps_the_failure_of_a_permanent_task(files):
    restore(files / "standby.backup", files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        await cluster.store.barrier()
        prefix = JobKeys("consume").candidates
        [standby] = [cluster.store[key] for key in cluster.store.keys(prefix) if "-standby" in key]
        rank = Rank(*(standby[field] for field in Rank._fields))
        assert (True, False, True) == (rank.node in "ab", rank.last_resort, rank.failed > 0)


@since_0_7
async def test_drained_service_addresses_stay_unlisted_after_a_restore(files):
    restore(files / "drains.backup", files / "new", "e")
    async with Cluster("e", data_dir=files / "new") as cluster:
        store = cluster.store
        for scope, address in (("", "here:80"), ("team/", "there:80")):
            registry = ServiceRegistry(store.scoped(scope))
            async with registry.register("payments", address):
                assert [] == registry.resolve("payments")
        assert [False, True] == [entry.lease is not None for entry in store.entries("_replikv/drained/")]
