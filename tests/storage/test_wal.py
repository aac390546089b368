"""The write-ahead log: torn writes are truncated, damage is reported, and each write takes one sync.

The docstrings name the corresponding etcd tests. replikv deliberately differs from etcd in two ways. A frame is exactly
what one sync covered, so a frame with a successor cannot be torn. Segments are zero-filled and synced before use, so a
segment that is too short is damaged, not torn.
"""

import errno
import struct
import zlib
from pathlib import Path
from random import Random

import pytest

from replikv.errors import CorruptionError, InternalError, StorageError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import SECTOR_BYTES
from replikv.storage.frames import HEADER_BYTES
from replikv.storage.replay import LogScan, Replay, scan_log
from replikv.storage.segments import FRAMES_START
from replikv.storage.wal import Wal
from replikv.testing.simulated_disk import SimulatedDisk

ORIGIN = SnapshotMetadata(0, 0, Membership.of_voters({"a": "10.0.0.1:7001"}))
DIRECTORY = Path("/wal")
SEGMENT_BYTES = 16 * 1024
ONE_SEGMENT = "0000000000000001-0000000000000001.wal"


def create(disk: SimulatedDisk, segment_bytes: int = SEGMENT_BYTES) -> Wal:
    return Wal.create(
        disk,
        DIRECTORY,
        segment_bytes=segment_bytes,
        ahead=False,
        identity=b"me",
        marker=ORIGIN,
        hard_state=HardState(),
    )


def reopen(disk: SimulatedDisk) -> tuple[Wal, Replay]:
    opened = Wal.open(disk, DIRECTORY, segment_bytes=SEGMENT_BYTES, ahead=False)
    assert opened is not None
    return opened


def read_back(disk: SimulatedDisk) -> list[int]:
    """The indexes of the entries after a restart."""
    wal, replay = reopen(disk)
    wal.close()
    return [entry.index for entry in replay.entries]


def names(disk: SimulatedDisk) -> list[str]:
    return sorted(path.name for path in disk.files())


def entry(index: int, size: int = 20, term: int = 1) -> Write:
    return Write(entries=(Entry(index, term, bytes([index % 251 + 1]) * size),), hard_state=HardState(term, "a", 0))


def frames(disk: SimulatedDisk, path: Path) -> list[tuple[int, int]]:
    """The (offset, end) of each frame in the file, found by the marks alone."""
    data = disk.read(path)
    starts = [at for at in range(FRAMES_START, len(data), SECTOR_BYTES) if data[at] == 0xA5]
    used = max(at for at in range(0, len(data), SECTOR_BYTES) if data[at]) + SECTOR_BYTES
    return list(zip(starts, [*starts[1:], used], strict=True))


@pytest.fixture
def disk() -> SimulatedDisk:
    """A disk with an empty directory."""
    disk = SimulatedDisk(Random(0))
    disk.make_directory(DIRECTORY)
    return disk


@pytest.fixture
def log(disk: SimulatedDisk) -> Path:
    """A log with a head and four frames: entries 1 to 4, of one, two, one and four sectors."""
    wal = create(disk)
    for index, size in ((1, 20), (2, 600), (3, 100), (4, 1800)):
        wal.write([entry(index, size)])
    wal.close()
    path = DIRECTORY / ONE_SEGMENT
    assert [SECTOR_BYTES * n for n in (1, 1, 2, 1, 4)] == [end - start for start, end in frames(disk, path)]
    return path


def patch(disk: SimulatedDisk, path: Path, offset: int, data: bytes) -> None:
    content = bytearray(disk.read(path))
    content[offset : offset + len(data)] = data
    disk.put(path, bytes(content))


# -- one write is one sync ---------------------------------------------------------------------------------------------


def test_one_write_is_one_pwrite_and_one_fdatasync(disk: SimulatedDisk) -> None:
    """This holds however many entries the write contains."""
    wal = create(disk)
    for writes in ([entry(1)], [entry(2), entry(3, 3000), entry(4)], [Write(hard_state=HardState(9, "b", 3))]):
        disk.calls.clear()
        wal.write(writes)
        assert disk.calls == [("pwrite", ONE_SEGMENT), ("fdatasync", ONE_SEGMENT)]
    wal.close()


