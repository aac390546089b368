"""Write-ahead log segment files: naming, headers and allocation.

A segment is zero-filled, given its header and synced before it is renamed to its final name. A segment with an invalid
header, or whose size differs from the size in its header, is therefore damaged rather than torn. A new segment is
started only after all earlier frames are synced, so only the last segment can contain a torn frame.
"""

import contextlib
import itertools
import re
import struct
import threading
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from replikv.errors import CorruptionError, StorageError
from replikv.storage.filesystem import SECTOR_BYTES, TEMPORARY_SUFFIX, File, FileSystem

__all__ = ["FRAMES_START", "Segment", "SegmentAllocator", "SegmentHeader", "segment_names"]

FORMAT: Final = 1
FRAMES_START: Final = SECTOR_BYTES
"""The offset of a segment's first frame. The header occupies the preceding sector."""

_MAGIC: Final = b"replikvW"
# magic, format version and the fields of SegmentHeader, followed by a checksum of them all
_HEADER: Final = struct.Struct(">8sIQQQQI")
_CHECKSUM: Final = struct.Struct(">I")
_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_ZEROS: Final = bytes(128 * 1024)
"""Linux may cache each write as one large folio. The larger that is, the longer it takes to sync a frame inside it."""
_PACE_BYTES: Final = 8 * len(_ZEROS)


class SegmentHeader(NamedTuple):
    """The header stored in a segment's first sector."""

    sequence: int
    """The segment number. Segments are numbered consecutively from 1."""
    first_index: int
    """The index of the next entry to be appended, as of the segment's creation. It is part of the file name."""
    length: int
    """The file size in bytes."""
    frame_sequence: int
    """The sequence number of the first frame."""
    previous: int
    """The checksum of the previous segment's last frame."""

    @property
    def name(self) -> str:
        """The segment's file name."""
        return f"{self.sequence:016x}-{self.first_index:016x}.wal"

    def encode(self) -> bytes:
        """Encode the header and its checksum."""
        header = _HEADER.pack(_MAGIC, FORMAT, *self)
        return header + _CHECKSUM.pack(zlib.crc32(header))

    @classmethod
    def decode(cls, path: Path, data: bytes) -> SegmentHeader:
        """Decode and validate a segment's header, given the entire file contents in ``data``.

        Raises CorruptionError, or StorageError if the format is too new.
        """
        header = data[: _HEADER.size]
        if len(data) < FRAMES_START or (zlib.crc32(header),) != _CHECKSUM.unpack_from(data, _HEADER.size):
            raise CorruptionError(f"{path} is damaged at byte 0: its header is invalid", str(path), 0)
        magic, version, *fields = _HEADER.unpack(header)
        if magic != _MAGIC or version != FORMAT:
            raise StorageError(
                f"{path} is a segment in format {version}; this version of replikv reads format {FORMAT}: upgrade"
                " replikv"
            )
        found = cls(*fields)
        if found.name != path.name:
            raise CorruptionError(
                f"{path} is damaged at byte 0: according to its header, its name must be {found.name}", str(path), 0
            )
        if found.length != len(data):
            offset = min(found.length, len(data))
            problem = f"it has {len(data)} bytes, but was created with {found.length}, so it was truncated or extended"
            raise CorruptionError(f"{path} is damaged at byte {offset}: {problem}", str(path), offset)
        if data[_HEADER.size + _CHECKSUM.size : FRAMES_START].strip(b"\0"):
            offset = _HEADER.size + _CHECKSUM.size
            raise CorruptionError(
                f"{path} is damaged at byte {offset}: the header padding is not zero", str(path), offset
            )
        return found


@dataclass(slots=True)
class Segment:
    """The in-memory record of a segment in an open log."""

    path: Path
    header: SegmentHeader
    last_index: int = 0
    """The highest entry index in the segment, including replaced entries, or 0 if it has no entries."""


