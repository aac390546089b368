"""Group commit: queued writes become durable together and in order, and a failed write is never acknowledged."""

import contextlib
import os
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import pytest
import trio
import trio.lowlevel

from replikv.errors import StorageError
from replikv.peer import persister as module
from replikv.peer.persister import Persister
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import MemoryStorage, Write
from replikv.storage.base import Identity, SnapshotWriter, Storage, StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import OsFile


class Recorder(Storage):
    """Records batches. Each waits until the test lets it succeed or fail."""

    def __init__(self, *, blocking: bool = True) -> None:
        self.blocking = blocking
        self.identity = None
        self.image = MemoryStorage()
        self.batches: list[list[Write] | int] = []
        self.errors: list[StorageError] = []
        self.begun = threading.Semaphore(0)
        self.gate = threading.Event()
        self.gate.set()

    def write(self, writes: Sequence[Write]) -> None:
        self.begun.release()
        assert self.gate.wait(10.0)
        if self.errors:
            raise self.errors.pop(0)
        self.batches.append(list(writes))

    def release(self, index: int) -> None:
        self.batches.append(index)

    def draw_incarnation(self) -> NoReturn:
        raise NotImplementedError

    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> NoReturn:
        raise NotImplementedError

    def move(self, address: str, listen: str) -> NoReturn:
        raise NotImplementedError

    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        raise NotImplementedError

    def open_snapshot(self, index: int) -> contextlib.AbstractContextManager[tuple[SnapshotMetadata, Iterator[bytes]]]:
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


class Woken:
    """Counts its calls, and lets a test wait for them."""

    def __init__(self) -> None:
        self.event = trio.Event()

    def __call__(self) -> None:
        self.event.set()

    async def until(self, persister: Persister, count: int) -> list[Write]:
        """Wait until so many writes are completed, and return them."""
        with trio.fail_after(10.0):
            while len(persister.completed) < count:
                await self.event.wait()
                self.event = trio.Event()
        return persister.completed


@contextlib.asynccontextmanager
async def running(storage: Storage, *, shutdown_timeout_s: float = 10.0) -> AsyncIterator[tuple[Persister, Woken]]:
    woken = Woken()
    persister = Persister(storage, woken, shutdown_timeout_s)
    async with trio.open_nursery() as nursery:
        await nursery.start(persister.run)
        yield persister, woken
        nursery.cancel_scope.cancel()


def write(number: int) -> Write:
    return Write(HardState(number), (Entry(number, 1, b"x"),))


async def test_queued_writes_share_one_batch() -> None:
    """During the first sync, the other writes wait. Then they share one sync, and are completed in their order."""
    storage = Recorder()
    writes = [write(number) for number in range(10)]
    async with running(storage) as (persister, woken):
        storage.gate.clear()
        persister.submit(writes[0])
        await trio.to_thread.run_sync(storage.begun.acquire)
        for one in writes[1:]:
            persister.submit(one)
        assert [] == persister.completed
        storage.gate.set()
        assert writes == await woken.until(persister, 10)
    assert [writes[:1], writes[1:]] == storage.batches


async def test_an_empty_write_completes_in_order_without_a_sync() -> None:
    """Its responses depend on earlier writes. If none are pending, it completes immediately."""
    storage = Recorder()
    empty = Write()
    async with running(storage) as (persister, woken):
        persister.submit(empty)
        assert [empty] == persister.completed
        storage.gate.clear()
        persister.submit(write(1))
        persister.submit(empty)
        assert 1 == len(persister.completed)
        storage.gate.set()
        assert [empty, write(1), empty] == await woken.until(persister, 3)
    assert [[write(1)]] == storage.batches


