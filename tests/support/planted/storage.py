"""Planted bugs in the write-ahead log, snapshots and disk I/O."""

from pathlib import Path
from typing import Any, Final

from replikv.peer.driver import Driver
from replikv.peer.snapshots.coordinator import SnapshotCoordinator
from replikv.raft.entries import HardState, SnapshotMetadata
from replikv.raft.stable import Write
from replikv.storage import disk as disk_module
from replikv.storage import replay as recovery
from replikv.storage import snapshotter
from replikv.storage import wal as wal_module
from replikv.storage.assembly import assemble
from replikv.storage.base import SnapshotWriter, StorageFullError
from replikv.storage.chunkfile import ChunkFileWriter
from replikv.storage.disk import DiskStorage
from replikv.storage.frames import Tail, classify_tail
from replikv.storage.records import encode_header_records
from replikv.storage.snapshotter import Snapshotter
from replikv.storage.wal import Wal
from replikv.testing.simulated_disk import SimulatedDisk
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import LAGGING, SMALL, Original, bug, replaces

_TORN_WRITES: Final = SMALL | {"cuts_in_writes": 2.0, "clients": 8, "think_s": 0.02, "write_s": 0.05}
"""Power failures while frames are large enough to span sectors."""


@bug()
def skip_the_sync_of_the_log(patch: Patch) -> None:
    """Bug: a log write is treated as durable without an fsync (etcd#14370)."""
    patch.set(wal_module, "sync", lambda file: None)


@bug()
def skip_a_directory_sync(patch: Patch) -> None:
    """Bug: the directory entries for new segments and snapshots are never fsynced."""
    patch.set(SimulatedDisk, "sync_directory", lambda self, path: None)


@bug(SMALL, failing_syncs=1, seeds=30)
@replaces(Wal, "write")
def retry_a_failed_sync(original: Original, self: Wal, writes: Any) -> None:
    """Bug: after a failed fsync, the write is retried as if nothing had been lost (fsyncgate)."""
    for _ in range(3):
        try:
            original(self, writes)
        except Exception:  # the bug
            self._failure = None
            continue
        return
    original(self, writes)


@bug(SMALL, cuts_in_writes=2, think_s=0.05, snapshot_log_entries=25, segment_bytes=2048, write_s=0.05, seeds=30)
@replaces(SnapshotCoordinator, "start_if_due")
def delete_segments_before_the_snapshot_is_durable(original: Original, self: SnapshotCoordinator) -> None:
    """Bug: the log is compacted when a snapshot starts, instead of once the snapshot is durable.

    See canonical/raft#199.
    """
    busy = self.taker.busy
    original(self)
    if self.taker.busy and not busy and isinstance(self._storage, DiskStorage):
        self._storage._wal.release(self._applier.index)  # type: ignore[union-attr]


@bug()
@replaces(DiskStorage, "write")
def lose_the_hard_state(original: Original, self: DiskStorage, writes: Any) -> None:
    """Bug: only entries are persisted, while the term and vote stay in memory (PySyncObj)."""
    original(self, [Write(None, write.entries, write.snapshot) for write in writes])


@bug(_TORN_WRITES)
@replaces(recovery, "classify_tail")
def refuse_a_torn_tail(original: Original, *arguments: Any) -> Tail:
    """Bug: a final frame that was torn by a power failure is treated as corruption (etcd#5230)."""
    return Tail.CLEAN if classify_tail(*arguments) is Tail.CLEAN else Tail.DAMAGED


@bug(SMALL, bit_flips=2, segment_bytes=16384, snapshot_log_entries=100000, think_s=0.2, seeds=30)
@replaces(recovery, "classify_tail")
def take_damage_for_a_torn_tail(original: Original, *arguments: Any) -> Tail:
    """Bug: corruption in a synced frame is mistaken for a torn write, so the log is truncated there (pebble#453)."""
    return Tail.CLEAN if classify_tail(*arguments) is Tail.CLEAN else Tail.TORN


