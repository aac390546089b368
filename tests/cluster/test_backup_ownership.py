"""Which cluster may restore from a backup location, and what becomes of the cluster that it displaces."""

import hashlib
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import QuickDisk, call_at_once
from support.disks import using_disk
from support.mixed_releases import release
from support.pods import deployment, logged
from support.polling import until
from support.releases import LATEST
from support.tiers import long

import replikv
from replikv import Cluster, ConfigurationError, Settings, TcpTransport
from replikv.cli import main
from replikv.demo.ports import HOST, free_ports
from replikv.offline.locations import allow_new_secret, cancel_restore, list_backups, restore_to_location
from replikv.offline.restore import read_backup
from replikv.storage.generations import Permit, generations_in
from replikv.storage.locations import BackupLocation

GOLDEN = Path(__file__).parents[1] / "storage/golden/added-in-0.8/location-3"
OLD, NEW = "the secret of production", "a different, newer secret"
WAITS = "waits"
PBKDF2 = hashlib.pbkdf2_hmac


@pytest.fixture
def location(tmp_path):
    return tmp_path / "backups"


async def deploy(location, secret, discount=None, package=replikv, **arguments):
    """Start a cluster, and return the discount that it found, or WAITS. Then store another one, and shut down."""
    found = WAITS
    with trio.move_on_after(3) as starting:
        async with package.Cluster("a", backup=location, secret=secret, **arguments) as cluster:
            starting.deadline += 60
            found = cluster.store.local.get("discount")
            if discount is not None:
                await cluster.store.put("discount", discount)
    return found


@pytest.fixture
def clock(autojump_clock, monkeypatch):
    """A virtual clock that does not skip ahead while a thread reads a file. Fingerprints are also cheaper."""
    monkeypatch.setattr(hashlib, "pbkdf2_hmac", lambda name, secret, salt, _: PBKDF2(name, secret, salt, 1))
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)
    with using_disk(QuickDisk):
        yield autojump_clock


@pytest.mark.parametrize(("secret", "name"), [(NEW, ""), (None, ""), (NEW, "staging")])
async def test_a_cluster_without_the_owners_secret_waits_and_writes_nothing(clock, location, secret, name):
    await deploy(location, OLD, 15)
    before = set(location.iterdir())
    with capture_logs() as logs:
        assert WAITS == await deploy(location, secret, 90, settings=Settings(cluster_name=name))
    assert f"replikv restore --location {location} --allow-new-secret" in logged(logs, "cannot restore the backup")[0]
    assert before == set(location.iterdir())
    assert 15 == await deploy(location, f"{OLD}\n")


@pytest.mark.parametrize("first_name", ["", "staging"])
async def test_a_cluster_with_data_of_its_own_does_not_take_the_location_over(clock, tmp_path, location, first_name):
    """Under another name, it gets a later epoch than the owner's, which must not count once it drops that name."""
    await deploy(location, OLD, 15)
    await deploy(None, NEW, 90, data_dir=tmp_path / "staging")
    for name in (first_name, ""):
        assert 90 == await deploy(
            location, NEW, 90, data_dir=tmp_path / "staging", settings=Settings(cluster_name=name)
        )
    assert 15 == await deploy(location, OLD)


async def test_the_flag_lets_a_waiting_bootstrap_continue_and_is_used_up(clock, location):
    await deploy(location, OLD, 15)
    async with trio.open_nursery() as nursery:

        async def allow():
            await trio.sleep(1)
            assert 0 == main(["restore", "--location", str(location), "--allow-new-secret"])

        nursery.start_soon(allow)
        assert 15 == await deploy(location, NEW)
    assert ([], WAITS) == (list(location.glob("*.permit")), await deploy(location, OLD))


async def test_the_owner_keeps_its_backups_current_until_the_permission_is_used(clock, location):
    async with Cluster("a", backup=location, secret=OLD) as cluster:
        await cluster.store.put("discount", 15)
        await trio.sleep(4)
        allow_new_secret(location)
        await cluster.store.put("discount", 20)
    async with Cluster("a", backup=location, secret=NEW) as cluster:
        assert (20, []) == (cluster.store["discount"], cluster.doctor())


async def test_the_permission_can_be_withdrawn_and_expires(clock, location):
    assert 1 == main(["restore", "--allow-new-secret"])
    with pytest.raises(ConfigurationError, match="has no backup"):
        allow_new_secret(location)
    await deploy(location, OLD, 15)
    allow_new_secret(location)
    cancel_restore(location)
    origin = generations_in(list_backups(location))[-1].origin
    (location / Permit(2, origin, datetime.now(UTC) - timedelta(hours=25)).name).touch()
    assert WAITS == await deploy(location, NEW)


