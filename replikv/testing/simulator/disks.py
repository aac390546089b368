"""Simulated disks that back the real storage code, and checks that durable data survives a restart."""

import contextlib
import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

import trio

from replikv.peer.persister import FULL_RETRY_S, Persister
from replikv.raft.entries import NO_NODE, SnapshotMetadata
from replikv.raft.stable import MemoryStorage, Write
from replikv.storage.backups import BackupReader
from replikv.storage.base import Identity, Storage, StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File
from replikv.storage.frames import Tail
from replikv.storage.lease_notes import NoteFiles
from replikv.storage.locations import BackupLocation
from replikv.storage.replay import scan_log
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.world import violated

__all__ = [
    "BACKUPS",
    "DIRECTORY",
    "CheckedStorage",
    "Mount",
    "SimulatedBackupLocation",
    "SimulatedNoteFiles",
    "SimulatedPersister",
    "Volume",
]

DIRECTORY: Final = Path("/simulated/data")
BACKUPS: Final = Path("/simulated/backups")
_HANG_POLL_S: Final = 0.05


class Volume:
    """A simulated disk, together with a record of what it is expected to contain."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self.disk = disk
        self.incarnation = ""
        """The incarnation stored on the disk, or an empty string while the disk's contents are unknown."""
        self.incarnations: set[str] = set()
        """Every incarnation that this disk has held."""
        self.durable = MemoryStorage()
        self.snapshot_index = 0
        self.in_flight_writes: Sequence[Write] = ()
        """The writes in progress, which may or may not have reached the disk."""
        self.flipped = False
        self.outdated_incarnation = ""
        """The incarnation of the peer that detected a rollback of this disk and marked the disk as outdated."""
        self.hangs_since = self.hangs_until = 0.0
        self.stays_full = False
        """Whether every write fails for lack of space, even after a restart, which clears other injected faults."""
        self.note_files: dict[Path, bytes] = {}
        """The files of the lease notes, which bypass the storage's file system."""
        self.generation = 0
        """Increases with each reboot and each copy. It stands in for the boot id and the inode numbers."""

    def hang(self, now: float, seconds: float) -> None:
        """Make all disk operations block for ``seconds``."""
        if now >= self.hangs_until:
            self.hangs_since = now
        self.hangs_until = max(self.hangs_until, now + seconds)

    def hung_s(self, now: float) -> float:
        """Return how long the disk has been hung, or 0 if it is working."""
        return now - self.hangs_since if now < self.hangs_until else 0.0

    def copy(self, random: Random) -> Volume:
        """Return a point-in-time copy of the disk."""
        copied = Volume(self.disk.copy(random))
        copied.incarnations = self.incarnations
        copied.note_files, copied.generation = dict(self.note_files), self.generation + 1
        copied.disk.capacity_bytes = None
        copied.disk.crash()
        return copied


class Mount:
    """One process's FileSystem. Every call fails once the process has exited."""

    def __init__(self, volume: Volume, process: BaseProcess) -> None:
        self.volume = volume
        self.process = process
        self._files: list[File] = []

    def __getattr__(self, name: str) -> Any:
        if self.process.exited:
            raise PowerCut
        return getattr(self.volume.disk, name)

    def open(self, path: Path, *, create: bool = False) -> File:
        """See :meth:`FileSystem.open`."""
        self._files.append(self.__getattr__("open")(path, create=create))
        return self._files[-1]

    def close(self) -> None:
        """Close all of the process's files, releasing its locks."""
        for file in self._files:
            file.close()

    def delay_s(self) -> float:
        """Return a random delay to insert before or after a blocking disk call, to simulate the time it takes."""
        return self.process.host.random.random() * self.process.world.options.write_s

    @property
    def hangs(self) -> bool:
        """Whether disk operations are currently blocked."""
        return self.process.world.now < self.volume.hangs_until and not self.process.exited

    async def wait(self) -> None:
        """Sleep for a random disk delay (see :meth:`delay_s`), and then for as long as the disk is hung."""
        await trio.sleep(self.delay_s())
        while self.hangs:  # noqa: ASYNC110
            await trio.sleep(_HANG_POLL_S)


