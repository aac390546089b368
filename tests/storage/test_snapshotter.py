"""Snapshot files: each is complete or absent, and each chunk is checked."""

import errno
import struct
import threading
import zlib
from pathlib import Path
from random import Random

import pytest

from replikv.errors import CorruptionError, InternalError, StorageError
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.storage.base import StorageFullError
from replikv.storage.chunkfile import SYNC_BYTES
from replikv.storage.filesystem import File
from replikv.storage.snapshotter import Snapshotter
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk

DIRECTORY = Path("/snapshots")
MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001"})


def at(index: int, term: int = 1) -> SnapshotMetadata:
    return SnapshotMetadata(index, term, MEMBERSHIP)


@pytest.fixture
def disk() -> SimulatedDisk:
    """A disk with an empty directory."""
    disk = SimulatedDisk(Random(0))
    disk.make_directory(DIRECTORY)
    return disk


def snapshotter(disk: SimulatedDisk, kept: int = 2) -> Snapshotter:
    return Snapshotter(disk, DIRECTORY, kept=kept)


def only_file(disk: SimulatedDisk) -> tuple[Path, bytes]:
    ((path, data),) = disk.files().items()
    return path, data


def take(snapshots: Snapshotter, metadata: SnapshotMetadata, *chunks: bytes) -> None:
    writer = snapshots.create(metadata)
    try:
        for chunk in chunks:
            writer.write(chunk)
        writer.commit()
    finally:
        writer.abort()


def read(snapshots: Snapshotter, index: int = 0) -> tuple[SnapshotMetadata, list[bytes]]:
    with snapshots.open(index) as (metadata, chunks):
        return metadata, list(chunks)


def test_snapshot_survives_a_restart(disk: SimulatedDisk) -> None:
    """A snapshot can be read after a restart. Its file name has its term and index."""
    take(snapshotter(disk), at(255, 3), b"one", b"", b"two")
    assert disk.list_directory(DIRECTORY) == ["0000000000000003-00000000000000ff.snap"]
    assert (at(255, 3), [b"one", b"", b"two"]) == read(snapshotter(disk))


def test_only_the_configured_number_of_newest_snapshots_are_kept(disk: SimulatedDisk) -> None:
    """Snapshots are ordered by index, not by term."""
    snapshots = snapshotter(disk, kept=2)
    for index, term in ((1, 9), (5, 1), (3, 1), (7, 1)):
        take(snapshots, at(index, term))
    assert disk.list_directory(DIRECTORY) == [
        f"{1:016x}-{5:016x}.snap",
        f"{1:016x}-{7:016x}.snap",
    ]
    assert snapshots.newest == at(7) == snapshotter(disk).newest


@pytest.mark.parametrize("kept", [1, 2])
def test_a_crash_at_any_call_leaves_the_previous_or_the_new_snapshot(kept: int) -> None:
    """The previous snapshot is deleted only after the new one is durable."""
    crashes = 0
    for seed in range(6):
        after = 0
        while True:
            disk = SimulatedDisk(Random(f"{seed}/{after}"))
            disk.make_directory(DIRECTORY)
            snapshots = snapshotter(disk, kept)
            for index in range(1, kept + 1):
                take(snapshots, at(index), b"%d" % index)
            disk.stop(after=after)
            try:
                take(snapshots, at(9), b"9")
            except PowerCut:
                crashes += 1
            else:
                break
            disk.crash()
            again = snapshotter(disk, kept)
            assert again.newest in (at(kept), at(9))
            assert [b"%d" % again.newest.index] == read(again)[1]
            assert kept <= len(disk.list_directory(DIRECTORY)) <= kept + 1
            after += 1
    assert crashes > 30


def test_a_snapshot_is_durable_even_if_an_older_one_cannot_be_removed(disk: SimulatedDisk) -> None:
    """If the disk is too full to delete an old snapshot, the new one is durable anyway, and the next one
    deletes both.
    """
    snapshots = snapshotter(disk, kept=1)
    take(snapshots, at(1))
    disk.fail(errno.ENOSPC, "unlink", "*.snap")
    take(snapshots, at(2), b"two")
    assert (at(2), [b"two"]) == read(snapshots)
    assert 2 == len(disk.list_directory(DIRECTORY))
    disk.heal()
    take(snapshots, at(3))
    assert 1 == len(disk.list_directory(DIRECTORY))


def test_a_reader_is_closed_when_its_context_manager_exits(disk: SimulatedDisk) -> None:
    """Otherwise, repeated transfers to a follower would leak file descriptors."""
    snapshots = snapshotter(disk)
    take(snapshots, at(1), b"one")
    with snapshots.open(1) as (_, chunks):
        pass
    with pytest.raises(InternalError, match="after it was closed"):
        next(chunks)


def test_another_thread_cannot_delete_the_newest_snapshot_between_lookup_and_open() -> None:
    meanwhile: list[threading.Thread] = []

    class Disk(SimulatedDisk):
        def open(self, path: Path, *, create: bool = False) -> File:
            if not create and path.suffix == ".snap" and not meanwhile:
                meanwhile.append(threading.Thread(target=take, args=(snapshots, at(2), b"two")))
                meanwhile[0].start()
                meanwhile[0].join(0.05)  # until it waits for the lock
            return super().open(path, create=create)

    disk = Disk(Random(0))
    disk.make_directory(DIRECTORY)
    snapshots = snapshotter(disk, kept=1)
    take(snapshots, at(1), b"one")
    assert (at(1), [b"one"]) == read(snapshots)
    meanwhile[0].join()
    assert (at(2), [b"two"]) == read(snapshots)