def test_an_empty_write_does_no_io(disk: SimulatedDisk) -> None:
    """In etcd, this corresponds to a save with an empty hard state and no entries."""
    wal = create(disk)
    disk.calls.clear()
    wal.write([Write(), Write()])
    assert disk.calls == []
    wal.close()


def test_entries_that_leave_a_gap_are_refused_before_they_are_written(disk: SimulatedDisk) -> None:
    """The log remains usable."""
    wal = create(disk)
    wal.write([entry(1)])
    with pytest.raises(InternalError):
        wal.write([entry(3)])
    wal.write([entry(2)])
    wal.close()
    assert read_back(disk) == [1, 2]


# -- torn --------------------------------------------------------------------------------------------------------------


def test_a_last_frame_with_any_sector_missing_is_truncated_as_torn(disk: SimulatedDisk, log: Path) -> None:
    """Earlier frames are kept, and frames appended afterwards survive the next restart.

    In other systems, a torn tail prevented startup (etcd#5230), or was not truncated and hid later entries (amelie#17).
    In etcd: TestRepairTruncate, TestOpenOnTornWrite.
    """
    whole = disk.read(log)
    start, end = frames(disk, log)[-1]
    for missing in range(start, end, SECTOR_BYTES):
        disk.put(log, whole)
        patch(disk, log, missing, bytes(SECTOR_BYTES))
        wal, replay = reopen(disk)
        assert [each.index for each in replay.entries] == [1, 2, 3]
        wal.write([entry(4, 5)])
        wal.write([entry(5, 700)])
        wal.close()
        assert read_back(disk) == [1, 2, 3, 4, 5]


def test_a_frame_with_only_its_first_sectors_is_torn(disk: SimulatedDisk, log: Path) -> None:
    """This holds wherever the write stopped. If no sector was written, there is nothing to truncate.

    In etcd: TestRepairWriteTearLast.
    """
    whole = disk.read(log)
    start, end = frames(disk, log)[-1]
    for written in range(start, end, SECTOR_BYTES):
        disk.put(log, whole)
        patch(disk, log, written, bytes(end - written))
        assert read_back(disk) == [1, 2, 3]


def test_a_torn_frame_is_zeroed_and_synced_before_anything_is_appended(disk: SimulatedDisk, log: Path) -> None:
    """Otherwise, the next frame could look damaged after a crash."""
    start, end = frames(disk, log)[-1]
    patch(disk, log, start + SECTOR_BYTES, bytes(SECTOR_BYTES))
    wal, _ = reopen(disk)
    assert disk.read(log)[start:end] == bytes(end - start)
    assert [call for call in disk.calls if call[0] in ("pwrite", "fdatasync")][-1] == ("fdatasync", ONE_SEGMENT)
    wal.close()


def test_the_last_frame_is_rewritten_and_synced_at_startup(disk: SimulatedDisk, log: Path) -> None:
    """If a process died between write and sync, only the page cache may have the frame.

    After a failed sync, the kernel may treat the page as clean, so the start writes the frame again (Rebello et al.,
    ATC '20).
    """
    wal, _ = reopen(disk)
    assert disk.calls[-2:] == [("pwrite", ONE_SEGMENT), ("fdatasync", ONE_SEGMENT)]
    wal.close()
    disk.fail(errno.EIO, "fdatasync", ONE_SEGMENT)
    with pytest.raises(StorageError):
        reopen(disk)


def test_a_segment_whose_first_frame_is_torn_is_reused(disk: SimulatedDisk) -> None:
    """The segment is kept without frames, and the next write repeats its header records."""
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 2500)])
    wal.write([entry(2, 2500)])
    wal.close()
    second = DIRECTORY / "0000000000000002-0000000000000002.wal"
    patch(disk, second, FRAMES_START + 1024, bytes(SECTOR_BYTES))
    wal, replay = reopen(disk)
    assert [each.index for each in replay.entries] == [1]
    wal.write([entry(2, 40)])
    wal.release(1)
    wal.close()
    assert [second] == list(disk.files())
    wal, replay = reopen(disk)
    wal.close()
    assert (b"me", HardState(1, "a", 0), [2]) == (
        replay.identity,
        replay.hard_state,
        [each.index for each in replay.entries],
    )


