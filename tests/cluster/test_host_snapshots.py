"""``Cluster.snapshot()`` covers the caller's writes on its host's disk, or logs why it does not."""

import asyncio
import contextlib
import dataclasses

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import QuickDisk, peer_of
from support.disks import use_disk
from support.polling import until
from support.projects import SMALL, project  # noqa: F401
from support.workers import Total, in_snapshot, start_hosts, starter

from replikv import Cluster, ClusterClosedError, MemoryNetwork, MemoryTransport, Settings, aio, blocking
from replikv.cluster.host_snapshots import WRITE_TIMEOUT_S
from replikv.control.server import CLIENTS_MAX
from replikv.storage.base import StorageFullError

KEY = "the caller's key"

virtual_time = pytest.mark.posix("a virtual clock does not wait for the loopback control socket")


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest.fixture
def start(tmp_path, monkeypatch, nursery, network):
    return starter(tmp_path, monkeypatch, nursery, network)


async def warning_from_snapshot(cluster):
    with capture_logs() as logs:
        await cluster.snapshot()
    return "".join(line["reason"] for line in logs if line["event"] == "snapshot not confirmed")


def snapshots_of_host(worker):
    return worker._runner.host.open_peer().supervisor.driver.snapshots


@pytest.mark.usefixtures("project")
def test_threads_and_an_asyncio_connection_write_the_hosts_snapshot(tmp_path):
    arguments = {"data_dir": tmp_path / "data", "settings": dataclasses.replace(SMALL, request_timeout_s=60)}

    async def command():
        async with aio.Cluster.from_env(**arguments).connect(timeout_s=60) as cluster:
            await cluster.store.put("from asyncio", 1)
            await cluster.snapshot()
            assert in_snapshot(tmp_path / "data", "from asyncio")

    with blocking.Cluster.from_env(**arguments) as server:
        server.store[KEY] = 1
        server.snapshot()
        assert in_snapshot(tmp_path / "data", KEY)
        asyncio.run(command())


@virtual_time
async def test_snapshot_waits_a_limited_time_for_a_lagging_host(autojump_clock, start, network, tmp_path):
    worker = (await start_hosts(start))["a.2"]
    await worker.transfer_leadership("b")
    network.isolate("a")
    await worker.store.put(KEY, 1)
    assert "has not caught up" in await warning_from_snapshot(worker)
    async with trio.open_nursery() as calls:
        calls.start_soon(worker.snapshot)
        await trio.sleep(1)
        network.heal()
    assert in_snapshot(tmp_path / "a", KEY)


@virtual_time
async def test_a_snapshot_needs_no_quorum(autojump_clock, start, network, tmp_path):
    worker = (await start_hosts(start))["a.2"]
    await worker.store.put(KEY, 1)
    network.isolate("b")
    network.isolate("c")
    await trio.sleep(3)
    assert "" == await warning_from_snapshot(worker)
    assert in_snapshot(tmp_path / "a", KEY)


@virtual_time
async def test_a_slow_snapshot_that_began_before_a_write_does_not_satisfy_its_caller(autojump_clock, start, tmp_path):
    first, second = await start("one"), await start("one")

    async def check():
        await second.snapshot()
        assert in_snapshot(tmp_path / "one", KEY)

    async with trio.open_nursery() as calls, snapshots_of_host(first).write_lock:
        calls.start_soon(first.snapshot)
        await until(lambda: snapshots_of_host(first).taker.busy)
        await second.store.put(KEY, 1)
        for _ in range(CLIENTS_MAX + 1):
            calls.start_soon(check)
        await trio.sleep(Settings().request_timeout_s + 1)


async def test_a_hung_write_is_logged(autojump_clock, start):
    worker = await start("one", settings=Settings(heartbeat_interval_s=1, election_timeout_s=5, request_timeout_s=20))
    await worker.store.put(KEY, 1)
    async with snapshots_of_host(worker).write_lock:
        with trio.fail_after(2 * WRITE_TIMEOUT_S):
            assert "did not finish" in await warning_from_snapshot(worker)