@pytest.mark.parametrize("is_expired", [False, True])
async def test_choosing_a_backup_keeps_the_permission_without_extending_it(clock, location, is_expired):
    await deploy(location, OLD, 15)
    allow_new_secret(location)
    restore_to_location(list_backups(location)[-1], location)
    for path in list(location.glob("*.permit")) if is_expired else ():
        path.rename(location / (path.name[:40] + "20200101T000000Z.permit"))
    assert (WAITS if is_expired else 15) == await deploy(location, NEW)


@pytest.mark.parametrize("writes", [0, 1, 2])
async def test_a_takeover_that_crashes_before_its_first_backup_can_be_repeated(clock, tmp_path, location, writes):
    """It writes a label, a claim and a backup, and then deletes the permit."""
    await deploy(location, OLD, 15)
    allow_new_secret(location)
    crashed = shutil.copytree(location, tmp_path / "crashed")
    await deploy(location, NEW)
    (label,) = location.glob("000002-*.label")
    for name in [label.name, label.name[:40] + f"{0:020}-20270101T000000Z.claim"][:writes]:
        (crashed / name).touch()
    assert 15 == await deploy(crashed, NEW)


async def test_a_chosen_backup_needs_the_current_secret_even_if_the_newest_is_corrupt(clock, location):
    for secret, discount in ((OLD, 15), ([NEW, OLD], 20), (NEW, 30), (NEW, 40)):
        await deploy(location, secret, discount)
    names = list_backups(location)
    (location / names[-1]).write_bytes(b"damaged")
    chosen = next(name for name in reversed(names) if name.startswith("000002"))
    restore_to_location(chosen, location)
    assert WAITS == await deploy(location, OLD)
    assert 0 == main(["restore", "--location", str(location), chosen, "--allow-new-secret"])
    assert 20 == await deploy(location, None)


@pytest.mark.parametrize("keeps_disk", [False, True])
async def test_a_rotation_without_writes_is_recorded_before_the_next_crash(clock, tmp_path, location, keeps_disk):
    arguments = {"data_dir": tmp_path / "data"} if keeps_disk else {}
    await deploy(location, OLD, 15, **arguments)
    async with Cluster("a", backup=location, secret=[NEW, OLD], **arguments):
        await trio.sleep(1)
        crashed = shutil.copytree(location, tmp_path / "crashed")
    assert 15 == await deploy(crashed, NEW)
    await deploy(location, NEW, **arguments)
    assert WAITS == await deploy(location, OLD)


async def test_an_optional_secret_opens_a_location_but_does_not_protect_it(clock, tmp_path, location):
    """While a cluster gets its first secret, or gives it up, any of its peers may be the one to restore it."""
    await deploy(location, None, 15)
    assert [15, 15] == [await deploy(location, OLD), await deploy(location, OLD, no_auth=True)]
    assert 15 == await deploy(location, None)


async def test_the_secret_of_a_custom_tcp_transport_counts(location):
    async with Cluster(
        "a", address=f"{HOST}:{free_ports(1)[0]}", backup=location, transport=TcpTransport(secret=OLD)
    ) as cluster:
        await cluster.store.put("discount", 15)
    assert BackupLocation(location).fingerprints(list_backups(location)[-1])


async def test_the_location_does_not_reveal_the_secret_or_that_two_clusters_share_it(clock, tmp_path, location):
    for _ in range(2):
        await deploy(location, OLD, 15)
    assert not any(OLD.encode() in path.read_bytes() for path in location.iterdir())
    first, *_, last = map(BackupLocation(location).fingerprints, list_backups(location))
    assert first.digests.isdisjoint(last.digests)


@pytest.mark.posix("uses workers")
@pytest.mark.parametrize("variable", [None, long(OLD)])
async def test_a_single_host_counts_a_configured_secret_but_not_its_generated_one(
    tmp_path, monkeypatch, location, variable
):
    if variable:
        monkeypatch.setenv("REPLIKV_SECRET", variable)
    for host in ("first", "second"):
        async with Cluster.from_env(data_dir=tmp_path / host, backup=location) as cluster:
            count = await cluster.store.increment("starts")
    recorded = BackupLocation(location).fingerprints(list_backups(location)[-1])
    assert (2, variable is None) == (count, recorded is None)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, long(3)])