def test_an_empty_last_segment_too_small_for_a_write_is_followed_by_a_larger_one(disk: SimulatedDisk) -> None:
    """Both segments are kept, and the log stays readable."""
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 2500)])
    wal.write([entry(2, 2500)])
    wal.close()
    patch(disk, DIRECTORY / "0000000000000002-0000000000000002.wal", FRAMES_START, bytes(SECTOR_BYTES))
    wal, _ = reopen(disk)
    wal.write([entry(2, 50_000)])
    wal.close()
    assert read_back(disk) == [1, 2]
    assert len(list(disk.files())) == 3


# -- damaged -----------------------------------------------------------------------------------------------------------


def test_any_byte_changed_in_any_frame_is_damage(disk: SimulatedDisk) -> None:
    """This covers the segment header and every frame of a small log. The error has the file and offset, and the damage
    is never truncated as a torn tail (pebble#453).
    """
    wal = create(disk, segment_bytes=4 * SECTOR_BYTES)
    wal.write([entry(1, 3)])
    wal.close()
    path = DIRECTORY / ONE_SEGMENT
    whole = disk.read(path)
    for position in range(frames(disk, path)[-1][1]):
        changed = bytearray(whole)
        changed[position] ^= 1 << position % 8
        with pytest.raises(CorruptionError) as caught:
            LogScan().read_segment(path, bytes(changed), last=True)
        assert str(path) == caught.value.file
        assert 0 <= position - caught.value.offset < SECTOR_BYTES


def test_any_sector_changed_in_any_frame_is_damage(disk: SimulatedDisk, log: Path) -> None:
    """A changed bit in any sector of a longer log is damage, with the offset of its frame."""
    whole = disk.read(log)
    for start, end in frames(disk, log):
        for sector in range(start, end, SECTOR_BYTES):
            for position in (sector, sector + 1, sector + 400):
                patch(disk, log, position, bytes([whole[position] ^ 0x10]))
                with pytest.raises(CorruptionError) as caught:
                    scan_log(disk, DIRECTORY)
                assert (str(log), start) == (caught.value.file, caught.value.offset)
                disk.put(log, whole)


def test_sector_missing_in_an_earlier_frame_is_damage(disk: SimulatedDisk, log: Path) -> None:
    """If another frame follows, the incomplete one was synced, so it cannot be torn.

    etcd differs: TestRepairWriteTearMiddle and TestOpenOnTornWrite truncate there, and drop the entries that follow.
    """
    whole = disk.read(log)
    for start, end in frames(disk, log)[:-1]:
        for sector in range(start, end, SECTOR_BYTES):
            patch(disk, log, sector, bytes(SECTOR_BYTES))
            with pytest.raises(CorruptionError) as caught:
                scan_log(disk, DIRECTORY)
            assert (str(log), start) == (caught.value.file, caught.value.offset)
            disk.put(log, whole)


def test_entries_written_together_tear_together(disk: SimulatedDisk) -> None:
    """Five entries of one write are torn together, and none was acknowledged (etcd: TestRepairWriteTearMiddle)."""
    wal = create(disk, segment_bytes=64 * 1024)
    wal.write([entry(index, 4096) for index in range(1, 6)])
    wal.close()
    path = DIRECTORY / ONE_SEGMENT
    patch(disk, path, frames(disk, path)[-1][0] + 4096 + 512, bytes(512))
    assert read_back(disk) == []


@pytest.mark.parametrize("length", [1000, 2**31, 2**32 - 1])
def test_a_frame_with_a_false_length_is_damage(disk: SimulatedDisk, log: Path, length: int) -> None:
    """This holds even if the header's checksum is valid, and for lengths far beyond the end of the file (etcd:
    TestLastRecordLengthExceedFileEnd).
    """
    start, _ = frames(disk, log)[-1]
    header = bytearray(disk.read(log)[start : start + HEADER_BYTES])
    header[4:8] = struct.pack(">I", length)
    header[-4:] = struct.pack(">I", zlib.crc32(header[:-4]))
    patch(disk, log, start, bytes(header))
    with pytest.raises(CorruptionError):
        reopen(disk)


