"""``replikv verify``: reads a whole data directory, lists its content and all damage, and changes nothing.

The start of a peer stops at the first damage. This module continues after it: the head of each segment shows where its
frames begin, and each snapshot can be read by itself.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path

from replikv.errors import ConfigurationError, CorruptionError, DataDirInUseError
from replikv.raft.entries import SnapshotMetadata
from replikv.storage.assembly import RecoveredState, assemble, find_owner
from replikv.storage.base import Identity
from replikv.storage.filesystem import TEMPORARY_SUFFIX, FileSystem, ReadOnlyFileSystem
from replikv.storage.frames import FIRST_SEQUENCE, Tail
from replikv.storage.meta import META_NAME, read_incarnation, read_meta
from replikv.storage.replay import LogScan
from replikv.storage.segments import segment_names
from replikv.storage.snapshotter import SnapshotReader, snapshot_names

__all__ = ["SegmentReport", "SnapshotReport", "TornWrite", "Verification", "verify"]


@dataclasses.dataclass(frozen=True, slots=True)
class SegmentReport:
    """The readable part of a segment of the log."""

    path: Path
    bytes: int
    frames: int = 0
    entries: int = 0
    """The number of entries, including those that later entries replace."""
    last_index: int = 0
    """The highest index of these entries; 0 if there are none."""
    used_bytes: int = 0
    """The offset where the last frame ends."""


@dataclasses.dataclass(slots=True)
class SnapshotReport:
    """The readable part of a snapshot."""

    path: Path
    metadata: SnapshotMetadata | None = None
    """None if the head is damaged."""
    chunks: int = 0
    chunk_bytes: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class TornWrite:
    """The last write, if it is incomplete. It was never acknowledged."""

    path: Path
    offset: int
    bytes: int
    """The length from ``offset`` to the last byte that is not zero."""


@dataclasses.dataclass(slots=True)
class Verification:
    """The content of a data directory, and its damage."""

    directory: Path
    identity: Identity | None = None
    meta_lost: bool = False
    """Whether the identity is from the log. The next start writes ``meta`` again."""
    incarnation: str | None = None
    """The incarnation that was drawn for the next initialization, if any."""
    segments: list[SegmentReport] = dataclasses.field(default_factory=list)
    snapshots: list[SnapshotReport] = dataclasses.field(default_factory=list)
    """The newest last."""
    unfinished: list[Path] = dataclasses.field(default_factory=list)
    torn: TornWrite | None = None
    damage: list[CorruptionError] = dataclasses.field(default_factory=list)
    """Each error has the file and the offset."""
    recovered: RecoveredState | None = None
    """The state that a peer starts with. None without an identity, or if damage prevents the start."""

    @property
    def can_start(self) -> bool:
        """Whether a peer can start here: nothing is damaged, except older snapshots, which it does not need."""
        needed = self.snapshots[-1].path if self.snapshots else None
        spare = {str(snapshot.path) for snapshot in self.snapshots if snapshot.path != needed}
        return all(error.file in spare for error in self.damage)


def verify(directory: Path, filesystem: FileSystem | None = None) -> Verification:
    """Read everything in the data directory. Damage is not raised, but listed in the result.

    Raises ConfigurationError if this is not a data directory, DataDirInUseError while a peer uses it, and StorageError
    for files that cannot be read or that a newer version wrote.
    """
    filesystem = ReadOnlyFileSystem() if filesystem is None else filesystem
    names = filesystem.list_directory(directory)
    if not {META_NAME, "wal", "snapshots"}.intersection(names):
        raise ConfigurationError(f"{directory} is not a data directory: it has neither {META_NAME} nor a log")
    with _locked(filesystem, directory, names):
        report = Verification(directory)
        report.unfinished = [directory / name for name in names if name.endswith(TEMPORARY_SUFFIX)]
        with _recording_damage(report):
            report.identity = read_meta(filesystem, directory)
        with _recording_damage(report):
            report.incarnation = read_incarnation(filesystem, directory)
        _read_snapshots(filesystem, directory / "snapshots", report, exists="snapshots" in names)
        scan = _read_log(filesystem, directory / "wal", report, exists="wal" in names)
        if report.can_start:
            with _recording_damage(report):
                replay = None if scan.replay.identity is None else scan.replay
                meta = report.identity
                report.identity = find_owner(
                    directory, meta, report.incarnation, replay, scan.sequence - FIRST_SEQUENCE
                )
                report.meta_lost = meta is None and report.identity is not None
                if report.identity is not None and replay is not None:
                    newest = report.snapshots[-1].metadata if report.snapshots else None
                    report.recovered = assemble(directory, replay, newest)
        return report


@contextlib.contextmanager
def _locked(filesystem: FileSystem, directory: Path, names: list[str]) -> Iterator[None]:
    if "lock" not in names:
        yield
        return
    lock = filesystem.open(directory / "lock")
    try:
        if not lock.try_lock():
            raise DataDirInUseError(f"{directory} is in use, so its files may change at any time: stop the peer first")
        yield
    finally:
        lock.close()


@contextlib.contextmanager
def _recording_damage(report: Verification) -> Iterator[None]:
    try:
        yield
    except CorruptionError as error:
        report.damage.append(error)


def _read_log(filesystem: FileSystem, directory: Path, report: Verification, *, exists: bool) -> LogScan:
    """Read every segment. The result covers the last segments that continue each other without damage."""
    scan = LogScan()
    names = filesystem.list_directory(directory) if exists else []
    report.unfinished += [directory / name for name in names if name.endswith(TEMPORARY_SUFFIX)]
    segments = segment_names(names)
    for number, (_, name) in enumerate(segments, start=1):
        path = directory / name
        data = _content(filesystem, path)
        last = number == len(segments)
        before = scan.entries
        try:
            scan.read_segment(path, data, last=last)
        except CorruptionError as error:
            report.damage.append(error)
            # The damage may lie between the segments. So read this one again, starting from its own head, to find all
            # other damage in it.
            scan, before = LogScan(), 0
            try:
                scan.read_segment(path, data, last=last)
            except CorruptionError as another:
                if (another.file, another.offset) != (error.file, error.offset):
                    report.damage.append(another)
                report.segments.append(_segment(scan, path, data, before))
                scan = LogScan()
                continue
        report.segments.append(_segment(scan, path, data, before))
        if scan.tail is Tail.TORN:
            report.torn = TornWrite(path, scan.offset, len(data.rstrip(b"\0")) - scan.offset)
    return scan


def _segment(scan: LogScan, path: Path, data: bytes, before: int) -> SegmentReport:
    if not scan.segments:
        return SegmentReport(path, len(data))
    segment = scan.segments[-1]
    frames = scan.sequence - segment.header.frame_sequence
    return SegmentReport(path, len(data), frames, scan.entries - before, segment.last_index, scan.offset)


def _read_snapshots(filesystem: FileSystem, directory: Path, report: Verification, *, exists: bool) -> None:
    names = filesystem.list_directory(directory) if exists else []
    report.unfinished += [directory / name for name in names if name.endswith(TEMPORARY_SUFFIX)]
    for name in snapshot_names(names):
        path = directory / name
        snapshot = SnapshotReport(path)
        report.snapshots.append(snapshot)
        with _recording_damage(report), contextlib.closing(SnapshotReader(filesystem, path)) as reader:
            snapshot.metadata = reader.metadata
            for chunk in reader.chunks():
                snapshot.chunks += 1
                snapshot.chunk_bytes += len(chunk)


def _content(filesystem: FileSystem, path: Path) -> bytes:
    file = filesystem.open(path)
    try:
        return file.pread(file.size(), 0)
    finally:
        file.close()
