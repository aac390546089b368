"""On-disk storage for a peer with a data directory: its identity, write-ahead log and snapshots.

The ``meta``, ``wal`` and ``snapshotter`` modules read and write these files, and ``assembly`` combines them at startup.

If the disk is full, and the process has no workers or their reserve is not enough, these limits apply until there is
space (see docs/disks.md):

- A worker beyond the previous number of workers logs ``disk full`` and waits.
- XFS cannot create the control socket, so the CLI cannot connect. If the log segment is also used up, workers wait.
- Without free inodes, no file system can create the control socket. The CLI says so.
- A peer cannot rejoin the cluster.
- btrfs and ZFS need space even to overwrite a file, so the peer may fail to start with StorageError.
- A peer that has no log yet cannot create one, and stops with StorageError.

A peer may be unable to heal from a disk rollback if the disk went back to just after the bootstrap, and the member has
since been replaced. It then waits, or stops with WrongClusterError.

On Windows, an old log segment or snapshot that another program has open is deleted later.
"""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from replikv.errors import DataDirInUseError, InternalError, StorageError
from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE, HardState, SnapshotMetadata
from replikv.raft.stable import MemoryStorage, Write
from replikv.settings import Settings
from replikv.storage.assembly import assemble, encode_owner, find_owner
from replikv.storage.base import Identity, SnapshotWriter, Storage, StorageFullError, random_id
from replikv.storage.exclusion import try_exclusive_lock
from replikv.storage.filesystem import TEMPORARY_SUFFIX, File, FileSystem, OsFileSystem, remove_temporaries
from replikv.storage.meta import (
    INCARNATION_NAME,
    META_NAME,
    UNFINISHED_OUTDATED_NAME,
    read_incarnation,
    read_meta,
    read_outdated,
    remove_incarnation,
    remove_outdated,
    write_incarnation,
    write_meta,
    write_outdated,
)
from replikv.storage.ownership import data_directory
from replikv.storage.snapshotter import Snapshotter
from replikv.storage.wal import Wal

__all__ = ["DiskStorage"]

_DEFAULTS: Final = Settings()


