"""DiskStorage: starts, crashes, and the owner of the directory."""

import contextlib
import dataclasses
import errno
import re
import threading
from pathlib import Path
from random import Random

import pytest

from replikv.errors import CorruptionError, DataDirInUseError, InternalError, StorageError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.base import Identity, StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFileSystem
from replikv.storage.meta import write_incarnation
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk

DIRECTORY = Path("/state/a")
IDENTITY = Identity("cluster", "a", "incarnation", "10.0.0.1:7001", "0.0.0.0:7001")
MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001"})
ORIGIN = SnapshotMetadata(0, 0, MEMBERSHIP)


def open_disk(disk: SimulatedDisk) -> contextlib.closing[DiskStorage]:
    return contextlib.closing(DiskStorage(DIRECTORY, segment_bytes=4096, filesystem=disk, prepare_ahead=False))


def at(index: int, term: int = 1) -> SnapshotMetadata:
    return SnapshotMetadata(index, term, MEMBERSHIP)


def append(storage: DiskStorage, first: int, last: int, *, term: int = 1) -> None:
    """Write each entry by itself. Each is so large that it fills a segment."""
    for index in range(first, last + 1):
        write = Write(entries=(Entry(index, term, bytes([term]) * 1800),), hard_state=HardState(term, "a", 0))
        storage.write([write])
        storage.image.apply(write)


def cover(storage: DiskStorage, metadata: SnapshotMetadata) -> None:
    writer = storage.create_snapshot(metadata)
    writer.write(b"state")
    writer.commit()


def held(storage: DiskStorage) -> list[tuple[int, int]]:
    image = storage.image
    return [(entry.index, entry.term) for entry in image.entries(image.first_index(), image.last_index() + 1)]


@pytest.fixture
def empty() -> SimulatedDisk:
    """A disk without any files."""
    return SimulatedDisk(Random(0))


@pytest.fixture
def disk(empty: SimulatedDisk) -> SimulatedDisk:
    """A disk with six entries in several segments. The storage is closed."""
    with open_disk(empty) as storage:
        storage.initialize(IDENTITY, ORIGIN)
        append(storage, 1, 6)
    return empty


def segments(disk: SimulatedDisk) -> list[Path]:
    return [DIRECTORY / "wal" / name for name in disk.list_directory(DIRECTORY / "wal")]


# -- ownership ---------------------------------------------------------------------------------------------------------


def test_a_directory_cannot_be_opened_twice(disk: SimulatedDisk) -> None:
    """Until the first storage is closed, a second one fails with an error that names the directory."""
    with open_disk(disk), pytest.raises(DataDirInUseError, match=re.escape(str(DIRECTORY))):
        open_disk(disk)
    with open_disk(disk) as storage:
        assert storage.identity == IDENTITY


def test_a_failed_open_releases_the_lock(disk: SimulatedDisk) -> None:
    disk.fail(errno.EIO, "pread", "meta")
    with pytest.raises(StorageError, match="Input/output"):
        open_disk(disk)
    disk.heal()
    with open_disk(disk) as storage:
        assert storage.identity == IDENTITY


@pytest.mark.parametrize("part", ["lock", "probe.tmp"])
def test_read_only_directory_fails_at_the_start(disk: SimulatedDisk, part: str) -> None:
    """A directory without write permission fails at the start, not when the first segment is full."""
    disk.fail(errno.EIO, "create", part)
    with pytest.raises(StorageError):
        open_disk(disk)


def test_log_of_another_peer_is_refused(disk: SimulatedDisk) -> None:
    other = SimulatedDisk(Random(0))
    with open_disk(other) as storage:
        storage.initialize(Identity("cluster", "b", "other", "x:1", "x:1"), ORIGIN)
    disk.remove(DIRECTORY / "wal")
    for path, data in other.files().items():
        if path.suffix == ".wal":
            disk.put(path, data)
    with pytest.raises(CorruptionError, match="another peer"):
        open_disk(disk)


def test_missing_log_is_damage(disk: SimulatedDisk) -> None:
    """A directory with meta but without a log is damaged, because a log is created before meta."""
    disk.remove(DIRECTORY / "wal")
    with pytest.raises(CorruptionError, match="meta"):
        open_disk(disk)


