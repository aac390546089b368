"""Members of this release and the previous one understand each other's hellos, refusals and stop notices."""

import errno
import os

import pytest
import trio
from support.mixed_releases import Hosts, mixed_cluster, release
from support.polling import until
from support.releases import LATEST

import replikv
from replikv.process.threads import SIMULATED_WAIT

pytestmark = pytest.mark.slow

RECORDED = {"commands", "entry", "frame", "origin", "value", "version"}


@pytest.fixture(params=["previous leader", "current leader"])
def packages(request):
    """The release of the leader, a, and that of the other members."""
    return (release(LATEST), replikv) if request.param == "previous leader" else (replikv, release(LATEST))


async def start(hosts, packages, **arguments):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: hosts.start("a", packages[0], **arguments))
        nursery.start_soon(lambda: hosts.start("bc", packages[1], **arguments))
    await hosts.elect("a")


def recorded(hosts, name):
    """Return the names of the member's attributes on the leader, apart from one that only this release sends."""
    membership = hosts["a"]._open_peer().supervisor.runtime.admission.membership
    return membership.members[name].attributes.keys() - {"marks"}


async def test_a_leader_records_nothing_transient_of_a_member_that_starts_or_joins(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages)
        await hosts.start("d", packages[1], join=["memory-a"], settings={"zone": "north"})
        await trio.sleep(2)
        assert RECORDED == recorded(hosts, "b")
        assert RECORDED | {"zone", "spreads"} == recorded(hosts, "d")

        index = hosts["a"].status().commit_index
        await trio.sleep(2)
        assert index == hosts["a"].status().commit_index


async def test_a_leader_reports_the_full_disk_of_another_release(tmp_path, packages, monkeypatch):
    """This runs in real time, because only a peer that writes in a thread waits for space."""
    filesystem = packages[1].storage.filesystem
    write = filesystem.OsFile.pwrite

    def pwrite(file, data, offset):
        if file.path.is_relative_to(tmp_path / "b"):
            raise filesystem.storage_error("write to", file.path, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        write(file, data, offset)

    def is_reported():
        return any("disk" in finding and "full" in finding for finding in hosts["a"].doctor())

    release(LATEST).process.threads.SIMULATED_WAIT.set(None)
    monkeypatch.setattr(release(LATEST).storage.disk.DiskStorage, "blocking", True)
    async with trio.open_nursery() as nursery:
        hosts = Hosts(nursery, tmp_path, "abc")
        await start(hosts, packages)
        with monkeypatch.context() as patch:
            patch.setattr(filesystem.OsFile, "pwrite", pwrite)
            await hosts["a"].store.put("key", 1)
            await until(is_reported, 60)
            assert RECORDED == recorded(hosts, "b")
        await until(lambda: not is_reported(), 60)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("how", ["stop", "kill"])
async def test_stop_notices_of_another_release_make_the_last_backup_final(autojump_clock, tmp_path, packages, how):
    SIMULATED_WAIT.set(trio.lowlevel.checkpoint)  # a virtual clock does not wait for threads
    location = tmp_path / "backups"
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages, backup=location)
        await hosts["a"].store.put("last", 1)
        for name in "bc":
            await getattr(hosts, how)(name)
        assert RECORDED | {"backup"} == recorded(hosts, "c")
        await hosts.stop("a")
    async with mixed_cluster(tmp_path / "restored", "a") as hosts:
        await hosts.start("a", backup=location)
        await trio.sleep(2)
        assert 1 == hosts["a"].store["last"]
        assert (how == "kill") == any("not the final backup" in finding for finding in hosts["a"].doctor())


async def test_a_leader_records_the_age_of_leases_before_its_followers_stop(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages)
        await hosts["a"].store.put("key", 1, ttl_s=14)
        await trio.sleep(6)
        for name in "bca":
            await hosts.stop(name)
        await hosts.start("bc", packages[1])
        await hosts["b"].store.barrier()
        store = hosts["b"].store
        assert 6 < (await store.time_to_live(store.entry("key").lease)).remaining_s < 9.5


async def test_a_member_that_was_removed_as_unreachable_rejoins(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages, settings={"member_remove_after_s": 30})
        await hosts.start("d", packages[1], join=["memory-a"], learner=True)
        await hosts.kill("d")
        await until(lambda: "d" not in hosts["a"].status().members, 120)
        await hosts["a"].store.put("key", 1)
        await hosts.start("d", packages[1], join=["memory-a"], learner=True)
        await until(lambda: "key" in hosts["d"].store)


async def test_a_risky_change_is_refused_with_the_hint_to_force_it(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages)
        await hosts.kill("c")
        await trio.sleep(5)
        with pytest.raises(packages[1].UnavailableError, match=r"members that are down, or use force=True$"):
            await hosts["b"].remove_member("a")
