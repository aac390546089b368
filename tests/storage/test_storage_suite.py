"""Both built-in storages pass the public storage conformance suite."""

from pathlib import Path
from random import Random

import pytest
from support.storage_suite import DurableStorageSuite, StorageSuite

from replikv.storage.base import Storage
from replikv.storage.disk import DiskStorage
from replikv.storage.memory import VolatileStorage
from replikv.testing.simulated_disk import SimulatedDisk


class RealDiskSuite(DurableStorageSuite):
    @pytest.mark.posix("reopens the storage while the unfinished snapshot is still open")
    def test_half_a_snapshot_is_gone_after_a_restart(self, storage: Storage, tmp_path: Path) -> None:
        super().test_half_a_snapshot_is_gone_after_a_restart(storage, tmp_path)


class TestDiskStorage(RealDiskSuite):
    def open_storage(self, directory: Path) -> Storage:
        return DiskStorage(directory, segment_bytes=64 * 1024)


class TestDiskStorageOfTinySegments(RealDiskSuite):
    """DiskStorage with tiny segments: a few writes fill one, and some frames are larger than one."""

    def open_storage(self, directory: Path) -> Storage:
        return DiskStorage(directory, segment_bytes=4096)


class TestDiskStorageThatLosesPower(DurableStorageSuite):
    """DiskStorage that loses its power before each opening. Data that was not synced may be lost."""

    disk: SimulatedDisk | None = None

    def open_storage(self, directory: Path) -> Storage:
        if self.disk is None:
            self.disk = SimulatedDisk(Random(directory.name))
        self.disk.crash()
        return DiskStorage(directory, segment_bytes=4096, filesystem=self.disk, prepare_ahead=False)


class TestVolatileStorage(StorageSuite):
    def open_storage(self, directory: Path) -> Storage:
        return VolatileStorage()