def test_missing_meta_is_written_again(disk: SimulatedDisk) -> None:
    """A directory with entries but without meta does not count as empty: its log has the identity."""
    with open_disk(disk) as storage:
        entries = held(storage)
    disk.remove(DIRECTORY / "meta")
    with open_disk(disk) as storage:
        assert (IDENTITY.incarnation, entries) == (storage.identity.incarnation, held(storage))
    assert DIRECTORY / "meta" in disk.files()


# -- initialize --------------------------------------------------------------------------------------------------------


def test_a_crash_during_the_first_start_leaves_the_storage_empty_or_complete() -> None:
    """The crash is moved to each successive I/O call."""
    number = 0
    while True:
        number += 1
        disk = SimulatedDisk(Random(number))
        disk.stop(after=number)
        try:
            with open_disk(disk) as storage:
                storage.initialize(Identity("attempt", "to", "begin", "x:1", "x:1"), ORIGIN)
            break
        except PowerCut:
            disk.crash()
            with open_disk(disk) as storage:
                if storage.identity is None:
                    storage.initialize(IDENTITY, ORIGIN)
                append(storage, 1, 3)
            with open_disk(disk) as storage:
                assert storage.identity is not None
                assert held(storage) == [(1, 1), (2, 1), (3, 1)]
    assert number > 20


def test_initialization_can_be_retried_after_a_full_disk(empty: SimulatedDisk) -> None:
    """The disk fills up at each successive write."""
    failures = 0
    with open_disk(empty) as storage:
        while storage.identity is None:
            empty.heal()
            empty.fail(errno.ENOSPC, "pwrite", "*", after=failures)
            with contextlib.suppress(StorageFullError):
                storage.initialize(IDENTITY, ORIGIN)
                break
            with pytest.raises(InternalError, match="before it was initialized"):
                append(storage, 1, 1)
            failures += 1
        empty.heal()
        append(storage, 1, 2)
    assert failures == 4  # zeros, the head of the segment, the first frame, meta
    with open_disk(empty) as storage:
        assert held(storage) == [(1, 1), (2, 1)]


def test_a_crash_at_any_point_of_joining_preserves_the_incarnation() -> None:
    """This covers every I/O call from generating the incarnation to initializing the storage from a snapshot."""
    number, told = 0, 0
    while True:
        number += 1
        disk = SimulatedDisk(Random(number))
        disk.stop(after=number)
        incarnation = ""

        def join(storage: DiskStorage) -> None:
            nonlocal incarnation
            incarnation = storage.draw_incarnation()
            cover(storage, at(5, 2))
            storage.initialize(dataclasses.replace(IDENTITY, incarnation=incarnation), at(5, 2))

        try:
            with open_disk(disk) as storage:
                join(storage)
            break
        except PowerCut:
            disk.crash()
            before = incarnation
            with open_disk(disk) as storage:
                if storage.identity is None:
                    join(storage)
                else:
                    incarnation = storage.identity.incarnation
                told += bool(before)
                assert before in ("", incarnation)
                append(storage, 6, 7, term=2)
            with open_disk(disk) as storage:
                assert storage.identity == dataclasses.replace(IDENTITY, incarnation=incarnation)
                assert held(storage) == [(6, 2), (7, 2)]
                assert DIRECTORY / "incarnation" not in disk.files()
    assert told > 20


def test_a_crash_while_reinitializing_from_another_snapshot_leaves_a_valid_storage() -> None:
    """A peer that crashed before it became a member may start from a different snapshot. Nothing of its first log
    remains.
    """
    number = 0
    while start_at_another_snapshot(SimulatedDisk(Random(number)), operation="*", after=number):
        number += 1
    assert number > 20
    for seed in range(40):  # the disk may keep any subset of the names that were not synced
        assert start_at_another_snapshot(SimulatedDisk(Random(seed)), operation="sync_directory", after=seed % 3)