async def test_a_batch_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Further writes wait for the next sync."""
    monkeypatch.setattr(module, "BATCH_BYTES_MAX", 3)
    storage = Recorder()
    async with running(storage) as (persister, woken):
        storage.gate.clear()
        persister.submit(write(0))
        await trio.to_thread.run_sync(storage.begun.acquire)
        for number in range(1, 8):
            persister.submit(write(number))
        storage.gate.set()
        await woken.until(persister, 8)
    assert [1, 3, 3, 1] == [len(batch) for batch in storage.batches if isinstance(batch, list)]


async def test_release_comes_after_the_writes_before_it() -> None:
    """Entries are deleted only after the log has recorded the snapshot that covers them."""
    storage = Recorder()
    async with running(storage) as (persister, woken):
        storage.gate.clear()
        persister.submit(write(1))
        await trio.to_thread.run_sync(storage.begun.acquire)
        persister.submit(write(2))
        persister.release(5)
        persister.release(7)
        persister.submit(write(3))
        storage.gate.set()
        await woken.until(persister, 3)
    assert [[write(1)], [write(2), write(3)], 7] == storage.batches


async def test_a_write_is_retried_until_the_full_disk_has_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FULL_RETRY_S", 0.001)
    storage = Recorder()
    storage.errors = [StorageFullError("no room") for _ in range(3)]
    async with running(storage) as (persister, woken):
        persister.submit(write(1))
        assert [write(1)] == await woken.until(persister, 1)
        assert not persister.full
    assert [[write(1)]] == storage.batches


async def test_a_full_disk_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The doctor can report it."""
    monkeypatch.setattr(module, "FULL_RETRY_S", 0.001)
    storage = Recorder()
    async with running(storage) as (persister, woken):
        storage.errors = [StorageFullError("no room")] * 100_000
        persister.submit(write(1))
        with trio.fail_after(10.0):
            while not persister.full:  # noqa: ASYNC110  # reported without a wake
                await trio.sleep(0.001)
        storage.errors = []
        await woken.until(persister, 1)
        assert not persister.full


async def test_a_write_error_stops_the_persister_without_acknowledging_the_batch() -> None:
    """It is unknown which bytes are on the disk, so neither this batch nor a later one is acknowledged or repeated."""
    storage = Recorder()
    with pytest.raises(ExceptionGroup) as caught:  # noqa: PT012  # the block raises
        async with running(storage) as (persister, woken):
            persister.submit(write(1))
            await woken.until(persister, 1)
            storage.errors = [StorageError("input/output error")]
            persister.submit(write(2))
            persister.submit(write(3))
            await trio.sleep_forever()
    assert caught.group_contains(StorageError, match="input/output")
    assert [write(1)] == persister.completed
    assert [[write(1)]] == storage.batches


async def test_queued_writes_are_written_at_close() -> None:
    storage = Recorder()
    async with running(storage) as (persister, _):
        storage.gate.clear()
        persister.submit(write(1))
        await trio.to_thread.run_sync(storage.begun.acquire)
        persister.submit(write(2))
        threading.Timer(0.02, storage.gate.set).start()
    assert [write(1), write(2)] == [one for batch in storage.batches if isinstance(batch, list) for one in batch]


class NoRoomFor(Recorder):
    """A disk that has no room for one large write."""

    def __init__(self, large: Write) -> None:
        super().__init__()
        self.large = large

    def write(self, writes: Sequence[Write]) -> None:
        if self.large in writes:
            self.errors = [StorageFullError("no room")]
        super().write(writes)