class DiskStorage(Storage):
    """Storage in a data directory, which is created if necessary and stays locked until :meth:`close`.

    ``segment_bytes`` is the size of a log segment. With ``prepare_ahead``, a background thread zero-fills the next
    segment before it is needed. Simulations disable this to keep the order of calls reproducible. ``control_socket`` is
    where a peer that is still using the directory would answer (see ``exclusion.py``).

    Raises DataDirInUseError if the directory is already open, CorruptionError if it is damaged, and StorageError if it
    is not writable or was written by a newer release.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        segment_bytes: int = _DEFAULTS.wal_segment_bytes,
        snapshots_kept: int = _DEFAULTS.snapshots_kept,
        filesystem: FileSystem | None = None,
        prepare_ahead: bool = True,
        new_id: Callable[[], str] = random_id,
        control_socket: str = _DEFAULTS.control_socket,
    ) -> None:
        self._new_id = new_id
        self._directory = Path(directory)
        self._wal_directory = self._directory / "wal"
        self._filesystem = OsFileSystem() if filesystem is None else filesystem
        self._segment_bytes = segment_bytes
        self._prepare_ahead = prepare_ahead
        self._wal: Wal | None = None
        self.identity = None
        self.image = MemoryStorage()
        self._filesystem.make_directory(self._directory)
        with contextlib.ExitStack() as held:
            held.enter_context(data_directory(self._directory))
            self._lock = self._acquire_lock(control_socket)
            self._held = held.pop_all()
        try:
            for part in (self._directory, self._wal_directory, self._directory / "snapshots"):
                self._filesystem.make_directory(part)
                self._check_writable(part)
            self._filesystem.sync_directory(self._directory)
            remove_temporaries(self._filesystem, self._directory, keep=UNFINISHED_OUTDATED_NAME)
            self._snapshots = Snapshotter(self._filesystem, self._directory / "snapshots", kept=snapshots_kept)
            self._open()
        except BaseException:
            self.close()
            raise

    def draw_incarnation(self) -> str:
        """Implement :meth:`Storage.draw_incarnation`. The value is kept in ``DIR/incarnation`` until initialization."""
        incarnation = read_incarnation(self._filesystem, self._directory)
        if incarnation is None:
            incarnation = self._new_id()
            write_incarnation(self._filesystem, self._directory, incarnation)
        return incarnation

    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> None:
        """Implement :meth:`Storage.initialize`. If the snapshot's index is above 0, its file must be committed first.

        The call can be retried after StorageFullError. A crash at any point leaves the storage empty.
        """
        if self.identity is not None:
            raise InternalError(f"{self._directory} already belongs to {self.identity.node_id}")
        self._expect_durable(snapshot)
        if snapshot.index > 0 and read_incarnation(self._filesystem, self._directory) is None:
            # Without the incarnation file, a crash before ``meta`` is written would be mistaken for a lost ``meta``.
            write_incarnation(self._filesystem, self._directory, identity.incarnation)
        self._snapshots.remove_after(snapshot.index)
        hard_state = HardState(snapshot.term, NO_NODE, snapshot.index)
        self._wal = Wal.create(
            self._filesystem,
            self._wal_directory,
            segment_bytes=self._segment_bytes,
            ahead=self._prepare_ahead,
            identity=encode_owner(identity),
            marker=snapshot,
            hard_state=hard_state,
        )
        try:
            write_meta(self._filesystem, self._directory, identity)
        except BaseException:
            self._wal.close()
            self._wal = None
            raise
        remove_incarnation(self._filesystem, self._directory)
        if self.outdated:
            remove_outdated(self._filesystem, self._directory)
            self.outdated = False
        self.image.install(snapshot)
        self.image.hard_state = hard_state
        self.identity = identity

    @property
    def abandoned(self) -> bool:
        """See :attr:`Storage.abandoned`."""
        return self.identity is not None and INCARNATION_NAME in self._filesystem.list_directory(self._directory)

    def mark_outdated(self) -> None:
        """Implement :meth:`Storage.mark_outdated`."""
        if self.identity is not None and not self.outdated:
            write_outdated(self._filesystem, self._directory, self.identity.incarnation)
            self.outdated = True

    def reinstate(self) -> None:
        """Implement :meth:`Storage.reinstate`."""
        remove_incarnation(self._filesystem, self._directory)
        remove_outdated(self._filesystem, self._directory)
        self.outdated = False

    def clear(self) -> None:
        """Implement :meth:`Storage.clear`.

        ``meta`` is deleted first, because a directory with an ``incarnation`` file but no ``meta`` counts as empty.
        :meth:`initialize` deletes the remaining files.
        """
        self.draw_incarnation()
        if self.identity is not None:  # a joining peer may have only a snapshot to discard
            self._filesystem.unlink(self._directory / META_NAME)
            self._filesystem.sync_directory(self._directory)
        if self._wal is not None:
            self._wal.close()
        self._wal = None
        self.identity = None
        self.image = MemoryStorage()
        self._snapshots.remove_after(-1)

    def move(self, address: str, listen: str) -> None:
        """Implement :meth:`Storage.move`."""
        if self.identity is None:
            raise InternalError(f"{self._directory} was moved before it was initialized")
        identity = dataclasses.replace(self.identity, address=address, listen=listen)
        write_meta(self._filesystem, self._directory, identity)
        self.identity = identity

    def write(self, writes: Sequence[Write]) -> None:
        """Implement :meth:`Storage.write`. The whole batch uses one frame, one ``pwrite`` and one ``fdatasync``."""
        wal = self._initialized()
        for write in writes:
            if write.snapshot is not None:
                self._expect_durable(write.snapshot)
        if self._snapshots.newest is not None:
            wal.marker = self._snapshots.newest
        wal.write(writes)

    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        """Implement :meth:`Storage.create_snapshot`.

        This also works on an empty storage, which can then be initialized from the snapshot.
        """
        return self._snapshots.create(metadata)

    def open_snapshot(self, index: int) -> contextlib.AbstractContextManager[tuple[SnapshotMetadata, Iterator[bytes]]]:
        """Implement :meth:`Storage.open_snapshot`. Raises InternalError if there is no such snapshot."""
        return self._snapshots.open(index)

    def release(self, index: int) -> None:
        """Implement :meth:`Storage.release`. Only whole segments are deleted, and never the last segment.

        Raises InternalError if no durable snapshot covers the entries.
        """
        wal = self._initialized()
        newest = self._snapshots.newest
        if index > (0 if newest is None else newest.index):
            raise InternalError(f"cannot delete entries up to {index}: the newest snapshot is {newest}")
        wal.release(index)

    def check(self) -> None:
        """Implement :meth:`Storage.check`.

        This checks the lock file, which reveals whether the directory was moved, and the files needed for the next
        startup.
        """
        missing = [] if self._lock.is_at_path() else [self._directory / "lock"]
        if not missing and self.identity is not None:
            missing = [*self._initialized().missing(), *self._snapshots.missing()]
            if not self._filesystem.exists(self._directory / META_NAME):
                missing.append(self._directory / META_NAME)
        if missing:
            raise StorageError(
                f"{missing[0]} was deleted, moved or replaced while this peer was running. Find the cause, such as a"
                " cleanup job, put back anything that was moved, and restart the peer. If files are gone, run"
                " `replikv verify` first, and keep what is left: it may be the only copy of the data"
            )

    @property
    def snapshot_bytes(self) -> int:
        """See :attr:`Storage.snapshot_bytes`."""
        return self._snapshots.newest_bytes

    def free_bytes(self) -> int | None:
        """Implement :meth:`Storage.free_bytes`."""
        return self._filesystem.free_bytes(self._directory)

    def close(self) -> None:
        """Implement :meth:`Storage.close`."""
        if self._wal is not None:
            self._wal.close()
        self._lock.close()
        self._held.close()

    # -- opening -------------------------------------------------------------------------------------------------------

    def _acquire_lock(self, control_socket: str) -> File:
        lock = self._filesystem.open(self._directory / "lock", create=True)
        try:
            if not try_exclusive_lock(lock, control_socket):
                raise DataDirInUseError(
                    f"the data directory {self._directory} is in use by another process, or by another Cluster object"
                    " in this process: give each peer its own directory, or stop the other peer first; if this"
                    " program runs in multiple server workers or under a reloader, pass workers=True to Cluster"
                )
        except BaseException:
            lock.close()
            raise
        return lock

    def _check_writable(self, directory: Path) -> None:
        """Probe for write permission, so that a problem shows up now rather than when the first segment fills up."""
        probe = directory / f"probe{TEMPORARY_SUFFIX}"
        with contextlib.suppress(StorageFullError):  # the data is still readable
            self._filesystem.open(probe, create=True).close()
            self._filesystem.unlink(probe)

    def _open(self) -> None:
        meta = read_meta(self._filesystem, self._directory)
        opened = Wal.open(
            self._filesystem, self._wal_directory, segment_bytes=self._segment_bytes, ahead=self._prepare_ahead
        )
        replay, frames_written = None, 0
        if opened is not None:
            self._wal, replay = opened
            frames_written = self._wal.frames_written
        drawn = read_incarnation(self._filesystem, self._directory)
        identity = find_owner(self._directory, meta, drawn, replay, frames_written)
        outdated = read_outdated(self._filesystem, self._directory)
        self.outdated = outdated is not None and (identity is None or identity.incarnation == outdated)
        self.outdated |= UNFINISHED_OUTDATED_NAME in self._filesystem.list_directory(self._directory)
        if identity is None or replay is None:
            wal, self._wal = self._wal, None
            if wal is not None:
                wal.close()
            if drawn is not None:
                self._snapshots.remove_after(-1)
            return
        if drawn == identity.incarnation:
            remove_incarnation(self._filesystem, self._directory)
        recovered = assemble(self._directory, replay, self._snapshots.newest)
        self.image.install(recovered.snapshot)
        self.image.append(recovered.following)
        self.image.hard_state = recovered.hard_state
        if not recovered.log_matches:
            self._initialized().write([Write(snapshot=recovered.snapshot)])
        if meta is None:
            write_meta(self._filesystem, self._directory, identity)
            log = get_logger("storage", node=identity.node_id)
            log.warning("meta restored from the log", data_dir=str(self._directory))
        self.identity = identity

    def _expect_durable(self, snapshot: SnapshotMetadata) -> None:
        newest = self._snapshots.newest
        if snapshot.index > (0 if newest is None else newest.index):
            raise InternalError(f"the log cannot start after {snapshot.index}: the newest snapshot is {newest}")

    def _initialized(self) -> Wal:
        if self._wal is None:
            raise InternalError(f"{self._directory} was written to before it was initialized")
        return self._wal
