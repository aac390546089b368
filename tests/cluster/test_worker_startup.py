"""How a starting worker gets the map, and how much of it each process holds."""

import socket

import pytest
import trio
from structlog.testing import capture_logs
from support.workers import Total, starter

from replikv import Cluster, Hello, MemoryNetwork, MemoryTransport, Settings, TcpTransport
from replikv.peer.membership.readiness import STARTING_TIMEOUTS, HostPeer
from replikv.peer.snapshots.references import LOG_BYTES_MIN
from replikv.process.callers import without_waiting
from replikv.storage.filesystem import OsFileSystem

VALUE_BYTES = LOG_BYTES_MIN // 16
ITEMS = {f"key {number}": bytes([number]) * VALUE_BYTES for number in range(20)}


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest.fixture
def start(tmp_path, monkeypatch, nursery, network):
    return starter(tmp_path, monkeypatch, nursery, network)


@pytest.fixture
def logs():
    with capture_logs() as lines:
        yield lines


def sent_bytes(logs, node_id):
    return sum(line["size"] for line in logs if line["event"] == "snapshot sent" and line["to"] == node_id)


def snapshot_files(directory):
    return sorted(directory.glob("snapshots/*"))


def host_replica(worker):
    return worker._runner.host.open_peer().replica


async def start_together(start, hosts, **arguments):
    workers = {}

    async def work(host):
        worker = await start(host, **arguments)
        workers[worker.status().node_id] = worker

    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(work, host)
    return workers


async def test_workers_that_start_together_read_one_snapshot_file(autojump_clock, start, logs, tmp_path):
    settings = Settings(snapshots_kept=10)
    first = await start("one", settings=settings)
    await first.store.update(ITEMS)
    await trio.sleep(1)
    assert snapshot_files(tmp_path / "one") == []

    workers = await start_together(start, ["one"] * 3, settings=settings)
    assert len(snapshot_files(tmp_path / "one")) == 1
    for node_id, worker in workers.items():
        assert dict(worker.store.items()) == ITEMS
        assert 0 < sent_bytes(logs, node_id) < VALUE_BYTES
        assert worker.metrics().snapshot_bytes == 0


@pytest.mark.portable
async def test_a_later_worker_applies_the_commands_since_the_last_snapshot(autojump_clock, start, logs, tmp_path):
    first = await start("one")
    await first.store.update(ITEMS)
    await (await start("one")).shutdown()
    files = snapshot_files(tmp_path / "one")
    for _ in range(200):
        await first.store.increment("count")

    later = await start("one")
    assert dict(later.store.items()) == ITEMS | {"count": 200}
    assert snapshot_files(tmp_path / "one") == files
    assert sent_bytes(logs, "one.2") < VALUE_BYTES
    await trio.sleep(1)
    assert later._open_peer().replica.digest() == host_replica(first).digest()


async def test_a_workers_state_machine_is_restored_from_the_snapshot_file(autojump_clock, start, logs):
    first, machine = await start("one", machine=Total()), Total()
    await first.store.update(ITEMS)
    await first.propose(b"2")
    await start("one", machine=Total())
    await first.propose(b"3")
    later = await start("one", machine=machine)
    assert (dict(later.store.items()), machine.total) == (ITEMS, 5)
    assert sent_bytes(logs, "one.3") < VALUE_BYTES


@pytest.mark.slow
async def test_a_worker_that_rejoins_reads_the_snapshot_file(autojump_clock, start, logs, network):
    first, second = await start("one"), await start("one")
    network.isolate("one.2")
    await first.store.update(ITEMS)
    await trio.sleep(2 * Settings().memory_member_remove_after_s)
    assert "one.2" not in first.status().members
    network.heal()
    await trio.sleep(10)
    assert dict(second.store.items()) == ITEMS
    assert sent_bytes(logs, "one.2") < VALUE_BYTES


HOST_C, OTHER_HOSTS = ["c", "c.1", "c.2"], ["a", "a.1", "b", "b.1"]


async def test_a_worker_that_starts_without_a_quorum_reads_the_snapshot_file(
    autojump_clock, start, logs, network, tmp_path
):
    workers = await start_together(start, "abc")
    await workers["a.1"].store.update(ITEMS)
    await trio.sleep(2)
    network.partition(HOST_C, OTHER_HOSTS)
    await trio.sleep(8)
    worker = await start("c")
    assert dict(worker.store.items()) == ITEMS
    assert len(snapshot_files(tmp_path / "c")) == 1

    network.heal()
    await trio.sleep(20)
    assert await worker.store.increment("count") == 1
    assert 0 < sent_bytes(logs, "c.2") < VALUE_BYTES


async def test_a_worker_that_starts_without_a_quorum_leads_once_it_is_back(autojump_clock, start, network):
    workers = await start_together(start, "abc")
    await workers["c.1"].store.put("key", 1, ttl_s=600)
    await trio.sleep(2)
    network.partition(HOST_C, OTHER_HOSTS)
    await trio.sleep(8)
    worker = await start("c")
    with trio.fail_after(0.1), without_waiting(), pytest.raises(TimeoutError):  # as with timeout_s=0 on threads
        await worker.wait_leader()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.lead, "feed", lambda: worker.store.increment("terms"))
        await trio.sleep(12)
        network.heal()
    assert worker.store["terms"] == 1