def start_at_another_snapshot(disk: SimulatedDisk, operation: str, after: int) -> bool:
    """Initialize at one snapshot and crash, then begin at another one, and cut the power after so many calls of the
    operation. The storage must be valid in any case. Returns whether the power was cut.
    """

    def begin(storage: DiskStorage, index: int) -> None:
        cover(storage, at(index))
        storage.initialize(IDENTITY, at(index))

    disk.make_directory(DIRECTORY)
    disk.stop("create", "meta.tmp")
    with contextlib.suppress(PowerCut), open_disk(disk) as storage:
        begin(storage, 5)
    disk.crash()
    assert 1 == len(segments(disk))
    disk.stop(operation, "wal" if operation == "sync_directory" else "*", after=after)
    cut = False
    try:
        with open_disk(disk) as storage:
            begin(storage, 9)
    except PowerCut:
        cut = True
    disk.heal()
    disk.crash()
    with open_disk(disk) as storage:
        if storage.identity is None:
            begin(storage, 9)
        append(storage, 10, 11)
    with open_disk(disk) as storage:
        assert held(storage) == [(10, 1), (11, 1)]
    return cut


def test_a_crash_during_an_address_change_leaves_the_old_or_the_new_address(disk: SimulatedDisk) -> None:
    """No entries are lost."""
    number = 0
    found: set[str] = set()
    while True:
        copy = disk.copy(Random(number))
        with open_disk(copy) as storage:
            copy.stop(after=number)
            try:
                storage.move("moved:1", "moved:2")
                break
            except PowerCut:
                copy.crash()
        with open_disk(copy) as storage:
            assert storage.identity in (IDENTITY, dataclasses.replace(IDENTITY, address="moved:1", listen="moved:2"))
            found.add(storage.identity.address)
            assert len(held(storage)) == 6
            storage.move("moved:1", "moved:2")
            append(storage, 7, 7)
        number += 1
    assert {"10.0.0.1:7001", "moved:1"} == found


def test_an_address_change_on_a_full_disk_has_no_effect_and_can_be_retried(disk: SimulatedDisk) -> None:
    with open_disk(disk) as storage:
        disk.fail(errno.ENOSPC, "pwrite", "meta*")
        with pytest.raises(StorageFullError):
            storage.move("moved:1", "moved:2")
        assert storage.identity == IDENTITY
        disk.heal()
        storage.move("moved:1", "moved:2")
        append(storage, 7, 7)
    with open_disk(disk) as storage:
        assert storage.identity is not None
        assert ("moved:1", "moved:2") == (storage.identity.address, storage.identity.listen)


def test_a_failed_address_change_leaves_no_stale_bytes_in_meta(disk: SimulatedDisk) -> None:
    """The failed attempt writes a longer line than the successful one that follows."""
    with open_disk(disk) as storage:
        disk.fail(errno.ENOSPC, "rename", "meta")
        with pytest.raises(StorageFullError):
            storage.move("a-very-long-address-that-came-to-nothing:1", "moved:2")
        disk.heal()
        storage.move("m:1", "m:2")
    with open_disk(disk) as storage:
        assert storage.identity == dataclasses.replace(IDENTITY, address="m:1", listen="m:2")


def test_a_leftover_incarnation_file_is_deleted_if_meta_exists(disk: SimulatedDisk) -> None:
    """A crash just after ``meta`` is written leaves both files, and ``meta`` takes precedence."""
    write_incarnation(disk, DIRECTORY, IDENTITY.incarnation)
    with open_disk(disk) as storage:
        assert storage.identity == IDENTITY
    assert DIRECTORY / "incarnation" not in disk.files()


@pytest.mark.parametrize("seed", range(8))
def test_initializing_without_a_snapshot_deletes_one_left_by_a_failed_attempt(seed: int) -> None:
    disk = SimulatedDisk(Random(seed))
    with open_disk(disk) as storage:
        cover(storage, at(9))
    with open_disk(disk) as storage:
        storage.initialize(IDENTITY, ORIGIN)
        append(storage, 1, 4)
        with pytest.raises(InternalError, match="the newest snapshot is None"):
            storage.release(4)
    disk.crash()
    with open_disk(disk) as storage:
        assert storage.image.snapshot() == ORIGIN
        assert held(storage) == [(index, 1) for index in (1, 2, 3, 4)]


@pytest.mark.parametrize("name", ["meta.tmp", "incarnation.tmp", "wal/segment-1.tmp", "snapshots/x.snap.1.tmp"])
def test_startup_deletes_temporary_files_in_all_directories(disk: SimulatedDisk, name: str) -> None:
    before = set(disk.files())
    disk.put(DIRECTORY / name, b"half of it")
    with open_disk(disk):
        assert before == set(disk.files())