@bug(SMALL, cuts_in_writes=2, think_s=0.1, seeds=30)
@replaces(DiskStorage, "write")
def write_the_hard_state_apart(original: Original, self: DiskStorage, writes: Any) -> None:
    """Bug: the hard state is written and synced before the entries that its commit index covers."""
    original(self, [Write(write.hard_state) for write in writes])
    original(self, [Write(None, write.entries, write.snapshot) for write in writes])


@bug()
def begin_a_segment_without_the_vote(patch: Patch) -> None:
    """Bug: a new segment omits the term and vote, which are lost when the old segments are deleted (PySyncObj)."""
    patch.set(
        wal_module,
        "encode_header_records",
        lambda identity, marker, _: encode_header_records(identity, marker, HardState()),
    )


@bug(SMALL, cuts_in_writes=2, think_s=0.05, snapshot_log_entries=10, seeds=30)
def publish_a_snapshot_before_it_is_whole(patch: Patch) -> None:
    """Bug: a snapshot is written under its final name, so a crash leaves a partial snapshot.

    See etcd#18055 and logcabin#174.
    """

    def replacement(self: Snapshotter, metadata: SnapshotMetadata) -> SnapshotWriter:
        path = self._directory / snapshotter._name(metadata)
        return snapshotter._Writer(self, self._filesystem, path, metadata)

    patch.set(Snapshotter, "create", replacement)

    def rename(self: SimulatedDisk, source: Path, target: Path) -> None:
        if source != target:
            original(self, source, target)

    original = patch.set(SimulatedDisk, "rename", rename)


@bug()
@replaces(ChunkFileWriter, "finish")
def rename_a_snapshot_before_it_is_synced(original: Original, self: ChunkFileWriter, extra: bytes = b"") -> None:
    """Bug: a snapshot is renamed to its final name before its data is durable."""
    with Patch() as inner:
        inner.set(type(self._file), "fsync", lambda file: None)
        original(self, extra)


@bug(full_disks=0.5, segment_bytes=2048, clients=8, think_s=0.1, crashes=0, cuts_in_writes=0)
def never_recover_from_a_full_disk(patch: Patch) -> None:
    """Bug: once the disk has been full, the log never accepts writes again (arcadedb#5345)."""
    full: set[Wal] = set()

    def replacement(self: Wal, writes: Any) -> None:
        try:
            if self in full:
                raise StorageFullError("the disk was full before")
            original(self, writes)
        except StorageFullError:
            full.add(self)
            raise

    original = patch.set(Wal, "write", replacement)


@bug(_TORN_WRITES)
def leave_a_torn_tail(patch: Patch) -> None:
    """Bug: recovery does not erase a torn log frame, so a shorter frame overwrites only part of it (amelie#17)."""
    patch.set(recovery, "wipe", lambda file, start, end: None)


@bug(LAGGING, partitions=0, peers=5, chaos_s=20, heartbeat_s=0.1, snapshot_log_entries=25, cuts_in_writes=2, seeds=60)
def go_on_with_a_log_that_the_snapshot_contradicts(patch: Patch) -> None:
    """Bug: after a power failure, a peer keeps a log that does not match the snapshot it received.

    See canonical/raft#199.
    """
    patch.set(disk_module, "assemble", lambda *arguments: assemble(*arguments)._replace(log_matches=True))


@bug(LAGGING, partitions=0, segment_bytes=2048, cuts_in_writes=2, chaos_s=15, seeds=60)
@replaces(Snapshotter, "_publish")
def remove_the_old_snapshot_before_the_new_one_is_durable(
    original: Original, self: Snapshotter, *arguments: Any
) -> None:
    """Bug: the old snapshot is deleted before the new one is durable, so a crash in between leaves no snapshot."""
    for path in self._paths():
        self._filesystem.unlink(path)
    original(self, *arguments)


@bug(hanging_disks=0.3)
@replaces(Driver, "tick")
def let_no_time_pass_while_the_disk_writes(original: Original, self: Driver) -> None:
    """Bug: a peer ignores ticks during a write, so operations do not time out while its disk is hung."""
    if not self.persister.outstanding:
        original(self)
