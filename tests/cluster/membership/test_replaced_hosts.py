"""What follows when a host is replaced: the old host may boot again, and the member list may still name it."""

import shutil
from functools import partial

import pytest
import trio
from support.clusters import addresses, running
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST

import replikv
from replikv import RemovedError
from replikv.cli import main


async def replace_c(peers, directory, address="memory-n"):
    """Kill c, and give its name to a host with an empty disk. Return the arguments of that host."""
    await peers["c"].store.put("key", "old")
    await peers.kill("c")
    arguments = {"members": peers.members | {"c": address}, "data_dir": directory / "successor"}
    await (await peers.start("c", **arguments)).wait_ready()
    return arguments


async def test_a_replaced_host_stops_even_while_its_successor_restarts(autojump_clock, tmp_path):
    async with running(disks=tmp_path) as peers:
        successor = await replace_c(peers, tmp_path)
        await peers.shutdown("c")
        for _ in range(2):
            with trio.fail_after(5), pytest.raises(RemovedError, match=r"at 'memory-n' has replaced.*member remove"):
                await peers.make("c").run()
        await (await peers.start("c", **successor)).wait_ready()


async def test_a_replaced_host_rejoins_once_its_successor_is_removed(autojump_clock, tmp_path):
    async with running(disks=tmp_path) as peers:
        await replace_c(peers, tmp_path)
        await peers.shutdown("c")
        with trio.fail_after(5), pytest.raises(RemovedError):
            await peers.make("c").run()
        await peers["a"].remove_member("c")
        await peers["a"].store.put("key", "new")
        old = await peers.start("c")
        await old.wait_ready()
        assert "new" == old.store["key"]


@pytest.mark.parametrize("address", ["memory-c", pytest.param("memory-moved", marks=pytest.mark.slow)])
async def test_a_host_that_gets_its_earlier_disk_back_is_not_taken_for_replaced(autojump_clock, tmp_path, address):
    """This happens if a volume is mounted too late, and a pod may then restart at another address."""
    async with running(disks=tmp_path) as peers:
        await replace_c(peers, tmp_path, "memory-c")
        await peers.shutdown("c")
        with trio.fail_after(20):
            await (await peers.start("c", members=peers.members | {"c": address})).wait_ready()
        assert not peers.removed


@pytest.mark.slow
async def test_a_replaced_host_stops_although_the_leader_runs_the_previous_release(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("ab", release(LATEST))
        await hosts.start("c")
        await hosts.elect("a")
        await hosts.kill("c")
        members = addresses("abc")
        await hosts.start("c", members=members | {"c": "memory-n"}, join=True, data_dir=tmp_path / "successor")
        await hosts["c"].wait_ready()
        transport = replikv.MemoryTransport(hosts.network)
        old = replikv.Cluster("c", members=members, data_dir=tmp_path / "c", transport=transport)
        with trio.fail_after(30), pytest.raises(RemovedError, match="has replaced"):
            await old.run()


async def test_doctor_reports_a_list_that_names_a_removed_member_until_it_is_corrected(autojump_clock, tmp_path):
    async with running(disks=tmp_path) as peers:
        await peers["c"].wait_ready()
        await peers.kill("c")
        corrected = addresses("abd")
        await (await peers.start("d", members=corrected)).wait_ready()
        await peers["a"].remove_member("c")
        (finding,) = peers["a"].doctor()
        assert finding.startswith("REPLIKV_MEMBERS (members=) lists c, which is not a member")

        await peers.shutdown("a")
        await (await peers.start("a", members=corrected)).wait_ready()
        await until(lambda: not peers["a"].doctor() and not peers["d"].doctor())


async def test_a_restore_that_waits_for_a_removed_host_finishes_by_its_own_advice(autojump_clock, tmp_path):
    backup = tmp_path / "backups"
    async with running("abc", absent="abc", disks=tmp_path / "disks") as peers:
        async with peers.make("a", members={"a": "memory-a"}, backup=backup) as lost:
            await lost.store.put("key", "kept")
        shutil.rmtree(tmp_path / "disks")

        async with trio.open_nursery() as nursery:
            waiting = [peers.make(name, backup=backup) for name in "ab"]
            for cluster in waiting:
                nursery.start_soon(cluster.run)
            await trio.sleep(10)
            assert "hear from c" in waiting[0].doctor()[0]
            assert "correct REPLIKV_MEMBERS (members=) on every host, and restart them all" in waiting[0].doctor()[0]
            nursery.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:
            for name in "abd":
                nursery.start_soon(partial(peers.start, name, members=addresses("abd"), backup=backup))
        assert "kept" == await peers["d"].store.get("key")


async def test_member_remove_reminds_the_operator_of_the_list(tmp_path, capfd):
    members = {"a": "a:1"}
    for listed in (members, members | {"b": "b:1"}):
        transport = replikv.MemoryTransport(replikv.MemoryNetwork())
        async with replikv.Cluster("a", members=listed, data_dir=tmp_path, transport=transport) as cluster:
            await cluster.add_member("b", "b:1", learner=True)
            capfd.readouterr()
            assert 0 == await trio.to_thread.run_sync(main, ["member", "remove", "b", "--data-dir", str(tmp_path)])
            assert ("b" in listed) == ("REPLIKV_MEMBERS (members=) lists b" in capfd.readouterr().err)


@pytest.mark.parametrize("corrected", ["a", "ab", "abd"])
async def test_a_peer_that_does_not_join_starts_with_a_corrected_list(autojump_clock, tmp_path, corrected):
    async with running(disks=tmp_path, join=False) as peers:
        await peers["a"].store.put("key", 1)
        await peers.shutdown("a")
        await peers.start("a", members=addresses(corrected), join=False)
        assert 1 == await peers["a"].store.get("key")