async def test_a_deployment_restores_unattended_if_each_step_of_a_rotation_replaces_all_pods(tmp_path, location, size):
    settings = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, control_socket="")
    for step, secret in enumerate((OLD, [NEW, OLD], NEW)):
        addresses = [f"{HOST}:{port}" for port in free_ports(size)]
        async with trio.open_nursery() as nursery:
            common = {"join": addresses, "expect": size, "ephemeral": True, "backup": location, "settings": settings}
            pods = [
                Cluster(f"p{step}{n}", address=address, secret=secret, data_dir=tmp_path / f"{step}{n}", **common)
                for n, address in enumerate(addresses)
            ]
            with trio.fail_after(60):
                async with trio.open_nursery() as starting:
                    for pod in pods:
                        starting.start_soon(nursery.start, pod.run)
            assert 15 == await pods[0].store.setdefault("discount", 0 if step else 15)
            for pod in pods:
                nursery.start_soon(pod.shutdown)


@pytest.mark.slow
async def test_the_previous_release_shares_the_location_and_can_rotate_the_secret(clock, tmp_path, location):
    """That release writes no fingerprints. It does not even have to store anything for the old ones to lapse."""
    previous, disk = release(LATEST), {"data_dir": tmp_path / "data"}
    await deploy(location, OLD, 15, **disk)
    assert 15 == await deploy(location, NEW, package=previous, **disk)
    async with Cluster("blue", backup=location, secret=NEW) as blue:
        await trio.sleep(1)
        assert 15 == await deploy(location, NEW, 20, previous)
        await blue.store.put("discount", 90)
    allow_new_secret(location)
    assert [20, 20] == [await deploy(location, NEW, package=previous), await deploy(location, None)]
    assert 1 == len(list(location.glob("*.displaced.backup")))


async def test_a_displaced_clusters_last_writes_are_restored_only_on_request(clock, location):
    async with Cluster("blue", backup=location) as blue:
        await blue.store.put("discount", 15)
        await trio.sleep(4)
        await deploy(location, None, 20)
        await blue.store.put("discount", 30)
        await trio.sleep(4)
        assert "*.displaced.backup" in blue.doctor()[0]
        assert 1 == len(list(location.glob("*.displaced.backup")))
        await blue.store.put("discount", 40)
    assert [20] * 7 == [await deploy(location, None, 20) for _ in range(7)]
    restore_to_location([name for name in list_backups(location) if "displaced" in name][-1], location)
    assert 40 == await deploy(location, None)


@pytest.mark.slow
async def test_one_peer_of_a_displaced_cluster_writes_each_backup(autojump_clock, tmp_path, location):
    async with deployment(tmp_path, backup=location, settings=Settings(backups_kept=100)) as pods:
        await pods.begin()
        await until(lambda: list(location.glob("*.backup")), 10)
        await deploy(location, None, 20)
        for number in range(16):
            await pods["b"].store.put("count", number)
            await trio.sleep(0.5)
        await trio.sleep(4)
        written = [read_backup(path) for path in sorted(location.glob("*.displaced.backup"))]
        assert {pods["a"].status().leader} == {backup.node_id for backup, _ in written}


@pytest.mark.parametrize(("history_bytes", "count"), [(1, 0), (10**6, 3)])
async def test_a_cluster_keeps_the_last_minutes_backups_if_they_fit(clock, tmp_path, location, history_bytes, count):
    """The names say that four backups were written a minute apart. The last one may be kept as an hourly backup."""
    disk = {"data_dir": tmp_path / "data"}
    await deploy(location, None, 15, **disk)
    (first,) = generations_in(list_backups(location))
    start = first.created.replace(second=0) - timedelta(minutes=10 if first.created.minute < 10 else 4)
    start -= timedelta(minutes=4 if start.minute > 55 else 0)
    earlier = [first._replace(position=1, created=start + timedelta(minutes=minute)).name for minute in range(4)]
    for name in earlier:
        shutil.copy(location / first.name, location / name)
    await deploy(location, None, 20, settings=Settings(backups_kept=1, backup_history_bytes_max=history_bytes), **disk)
    assert count == len(set(earlier[:3]) & set(list_backups(location)))


async def test_the_golden_location_is_restored_with_its_secret_only(clock, monkeypatch, location):
    """It also has an expired permit, and a later backup from a displaced cluster."""
    monkeypatch.setattr(hashlib, "pbkdf2_hmac", PBKDF2)
    shutil.copytree(GOLDEN, location)
    assert [WAITS, 20] == [await deploy(location, NEW), await deploy(location, OLD)]
