"""Segments, the files of the write-ahead log: their names, their heads, and how they are created.

A segment is filled with zeros, gets its head and is synced, all before it gets its final name. So a segment with an
invalid head, or with another length than its head says, is damaged, not torn. A segment is begun only after all frames
of the earlier ones are synced. So only the last segment can have a torn frame.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
import struct
import threading
import zlib
from pathlib import Path
from typing import Final, NamedTuple

from replikv.errors import CorruptionError, StorageError
from replikv.storage.filesystem import SECTOR_BYTES, TEMPORARY_SUFFIX, File, FileSystem

__all__ = ["FRAMES_START", "Segment", "SegmentAllocator", "SegmentHeader", "segment_names"]

FORMAT: Final = 1
FRAMES_START: Final = SECTOR_BYTES
"""The offset of the first frame in a segment. The head takes the sector before it."""

_MAGIC: Final = b"replikvW"
# magic, format, then the fields of SegmentHead; the checksum of all of it follows
_HEADER: Final = struct.Struct(">8sIQQQQI")
_CHECKSUM: Final = struct.Struct(">I")
_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_ZEROS: Final = bytes(1 << 20)


class SegmentHeader(NamedTuple):
    """The first sector of a segment."""

    sequence: int
    """The number of the segment. Numbers begin at 1 and have no gaps."""
    first_index: int
    """The index of the next entry when the segment was begun. Part of the file name."""
    length: int
    """The length of the file in bytes."""
    frame_sequence: int
    """The sequence number of the first frame."""
    previous: int
    """The checksum of the last frame in the segment before."""

    @property
    def name(self) -> str:
        """The name of the file."""
        return f"{self.sequence:016x}-{self.first_index:016x}.wal"

    def encode(self) -> bytes:
        """The bytes of the head."""
        header = _HEADER.pack(_MAGIC, FORMAT, *self)
        return header + _CHECKSUM.pack(zlib.crc32(header))

    @classmethod
    def decode(cls, path: Path, data: bytes) -> SegmentHeader:
        """The head of a segment whose whole content is ``data``.

        Raises CorruptionError, and StorageError for a newer format.
        """
        header = data[: _HEADER.size]
        if len(data) < FRAMES_START or (zlib.crc32(header),) != _CHECKSUM.unpack_from(data, _HEADER.size):
            raise CorruptionError(f"{path} is damaged at byte 0: its head is invalid", str(path), 0)
        magic, version, *fields = _HEADER.unpack(header)
        if magic != _MAGIC or version != FORMAT:
            raise StorageError(
                f"{path} is a segment in format {version}; this version of replikv reads format {FORMAT}: upgrade"
                " replikv"
            )
        found = cls(*fields)
        if found.name != path.name:
            raise CorruptionError(
                f"{path} is damaged at byte 0: by its head, its name must be {found.name}", str(path), 0
            )
        if found.length != len(data):
            offset = min(found.length, len(data))
            problem = f"it has {len(data)} bytes, but was created with {found.length}, so it was cut or extended"
            raise CorruptionError(f"{path} is damaged at byte {offset}: {problem}", str(path), offset)
        if data[_HEADER.size + _CHECKSUM.size : FRAMES_START].strip(b"\0"):
            offset = _HEADER.size + _CHECKSUM.size
            raise CorruptionError(f"{path} is damaged at byte {offset}: the head must end in zeros", str(path), offset)
        return found


@dataclasses.dataclass(slots=True)
class Segment:
    """What the open log remembers of a segment."""

    path: Path
    header: SegmentHeader
    last_index: int = 0
    """The highest index of all entries in it, including replaced ones; 0 if it has none."""


class SegmentAllocator:
    """Creates segments. With ``ahead``, a background thread fills the next one with zeros before it is needed.

    Only :meth:`prepare` starts the thread, and :meth:`close` waits for its end.
    """

    def __init__(self, filesystem: FileSystem, directory: Path, segment_bytes: int, *, ahead: bool) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._bytes = _sectors(max(segment_bytes, 4 * SECTOR_BYTES))
        self._ahead = ahead
        self._numbers = itertools.count(1)
        self._thread: threading.Thread | None = None
        # The file that the thread filled. Only the thread may use this attribute until it is joined.
        self._prepared: tuple[Path, File] | None = None
        self._closing = threading.Event()

    def prepare(self) -> None:
        """Start to fill the next segment, unless it was started already. :meth:`allocate` reports errors."""
        if self._ahead and self._thread is None:
            thread = threading.Thread(target=self._prepare, name="replikv-wal-segment", daemon=True)
            with contextlib.suppress(RuntimeError):  # no thread can be started: take() fills the segment then
                thread.start()
                self._thread = thread

    def allocate(self, header: SegmentHeader, frame_bytes: int) -> tuple[Segment, File]:
        """Create a segment that has room for a frame of ``frame_bytes``. The length in the head is set here.

        On return, the segment is durable under its final name. After StorageFullError, none of it is left.
        """
        header = header._replace(length=max(self._bytes, FRAMES_START + _sectors(frame_bytes)))
        temporary, file = self._take_prepared(header.length) or self._fill(header.length)
        path = self._directory / header.name
        try:
            file.pwrite(header.encode(), 0)
            file.fsync()
            file.close()  # Windows does not rename open files
            self._filesystem.rename(temporary, path)
        except BaseException:
            self._discard(temporary, file)
            raise
        self._filesystem.sync_directory(self._directory)
        return Segment(path, header), self._filesystem.open(path)

    def close(self) -> None:
        """Wait for the thread, and delete the file that it filled."""
        self._closing.set()
        prepared = self._join()
        if prepared is not None:
            self._discard(*prepared)

    def _take_prepared(self, length: int) -> tuple[Path, File] | None:
        if length != self._bytes:
            return None  # for a frame larger than a segment; the prepared file is kept for the next segment
        return self._join()

    def _join(self) -> tuple[Path, File] | None:
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        prepared, self._prepared = self._prepared, None
        return prepared

    def _prepare(self) -> None:
        # If this fails, take() fills a segment itself, and reports its own failure.
        with contextlib.suppress(StorageError):
            self._prepared = self._fill(self._bytes, paced=True)

    def _fill(self, length: int, *, paced: bool = False) -> tuple[Path, File]:
        """Create a temporary file of zeros. With ``paced``, sync it in steps, so that a sync of the log waits for one
        step at most.
        """
        temporary = self._directory / f"segment-{next(self._numbers)}{TEMPORARY_SUFFIX}"
        file = self._filesystem.open(temporary, create=True)
        # A segment longer than usual is made for one frame, which fills it at once. Zeros would double the cost of a
        # large entry there, so only the last sector is written. The rest of the file reads as zeros anyway.
        start = 0 if length == self._bytes else length - SECTOR_BYTES
        try:
            for offset in range(start, length, len(_ZEROS)):
                if self._closing.is_set():
                    raise StorageError(f"{self._directory} is being closed")
                file.pwrite(_ZEROS[: length - offset], offset)
                if paced:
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
    """The number and name of each segment among the file names, in order."""
    matches = ((_NAME.fullmatch(name), name) for name in names)
    return sorted((int(match[1], 16), name) for match, name in matches if match is not None)


def _sectors(length: int) -> int:
    return -(-length // SECTOR_BYTES) * SECTOR_BYTES