class SimulatedBackupLocation(BackupLocation):
    """A backup location on a simulated disk that is shared by all hosts."""

    def __init__(self, mount: Mount) -> None:
        super().__init__(BACKUPS)
        self.files = mount  # type: ignore[assignment]

    def names(self) -> list[str]:
        """See :meth:`BackupLocation.names`."""
        return self.files.list_directory(self.path)

    def sizes(self) -> dict[str, int]:
        """See :meth:`BackupLocation.sizes`. Simulated backups are too small for their size to matter."""
        return dict.fromkeys(self.names(), 0)

    def read(self, name: str) -> BackupReader:
        """See :meth:`BackupLocation.read`."""
        return BackupReader(self.path / name, self.files.open(self.path / name))


class CheckedStorage(DiskStorage):
    """A DiskStorage that records its durable writes, and verifies at the next start that they survived."""

    def __init__(self, mount: Mount, directory: Path, **options: Any) -> None:
        super().__init__(directory, filesystem=mount, prepare_ahead=False, **options)  # type: ignore[arg-type]
        self._volume = volume = mount.volume
        if volume.incarnation and not (volume.flipped and self.outdated):
            self._check(mount.process.name)
        self._adopt()

    def draw_incarnation(self) -> str:
        """See :meth:`Storage.draw_incarnation`."""
        self._volume.incarnations.add(incarnation := super().draw_incarnation())
        return incarnation

    def initialize(self, identity: Identity, snapshot: SnapshotMetadata) -> None:
        """See :meth:`Storage.initialize`."""
        super().initialize(identity, snapshot)
        self._adopt()

    def clear(self) -> None:
        """See :meth:`Storage.clear`."""
        self._volume.incarnation = ""
        super().clear()

    def write(self, writes: Sequence[Write]) -> None:
        """See :meth:`Storage.write`."""
        volume = self._volume
        volume.in_flight_writes = writes
        super().write(writes)
        volume.in_flight_writes = ()
        for write in writes:
            volume.durable.apply(write)
        volume.disk.calls.clear()

    def _adopt(self) -> None:
        volume = self._volume
        volume.incarnation = "" if self.identity is None else self.identity.incarnation
        volume.durable, volume.snapshot_index, volume.in_flight_writes = (
            self.image.copy(),
            self.image.snapshot().index,
            (),
        )

    def _check(self, name: str) -> None:
        """Check that all durable writes survived, and that either all or none of the in-flight writes did."""
        volume, reasons = self._volume, []
        if self.identity is None or self.identity.incarnation != volume.incarnation:
            violated("durable is durable", f"{name} lost its identity across a restart")
        files = SimulatedDisk(volume.disk.random, files=volume.disk.files())  # a copy without injected faults
        if scan_log(files, DIRECTORY / "wal").tail is not Tail.CLEAN:
            violated(
                "torn is not damaged",
                f"{name} left the remains of a torn frame in its log, which could later be mistaken for corruption",
            )
        for in_flight in ((), volume.in_flight_writes):
            expected = volume.durable.copy()
            for write in in_flight:
                expected.apply(write)
            if (reason := _difference(self.image, expected, volume.snapshot_index)) is None:
                return
            reasons.append(reason)
        violated("durable is durable", f"{name} lost synced data: {'; or '.join(dict.fromkeys(reasons))}")


