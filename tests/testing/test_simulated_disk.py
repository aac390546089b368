"""The simulated disk guarantees exactly what a real disk guarantees."""

import errno
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from replikv.errors import InternalError, StorageError
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import SECTOR_BYTES
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk

DIRECTORY = Path("/data")
FILE = DIRECTORY / "file"
OTHER = DIRECTORY / "other"
OLD, NEW, NEWER = b"o", b"n", b"N"
SEEDS = range(200)


def disk_with(content: bytes, seed: int = 0) -> SimulatedDisk:
    return SimulatedDisk(Random(seed), files={FILE: content})


def test_files_are_read_as_they_were_written() -> None:
    """Without faults, files are read as written, synced or not."""
    disk = SimulatedDisk(Random(0))
    disk.make_directory(DIRECTORY)
    file = disk.open(FILE, create=True)
    file.pwrite(b"hello", 3)
    file.pwrite(b"j", 3)
    assert (8, b"\0\0\0je", b"lo", b"") == (file.size(), file.pread(5, 0), file.pread(5, 6), file.pread(5, 9))
    disk.rename(FILE, OTHER)
    assert ["other"] == disk.list_directory(DIRECTORY)
    disk.unlink(OTHER)
    assert b"jello" == file.pread(5, 3)
    assert [] == disk.list_directory(DIRECTORY)
    file.close()
    with pytest.raises(InternalError):
        file.size()


def test_a_missing_file_raises_storage_error() -> None:
    """This matches the real file system."""
    disk = disk_with(b"")
    for attempt in (
        lambda: disk.open(OTHER),
        lambda: disk.open(DIRECTORY),
        lambda: disk.unlink(OTHER),
        lambda: disk.rename(OTHER, FILE),
        lambda: disk.list_directory(DIRECTORY / "missing"),
        lambda: disk.sync_directory(DIRECTORY / "missing"),
        lambda: disk.make_directory(FILE / "below"),
    ):
        with pytest.raises(StorageError):
            attempt()


def test_synced_data_survives_a_crash() -> None:
    """``fdatasync`` persists the data, ``fsync`` the file length, and ``sync_directory`` the directory entries."""
    for seed in SEEDS:
        disk = SimulatedDisk(Random(seed))
        disk.make_directory(DIRECTORY)
        file = disk.open(FILE, create=True)
        file.pwrite(OLD * 2000, 0)
        file.fsync()
        file.pwrite(NEW * 1000, 0)
        file.fdatasync()
        disk.rename(FILE, OTHER)
        disk.sync_directory(DIRECTORY)
        disk.crash()
        assert {OTHER: NEW * 1000 + OLD * 1000} == disk.files()


def test_any_unsynced_sectors_may_survive() -> None:
    """A crash keeps complete sectors, in any combination, from any of the writes since the sync."""
    seen = Counter[bytes]()
    for seed in SEEDS:
        disk = disk_with(OLD * 3 * SECTOR_BYTES, seed)
        file = disk.open(FILE)
        file.pwrite(NEW * 2 * SECTOR_BYTES, 0)
        file.pwrite(NEWER * SECTOR_BYTES, 0)
        disk.crash()
        found = disk.read(FILE)
        sectors = [found[at : at + SECTOR_BYTES] for at in range(0, len(found), SECTOR_BYTES)]
        assert all(sector == sector[:1] * SECTOR_BYTES for sector in sectors)
        seen[b"".join(sector[:1] for sector in sectors)] += 1
    assert {first + second + OLD for first in (OLD, NEW, NEWER) for second in (OLD, NEW)} == set(seen)


def test_a_partial_sector_write_preserves_the_rest_of_the_sector() -> None:
    for seed in SEEDS:
        disk = disk_with(OLD * SECTOR_BYTES, seed)
        disk.open(FILE).pwrite(NEW, 5)
        disk.crash()
        assert disk.read(FILE) in (OLD * SECTOR_BYTES, OLD * 5 + NEW + OLD * (SECTOR_BYTES - 6))


def test_an_append_may_be_lost_in_a_crash_after_only_fdatasync() -> None:
    """The data may survive without the new file length, in which case no reader sees it."""
    seen = set()
    for seed in SEEDS:
        disk = disk_with(OLD, seed)
        file = disk.open(FILE)
        file.pwrite(OLD + NEW * SECTOR_BYTES, 0)
        file.fdatasync()
        disk.crash()
        seen.add(disk.read(FILE))
    assert {OLD, OLD + NEW * SECTOR_BYTES} == seen


