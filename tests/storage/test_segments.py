"""Write-ahead log segments: their headers and their preallocation."""

import errno
import struct
import threading
import zlib
from pathlib import Path
from random import Random

import pytest

from replikv.errors import CorruptionError, StorageError
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.segments import SegmentAllocator, SegmentHeader, segment_names
from replikv.testing.simulated_disk import SimulatedDisk

HEAD = SegmentHeader(sequence=3, first_index=17, length=0, frame_sequence=9, previous=0xABCD)
THREAD = "replikv-wal-segment"


def supply(directory: Path, filesystem: FileSystem | None = None, *, ahead: bool = True) -> SegmentAllocator:
    return SegmentAllocator(filesystem or OsFileSystem(), directory, 4000, ahead=ahead)


def wait_for_threads() -> None:
    for thread in threading.enumerate():
        if thread.name == THREAD:
            thread.join()


def test_a_new_segment_has_its_full_length_and_is_zero_filled(tmp_path: Path) -> None:
    """Its length is the configured size, rounded up to whole sectors."""
    segment, file = supply(tmp_path).allocate(HEAD, 512)
    file.close()
    data = segment.path.read_bytes()
    assert segment.path.name == "0000000000000003-0000000000000011.wal"
    assert SegmentHeader.decode(segment.path, data) == HEAD._replace(length=4096) == segment.header
    assert bytes(4096 - 512) == data[512:]


def test_segment_names_are_sorted_by_number_and_other_files_are_ignored() -> None:
    second, first = f"{2:016x}-{1:016x}.wal", f"{1:016x}-{9:016x}.wal"
    assert [(1, first), (2, second)] == segment_names([second, "lost+found", first, f"{first}.tmp", "1-1.wal"])


@pytest.mark.parametrize("name", [HEAD._replace(sequence=4).name, HEAD._replace(first_index=18).name])
def test_a_segment_under_another_name_is_damage(tmp_path: Path, name: str) -> None:
    """The header repeats both numbers in the file name, and they must match."""
    segment, file = supply(tmp_path).allocate(HEAD, 512)
    file.close()
    with pytest.raises(CorruptionError, match="according to its header, its name must be"):
        SegmentHeader.decode(tmp_path / name, segment.path.read_bytes())


def test_a_header_in_a_newer_format_is_reported_with_its_number(tmp_path: Path) -> None:
    segment, file = supply(tmp_path).allocate(HEAD, 512)
    file.close()
    data = bytearray(segment.path.read_bytes())
    head_bytes = len(HEAD.encode()) - 4
    data[8:12] = struct.pack(">I", 2)
    data[head_bytes : head_bytes + 4] = struct.pack(">I", zlib.crc32(data[:head_bytes]))
    with pytest.raises(StorageError, match="format 2"):
        SegmentHeader.decode(segment.path, bytes(data))


@pytest.fixture
def disk(tmp_path: Path) -> SimulatedDisk:
    """A disk with an empty directory."""
    disk = SimulatedDisk(Random(0))
    disk.make_directory(tmp_path)
    disk.calls.clear()
    return disk


def test_prepared_segment_is_filled_in_steps_and_only_once(tmp_path: Path, disk: SimulatedDisk) -> None:
    """The segment is filled and synced in steps, so that a sync of the log never waits for all of it. ``allocate`` uses
    this file.
    """
    segments = supply(tmp_path, disk)
    for _ in range(3):
        segments.prepare()
        wait_for_threads()
    made = [("create", "segment-1.tmp"), ("pwrite", "segment-1.tmp"), ("fdatasync", "segment-1.tmp")]
    assert made == disk.calls
    segment, file = segments.allocate(HEAD, 512)
    file.close()
    assert [segment.path.name] == [path.name for path in disk.files()]
    assert ("create", "segment-2.tmp") not in disk.calls
    segments.close()


def test_a_prepared_segment_is_kept_for_later_if_a_frame_needs_a_larger_one(tmp_path: Path) -> None:
    segments = supply(tmp_path)
    segments.prepare()
    segment, file = segments.allocate(HEAD, 10_000)
    file.close()
    assert segment.header.length >= 10_512
    assert segment.header.length == segment.path.stat().st_size
    next_one, file = segments.allocate(HEAD._replace(sequence=4), 512)
    file.close()
    assert next_one.header.length == 4096
    segments.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == [segment.header.name, next_one.header.name]


def test_a_prepared_segment_is_used_once(tmp_path: Path) -> None:
    """Without another call to ``prepare``, the next segment is filled on demand."""
    segments = supply(tmp_path)
    segments.prepare()
    for number in (3, 4, 5):
        segment, file = segments.allocate(HEAD._replace(sequence=number), 512)
        file.close()
        assert segment.header == SegmentHeader.decode(segment.path, segment.path.read_bytes())
    segments.close()
    assert 3 == len(list(tmp_path.iterdir()))


def test_a_failed_preallocation_is_retried_when_the_segment_is_needed(tmp_path: Path, disk: SimulatedDisk) -> None:
    """An error is raised only if that attempt fails too."""
    segments = supply(tmp_path, disk)
    disk.fail(errno.ENOSPC, "pwrite", "*.tmp")
    segments.prepare()
    wait_for_threads()
    with pytest.raises(StorageFullError):
        segments.allocate(HEAD, 512)
    disk.heal()
    _, file = segments.allocate(HEAD, 512)
    file.close()
    segments.close()


def test_close_stops_the_preallocation_thread_and_deletes_its_file(tmp_path: Path) -> None:
    segments = supply(tmp_path)
    segments.prepare()
    segments.close()
    assert THREAD not in [thread.name for thread in threading.enumerate()]
    assert list(tmp_path.iterdir()) == []


def test_no_thread_runs_without_prepare_ahead(tmp_path: Path, disk: SimulatedDisk) -> None:
    """Simulations need a deterministic order of calls, so they run without the thread."""
    segments = supply(tmp_path, disk, ahead=False)
    segments.prepare()
    assert disk.calls == []
    segments.close()
