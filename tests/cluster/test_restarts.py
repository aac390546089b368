"""What local reads return right after a start, following a graceful shutdown or a crash."""

import functools
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
import structlog
import trio
from support.clusters import addresses, peer_of, running
from support.disks import use_disk
from support.steps import CancelAtStep

from replikv import Change, Cluster, MemoryNetwork, MemoryTransport, Settings, StateMachine
from replikv.storage.base import StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFile, OsFileSystem


class Sum(StateMachine):
    """Adds numbers, and takes ``pause_s`` of real time for each."""

    def __init__(self, pause_s: float = 0.0) -> None:
        self.total = 0
        self._pause_s = pause_s

    def apply(self, position: int, command: bytes) -> bytes:
        time.sleep(self._pause_s)
        self.total += int(command)
        return str(self.total).encode()

    def snapshot(self) -> Iterator[bytes]:
        yield str(self.total).encode()

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.total = int(b"".join(chunks))


# -- after a clean stop ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("node_ids", ["a", "abc"])
async def test_all_writes_are_readable_right_after_a_clean_restart(
    autojump_clock: trio.abc.Clock, tmp_path: Path, node_ids: str, snapshot: bool
) -> None:
    """A restarted peer has everything that it had applied, even if it is the only one of three that is running. A new
    subscription gets no earlier changes, not even when the others come back.
    """
    told: list[Change] = []
    async with running(node_ids, disks=tmp_path, settings=Settings(trailing_entries=1)) as peers:
        for number in range(20):
            await peers["a"].store.put("key", number)
            if snapshot and number == 18:
                await peers["a"].snapshot()
        await peers["a"].store.put("more", 20)
        await peers.converge()
        for node_id in node_ids:
            await peers.shutdown(node_id)
        for node_id in reversed(node_ids):
            store = (await peers.start(node_id)).store
            assert {"key": 19, "more": 20} == dict(store.items())
            assert 21 == store.revision
            store.subscribe(told.append)
        await peers["a"].wait_leader()
        await trio.sleep(5)
        assert [] == told
        await peers["a"].store.put("key", "new")
        await trio.sleep(1)
        assert ["new"] * len(node_ids) == [change.value for change in told]


async def test_stored_keys_are_readable_right_after_each_start(tmp_path: Path) -> None:
    """With a real disk, ``if key not in store`` is reliable at every start, and a state machine has its state too."""
    for number in range(5):
        machine = Sum()
        async with Cluster("a", data_dir=tmp_path, machine=machine) as cluster:
            assert (number or None, number) == (cluster.store.local.get("starts"), machine.total)
            await cluster.store.put("starts", number + 1)
            await cluster.propose(b"1")


