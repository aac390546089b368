"""The removal of a host with workers lasts until the operator restarts that host."""

import pytest
import trio
from support.clusters import QuickDisk, call_at_once
from support.disks import use_disk
from support.workers import MEMBERS

from replikv import Cluster, MemoryNetwork, MemoryTransport, RemovedError


class Hosts:
    """Starts workers, and collects those that stop with RemovedError. Host d is not listed, and only has join=."""

    def __init__(self, directory, nursery):
        self._directory, self._nursery = directory, nursery
        self.network = MemoryNetwork()
        self.removed = set()

    def cluster(self, name, listen=None):
        return Cluster(
            name,
            members=MEMBERS if name in MEMBERS else None,
            join=name in MEMBERS or [MEMBERS["a"]],
            address=f"{name}:7000",
            listen=listen,
            data_dir=self._directory / name,
            workers=True,
            transport=MemoryTransport(self.network),
        )

    async def start(self, names):
        """Start one worker for each letter. A host's first worker runs its peer."""
        workers = [self.cluster(name) for name in names]
        for worker in workers:
            self._nursery.start_soon(self._run, worker)
            await trio.sleep(0.01)
        with trio.fail_after(60):
            while not all(worker in self.removed or worker.ready() for worker in workers):  # noqa: ASYNC110
                await trio.sleep(0.1)
        await trio.sleep(1)
        return workers

    async def _run(self, worker):
        try:
            await worker.run()
        except RemovedError:
            self.removed.add(worker)


@pytest.fixture
def hosts(tmp_path, monkeypatch, nursery):
    use_disk(QuickDisk)
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)
    return Hosts(tmp_path, nursery)


def voters(cluster):
    return {node_id for node_id, member in cluster.status().members.items() if member.role == "voter"}


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("name", ["c", pytest.param("d", marks=pytest.mark.slow)])
async def test_every_removal_stops_all_workers_and_every_restart_rejoins(autojump_clock, hosts, name):
    a, *others = await hosts.start("abc" + 2 * name)
    workers = others[1:] if name == "c" else others[2:]
    for _ in range(2):
        await a.remove_member(name)
        await trio.sleep(5)
        assert set(workers) <= hosts.removed
        assert name not in a.status().members

        workers = await hosts.start(2 * name)
        assert name in voters(a)
        await workers.pop(0).shutdown()
        await trio.sleep(2)
        assert workers[0].ready()


async def test_a_removal_lasts_if_only_the_next_worker_hears_of_it(autojump_clock, hosts):
    a, _, first, second = await hosts.start("abcc")
    hosts.network.isolate("c")
    await a.remove_member("c")
    await first.shutdown()
    await trio.sleep(3)
    hosts.network.heal()
    await trio.sleep(5)
    assert {"a", "b"} == voters(a)
    assert {second} == hosts.removed


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("names", "name"), [("abc", "c"), ("abcd", "d")])
async def test_a_host_that_was_removed_while_down_rejoins_when_it_is_started(autojump_clock, hosts, names, name):
    a, *_, last = await hosts.start(names)
    await last.shutdown()
    await a.remove_member(name)
    await trio.sleep(3)
    await hosts.start(2 * name)
    assert name in voters(a)


async def test_a_command_on_a_removed_host_does_not_add_it_again(autojump_clock, hosts):
    a, *_ = await hosts.start("abc")
    await a.remove_member("c")
    await trio.sleep(3)
    command = hosts.cluster("c")
    async with command.connect():
        await command.store.put("key", 1)
        await trio.sleep(3)
        assert "c" not in a.status().members


@pytest.mark.parametrize("address", ["n:7000", pytest.param(MEMBERS["c"], marks=pytest.mark.slow)])
async def test_the_workers_of_a_replaced_host_never_start(autojump_clock, hosts, nursery, tmp_path, address):
    a, _, old = await hosts.start("abc")
    await old.shutdown()
    successor = Cluster(
        "c",
        members={**MEMBERS, "c": address},
        data_dir=tmp_path / "successor",
        workers=True,
        transport=MemoryTransport(hosts.network),
    )
    await nursery.start(successor.run)
    await successor.wait_ready()
    for _ in range(2):  # the server replaces the worker
        with trio.fail_after(30), pytest.raises(RemovedError):
            async with hosts.cluster("c", listen=None if address != MEMBERS["c"] else "old:7000"):
                pytest.fail("the worker started with old data")
    assert successor.ready()
    assert {"a", "b", "c"} == voters(a)
