"""The previous release can open a directory at every stage of recovering from a disk rollback."""

import contextlib
import importlib

import pytest
from support.mixed_releases import release
from support.releases import LATEST
from support.storage_suite import take_snapshot

from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage

MEMBERSHIP = Membership.of_voters({"a": "a:1"})


@pytest.mark.slow
@pytest.mark.parametrize("state", ["interrupted recovery", "recovered", "full disk"])
def test_both_releases_open_a_directory_at_each_stage_of_disk_rollback_recovery(tmp_path, state):
    released = importlib.import_module(f"{release(LATEST).__name__}.storage.disk").DiskStorage
    with contextlib.closing(DiskStorage(tmp_path, segment_bytes=4096)) as storage:
        storage.initialize(Identity("cluster", "a", "first", "a:1", "a:1"), SnapshotMetadata(0, 0, MEMBERSHIP))
        if state == "full disk":
            (tmp_path / "outdated.tmp").touch()
        else:
            storage.mark_outdated()
        storage.draw_incarnation()
        take_snapshot(storage, SnapshotMetadata(100, 2, MEMBERSHIP), b"state")
        if state == "recovered":
            storage.reinstate()

    for storage_class in (DiskStorage, released):
        with contextlib.closing(storage_class(tmp_path, segment_bytes=4096)) as storage:
            assert ("first", 100) == (storage.identity.incarnation, storage.image.last_index())
            assert (state != "recovered",) * 2 == (storage.outdated, storage.abandoned)