async def test_closing_on_a_full_disk_leaves_no_gap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the peer closes while the disk is full, a gap in the log, or a commit index beyond its end, would make it
    unreadable."""
    monkeypatch.setattr(module, "FULL_RETRY_S", 0.01)
    storage = NoRoomFor(write(1))
    async with running(storage) as (persister, _):
        persister.submit(write(1))
        await trio.to_thread.run_sync(storage.begun.acquire)
        persister.submit(write(2))
    assert [] == storage.batches
    assert [] == persister.completed
    assert not persister.abandoned


async def test_a_hanging_disk_does_not_block_closing() -> None:
    """Closing respects its timeout. The thread exits once the disk responds."""
    storage = Recorder()
    with trio.fail_after(10.0):
        async with running(storage, shutdown_timeout_s=0.02) as (persister, _):
            storage.gate.clear()
            persister.submit(write(1))
            await trio.to_thread.run_sync(storage.begun.acquire)
        assert persister.abandoned
        assert [] == persister.completed
        storage.gate.set()
        assert await trio.to_thread.run_sync(persister._thread_ended.wait, 10.0)
    assert [[write(1)]] == storage.batches


async def test_an_in_memory_write_completes_synchronously() -> None:
    storage = Recorder(blocking=False)
    async with running(storage) as (persister, _):
        persister.submit(write(1))
        persister.release(1)
        assert [write(1)] == persister.completed
        assert [[write(1)], 1] == storage.batches


# -- a real disk -------------------------------------------------------------------------------------------------------


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[DiskStorage]:
    storage = DiskStorage(tmp_path, segment_bytes=64 * 1024)
    membership = Membership.of_voters({"a": "10.0.0.1:7001"})
    storage.initialize(Identity("c", "a", "i", "10.0.0.1:7001", "10.0.0.1:7001"), SnapshotMetadata(0, 0, membership))
    yield storage
    storage.close()


def sized(number: int, size: int) -> Write:
    return Write(HardState(number), (Entry(number, 1, bytes(size)),))


def log_file(storage: DiskStorage) -> int:
    """The descriptor of the log."""
    assert storage._wal is not None
    assert isinstance(storage._wal._file, OsFile)
    return storage._wal._file._descriptor


@contextlib.contextmanager
def replaced(descriptor: int, path: str) -> Iterator[None]:
    """The descriptor leads to another file."""
    kept, other = os.dup(descriptor), os.open(path, os.O_RDWR)
    os.dup2(other, descriptor)
    try:
        yield
    finally:
        os.dup2(kept, descriptor)
        os.close(kept)
        os.close(other)


async def test_writes_keep_their_order_across_segments(disk: DiskStorage, tmp_path: Path) -> None:
    writes = [Write() if number % 5 == 4 else sized(number, 40_000 * (number % 3)) for number in range(1, 60)]
    index = 0
    for place, one in enumerate(writes):
        if one.entries:
            index += 1
            writes[place] = sized(index, len(one.entries[0].data))
    async with running(disk) as (persister, woken):
        for place, one in enumerate(writes):
            persister.submit(one)
            if place % 4 == 0:
                persister.release(0)
                await trio.lowlevel.checkpoint()
            if place % 10 == 0:
                await woken.until(persister, place + 1)
        assert writes == await woken.until(persister, len(writes))
        assert not persister.outstanding
    disk.close()
    again = DiskStorage(tmp_path)
    assert index == again.image.last_index()
    again.close()


async def test_writes_in_flight_finish_at_close(disk: DiskStorage) -> None:
    async with running(disk) as (persister, _):
        for number in range(1, 10):
            persister.submit(sized(number, 100))
        assert [] == persister.completed
    assert 9 == len(persister.completed)


@pytest.mark.linux("writes to /dev/full")
async def test_writes_resume_in_order_after_enospc(disk: DiskStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FULL_RETRY_S", 0.001)
    async with running(disk) as (persister, woken):
        persister.submit(sized(1, 100))
        await woken.until(persister, 1)
        with replaced(log_file(disk), "/dev/full"):
            persister.submit(sized(2, 100))
            persister.submit(sized(3, 100))
            with trio.fail_after(10.0):
                while not persister.full:  # noqa: ASYNC110  # reported without a wake
                    await trio.sleep(0.001)
        persister.submit(sized(4, 100))
        assert [1, 2, 3, 4] == [one.entries[0].index for one in await woken.until(persister, 4)]
        assert not persister.full


@pytest.mark.linux("needs a sync of /dev/null to fail")
async def test_a_failed_sync_stops_the_persister_and_completes_nothing(disk: DiskStorage) -> None:
    """It is unknown which bytes are on the disk. /dev/null takes every byte, and cannot be synced."""
    with pytest.raises(ExceptionGroup) as caught, replaced(log_file(disk), "/dev/null"):  # noqa: PT012  # the block raises
        async with running(disk) as (persister, _):
            persister.submit(sized(1, 100))
            persister.submit(sized(2, 100))
            await trio.sleep_forever()
    assert caught.group_contains(StorageError, match="a failed sync cannot be retried|cannot sync")
    assert [] == persister.completed
