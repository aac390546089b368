"""Release 0.6.0 can open a directory at every stage of recovering from a disk rollback."""

import contextlib
import importlib

import pytest
from support.mixed_releases import release
from support.storage_suite import take_snapshot

from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage

MEMBERSHIP = Membership.of_voters({"a": "a:1"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "is_outdated", "for_release"),
    [("interrupted recovery", True, True), ("recovered", False, False), ("full disk", True, False)],
)
def test_release_0_6_opens_a_directory_at_each_stage_of_disk_rollback_recovery(
    tmp_path, state, is_outdated, for_release
):
    released = importlib.import_module(f"{release('992b0f6').__name__}.storage.disk").DiskStorage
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

    for storage_class, expected in ((DiskStorage, is_outdated), (released, for_release)):
        with contextlib.closing(storage_class(tmp_path, segment_bytes=4096)) as storage:
            assert ("first", 100) == (storage.identity.incarnation, storage.image.last_index())
            assert (expected, state != "recovered") == (storage.outdated, storage.abandoned)