async def test_a_lagging_follower_restarts_with_its_applied_state(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """It was partitioned before it stopped. After ``wait_leader``, it also has the writes that it missed."""
    async with running("abc", disks=tmp_path) as peers:
        follower = (await peers.followers())[0]
        node_id = follower.status().node_id
        others = [other for other in "abc" if other != node_id]
        await peers[others[0]].store.put("key", "old")
        await peers.converge()
        peers.network.partition([node_id], others)
        await peers[others[0]].store.put("key", "new")
        await peers.shutdown(node_id)
        store = (await peers.start(node_id)).store
        assert "old" == store["key"]
        peers.network.heal()
        await peers[node_id].wait_leader()
        assert "new" == store["key"]


# -- after a crash -----------------------------------------------------------------------------------------------------


async def test_a_cluster_of_one_has_all_writes_right_after_a_crash(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """All entries in its log count as committed, after each of several crashes."""
    async with running("a", disks=tmp_path) as peers:
        for number in range(3):
            store = peers["a"].store
            assert number == len(store)
            await store.put(f"key {number}", number)
            await peers.kill("a")
            await peers.start("a")
            assert [*range(number + 1)] == list(peers["a"].store.values())


async def test_older_commits_are_readable_right_after_a_crash(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The commit index is written to the disk soon after the last write, even without later writes."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("admin", "secret")
        await trio.sleep(2)
        for _ in range(2):
            for node_id in "abc":
                await peers.kill(node_id)
            for node_id in "abc":
                assert "secret" == (await peers.start(node_id)).store["admin"]


async def test_wait_leader_waits_for_missed_writes(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """This holds even if the leader and the term have not changed."""
    async with running("abc", disks=tmp_path) as peers:
        follower = (await peers.followers())[0].status().node_id
        await peers.kill(follower)
        leader = await peers.leader()
        for number in range(300):
            await leader.store.put(f"key {number}", number)
        started = await peers.start(follower)
        assert leader.status().node_id == await started.wait_leader()
        assert 300 == len(started.store)


# -- a disk without room, a long log -----------------------------------------------------------------------------------


class FullDisk(OsFileSystem):
    """While it is full, files can be read, but not extended."""

    def __init__(self) -> None:
        self.full = False

    def open(self, path: Path, *, create: bool = False) -> File:
        file = super().open(path, create=create)
        assert isinstance(file, OsFile)
        return FileOnFullDisk(path, file._descriptor, self)


class FileOnFullDisk(OsFile):
    def __init__(self, path: Path, descriptor: int, disk: FullDisk) -> None:
        super().__init__(path, descriptor)
        self._disk = disk

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        if self._disk.full and self.pread(len(data), offset) != data:
            raise StorageFullError(f"cannot write {self.path}: No space left on device")
        super().pwrite(data, offset)


@pytest.mark.portable
async def test_a_cluster_of_one_starts_on_a_full_disk(tmp_path: Path) -> None:
    """It serves reads, but cannot lead. Puts succeed as soon as there is space."""
    disk = FullDisk()
    use_disk(functools.partial(DiskStorage, filesystem=disk))
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("key", 1)
        peer_of(cluster).supervisor.runtime.running = False  # as if it was killed: the commit index is not written
    with trio.fail_after(20):
        disk.full = True
        async with Cluster("a", data_dir=tmp_path) as cluster:
            assert 1 == cluster.store["key"]
            await trio.sleep(0.1)
            assert not cluster.is_leader
            disk.full = False
            await cluster.store.put("key", 2)


@pytest.mark.slow
async def test_a_long_replay_reports_progress_and_does_not_block_the_loop(tmp_path: Path) -> None:
    """Progress is logged after a second, and ``doctor()`` reports it at any time. Other tasks keep running."""
    async with Cluster("a", data_dir=tmp_path, machine=Sum()) as cluster, trio.open_nursery() as nursery:
        for _ in range(600):
            nursery.start_soon(cluster.propose, b"1")
    machine = Sum(pause_s=0.003)
    cluster = Cluster("a", data_dir=tmp_path, machine=machine)
    turns: list[float] = []
    sentences: set[str] = set()

    async def look_on() -> None:
        while True:
            await trio.lowlevel.checkpoint()
            turns.append(time.monotonic())
            sentences.update(cluster.doctor())

    with structlog.testing.capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look_on)
            await nursery.start(cluster.run)
            assert 600 == machine.total
            nursery.cancel_scope.cancel()
    assert 1 == len([line for line in logs if line["event"] == "restoring state"])
    assert any("log entries" in sentence for sentence in sentences)
    assert len(turns) > 3


@pytest.mark.parametrize("own", [True, False])
async def test_a_replay_can_be_cancelled_at_any_step(autojump_clock: trio.abc.Clock, tmp_path: Path, own: bool) -> None:
    """The next start still has all the data."""
    members, network = addresses("a"), MemoryNetwork()
    settings = Settings(apply_slice_s=1e-9)
    async with running("a", disks=tmp_path, settings=settings) as peers:
        for number in range(30):
            await peers["a"].store.put("key", number)
        await peers.kill("a")
        for step in range(0, 60, 7):
            cancelling = CancelAtStep(step, own=own)
            cluster = Cluster(
                "a", members=members, data_dir=tmp_path / "a", transport=MemoryTransport(network), settings=settings
            )
            with cancelling.counting():
                async with cluster:
                    assert 29 == cluster.store["key"]
                    await trio.lowlevel.checkpoint()
        assert 29 == (await peers.start("a")).store["key"]
