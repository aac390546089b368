"""Replays the write-ahead log at startup, and prepares its tail for appending.

:func:`scan_log` is read-only, so the scanning code is shared with ``replikv verify``. :func:`open_log_for_append`
modifies the log.
"""

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replikv.errors import CorruptionError, StorageError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.storage.base import REPAIR_ADVICE, StorageFullError
from replikv.storage.filesystem import File, FileSystem
from replikv.storage.frames import FIRST_SEQUENCE, Tail, classify_tail, decode_frame
from replikv.storage.records import Marker, Record, decode_records
from replikv.storage.segments import FRAMES_START, Segment, SegmentHeader, segment_names

__all__ = ["LogScan", "Replay", "open_log_for_append", "scan_log", "sync", "wipe"]

_ZEROS: Final = bytes(1 << 20)


class Replay:
    """The state built by replaying log records. If a record is invalid, the caller reports the file and offset."""

    def __init__(self) -> None:
        self.identity: bytes | None = None
        self.hard_state = HardState()
        self.marker: SnapshotMetadata | None = None
        """The newest snapshot that the log refers to. Unless its index is 0, a durable snapshot exists at that index or
        later."""
        self.initial_snapshot: SnapshotMetadata | None = None
        """The snapshot at index 0, if the log still refers to it. This snapshot has no file."""
        self.entries: list[Entry] = []
        """The log entries, whose indexes are always contiguous."""
        # The value of last_index while the log has no entries. If it came from a SNAPSHOT record, it is exact, and the
        # first entry must have the next index. If it came from the first segment's header, the first entry may have a
        # lower index, because that entry may have overwritten entries in earlier segments that have since been deleted.
        self._floor = 0
        self._exact = False

    @property
    def last_index(self) -> int:
        """The index of the last entry, or the index just before the start of the log if the log is empty."""
        return self.entries[-1].index if self.entries else self._floor

    def begin(self, last_index: int) -> None:
        """Set the index at which the replay starts.

        ``last_index`` is the last index that the log had when its oldest remaining segment was created.
        """
        self._floor = last_index

    def add(self, record: Record) -> None:
        """Apply the next record. Raises ValueError if it is inconsistent with the earlier records."""
        match record:
            case bytes():
                if self.identity not in (None, record):
                    raise ValueError("the segment belongs to another log")
                self.identity = record
            case Marker():
                self._advance(record)
            case SnapshotMetadata():
                self._advance(record)
                self.entries.clear()
                self._floor, self._exact = record.index, True
            case Entry():
                self._append(record)
            case HardState():
                self.hard_state = record

    def _advance(self, marker: SnapshotMetadata) -> None:
        if marker.index == 0:
            self.initial_snapshot = SnapshotMetadata(*marker)
        if self.marker is None or marker.index >= self.marker.index:
            self.marker = SnapshotMetadata(*marker)

    def _append(self, entry: Entry) -> None:
        if self._exact and entry.index <= self._floor:
            return
        if not self.entries:
            if self._exact and entry.index != self._floor + 1:
                raise ValueError(f"entry {entry.index} follows a snapshot at {self._floor}: there is a gap")
            self.entries.append(entry)
            return
        offset = entry.index - self.entries[0].index
        if offset > len(self.entries):
            raise ValueError(f"entry {entry.index} follows entry {self.last_index}: there is a gap")
        # An entry replaces all entries at or after its index, which may be the entire remaining log.
        del self.entries[max(offset, 0) :]
        self.entries.append(entry)


