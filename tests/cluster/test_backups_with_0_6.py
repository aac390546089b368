"""Restores and final backups among members that know neither the ``restoring`` attribute nor stop notices."""

import os
import shutil

import pytest
import trio
from support.mixed_releases import mixed_cluster, release
from support.polling import until

import replikv

pytestmark = pytest.mark.slow

WITHOUT_STOP_NOTICES = "992b0f6"
SLOW_DOWNLOADS = {"snapshot_send_bytes_per_s": 20_000, "snapshot_chunk_bytes": 4096}


async def start(hosts, current, location, names="abc"):
    """Start the hosts together. Those in ``current`` run this package."""
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(start_one, hosts, name, name in current, location)


async def start_one(hosts, name, is_current, location):
    package = replikv if is_current else release(WITHOUT_STOP_NOTICES)
    members = {each: f"memory-{each}" for each in "abc"}
    await hosts.start(name, package, members=members, join=True, backup=location, settings=SLOW_DOWNLOADS)


async def back_up_large_value(location):
    async with replikv.Cluster("a", backup=location) as cluster:
        await cluster.store.put("large", os.urandom(60_000))


async def test_older_members_get_their_votes_before_the_first_write(autojump_clock, tmp_path):
    location = tmp_path / "backups"
    async with mixed_cluster(tmp_path) as hosts:
        await back_up_large_value(location)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start, hosts, "a", location)
            await until(lambda: "a" in hosts.running, 30)
            await hosts["a"].store.put("first", 1)
            assert "abc" == hosts.voters("a")
            await hosts.kill("a")
        shutil.rmtree(tmp_path / "a")
        await start(hosts, "a", location, "a")
        for name in "abc":
            assert 1 == await hosts[name].store.get("first")
            assert "large" in hosts[name].store


async def test_the_first_member_can_roll_back_during_a_restore(autojump_clock, tmp_path):
    location = tmp_path / "backups"
    async with mixed_cluster(tmp_path) as hosts:
        await back_up_large_value(location)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start, hosts, "", location, "bc")
            members = {each: f"memory-{each}" for each in "abc"}
            transport, settings = replikv.MemoryTransport(hosts.network), replikv.Settings(**SLOW_DOWNLOADS)
            arguments = {"members": members, "join": True, "backup": location, "data_dir": tmp_path / "a"}
            with trio.move_on_after(2):
                async with replikv.Cluster("a", transport=transport, settings=settings, **arguments):
                    pytest.fail("the others cannot have the data yet")
            assert list((tmp_path / "a" / "snapshots").iterdir())
            await start(hosts, "", location, "a")
        await hosts["a"].store.put("first", 1)
        await until(lambda: hosts.voters("a") == "abc")
        await hosts.stop("a")
        await start(hosts, "a", location, "a")
        await hosts.elect("a")
        assert 2 == await hosts["a"].store.increment("first")


@pytest.mark.parametrize(("current", "warns"), [("a", True), ("ab", False), ("bc", False)])
async def test_a_final_backup_has_every_write_even_without_stop_notices(autojump_clock, tmp_path, current, warns):
    location = tmp_path / "backups"
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, current, location)
        await hosts.elect("a")
        await hosts["b"].store.put("last", 1)
        for name in "bca":
            await hosts.stop(name)
        async with replikv.Cluster("a", backup=location) as cluster:
            assert 1 == cluster.store["last"]
            assert warns == bool(cluster.doctor())