@pytest.mark.parametrize("length", [0, 20, FRAMES_START, FRAMES_START + 100, SEGMENT_BYTES - 1, SEGMENT_BYTES + 512])
def test_a_truncated_or_extended_segment_is_damage(disk: SimulatedDisk, log: Path, length: int) -> None:
    """A segment has its full length before its first use. etcd treats a short one as torn (TestRepairTruncate)."""
    disk.put(log, disk.read(log).ljust(length, b"\0")[:length])
    with pytest.raises(CorruptionError):
        reopen(disk)


def four_segments(disk: SimulatedDisk) -> list[Path]:
    wal = create(disk, segment_bytes=4096)
    for index in range(1, 5):
        wal.write([entry(index, 1800)])
    wal.close()
    paths = sorted(disk.files())
    assert len(paths) == 4
    return paths


def test_an_incomplete_frame_in_an_earlier_segment_is_damage(disk: SimulatedDisk) -> None:
    """Only the last segment can have a torn frame, because a segment is started only after all earlier frames are
    synced.
    """
    first, second, *_ = four_segments(disk)
    for path in (first, second):
        whole = disk.read(path)
        start, _ = frames(disk, path)[-1]
        patch(disk, path, start + SECTOR_BYTES, bytes(SECTOR_BYTES))
        with pytest.raises(CorruptionError) as caught:
            reopen(disk)
        assert (str(path), start) == (caught.value.file, caught.value.offset)
        disk.put(path, whole)


def test_bytes_after_the_last_frame_of_an_earlier_segment_are_damage(disk: SimulatedDisk) -> None:
    """In the last segment, they would be a torn frame."""
    first, *_ = four_segments(disk)
    _, end = frames(disk, first)[-1]
    patch(disk, first, end + SECTOR_BYTES, b"\x5a")
    with pytest.raises(CorruptionError) as caught:
        reopen(disk)
    assert (str(first), end) == (caught.value.file, caught.value.offset)


def test_frames_missing_at_the_end_of_an_earlier_segment_are_damage(disk: SimulatedDisk) -> None:
    """If those frames are replaced by zeros, the next segment's header reveals the loss."""
    first, *_ = four_segments(disk)
    start, end = frames(disk, first)[-1]
    patch(disk, first, start, bytes(end - start))
    with pytest.raises(CorruptionError) as caught:
        reopen(disk)
    assert (str(first), start) == (caught.value.file, caught.value.offset)


def test_missing_segment_is_damage(disk: SimulatedDisk) -> None:
    """The numbers of the segments must have no gap."""
    _, second, third, _ = four_segments(disk)
    disk.remove(second)
    with pytest.raises(CorruptionError, match="segment 2 is missing") as caught:
        reopen(disk)
    assert str(third) == caught.value.file


def test_segment_of_another_log_is_damage(disk: SimulatedDisk) -> None:
    """A segment that was copied from another directory does not continue the chain of checksums."""
    paths = four_segments(disk)
    other = SimulatedDisk(Random(0))
    other.make_directory(DIRECTORY)
    wal = create(other, segment_bytes=4096)
    for index in range(1, 5):
        wal.write([entry(index, 1800, term=2)])
    wal.close()
    disk.put(paths[2], other.read(paths[2]))
    with pytest.raises(CorruptionError):
        reopen(disk)


def test_unfinished_segment_is_removed(disk: SimulatedDisk, log: Path) -> None:
    """A segment without its final name is deleted, because it has no frames yet."""
    disk.put(DIRECTORY / "segment-1.tmp", b"half")
    assert read_back(disk) == [1, 2, 3, 4]
    assert [ONE_SEGMENT] == names(disk)


# -- segments ----------------------------------------------------------------------------------------------------------


def test_a_new_segment_needs_no_extra_write(disk: SimulatedDisk) -> None:
    """A segment's header records share its first frame with the write, so they need no sync of their own."""
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 2500)])
    disk.calls.clear()
    wal.write([entry(2, 2500)])
    wal.close()
    second = "0000000000000002-0000000000000002.wal"
    made = [("create", "segment-2.tmp"), ("pwrite", "segment-2.tmp"), ("pwrite", "segment-2.tmp")]
    renamed = [("fsync", "segment-2.tmp"), ("rename", second), ("sync_directory", DIRECTORY.name)]
    assert [*made, *renamed, ("open", second), ("pwrite", second), ("fdatasync", second)] == disk.calls


