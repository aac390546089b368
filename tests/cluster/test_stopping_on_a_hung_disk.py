"""Which steps of a shutdown wait for a disk that has stopped responding."""

import contextlib
import math
import threading

import pytest
import trio
from support.disks import use_disk
from support.polling import until
from support.simulated import machines, start

from replikv import (
    Cluster,
    ClusterClosedError,
    DataDirInUseError,
    LeaseExpiredError,
    MemoryNetwork,
    MemoryTransport,
    Settings,
)
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import OsFileSystem

LIMIT_S = Settings().shutdown_timeout_s


@contextlib.contextmanager
def hosts_with_workers(count, **options):
    with machines(workers=count, **options) as (simulation, hosts):
        for host in hosts:
            host.workers = count
        yield simulation, hosts


def stop_on_hung_disk(simulation, process, hang_s=math.inf):
    process.host.volume.hang(simulation.now, hang_s)
    process.stop()


async def hold_lease(process):
    async with process.cluster.store.lease(ttl_s=60):
        await trio.sleep_forever()


@pytest.mark.parametrize("is_joining", [True, False])
def test_a_worker_without_leases_exits_without_waiting_for_the_disk(is_joining):
    with hosts_with_workers(2) as (simulation, hosts):
        host, *_ = start(simulation, hosts)
        if is_joining:
            for each in hosts:
                each.enabled = each is host
                each.kill()
            host.start()
            simulation.advance(1.0)
        (worker,) = (process for process in host.processes.values() if host.node_id not in process.nodes)
        assert is_joining != worker.is_open

        stop_on_hung_disk(simulation, worker)

        assert simulation.advance_until(lambda: worker.exited, LIMIT_S)


def test_the_hosts_peer_stops_in_time_while_its_worker_waits_to_update_the_lease_records():
    with hosts_with_workers(1) as (simulation, hosts):
        host, *_ = start(simulation, hosts)
        worker, peer = host.processes[0], host.node
        worker.spawn(hold_lease)
        simulation.advance(1.0)

        stop_on_hung_disk(simulation, worker, 3 * LIMIT_S)

        simulation.advance(LIMIT_S)
        assert peer.driver.ended
        assert simulation.site.leader() not in (None, peer)
        assert not worker.exited
        assert simulation.advance_until(lambda: worker.exited, 3 * LIMIT_S)


def test_the_hosts_peer_stops_in_time_while_a_joining_worker_is_stuck_opening_a_snapshot():
    with hosts_with_workers(1, write_s=0.02) as (simulation, hosts):
        *_, host = start(simulation, hosts)
        host.processes[0].spawn(lambda process: process.cluster._runner.host.open_peer().snapshot())
        simulation.advance(1.0)
        host.kill()
        host.start()
        worker = host.processes[0]
        assert simulation.advance_until(lambda: host.node_id in worker.nodes, 10.0, 0.001)
        peer, opened = worker.nodes[host.node_id], len(worker.mount._files)
        assert simulation.advance_until(lambda: len(worker.mount._files) > opened, 10.0, 0.0001)
        assert not worker.is_open

        stop_on_hung_disk(simulation, worker)

        assert simulation.advance_until(lambda: peer.driver.ended, LIMIT_S)


async def test_a_peer_that_gives_up_on_a_log_write_leaves_its_lease_records_for_the_next_process(tmp_path):
    disks = []

    class HangingDisk(DiskStorage):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            self.hangs, self.is_stuck, self.resume = False, threading.Event(), threading.Event()
            disks.append(self)

        def write(self, writes):
            if self.hangs:
                self.is_stuck.set()
                self.resume.wait()
            super().write(writes)

    use_disk(HangingDisk)
    async with Cluster("a", data_dir=tmp_path, settings=Settings(shutdown_timeout_s=0.05)) as cluster:
        (disk,) = disks
        async with cluster.store.lease(ttl_s=60):
            pass
        disk.hangs = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.store.put, "key", 1)
            await until(disk.is_stuck.is_set)
            nursery.cancel_scope.cancel()

    try:
        assert (tmp_path / "leases").exists()
        with pytest.raises(DataDirInUseError):
            DiskStorage(tmp_path)
    finally:
        disk.close()
        disk.resume.set()


@pytest.fixture
def stalling_disk():
    """A storage class whose writes block while its ``responds`` event is clear."""

    class StallingDisk(DiskStorage):
        responds, is_stuck = threading.Event(), threading.Event()

        def write(self, writes):
            if not self.responds.is_set():
                self.is_stuck.set()
                self.responds.wait()
            super().write(writes)

    StallingDisk.responds.set()
    yield StallingDisk
    StallingDisk.responds.set()


async def stall(cluster, disk):
    disk.responds.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.store.put, "key", 1)
        await until(disk.is_stuck.is_set)
        nursery.cancel_scope.cancel()


def is_unlocked(directory):
    with contextlib.closing(OsFileSystem().open(directory / "lock")) as lock:
        return lock.try_lock()


def worker(directory, network, **settings):
    transport, settings = MemoryTransport(network), Settings(shutdown_timeout_s=0.05, **settings)
    return Cluster("a", address="a:7000", data_dir=directory, workers=True, transport=transport, settings=settings)


async def test_a_worker_frees_its_own_slot_at_once_and_the_hosts_when_the_write_ends(tmp_path, stalling_disk):
    use_disk(stalling_disk)
    async with worker(tmp_path, MemoryNetwork()) as cluster:
        await stall(cluster, stalling_disk)
    directories = [tmp_path, tmp_path / "workers/0", tmp_path / "workers/1"]
    assert [False, False, True] == list(map(is_unlocked, directories))

    stalling_disk.responds.set()

    await until(lambda: all(map(is_unlocked, directories)))


async def test_a_successor_keeps_the_lease_of_a_holder_that_outlives_a_stalled_peer(tmp_path, stalling_disk, nursery):
    async def hold(task_status):
        with contextlib.suppress(ClusterClosedError, LeaseExpiredError):
            async with cluster.store.lease(ttl_s=600):
                task_status.started()
                with trio.CancelScope(shield=True):
                    await done.wait()

    use_disk(stalling_disk)
    done = trio.Event()
    async with Cluster("a", data_dir=tmp_path, settings=Settings(shutdown_timeout_s=0.05)) as cluster:
        await nursery.start(hold)
        await stall(cluster, stalling_disk)
    try:
        assert not (tmp_path / "leases").exists()
    finally:
        done.set()
        stalling_disk.responds.set()
    await until(lambda: is_unlocked(tmp_path))


async def test_a_starting_worker_waits_for_a_locked_directory_but_not_forever(tmp_path):
    with contextlib.closing(DiskStorage(tmp_path)):
        began = trio.current_time()
        with pytest.raises(DataDirInUseError):
            await worker(tmp_path, MemoryNetwork(), connect_timeout_s=0.1).run()
        assert trio.current_time() >= began + 0.3


async def test_a_worker_does_not_wait_for_the_directory_of_a_running_peer_without_a_control_socket(tmp_path):
    network, settings = MemoryNetwork(), Settings(control_socket="")
    async with Cluster("a", address="a:7000", data_dir=tmp_path, transport=MemoryTransport(network), settings=settings):
        with pytest.raises(DataDirInUseError), trio.fail_after(60):
            await worker(tmp_path, network).run()