@virtual_time
async def test_a_takeover_completes_the_snapshot_and_a_stopped_caller_gets_an_error(autojump_clock, start, tmp_path):
    first, second = await start("one"), await start("one")
    await second.store.put(KEY, 1)

    async def interrupted():
        with pytest.raises(ClusterClosedError):
            await first.snapshot()

    async with trio.open_nursery() as calls, snapshots_of_host(first).write_lock:
        calls.start_soon(interrupted)
        calls.start_soon(second.snapshot)
        await trio.sleep(1)
        await first.shutdown()
    assert in_snapshot(tmp_path / "one", KEY)


@virtual_time
async def test_a_snapshot_that_stops_the_host_is_retried_only_once(autojump_clock, start, nursery, network, tmp_path):
    """Otherwise, one call would stop each of the host's workers in turn. ``start`` provides a disk without threads."""

    class Fragile(Total):
        def snapshot(self):
            if self.total and self is not workers[-1]._runner.config.machine:
                raise MemoryError
            return super().snapshot()

    async def work(task_status):
        with contextlib.suppress(MemoryError):
            await workers[-1].run(task_status=task_status)

    workers, options = [], {"address": "one:7000", "data_dir": tmp_path, "workers": True}
    for _ in range(5):
        workers.append(Cluster("one", transport=MemoryTransport(network), machine=Fragile(), **options))
        await nursery.start(work)
    await workers[-1].propose(b"1")

    with contextlib.suppress(ClusterClosedError):  # the caller may be the one that takes over
        assert "stopped twice" in await warning_from_snapshot(workers[-1])

    await trio.sleep(1)
    assert 3 == sum(worker.healthy() for worker in workers)


@virtual_time
async def test_a_cancelled_call_still_completes(autojump_clock, start, tmp_path):
    _, second = await start("one"), await start("one")
    await second.store.put(KEY, 1)
    with trio.move_on_after(0) as scope:
        await second.snapshot()
    assert scope.cancelled_caught
    await until(lambda: in_snapshot(tmp_path / "one", KEY), 1)


async def test_without_a_control_socket_only_the_hosting_worker_gets_a_snapshot(autojump_clock, start, tmp_path):
    first, second = [await start("one", settings=Settings(control_socket="")) for _ in range(2)]
    await first.store.put(KEY, 1)
    assert "control_socket" in await warning_from_snapshot(second)
    assert "" == await warning_from_snapshot(first)
    assert in_snapshot(tmp_path / "one", KEY)


async def test_a_deleted_control_socket_is_logged(autojump_clock, start, tmp_path):
    _, second = await start("one"), await start("one")
    (tmp_path / "one" / "control.sock").unlink()
    assert "cannot be reached" in await warning_from_snapshot(second)


@virtual_time
async def test_a_full_disk_is_logged(autojump_clock, start):
    class FullDisk(QuickDisk):
        def create_snapshot(self, metadata):
            raise StorageFullError("No space left on device")

    use_disk(FullDisk)
    for worker in await start("one"), await start("one"):
        assert "No space left" in await warning_from_snapshot(worker)


@virtual_time
@pytest.mark.parametrize(("directory", "is_taken"), [("one", True), ("empty", False)])
async def test_a_guest_asks_the_server_that_uses_its_directory(
    autojump_clock, start, network, tmp_path, directory, is_taken
):
    def create(name):
        return Cluster("one", address="one:7000", data_dir=tmp_path / name, transport=MemoryTransport(network))

    async with create("one"), create(directory).connect() as guest:
        await guest.store.put(KEY, 1)
        warning = await warning_from_snapshot(guest)
        assert (is_taken, is_taken) == (not warning, in_snapshot(tmp_path / "one", KEY))


async def test_a_snapshot_covers_a_write_whose_entry_is_only_partly_applied(tmp_path):
    async def write_and_check(key):
        await cluster.store.put(key, 1)
        if not peer_of(cluster).supervisor.driver.applier.at_boundary and not checked:
            checked.append(key)
            await cluster.snapshot()
            assert in_snapshot(tmp_path, key)

    checked, settings = [], dataclasses.replace(SMALL, apply_slice_s=1e-6, request_timeout_s=60)
    async with Cluster("one", data_dir=tmp_path, settings=settings) as cluster, trio.open_nursery() as writers:
        await cluster.store.put(KEY, 1)
        await cluster.snapshot()
        for number in range(2000):
            writers.start_soon(write_and_check, f"key {number:04}")
    assert checked