def test_write_larger_than_a_segment_gets_its_own_segment(disk: SimulatedDisk) -> None:
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 100_000)])
    wal.write([entry(2)])
    wal.close()
    assert read_back(disk) == [1, 2]


def test_release_deletes_segments_with_only_older_entries(disk: SimulatedDisk) -> None:
    """Segments are deleted in order, each deletion durable before the next. The last one always stays."""
    four_segments(disk)
    wal, _ = reopen(disk)
    before = names(disk)
    disk.calls.clear()
    wal.release(2)
    synced = ("sync_directory", DIRECTORY.name)
    assert [("unlink", before[0]), synced, ("unlink", before[1]), synced] == disk.calls
    wal.release(100)
    assert before[3:] == names(disk)
    wal.write([entry(5)])
    wal.close()
    wal, replay = reopen(disk)
    assert ([4, 5], HardState(1, "a", 0)) == ([each.index for each in replay.entries], replay.hard_state)
    wal.close()


def test_segment_with_an_entry_that_was_overwritten_is_kept(disk: SimulatedDisk) -> None:
    """The highest index in a segment counts, even if a later entry replaced that entry."""
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1), entry(2), entry(3)])
    wal.write([entry(2, 1000, term=2)])
    wal.write([entry(3, 2000, term=2)])
    wal.release(2)
    wal.close()
    wal, _ = reopen(disk)
    wal.release(2)
    wal.close()
    assert len(list(disk.files())) == 2
    assert read_back(disk) == [1, 2, 3]


def test_release_counts_all_entries_that_were_written_together(disk: SimulatedDisk) -> None:
    """A segment stays until its last entry is covered, before and after a restart."""
    wal = create(disk, segment_bytes=4096)
    wal.write([Write(entries=tuple(Entry(index, 1, b"data") for index in (1, 2, 3)))])
    wal.write([entry(4, 3000)])
    wal.release(2)
    wal.close()
    wal, replay = reopen(disk)
    assert [1, 2, 3, 4] == [each.index for each in replay.entries]
    wal.release(2)
    assert 2 == len(names(disk))
    wal.release(3)
    assert 1 == len(names(disk))
    wal.close()


@pytest.mark.parametrize("seed", range(8))
def test_an_unsynced_rename_is_synced_at_the_next_start(seed: int) -> None:
    """A process may end between a renaming and its sync. The next start sees the name and syncs it before it uses the
    segment.
    """
    disk = SimulatedDisk(Random(seed))
    disk.make_directory(DIRECTORY)
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 1900)])
    disk.fail(errno.EIO, "sync_directory", DIRECTORY.name)
    with pytest.raises(StorageError):
        wal.write([entry(2, 2500)])
    disk.heal()
    disk.kill()
    wal, replay = reopen(disk)
    first = replay.last_index + 1
    wal.write([entry(first, 100)])
    disk.crash()
    assert read_back(disk) == list(range(1, first + 1))


@pytest.mark.parametrize("operation", ["unlink", "sync_directory"])
def test_a_failed_segment_deletion_fails_all_later_writes_and_deletions(disk: SimulatedDisk, operation: str) -> None:
    """It is unknown whether the deletion is durable, so deleting the next segment could leave a gap."""
    four_segments(disk)
    wal, _ = reopen(disk)
    disk.fail(errno.EIO, operation, "*")
    with pytest.raises(StorageError):
        wal.release(3)
    disk.heal()
    disk.calls.clear()
    with pytest.raises(StorageError, match="restart this peer"):
        wal.release(3)
    with pytest.raises(StorageError, match="restart this peer"):
        wal.write([entry(5)])
    assert disk.calls == []
    wal.close()
    assert read_back(disk)[-1] == 4