@pytest.mark.slow
async def test_reads_do_not_go_back_in_time_if_the_quorum_is_lost_during_a_slow_join(
    autojump_clock, start, network, nursery, tmp_path
):
    """The worker starts on a copy that is newer than the snapshot that it is receiving."""
    settings = Settings(snapshot_send_bytes_per_s=LOG_BYTES_MIN // 20)
    workers = await start_together(start, "abc", settings=settings)
    store = workers["a.1"].store
    await store.update(ITEMS | {"count": 0})
    await trio.sleep(2)
    await workers["c.1"]._runner.host.open_peer().snapshot()
    snapshot_files(tmp_path / "c")[-1].write_bytes(b"damaged")  # so that the worker needs a transfer
    network.partition(["c.2"], OTHER_HOSTS)  # and gets it from its own host

    async def lose_quorum():
        await trio.sleep(2)
        await store.put("count", 1)
        await trio.sleep(1)
        network.partition(HOST_C, OTHER_HOSTS)
        await trio.sleep(25)
        network.heal()

    nursery.start_soon(lose_quorum)
    worker, seen = await start("c", settings=settings), set()
    for _ in range(1500):
        seen.add(worker.store["count"])
        await trio.sleep(0.05)
    assert seen == {1}
    assert await worker.store.increment("count") == 2


async def test_a_worker_receives_the_state_if_the_snapshot_file_is_damaged(autojump_clock, start, logs, tmp_path):
    first = await start("one")
    await first.store.update(ITEMS)
    await start("one")
    await first.store.increment("count")
    [path] = snapshot_files(tmp_path / "one")
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)

    later = await start("one")
    assert dict(later.store.items()) == ITEMS | {"count": 1}
    assert [line["path"] for line in logs if line["event"] == "snapshot file unreadable"] == [str(path)]
    assert later.metrics().snapshot_bytes == 0
    await trio.sleep(1)
    assert later._open_peer().replica.digest() == host_replica(first).digest()


async def restart_host(start, tmp_path, nursery, delay_s):
    """Restart a worker of host c, whose host's peer starts only after the delay. Return the worker."""
    workers = await start_together(start, "abc")
    await workers["a.1"].store.update(ITEMS)
    await workers["c.1"].store.barrier()
    await workers["c.1"].shutdown()
    hosting = OsFileSystem().open(tmp_path / "c" / "workers" / "0" / "lock")
    assert hosting.try_lock()

    async def release():
        try:
            await trio.sleep(delay_s)
        finally:
            hosting.close()

    nursery.start_soon(release)
    return await start("c")


@pytest.mark.slow
async def test_a_worker_waits_for_its_own_host_instead_of_asking_others(autojump_clock, start, logs, tmp_path, nursery):
    worker = await restart_host(start, tmp_path, nursery, delay_s=10)
    assert dict(worker.store.items()) == ITEMS
    assert sent_bytes(logs, "c.1") < VALUE_BYTES


@pytest.mark.slow
async def test_a_worker_asks_other_hosts_if_its_own_does_not_come_up(autojump_clock, start, logs, tmp_path, nursery):
    worker = await restart_host(start, tmp_path, nursery, delay_s=1000)
    assert trio.current_time() < STARTING_TIMEOUTS * Settings().connect_timeout_s + 10
    assert dict(worker.store.items()) == ITEMS
    assert sent_bytes(logs, "c.1") > LOG_BYTES_MIN


async def test_a_worker_does_not_wait_for_a_host_peer_that_is_stalled(tmp_path):
    """The kernel accepts connections for a stalled process, which then does not answer."""
    settings = Settings(heartbeat_interval_s=0.01, election_timeout_s=0.05, connect_timeout_s=60)
    with socket.create_server(("127.0.0.1", 0)) as stalled, trio.fail_after(30):
        host = HostPeer("a", f"127.0.0.1:{stalled.getsockname()[1]}", tmp_path)
        hello = Hello(cluster_id="", node_id="a.1", incarnation="1", address="127.0.0.1:1")
        await host.wait_listening(TcpTransport(), hello, settings)


@pytest.mark.portable
async def test_a_worker_stores_no_snapshot_but_can_send_one(autojump_clock, start, network, nursery):
    """A peer can join through a worker, and a worker that was made the leader can catch up a follower."""
    settings = Settings(snapshot_log_entries=5, trailing_entries=1)
    worker = await start("one", settings=settings)
    await worker.store.update(ITEMS)
    joiner = Cluster("x", address="x:1", join=["one:7001"], transport=MemoryTransport(network), settings=settings)
    await nursery.start(joiner.run)
    assert dict(joiner.store.items()) == ITEMS

    await trio.sleep(5)
    await worker.change_members(promote=["one.1"])
    await worker.transfer_leadership("one.1")
    network.isolate("x")
    await trio.sleep(5)
    for _ in range(20):
        await worker.store.increment("count")
        await trio.sleep(0.1)
    assert worker.status().first_index > joiner.status().last_index + 1
    assert worker.metrics().snapshot_bytes == 0
    network.heal()
    await trio.sleep(5)
    assert dict(joiner.store.items()) == ITEMS | {"count": 20}


async def test_the_worker_that_runs_the_hosts_peer_holds_the_data_once(autojump_clock, start):
    """This holds for data written while it ran the host's peer, and after it takes that peer over from
    another worker.
    """
    first, second = await start("one"), await start("one")
    await first.store.update(ITEMS)
    for worker in (first, second):
        await worker.store.put("key 0", 1)
        await trio.sleep(1)
        own, hosted = worker._open_peer().replica.keyspace, host_replica(worker).keyspace
        assert [key for key in ITEMS if own.get(key) is not hosted.get(key)] == []
        await worker.shutdown()
