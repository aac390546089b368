"""State machines in workers that restart, and in workers that a reload replaces."""

import pytest
import trio
from support.workers import Total, start_hosts, starter

from replikv import MemoryNetwork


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
    autojump_clock, start, network, nursery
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