def test_a_release_on_a_full_disk_resumes_the_next_time(disk: SimulatedDisk) -> None:
    """Copy-on-write file systems need free space to delete a file. If there is none, the segments stay until the next
    call.
    """
    segments = [path.name for path in four_segments(disk)]
    wal, _ = reopen(disk)
    disk.fail(errno.ENOSPC, "unlink", segments[1])
    wal.release(3)
    assert segments[1:] == names(disk)
    disk.heal()
    wal.release(3)
    wal.write([entry(5)])
    wal.close()
    assert segments[3] == names(disk)[0]
    assert read_back(disk) == [4, 5]


# -- a disk that is full, a disk that fails ----------------------------------------------------------------------------


@pytest.mark.parametrize("operation", ["create", "pwrite", "fsync", "rename"])
def test_a_full_disk_while_creating_a_segment_leaves_the_log_unchanged(disk: SimulatedDisk, operation: str) -> None:
    """The write can be retried, and ends up in the log exactly once."""
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 1900)])
    disk.fail(errno.ENOSPC, operation, "*" if operation == "rename" else "*.tmp")
    for _ in range(3):
        with pytest.raises(StorageFullError):
            wal.write([entry(2, 2500)])
        assert [ONE_SEGMENT] == names(disk)
    wal.write([entry(2, 40)])  # the old segment has space for a small one
    disk.heal()
    wal.write([entry(3, 2500)])
    wal.close()
    assert read_back(disk) == [1, 2, 3]


def test_a_frame_that_failed_on_a_full_disk_is_zeroed_before_the_next_write(disk: SimulatedDisk) -> None:
    """The zeros are synced first, because the next frame may be shorter.

    In ArcadeDB, the log never recovered from a full disk (arcadedb#5345).
    """
    wal = create(disk)
    wal.write([entry(1)])
    disk.fail(errno.ENOSPC, "pwrite", "*.wal")
    for _ in range(2):
        with pytest.raises(StorageFullError):
            wal.write([entry(2, 5000), entry(3)])
    disk.heal()
    disk.calls.clear()
    wal.write([entry(2, 10)])
    assert [("pwrite", ONE_SEGMENT), ("fdatasync", ONE_SEGMENT)] * 2 == disk.calls
    disk.calls.clear()
    wal.write([entry(3, 10)])  # there are no bytes left to replace
    assert [("pwrite", ONE_SEGMENT), ("fdatasync", ONE_SEGMENT)] == disk.calls
    wal.close()
    assert read_back(disk) == [1, 2, 3]


def test_a_frame_that_failed_on_a_full_disk_is_treated_as_torn_after_a_crash(disk: SimulatedDisk) -> None:
    wal = create(disk)
    wal.write([entry(1)])
    disk.fail(errno.ENOSPC, "pwrite", "*.wal")
    with pytest.raises(StorageFullError):
        wal.write([entry(2, 5000)])
    disk.kill()
    assert read_back(disk) == [1]


@pytest.mark.parametrize(
    ("operation", "pattern", "error"),
    [
        ("pwrite", "*.wal", errno.EIO),
        ("fdatasync", "*.wal", errno.EIO),
        ("fdatasync", "*.wal", errno.ENOSPC),
        ("sync_directory", "*", errno.EIO),
    ],
)
def test_failed_write_or_sync_is_never_tried_again(
    disk: SimulatedDisk, operation: str, pattern: str, error: int
) -> None:
    """After a failed write or sync, every write fails at once, without a call to the disk. A second sync could report
    success wrongly ("fsyncgate").

    This includes a sync that fails because the disk is full: it is unknown which bytes are durable.
    """
    wal = create(disk, segment_bytes=4096)
    wal.write([entry(1, 2500)])
    disk.fail(error, operation, pattern)
    with pytest.raises(StorageError) as caught:
        wal.write([entry(2, 2500)])
    assert not isinstance(caught.value, StorageFullError)
    disk.heal()
    disk.calls.clear()
    with pytest.raises(StorageError, match="restart this peer") as again:
        wal.write([entry(2)])
    assert again.value.__cause__ is caught.value
    assert disk.calls == []
    wal.close()


def test_a_closed_log_rejects_writes(disk: SimulatedDisk) -> None:
    """Another process may be using its files."""
    wal = create(disk)
    wal.close()
    with pytest.raises(StorageError):
        wal.write([entry(1)])