@dataclass(slots=True)
class LogScan:
    """The result of reading all segments."""

    replay: Replay = dataclasses.field(default_factory=Replay)
    segments: list[Segment] = dataclasses.field(default_factory=list)
    offset: int = FRAMES_START
    """The offset just past the last valid frame in the last segment."""
    last_frame: bytes = b""
    """The raw bytes of the last valid frame in the last segment. Empty if that segment has no frames."""
    tail: Tail = Tail.CLEAN
    """Whether the last segment's data after ``offset`` is all zeros, a torn write, or damaged."""
    sequence: int = FIRST_SEQUENCE
    """The sequence number of the next frame."""
    previous: int = 0
    """The checksum of the last frame."""
    entries: int = 0
    """The number of entries read, including those replaced by later entries."""

    def read_segment(self, path: Path, data: bytes, *, last: bool) -> None:
        """Read the next segment, given its entire contents in ``data``. Raises CorruptionError."""
        header = SegmentHeader.decode(path, data)
        if not self.segments:
            # Earlier segments may have been deleted, so take the sequence number and checksum from the header.
            self.sequence, self.previous = header.frame_sequence, header.previous
            self.replay.begin(header.first_index - 1)
        elif header.sequence != (expected := self.segments[-1].header.sequence + 1):
            raise _corruption_error(path, 0, f"the preceding segment {expected} is missing")
        elif (header.frame_sequence, header.previous) != (self.sequence, self.previous):
            before = self.segments[-1].path
            raise _corruption_error(before, self.offset, f"frames are missing between here and {path.name}")
        segment = Segment(path, header)
        self.segments.append(segment)
        self.offset, self.last_frame = FRAMES_START, b""
        while (frame := decode_frame(data, self.offset, self.sequence, self.previous)) is not None:
            self._read_frame(segment, frame.payload)
            self.last_frame = data[self.offset : frame.end]
            self.offset, self.sequence, self.previous = frame.end, self.sequence + 1, frame.checksum
        self.tail = classify_tail(data, self.offset, self.sequence, self.previous)
        if self.tail is Tail.DAMAGED or not (last or self.tail is Tail.CLEAN):
            raise _corruption_error(
                path, self.offset, f"frame {self.sequence} is damaged: it has changed since it was synced"
            )

    def _read_frame(self, segment: Segment, payload: bytes) -> None:
        try:
            for number, record in enumerate(decode_records(payload)):
                if self.offset == FRAMES_START and number == 0 and not isinstance(record, bytes):
                    raise ValueError("the segment does not start with its peer's identity")
                if isinstance(record, Entry):
                    segment.last_index = max(segment.last_index, record.index)
                    self.entries += 1
                self.replay.add(record)
        except ValueError as error:
            raise _corruption_error(segment.path, self.offset, f"frame {self.sequence} is invalid: {error}") from error


def scan_log(filesystem: FileSystem, directory: Path) -> LogScan:
    """Read all segments in the directory, one at a time, without modifying them. Raises CorruptionError."""
    scan = LogScan()
    names = segment_names(filesystem.list_directory(directory))
    for number, (_, name) in enumerate(names, start=1):
        path = directory / name
        file = filesystem.open(path)
        try:
            data = file.pread(file.size(), 0)
        finally:
            file.close()
        scan.read_segment(path, data, last=number == len(names))
    return scan


def open_log_for_append(filesystem: FileSystem, scan: LogScan) -> File:
    """Open the last segment for appending at ``scan.offset``.

    On return, all valid frames are durable and are followed only by zeros.

    The last frame is rewritten, because its sync may have failed or never been attempted. After a failed sync, the
    kernel marks the cached pages as clean, so no later sync writes them ("fsyncgate", Rebello et al., ATC '20).
    """
    segment = scan.segments[-1]
    file = filesystem.open(segment.path)
    try:
        if scan.last_frame:
            file.pwrite(scan.last_frame, scan.offset - len(scan.last_frame))
        if scan.tail is Tail.TORN:
            wipe(file, scan.offset, segment.header.length)
        sync(file)
    except BaseException:
        file.close()
        raise
    return file


def wipe(file: File, start: int, end: int) -> None:
    """Write zeros from ``start`` to ``end``, without syncing."""
    for offset in range(start, end, len(_ZEROS)):
        file.pwrite(_ZEROS[: end - offset], offset)


def sync(file: File) -> None:
    """Call ``fdatasync``. Any failure is fatal, even a full disk, because it is unknown which bytes are durable."""
    try:
        file.fdatasync()
    except StorageFullError as error:
        raise StorageError(f"{error}; a failed sync cannot be retried: restart this peer") from error


def _corruption_error(path: Path, offset: int, problem: str) -> CorruptionError:
    advice = f"`replikv verify` lists all damage. {REPAIR_ADVICE}"
    return CorruptionError(f"{path} is damaged at byte {offset}: {problem}. {advice}", str(path), offset)