def test_the_lock_is_released_after_all_other_files_are_closed(tmp_path: Path) -> None:
    """An open that fails to get the lock does not leak a descriptor."""
    closed: list[str] = []

    class Watched(OsFileSystem):
        def open(self, path: Path, *, create: bool = False) -> File:
            file = super().open(path, create=create)
            close = file.close

            def told() -> None:
                closed.append(path.name)
                close()

            file.close = told  # type: ignore[method-assign]
            return file

    with contextlib.closing(DiskStorage(tmp_path, segment_bytes=4096, filesystem=Watched())) as storage:
        storage.initialize(IDENTITY, ORIGIN)
        append(storage, 1, 2)
        closed.clear()
        with pytest.raises(DataDirInUseError):
            DiskStorage(tmp_path, filesystem=Watched())
        assert ["lock"] == closed
        closed.clear()
    assert "lock" == closed[-1]
    assert len(closed) > 1


# -- snapshot and log --------------------------------------------------------------------------------------------------


def test_segments_are_deleted_only_if_a_durable_snapshot_covers_them(disk: SimulatedDisk) -> None:
    """The last segment is never deleted."""
    with open_disk(disk) as storage:
        count = len(segments(disk))
        assert count > 3
        with pytest.raises(InternalError):
            storage.release(4)
        assert len(segments(disk)) == count
        cover(storage, at(4))
        storage.release(4)
        remaining = len(segments(disk))
        assert 1 < remaining < count
        cover(storage, at(6))
        storage.release(6)
        assert len(segments(disk)) == 1
    with open_disk(disk) as storage:
        assert storage.image.snapshot() == at(6)
        append(storage, 7, 8)
    with open_disk(disk) as storage:
        assert held(storage) == [(7, 1), (8, 1)]


def test_gap_between_snapshot_and_log_is_damage(disk: SimulatedDisk) -> None:
    """The log was compacted up to a snapshot that has since been lost (canonical/raft#199, hashicorp/raft#85)."""
    with open_disk(disk) as storage:
        cover(storage, at(2))
        cover(storage, at(5))
        storage.release(5)
    disk.remove(DIRECTORY / "snapshots" / f"{1:016x}-{5:016x}.snap")
    with pytest.raises(CorruptionError, match="first entry"):
        open_disk(disk)


def test_losing_the_snapshot_that_replaced_the_log_is_damage(disk: SimulatedDisk) -> None:
    """This is detected even if the log has no entries that would reveal the gap."""
    with open_disk(disk) as storage:
        cover(storage, at(9, 2))
        storage.write([Write(snapshot=at(9, 2))])
    disk.remove(DIRECTORY / "snapshots")
    with pytest.raises(CorruptionError, match="snapshot at index 9"):
        open_disk(disk)


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("older", [False, True])
def test_losing_the_snapshot_of_a_fully_compacted_log_is_damage(disk: SimulatedDisk, late: bool, older: bool) -> None:
    """This holds whether the only segment, which has no entries, was created before or after the snapshot. Otherwise,
    the peer would start like a new one and lose entries that it has acknowledged.
    """
    with open_disk(disk) as storage:
        if older:
            cover(storage, at(2))
        if not late:
            cover(storage, at(6))
        before = len(segments(disk))
        term = 1
        while len(segments(disk)) == before:
            term += 1
            storage.write([Write(hard_state=HardState(term, "a", 0))])
        if late:
            cover(storage, at(6))
        storage.release(6)
        assert 1 == len(segments(disk))
    with open_disk(disk) as storage:
        assert (6, [], 6) == (storage.image.snapshot().index, held(storage), storage.image.last_index())
    disk.remove(DIRECTORY / "snapshots" / f"{1:016x}-{6:016x}.snap")
    with pytest.raises(CorruptionError):
        open_disk(disk)