class SegmentAllocator:
    """Creates segments. With ``ahead``, a background thread zero-fills the next segment before it is needed.

    Only :meth:`prepare` starts the thread, and :meth:`close` joins it.
    """

    def __init__(self, filesystem: FileSystem, directory: Path, segment_bytes: int, *, ahead: bool) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._bytes = _sectors(max(segment_bytes, 4 * SECTOR_BYTES))
        self._ahead = ahead
        self._numbers = itertools.count(1)
        self._thread: threading.Thread | None = None
        # The preallocated file. Until the background thread is joined, only that thread may access this attribute.
        self._prepared: tuple[Path, File] | None = None
        self._closing = threading.Event()

    def prepare(self) -> None:
        """Start preallocating the next segment, unless preallocation has already started.

        Any error is reported later, by :meth:`allocate`.
        """
        if self._ahead and self._thread is None:
            thread = threading.Thread(target=self._prepare, name="replikv-wal-segment", daemon=True)
            with contextlib.suppress(RuntimeError):  # without a thread, allocate() zero-fills the segment itself
                thread.start()
                self._thread = thread

    def allocate(self, header: SegmentHeader, frame_bytes: int) -> tuple[Segment, File]:
        """Create a segment with room for a frame of ``frame_bytes``, and set the header's ``length`` to match.

        On return, the segment is durable under its final name. After StorageFullError, nothing is left on disk.
        """
        header = header._replace(length=max(self._bytes, FRAMES_START + _sectors(frame_bytes)))
        temporary, file = self._take_prepared(header.length) or self._fill(header.length)
        path = self._directory / header.name
        try:
            file.pwrite(header.encode(), 0)
            file.fsync()
            file.close()  # Windows cannot rename open files
            self._filesystem.rename(temporary, path)
        except BaseException:
            self._discard(temporary, file)
            raise
        self._filesystem.sync_directory(self._directory)
        return Segment(path, header), self._filesystem.open(path)

    def close(self) -> None:
        """Join the background thread and delete the file that it preallocated."""
        self._closing.set()
        prepared = self._join()
        if prepared is not None:
            self._discard(*prepared)

    def _take_prepared(self, length: int) -> tuple[Path, File] | None:
        if length != self._bytes:
            return None  # the frame is oversized, so keep the preallocated file for the next segment
        return self._join()

    def _join(self) -> tuple[Path, File] | None:
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        prepared, self._prepared = self._prepared, None
        return prepared

    def _prepare(self) -> None:
        # If preallocation fails, allocate() zero-fills a segment itself and reports any error.
        with contextlib.suppress(StorageError):
            self._prepared = self._fill(self._bytes, paced=True)

    def _fill(self, length: int, *, paced: bool = False) -> tuple[Path, File]:
        """Create a zero-filled temporary file.

        With ``paced``, the file is synced in small pieces, so that a concurrent sync of the write-ahead log waits for
        at most one piece.
        """
        temporary = self._directory / f"segment-{next(self._numbers)}{TEMPORARY_SUFFIX}"
        file = self._filesystem.open(temporary, create=True)
        # An oversized segment holds a single frame that fills it immediately. Zero-filling would double the cost of a
        # large entry, so only the last sector is written. The rest of the file reads as zeros anyway.
        start = 0 if length == self._bytes else length - SECTOR_BYTES
        try:
            for offset in range(start, length, len(_ZEROS)):
                if self._closing.is_set():
                    raise StorageError(f"{self._directory} is being closed")
                file.pwrite(_ZEROS[: length - offset], offset)
                if paced and ((end := offset + len(_ZEROS)) >= length or end % _PACE_BYTES == 0):
                    file.fdatasync()
        except BaseException:
            self._discard(temporary, file)
            raise
        return temporary, file

    def _discard(self, temporary: Path, file: File) -> None:
        file.close()
        with contextlib.suppress(StorageError):
            self._filesystem.unlink(temporary)


def segment_names(names: list[str]) -> list[tuple[int, str]]:
    """Pick out the segment files from ``names``, and return them as sorted (segment number, file name) pairs."""
    matches = ((_NAME.fullmatch(name), name) for name in names)
    return sorted((int(match[1], 16), name) for match, name in matches if match is not None)


def _sectors(length: int) -> int:
    return -(-length // SECTOR_BYTES) * SECTOR_BYTES