def test_any_subset_of_unsynced_directory_changes_may_survive() -> None:
    """A rename survives completely or not at all."""
    seen = set()
    for seed in SEEDS:
        disk = SimulatedDisk(Random(seed), files={FILE: b"1", OTHER: b"2", DIRECTORY / "third": b"3"})
        disk.rename(FILE, OTHER)
        disk.unlink(DIRECTORY / "third")
        disk.crash()
        seen.add(tuple(sorted((path.name, data) for path, data in disk.files().items())))
    before, after = (("file", b"1"), ("other", b"2")), (("other", b"1"),)
    third = (("third", b"3"),)
    assert {before, before + third, after, after + third} == seen


def test_a_synced_file_may_be_lost_if_its_directory_is_not_synced() -> None:
    seen = set()
    for seed in SEEDS:
        disk = SimulatedDisk(Random(seed))
        disk.make_directory(DIRECTORY)
        file = disk.open(FILE, create=True)
        file.pwrite(NEW, 0)
        file.fsync()
        disk.crash()
        seen.add(tuple(disk.files().values()))
    assert {(), (NEW,)} == seen


def test_retrying_a_failed_sync_does_not_make_the_data_durable() -> None:
    """The data stays readable in the page cache and the retry succeeds, but a crash may lose it. The disk records the
    retry.
    """
    seen = set()
    for seed in SEEDS:
        disk = disk_with(OLD * 2 * SECTOR_BYTES, seed)
        file = disk.open(FILE)
        file.pwrite(NEW * 2 * SECTOR_BYTES, 0)
        disk.fail(errno.EIO, "fdatasync", times=1)
        with pytest.raises(StorageError):
            file.fdatasync()
        assert disk.syncs_after_failure == []
        file.fdatasync()
        assert disk.syncs_after_failure == [("fdatasync", "file")]
        assert NEW * 2 * SECTOR_BYTES == disk.read(FILE)
        disk.crash()
        seen.add(disk.read(FILE)[::SECTOR_BYTES])
    assert {OLD * 2, NEW + OLD, OLD + NEW, NEW * 2} == seen


def test_the_page_cache_may_drop_data_of_a_failed_sync() -> None:
    """The data may be missing once the process has exited. Rewriting it allows it to be synced."""
    seen = set()
    for seed in SEEDS:
        disk = disk_with(OLD * SECTOR_BYTES, seed)
        file = disk.open(FILE)
        file.pwrite(NEW * SECTOR_BYTES, 0)
        disk.fail(errno.EIO, "fdatasync")
        with pytest.raises(StorageError):
            file.fdatasync()
        disk.kill()
        seen.add(disk.read(FILE)[:1])
        file = disk.open(FILE)
        file.pwrite(NEWER * SECTOR_BYTES, 0)
        file.fdatasync()
        disk.crash()
        assert NEWER * SECTOR_BYTES == disk.read(FILE)
    assert {OLD, NEW} == seen


def test_killing_a_process_loses_no_written_data() -> None:
    """A killed process loses only its locks and open files. A later crash can still lose unsynced data."""
    disk = disk_with(OLD)
    file = disk.open(FILE)
    assert file.try_lock()
    file.pwrite(NEW, 0)
    disk.kill()
    with pytest.raises(PowerCut):
        file.pread(1, 0)
    assert NEW == disk.read(FILE)
    assert disk.open(FILE).try_lock()


def test_a_lock_is_held_until_the_file_is_closed() -> None:
    """The lock also excludes a second open file in the same process."""
    disk = disk_with(OLD)
    first, second = disk.open(FILE), disk.open(FILE)
    assert (True, False) == (first.try_lock(), second.try_lock())
    first.close()
    assert second.try_lock()


