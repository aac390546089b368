"""Which steps of a shutdown wait for a disk that has stopped responding."""

import contextlib
import math
import threading

import pytest
import trio
from support.disks import use_disk
from support.polling import until
from support.simulated import machines, start

from replikv import Cluster, DataDirInUseError, Settings
from replikv.storage.disk import DiskStorage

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
