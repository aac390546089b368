"""State machines in workers that restart, and in workers that a reload replaces."""

import os

import pytest
import trio
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST
from support.workers import Total, start_hosts, starter

import replikv
from replikv import Cluster, MemoryNetwork, MemoryTransport, UnavailableError
from replikv.cluster.workers.slots import VACANT_S


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest.fixture
def start(tmp_path, monkeypatch, nursery, network):
    return starter(tmp_path, monkeypatch, nursery, network)


async def restart_as_forked_child(nursery, worker):
    await worker.shutdown()
    worker._lifecycle.pass_on_to_children()
    worker._lifecycle.continue_in_child()
    await nursery.start(worker.run)


async def test_a_forked_worker_without_a_quorum_keeps_a_state_that_is_newer_than_its_hosts(
    autojump_clock, start, network, nursery, tmp_path
):
    workers, machine = await start_hosts(start), Total()
    worker = await start("c", machine=machine)
    await worker.propose(b"2")
    await trio.sleep(1)
    network.partition(["c", "c.1"], ["a", "a.1", "a.2", "b", "b.1"])
    await worker.propose(b"3")
    network.partition(["c", "c.1", "c.2"], ["a", "a.1", "a.2", "b", "b.1"])
    await restart_as_forked_child(nursery, worker)
    assert 5 == machine.total
    with pytest.raises(UnavailableError, match="newer than its copy of the map"):
        await worker.backup(tmp_path / "torn.backup", local=True)
    await workers["a.1"].propose(b"4")
    network.heal()
    await worker.wait_leader()
    await worker.propose(b"1")
    assert 10 == machine.total


class Uncopyable(Total):
    """Like a long linked list, its state cannot be copied once it has any."""

    def __deepcopy__(self, memo):
        assert 0 == self.total
        return Uncopyable()


async def test_a_forked_worker_takes_over_its_hosts_peer_without_copying_the_inherited_state(
    autojump_clock, start, nursery
):
    first, worker = await start("one", machine=Total()), await start("one", machine=Uncopyable())
    await worker.propose(b"2")
    await restart_as_forked_child(nursery, worker)
    await first.shutdown()
    await worker.propose(b"3")
    await start("one", machine=(later := Total()))
    assert 5 == later.total


class NewTotal(Total):
    version = 2


async def test_a_machine_is_usable_right_after_the_reload_that_adds_or_upgrades_it(autojump_clock, start, monkeypatch):
    monkeypatch.setattr(os, "getppid", lambda: 100)
    workers = [await start("one") for _ in range(2)]
    for machine in Total, NewTotal:
        old, workers = workers, [await start("one", machine=machine()) for _ in range(2)]
        for worker in old:
            await worker.shutdown()
        await trio.sleep(VACANT_S / 4)
        assert machine.version == workers[0].machine_version
        await workers[0].propose(b"1")


async def test_a_command_does_not_hasten_an_upgrade_while_older_workers_restart(
    autojump_clock, start, network, tmp_path
):
    for worker in [await start("one", machine=Total()) for _ in range(2)]:
        await worker.shutdown()
    place = {"address": "one:7000", "data_dir": tmp_path / "one", "transport": MemoryTransport(network)}
    async with Cluster("one", workers=True, machine=NewTotal(), **place).connect() as command:
        await trio.sleep(VACANT_S / 2)
        assert 1 == command.machine_version


@pytest.mark.parametrize("parents", [(100, 200), (1, 1)], ids=["two servers", "init system"])
async def test_another_programs_worker_is_not_removed_for_an_upgrade_while_it_is_being_replaced(
    autojump_clock, start, monkeypatch, parents
):
    monkeypatch.setattr(os, "getppid", lambda: parents[0])
    recycled = await start("one", machine=Total())
    with monkeypatch.context() as patch:
        patch.setattr(os, "getppid", lambda: parents[1])
        script = await start("one", machine=NewTotal())
        await recycled.shutdown()
        await trio.sleep(VACANT_S / 2)
    replacement = await start("one", machine=Total())
    assert (1, 1) == (script.machine_version, replacement.machine_version)


@pytest.mark.slow
async def test_only_workers_that_have_exited_are_removed_for_an_upgrade(autojump_clock, tmp_path):
    """The leader and the old worker run the last release. That worker is partitioned, and then exits unnoticed."""
    old_release = release(LATEST)
    old_release.StateMachine.register(Total)
    async with mixed_cluster(tmp_path) as hosts, trio.open_nursery() as nursery:

        async def start_worker(package, **more):
            cluster = package.Cluster(
                "c",
                members={name: f"memory-{name}" for name in "abc"},
                data_dir=tmp_path / "c",
                workers=True,
                transport=MemoryTransport(hosts.network),
                settings=package.Settings(control_socket="", wal_segment_bytes=1 << 16),
                **more,
            )
            await nursery.start(cluster.run)
            return cluster

        async with trio.open_nursery() as starting:
            starting.start_soon(hosts.start, "ab", old_release)
            new = await start_worker(replikv, machine=Total())
        old = await start_worker(old_release)
        for name in "ab":
            await hosts.stop(name)
            await hosts.start(name, old_release, machine=Total())
        await hosts.elect("a")
        hosts.network.isolate("c.2")
        with pytest.raises(UnavailableError, match=r"c\.2 has no StateMachine"):
            await new.propose(b"1")
        await old.shutdown()
        await until(lambda: new.machine_version, 2 * VACANT_S + 1)
        assert (1, {"a", "b", "c", "c.1"}) == (new.machine_version, new.status().members.keys())
        await new.propose(b"1")
        nursery.cancel_scope.cancel()