def test_the_file_is_durable_before_it_is_visible(disk: SimulatedDisk) -> None:
    """The file is synced before it is renamed, and the directory afterwards. The sync runs in steps, so that a sync of
    the log never waits for all of it.
    """
    snapshots = snapshotter(disk)
    disk.calls.clear()
    take(snapshots, at(1), *[bytes(SYNC_BYTES // 4)] * 9)
    name = f"{1:016x}-{1:016x}.snap"
    temporary = f"{name}.1.tmp"
    steps = [call for call in disk.calls if call[0] not in ("pwrite", "list_directory")]
    assert [
        ("create", temporary),
        ("fdatasync", temporary),
        ("fdatasync", temporary),
        ("fsync", temporary),
        ("rename", name),
        ("sync_directory", DIRECTORY.name),
    ] == steps


def test_a_full_disk_keeps_the_older_snapshots(disk: SimulatedDisk) -> None:
    """If the disk is full, the older snapshots stay, the new file is deleted, and the caller can try again."""
    snapshots = snapshotter(disk)
    take(snapshots, at(1), b"old")
    for after in range(3):  # the header, the large chunk, and the trailer
        disk.fail(errno.ENOSPC, "pwrite", "*", after=after)
        with pytest.raises(StorageFullError):
            take(snapshots, at(2), bytes(SYNC_BYTES))
        disk.heal()
        assert len(list(disk.files())) == 1
    assert (at(1), [b"old"]) == read(snapshots)
    take(snapshots, at(2), b"new")
    assert (at(2), [b"new"]) == read(snapshots)


@pytest.mark.parametrize(("operation", "pattern"), [("fsync", "*"), ("rename", "*"), ("sync_directory", "*")])
def test_snapshot_that_is_not_durable_does_not_count(disk: SimulatedDisk, operation: str, pattern: str) -> None:
    """If the sync of the directory fails, the snapshot is not the newest, although its file has its final name."""
    snapshots = snapshotter(disk)
    disk.fail(errno.EIO, operation, pattern)
    with pytest.raises(StorageError):
        take(snapshots, at(2), b"new")
    assert snapshots.newest is None


def test_a_writer_rejects_writes_after_commit(disk: SimulatedDisk) -> None:
    """Otherwise, it could write to a file that another snapshot uses."""
    snapshots = snapshotter(disk)
    writer = snapshots.create(at(1))
    writer.commit()
    with pytest.raises(InternalError):
        writer.write(b"late")


def test_any_changed_byte_is_damage(disk: SimulatedDisk) -> None:
    """The error has the file name and an offset at or before the byte. Snapshots are never torn."""
    take(snapshotter(disk), at(1), b"first chunk", b"second chunk")
    path, whole = only_file(disk)
    for position in range(len(whole)):
        disk.put(path, whole[:position] + bytes([whole[position] ^ 1 << position % 8]) + whole[position + 1 :])
        with pytest.raises(CorruptionError) as caught:
            read(snapshotter(disk))
        assert str(path) == caught.value.file
        assert caught.value.offset <= position


def test_a_truncated_or_extended_snapshot_is_damage(disk: SimulatedDisk) -> None:
    take(snapshotter(disk), at(1), b"first chunk", b"second chunk")
    path, whole = only_file(disk)
    for length in range(len(whole)):
        disk.put(path, whole[:length])
        with pytest.raises(CorruptionError):
            read(snapshotter(disk))
    disk.put(path, whole + b"\0")
    with pytest.raises(CorruptionError):
        read(snapshotter(disk))


def test_a_reader_yields_intact_chunks_and_raises_at_the_damaged_one(disk: SimulatedDisk) -> None:
    take(snapshotter(disk), at(1), b"first chunk", b"second chunk")
    path, whole = only_file(disk)
    disk.put(path, whole.replace(b"second", b"sec0nd"))
    with snapshotter(disk).open(1) as (_, chunks):
        assert next(chunks) == b"first chunk"
        with pytest.raises(CorruptionError):
            next(chunks)


@pytest.mark.parametrize(("term", "index"), [(1, 9), (2, 1)])
def test_a_snapshot_whose_file_name_does_not_match_its_header_is_damage(
    disk: SimulatedDisk, term: int, index: int
) -> None:
    take(snapshotter(disk), at(1))
    path, _ = only_file(disk)
    disk.rename(path, DIRECTORY / f"{term:016x}-{index:016x}.snap")
    with pytest.raises(CorruptionError):
        snapshotter(disk)


def test_a_snapshot_in_a_newer_format_is_reported_with_its_number(disk: SimulatedDisk) -> None:
    take(snapshotter(disk), at(1))
    path, whole = only_file(disk)
    data = bytearray(whole)
    data[8:12] = struct.pack(">I", 2)
    end = 16 + struct.unpack_from(">I", data, 12)[0]
    data[end : end + 4] = struct.pack(">I", zlib.crc32(data[:end]))
    disk.put(path, bytes(data))
    with pytest.raises(StorageError, match="format 2"):
        snapshotter(disk)


def test_an_unfinished_snapshot_is_deleted_at_startup(disk: SimulatedDisk) -> None:
    """It is never resumed (logcabin#174)."""
    writer = snapshotter(disk).create(at(1))
    writer.write(b"half")
    assert len(list(disk.files())) == 1
    assert snapshotter(disk).newest is None
    assert list(disk.files()) == []
    writer.abort()
