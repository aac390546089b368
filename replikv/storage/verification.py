"""Implements ``replikv verify``, which reports a data directory's contents and any damage without modifying it.

A starting peer stops at the first damage it finds. This module continues past damage, which is possible because each
segment header says where its frames start, and each snapshot can be read independently.

It also checks more. A starting peer checks its log, its ``meta`` file and the header of its newest snapshot. The rest
of that snapshot is checked when it is read, but only this module checks older snapshots.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from replikv.errors import ConfigurationError, CorruptionError, DataDirInUseError
from replikv.raft.entries import SnapshotMetadata
from replikv.storage.assembly import RecoveredState, assemble, find_owner
from replikv.storage.base import Identity
from replikv.storage.exclusion import peer_answers, try_exclusive_lock
from replikv.storage.filesystem import TEMPORARY_SUFFIX, FileSystem, ReadOnlyFileSystem
from replikv.storage.frames import FIRST_SEQUENCE, Tail
from replikv.storage.meta import META_NAME, read_incarnation, read_meta
from replikv.storage.replay import LogScan
from replikv.storage.segments import segment_names
from replikv.storage.snapshotter import SnapshotReader, snapshot_names

__all__ = ["SegmentReport", "SnapshotReport", "TornWrite", "Verification", "verify"]


@dataclass(frozen=True, slots=True)
class SegmentReport:
    """A summary of the readable part of a log segment."""

    path: Path
    bytes: int
    frames: int = 0
    entries: int = 0
    """The number of entries, including those replaced by later entries."""
    last_index: int = 0
    """The highest entry index in the segment, or 0 if it has no entries."""
    used_bytes: int = 0
    """The offset where the last frame ends."""


@dataclass(slots=True)
class SnapshotReport:
    """A summary of the readable part of a snapshot."""

    path: Path
    metadata: SnapshotMetadata | None = None
    """The snapshot's metadata, or None if its header is damaged."""
    chunks: int = 0
    chunk_bytes: int = 0


@dataclass(frozen=True, slots=True)
class TornWrite:
    """An incomplete final write, which was never acknowledged."""

    path: Path
    offset: int
    bytes: int
    """The number of bytes from ``offset`` to the last nonzero byte."""


@dataclass(slots=True)
class Verification:
    """A report on a data directory's contents and any damage found."""

    directory: Path
    identity: Identity | None = None
    meta_lost: bool = False
    """Whether the identity was recovered from the log. If so, the next startup recreates ``meta``."""
    incarnation: str | None = None
    """The id in the ``incarnation`` file, if any. It is used when the directory is next initialized."""
    segments: list[SegmentReport] = dataclasses.field(default_factory=list)
    snapshots: list[SnapshotReport] = dataclasses.field(default_factory=list)
    """One report per snapshot, oldest first."""
    unfinished: list[Path] = dataclasses.field(default_factory=list)
    torn: TornWrite | None = None
    damage: list[CorruptionError] = dataclasses.field(default_factory=list)
    """The damage found. Each error includes the file and the offset."""
    recovered: RecoveredState | None = None
    """The state that a peer would start with, or None if there is no identity or damage prevents startup."""

    @property
    def can_start(self) -> bool:
        """Whether a peer can start from this directory. Damage is tolerated only in older, unneeded snapshots."""
        needed = self.snapshots[-1].path if self.snapshots else None
        spare = {str(snapshot.path) for snapshot in self.snapshots if snapshot.path != needed}
        return all(error.file in spare for error in self.damage)


def verify(directory: Path, filesystem: FileSystem | None = None) -> Verification:
    """Read the entire data directory. Damage is listed in the result rather than raised.

    Raises ConfigurationError if the path is not a data directory, DataDirInUseError if a peer is using it, and
    StorageError if a file cannot be read or was written by a newer release.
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
    with contextlib.ExitStack() as held:
        if "lock" in names:
            in_use = not try_exclusive_lock(held.enter_context(contextlib.closing(filesystem.open(directory / "lock"))))
        else:
            in_use = peer_answers(directory)
        if in_use:
            raise DataDirInUseError(f"{directory} is in use, so its files may change at any time: stop the peer first")
        yield


@contextlib.contextmanager
def _recording_damage(report: Verification) -> Iterator[None]:
    try:
        yield
    except CorruptionError as error:
        report.damage.append(error)


def _read_log(filesystem: FileSystem, directory: Path, report: Verification, *, exists: bool) -> LogScan:
    """Read every log segment, and return the scan results for the last run of consecutive undamaged segments."""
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
            # The damage may lie between two segments, so rescan this segment from its own header to find any other
            # damage in it.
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