class SimulatedPersister(Persister):
    """A Persister that is driven by simulation events instead of a thread."""

    def __init__(self, mount: Mount, storage: Storage, wake: Callable[[], None], shutdown_timeout_s: float) -> None:
        super().__init__(storage, wake, shutdown_timeout_s)
        self._mount = mount
        self._busy = False
        self._failures, self._failed = trio.open_memory_channel[BaseException](1)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Wait for a disk error and raise it. On cancellation, flush the queued writes if the disk works."""
        task_status.started()
        try:
            raise await self._failed.receive()
        except trio.Cancelled:
            has_failed = self.full or self._failed.statistics().current_buffer_used
            if not (has_failed or self._mount.hangs or self._mount.process.exited):
                self._flush()
            raise
        finally:
            self._stopping = True

    def _flush(self) -> None:
        with contextlib.suppress(StorageFullError):
            while not self._queue.empty():
                if durable := [write for write in self._next_batch()[0] if write.must_sync]:
                    self._storage.write(durable)

    def _enqueue(self, item: Write | int) -> None:
        super()._enqueue(item)
        self._schedule_batch()

    def _schedule_batch(self) -> None:
        if not self._busy and not self._queue.empty():
            self._busy = True
            self._later(lambda: self._store(*self._next_batch()[:2]))

    def _later(self, step: Callable[[], None], pause_s: float = 0.0) -> None:
        def run() -> None:
            try:
                if self._mount.hangs:
                    self._later(step, _HANG_POLL_S)
                elif not self._stopping:
                    step()
            except (Exception, PowerCut) as exc:
                self._failures.send_nowait(exc)

        self._mount.process.world.after(pause_s + self._mount.delay_s(), self._mount.process.do, run)

    def _store(self, batch: list[Write], released: list[int]) -> None:
        try:
            if durable := [write for write in batch if write.must_sync]:
                self._storage.write(durable)
        except StorageFullError as exc:
            self._mount.process.world.counts["writes rejected for lack of space"] += 1
            self._report_full(exc)
            self._later(lambda: self._store(batch, released), FULL_RETRY_S)
        else:
            self._later(lambda: self._report(batch, released))

    def _report(self, batch: list[Write], released: list[int]) -> None:
        if batch:
            self._written(batch)
        if released:
            self._storage.release(max(released))
        self._busy = False
        self._released(len(released))
        self._schedule_batch()


class SimulatedNoteFiles(NoteFiles):
    """In-memory files for the real lease notes. Writes fail while the disk is short of space."""

    def __init__(self, mount: Mount) -> None:
        self._process, self._volume = mount.process, mount.volume

    def read(self, path: Path) -> bytes:
        """See :meth:`NoteFiles.read`."""
        if path not in self._volume.note_files:
            raise FileNotFoundError(path)
        return self._volume.note_files[path]

    def write(self, path: Path, data: bytes) -> None:
        """See :meth:`NoteFiles.write`."""
        if self._volume.disk.capacity_bytes is not None:
            raise OSError(errno.ENOSPC, "the disk is full")
        if not self._process.exited:
            self._volume.note_files[path] = data

    def write_at(self, path: Path, offset: int, data: bytes) -> None:
        """See :meth:`NoteFiles.write_at`."""
        old = self.read(path).ljust(offset, b"\0")
        self.write(path, old[:offset] + data + old[offset + len(data) :])

    def remove(self, path: Path) -> None:
        """See :meth:`NoteFiles.remove`."""
        if not self._process.exited:
            self._volume.note_files.pop(path, None)

    def identify(self, path: Path) -> str:
        """See :meth:`NoteFiles.identify`."""
        return f"{self._volume.generation} {path}"


def _difference(image: MemoryStorage, expected: MemoryStorage, snapshot_index: int) -> str | None:
    """Describe the first difference between the recovered log and the expected log, or return None if they match."""
    snapshot = image.snapshot()
    if snapshot.index < snapshot_index:
        return f"expected a snapshot at {snapshot_index}, found one at {snapshot.index}"
    term, vote, _ = expected.hard_state
    last_index = expected.last_index()
    if snapshot.index > expected.snapshot().index:
        if snapshot.index > last_index or expected.term(snapshot.index) != snapshot.term:
            last_index = snapshot.index
        if snapshot.term > term:
            term, vote = snapshot.term, NO_NODE
    if image.hard_state[:2] != (term, vote):
        return f"expected term {term} and vote {vote!r}, found {image.hard_state[:2]}"
    if image.last_index() != last_index:
        return f"expected the log to end at index {last_index}, but it ends at {image.last_index()}"
    first = max(image.first_index(), expected.first_index())
    for index in range(first, min(last_index, expected.last_index()) + 1):
        if image.entries(index, index + 1) != expected.entries(index, index + 1):
            return f"entry {index} differs from the entry that was written"
    return None
