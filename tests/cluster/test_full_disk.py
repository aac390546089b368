"""A peer with a full or hanging disk acknowledges nothing. The cluster continues with another leader."""

import functools
import os
import threading
from pathlib import Path

import pytest
import trio
from support.disks import use_disk
from support.systems import WINDOWS

from replikv import Cluster, MemoryNetwork, MemoryTransport, Settings
from replikv.peer import persister
from replikv.storage.base import StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFile, OsFileSystem
from replikv.storage.system_calls import BINARY

if not WINDOWS:
    import resource

MEMBERS = {"a": "memory-a", "b": "memory-b", "c": "memory-c"}
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5)


class Disks(OsFileSystem):
    """A disk for each data directory, each of which can be full."""

    def __init__(self) -> None:
        self.full: set[str] = set()
        self.hanging: set[str] = set()
        self.released = threading.Event()

    def is_full(self, path: Path) -> bool:
        return not self.full.isdisjoint(path.parts)

    def wait(self, path: Path) -> None:
        if not self.hanging.isdisjoint(path.parts):
            self.released.wait(30)

    def open(self, path: Path, *, create: bool = False) -> File:
        super().open(path, create=create).close()
        return FileOnDisk(path, self)


class FileOnDisk(OsFile):
    def __init__(self, path: Path, disks: Disks) -> None:
        super().__init__(path, os.open(path, os.O_RDWR | os.O_CREAT | BINARY, 0o600))
        self._disks = disks

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        if self._disks.is_full(self.path):
            raise StorageFullError(f"cannot write {self.path}: No space left on device")
        super().pwrite(data, offset)

    def fdatasync(self):
        self._disks.wait(self.path)
        super().fdatasync()


async def test_a_leader_that_runs_out_of_disk_space_transfers_leadership(tmp_path: Path) -> None:
    """Puts on the other peers succeed. Its own puts wait until there is space, and its ``doctor()`` gives the
    reason.
    """
    disks = Disks()
    use_disk(functools.partial(DiskStorage, filesystem=disks))
    network = MemoryNetwork()
    async with trio.open_nursery() as nursery:
        clusters = {}
        for node_id in MEMBERS:
            clusters[node_id] = Cluster(
                node_id,
                members=MEMBERS,
                data_dir=tmp_path / node_id,
                transport=MemoryTransport(network),
                settings=SETTINGS,
            )
            await nursery.start(clusters[node_id].run)
        with trio.fail_after(60):
            leader = await clusters["a"].wait_leader()
            await clusters[leader].store.put("k", 0)
            disks.full = {leader}
            others = [clusters[node_id] for node_id in MEMBERS if node_id != leader]
            nursery.start_soon(clusters[leader].store.put, "own", 1)
            while leader in {other.status().leader for other in others}:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.05)
            for number in range(20):
                await others[number % 2].store.put("k", number)
            assert any("disk" in reason and "full" in reason for reason in clusters[leader].doctor())
            disks.full = set()
            await clusters[leader].store.barrier()
            assert 19 == clusters[leader].store["k"]
            while clusters[leader].store.local.get("own") != 1:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.05)
        for cluster in clusters.values():
            await cluster.shutdown()


@pytest.mark.slow
async def test_a_leader_whose_disk_hangs_transfers_leadership(monkeypatch, tmp_path):
    """Healthy peers keep their leases, and puts continue. ``doctor()`` reports the disk on both the old leader and its
    successor.
    """
    disks = Disks()
    use_disk(functools.partial(DiskStorage, filesystem=disks))
    network = MemoryNetwork()
    async with trio.open_nursery() as nursery:
        clusters = {
            node_id: Cluster(
                node_id,
                members=MEMBERS,
                data_dir=tmp_path / node_id,
                transport=MemoryTransport(network),
                settings=SETTINGS,
            )
            for node_id in MEMBERS
        }
        for cluster in clusters.values():
            await nursery.start(cluster.run)
        with trio.fail_after(60):
            leader = await clusters["a"].wait_leader()
            other, third = (clusters[node_id] for node_id in MEMBERS if node_id != leader)
            async with other.store.lease(ttl_s=2) as lease:
                await other.store.put("held", 1, lease=lease)
                disks.hanging = {leader}
                begun = trio.current_time()
                while trio.current_time() < begun + 4:
                    await third.store.put("k", 1)
                    await trio.sleep(0.05)
                assert 1 == third.store["held"]
            assert leader != other.status().leader
            [reason] = [reason for reason in clusters[leader].doctor() if "disk" in reason]
            assert f"the disk of {leader} is not responding" in reason
            successor = clusters[other.status().leader]
            assert any(f"whether the disk of {leader} is" in reason for reason in successor.doctor())
            disks.released.set()
            await clusters[leader].store.barrier()
            assert not any("disk" in reason for reason in clusters[leader].doctor())
        for cluster in clusters.values():
            await cluster.shutdown()


@pytest.mark.posix("lowers RLIMIT_NOFILE")
async def test_running_out_of_file_descriptors_does_not_stop_the_peer(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Calls that need no new file still work. A write that needs one waits, and ``doctor()`` gives the reason."""
    monkeypatch.setattr(persister, "CHECK_S", 0.01)  # also the look whether all files are there needs none
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with Cluster("a", data_dir=tmp_path / "a", settings=Settings(wal_segment_bytes=1 << 20)) as cluster:
        store = cluster.store
        await store.put("key", 0)
        await trio.to_thread.run_sync(int)  # nothing that is begun for the first time needs one
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            with trio.fail_after(60):
                await store.put("key", 1)
                with pytest.raises(StorageFullError, match="has reached its open file limit"):
                    await cluster.backup(tmp_path / "backup")
                async with trio.open_nursery() as nursery:
                    for number in range(8):
                        nursery.start_soon(store.put, f"large/{number}", b"x" * 500_000)
                    while not any("a cannot write" in reason for reason in cluster.doctor()):  # noqa: ASYNC110
                        await trio.sleep(0.05)
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert 9 == len(store)