@pytest.mark.parametrize("torn", [False, True])
def test_the_previous_segment_is_kept_while_the_last_one_has_no_frame(disk: SimulatedDisk, torn: bool) -> None:
    """The identity, term and vote have to be read from the previous segment. The frame may be missing because the disk
    was full, or because it was torn.
    """
    with open_disk(disk) as storage:
        cover(storage, at(6))
        before = segments(disk)
        disk.fail(errno.ENOSPC, "pwrite", f"*-{7:016x}.wal")
        with pytest.raises(StorageFullError):
            append(storage, 7, 7)
        assert len(before) + 1 == len(segments(disk))
        if not torn:
            storage.release(6)
    disk.heal()
    disk.kill()
    with open_disk(disk) as storage:
        storage.release(6)
        assert 2 == len(segments(disk))
    with open_disk(disk) as storage:
        assert (IDENTITY, HardState(1, "a", 6)) == (storage.identity, storage.image.hard_state)
        append(storage, 7, 7)
        storage.release(6)
        assert 1 == len(segments(disk))
    with open_disk(disk) as storage:
        assert ([(7, 1)], HardState(1, "a", 6)) == (held(storage), storage.image.hard_state)


def test_a_log_whose_first_entry_has_an_older_term_than_the_snapshot_is_dropped(disk: SimulatedDisk) -> None:
    """That entry comes directly after the snapshot's index, so it must belong to a conflicting history. This happens if
    the log was compacted before a received snapshot replaced it.
    """
    with open_disk(disk) as storage:
        cover(storage, at(4, 3))
        storage.release(4)
    segment_of_the_fifth = segments(disk)[0]
    assert segment_of_the_fifth.name.endswith(f"-{5:016x}.wal")
    with open_disk(disk) as storage:
        assert held(storage) == []
        append(storage, 5, 5, term=3)
    with open_disk(disk) as storage:
        assert held(storage) == [(5, 3)]


def test_damaged_snapshot_is_detected_at_the_start_or_when_it_is_read(disk: SimulatedDisk) -> None:
    """A damaged header is detected at startup, and a damaged chunk when it is read."""
    with open_disk(disk) as storage:
        cover(storage, at(4))
    ((path, whole),) = ((path, data) for path, data in disk.files().items() if path.suffix == ".snap")
    disk.put(path, whole.replace(b"state", b"stale"))
    with (
        open_disk(disk) as storage,
        storage.open_snapshot(4) as (_, chunks),
        pytest.raises(CorruptionError),
    ):
        list(chunks)
    disk.put(path, b"x" + whole[1:])
    with pytest.raises(CorruptionError):
        open_disk(disk)


def test_a_full_disk_at_startup_loses_nothing_and_the_next_start_succeeds(disk: SimulatedDisk) -> None:
    with open_disk(disk) as storage:
        cover(storage, at(9, 2))
    disk.fail(errno.ENOSPC, "create", "segment-*")
    disk.fail(errno.ENOSPC, "pwrite", "*.wal", after=1)
    with pytest.raises(StorageFullError):
        open_disk(disk)
    disk.heal()
    with open_disk(disk) as storage:
        assert storage.image.snapshot() == at(9, 2)
        append(storage, 10, 10, term=2)
    with open_disk(disk) as storage:
        assert held(storage) == [(10, 2)]


def test_no_thread_outlives_close(tmp_path: Path) -> None:
    """Closing the storage stops the thread that preallocates segments."""
    before = threading.enumerate()  # the thread of an earlier test may be ending
    with contextlib.closing(DiskStorage(tmp_path, segment_bytes=4096)) as storage:
        storage.initialize(IDENTITY, ORIGIN)
        append(storage, 1, 1)
    assert set() == set(threading.enumerate()) - set(before)
    assert not [path for path in (tmp_path / "wal").iterdir() if path.suffix == ".tmp"]


def test_writes_fail_after_a_failed_sync(empty: SimulatedDisk) -> None:
    """``close`` still works, and the log is readable after a restart."""
    with open_disk(empty) as storage:
        storage.initialize(IDENTITY, ORIGIN)
        append(storage, 1, 1)
        empty.fail(errno.EIO, "fdatasync", "*.wal")
        with pytest.raises(StorageError):
            append(storage, 2, 2)
        empty.heal()
        with pytest.raises(StorageError, match="restart"):
            append(storage, 3, 3)
    with open_disk(empty) as storage:
        assert held(storage)[:1] == [(1, 1)]