def test_faults_apply_to_matching_calls() -> None:
    """Faults match by operation and name, skip ``after`` calls, and apply ``times`` times, until ``heal``."""
    disk = SimulatedDisk(Random(0), files={FILE: OLD, OTHER: OLD})
    disk.fail(errno.EIO, "open", "fi*", after=1, times=2)
    disk.fail(errno.ENOSPC, "unlink")
    outcomes = []
    for path in (OTHER, FILE, OTHER, FILE, FILE, FILE):
        try:
            disk.open(path).close()
            outcomes.append("")
        except StorageError as error:
            outcomes.append(str(error)[:17])
    failed = f"cannot open {DIRECTORY}"
    assert ["", "", "", failed, failed, ""] == outcomes
    with pytest.raises(StorageFullError):
        disk.unlink(FILE)
    disk.heal()
    disk.unlink(FILE)
    assert [("open", "file"), ("unlink", "file"), ("unlink", "file")] == disk.calls[-3:]


def test_a_power_cut_can_interrupt_a_call() -> None:
    """The interrupted call may or may not take effect. Later calls raise PowerCut until the next start."""
    seen = set()
    for seed in SEEDS:
        disk = disk_with(OLD, seed)
        file = disk.open(FILE)
        disk.stop("rename")
        with pytest.raises(PowerCut):
            disk.rename(FILE, OTHER)
        with pytest.raises(PowerCut):
            file.pwrite(NEW, 0)
        file.close()
        disk.crash()
        seen.update(disk.list_directory(DIRECTORY))
        assert disk.files().keys() in ({FILE}, {OTHER})
    assert {"file", "other"} == seen


def test_a_failed_write_may_be_partly_applied() -> None:
    """It writes a prefix of whole sectors, from none to all of them."""
    seen = set()
    for seed in SEEDS:
        disk = disk_with(OLD * 2 * SECTOR_BYTES, seed)
        disk.fail(errno.EIO, "pwrite")
        with pytest.raises(StorageError):
            disk.open(FILE).pwrite(NEW * 2 * SECTOR_BYTES, 0)
        seen.add(disk.read(FILE)[::SECTOR_BYTES])
    assert {OLD * 2, NEW + OLD, NEW * 2} == seen


def test_a_full_disk_allows_overwriting() -> None:
    """A write beyond the capacity fails, possibly after a partial write. Removing files frees space."""
    disk = SimulatedDisk(Random(0), files={FILE: OLD * 1024, OTHER: OLD * 512}, capacity_bytes=2048)
    assert disk.free_bytes(DIRECTORY) == 512
    file = disk.open(FILE)
    file.pwrite(NEW * 1024, 0)
    with pytest.raises(StorageFullError):
        file.pwrite(NEW * 1024, 1024)
    assert (1536, 0) == (file.size(), disk.free_bytes(DIRECTORY))
    disk.unlink(OTHER)
    file.pwrite(NEW * 512, 1536)
    assert file.size() == 2048


def test_the_same_seed_gives_the_same_disk() -> None:
    def runtime(seed: int) -> dict[Path, bytes]:
        disk = disk_with(OLD * 10_000, seed)
        for number in range(20):
            file = disk.open(FILE)
            file.pwrite(bytes([number]) * 3000, number * 100)
            disk.rename(FILE, OTHER)
            disk.rename(OTHER, FILE)
            disk.crash()
            if OTHER in disk.files():
                disk.rename(OTHER, FILE)
            disk.rot(FILE)
        return disk.files()

    assert runtime(1) == runtime(1)
    assert runtime(1) != runtime(2)


def test_a_copy_is_independent() -> None:
    """A copy has the unsynced data, but not the locks."""
    disk = disk_with(OLD)
    file = disk.open(FILE)
    assert file.try_lock()
    file.pwrite(NEW, 0)
    copy = disk.copy(Random(0))
    assert copy.open(FILE).try_lock()
    copy.open(FILE).pwrite(NEWER, 0)
    assert (NEW, NEWER) == (disk.read(FILE), copy.read(FILE))


def test_only_syncs_can_be_ignored() -> None:
    """An ignored sync succeeds, but a crash may still lose the data."""
    with pytest.raises(ValueError, match="pwrite"):
        SimulatedDisk(Random(0), ignored=["pwrite"])
    disk = SimulatedDisk(Random(1), files={FILE: OLD}, ignored=["fdatasync"])
    seen = set()
    for _ in SEEDS:
        disk.put(FILE, OLD)
        file = disk.open(FILE)
        file.pwrite(NEW, 0)
        file.fdatasync()
        disk.crash()
        seen.add(disk.read(FILE))
    assert {OLD, NEW} == seen
