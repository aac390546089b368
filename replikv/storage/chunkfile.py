"""The file format shared by snapshots and backups: a header, one block per chunk, and a trailer with the chunk count.

A chunk file is written once and read sequentially. The checksums are chained, which detects missing or reordered blocks
as well as any changed byte. The trailer proves that the file is not truncated. See ``docs/format.md`` for the layout.

A thread that releases the GIL waits up to 5 ms to get it back if another thread is busy. Files are therefore read and
written a megabyte at a time, and checksums are computed without releasing the GIL. Releasing it for every chunk would
make a large snapshot take a minute in a busy process.
"""

import contextlib
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replikv.errors import CorruptionError, InternalError, StorageError
from replikv.storage.filesystem import File, FileSystem

__all__ = ["SYNC_BYTES", "ChunkFileReader", "ChunkFileWriter", "ChunkFormat"]

SYNC_BYTES: Final = 1 << 20
"""How many bytes of a snapshot or backup file are written between syncs. Syncing incrementally means that a sync of the
write-ahead log never has to wait for the whole file to be flushed."""

_READ_BYTES: Final = 1 << 20
_CRC_BYTES: Final = 5 * 1024
"""The largest input for which ``zlib.crc32`` keeps the GIL."""

_HEADER: Final = struct.Struct(">8sII")  # magic, format version, body length; followed by the body and a checksum
_CHECKSUM: Final = struct.Struct(">I")
_BLOCK: Final = struct.Struct(">BII")  # kind, data length, checksum chained to the previous one
_CHUNK: Final = 1
_TRAILER: Final = 2
_COUNTS: Final = struct.Struct(">QQ")  # the start of the trailer: the number of chunks and their total size


@dataclass(frozen=True, slots=True)
class ChunkFormat:
    """The parameters of one chunk file type, either snapshot or backup."""

    magic: bytes
    version: int
    name: str
    """The name of the file type, for error messages."""
    advice: str
    """The advice that error messages give when a file is damaged."""
    extra_bytes: int = 0
    """The number of extra bytes in the trailer, after the chunk count and total size."""


def _crc32(data: bytes, checksum: int) -> int:
    view = memoryview(data)
    for start in range(0, len(data), _CRC_BYTES):
        checksum = zlib.crc32(view[start : start + _CRC_BYTES], checksum)
    return checksum


class ChunkFileWriter:
    """Writes a chunk file. If its name is temporary, the caller renames the file after :meth:`finish`."""

    def __init__(self, filesystem: FileSystem, path: Path, file_format: ChunkFormat, body: bytes) -> None:
        self.path = path
        self._filesystem = filesystem
        self._format = file_format
        self._file: File | None = filesystem.open(path, create=True)
        self._offset = 0
        self._buffer = bytearray()
        self._chunks = self._chunk_bytes = 0
        header = _HEADER.pack(file_format.magic, file_format.version, len(body)) + body
        self._checksum = zlib.crc32(header)
        try:
            self._buffer += header + _CHECKSUM.pack(self._checksum)
            self._flush()
        except BaseException:
            self.discard()
            raise

    @property
    def size(self) -> int:
        """The number of bytes written so far, including any that are still buffered."""
        return self._offset + len(self._buffer)

    def write(self, chunk: bytes) -> None:
        """Append a chunk."""
        file = self._open_file()
        self._add_block(_CHUNK, chunk)
        self._chunks += 1
        self._chunk_bytes += len(chunk)
        if len(self._buffer) >= SYNC_BYTES:
            self._flush()
            file.fdatasync()

    def finish(self, extra: bytes = b"") -> None:
        """Write the trailer and sync the file's contents, but not its directory entry.

        The file is then closed, because Windows cannot rename open files.
        """
        assert len(extra) == self._format.extra_bytes
        self._add_block(_TRAILER, _COUNTS.pack(self._chunks, self._chunk_bytes) + extra)
        self._flush()
        file = self._open_file()
        file.fsync()
        file.close()

    def close(self) -> None:
        """Stop writing and keep the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def discard(self) -> None:
        """Delete the file, unless :meth:`close` was called. Disk errors are ignored."""
        if self._file is not None:
            self.close()
            if not self._filesystem.creates_atomically:
                with contextlib.suppress(StorageError):
                    self._filesystem.unlink(self.path)

    def _add_block(self, kind: int, data: bytes) -> None:
        self._checksum = _crc32(data, self._checksum)
        self._buffer += _BLOCK.pack(kind, len(data), self._checksum)
        self._buffer += data

    def _flush(self) -> None:
        self._open_file().pwrite(bytes(self._buffer), self._offset)
        self._offset += len(self._buffer)
        self._buffer.clear()

    def _open_file(self) -> File:
        if self._file is None:
            raise InternalError(f"write to the {self._format.name} {self.path} after commit or abort")
        return self._file


class ChunkFileReader:
    """Reads and closes a chunk file. Raises CorruptionError if it is damaged, and StorageError for a newer format."""

    def __init__(self, file: File, path: Path, file_format: ChunkFormat) -> None:
        self._file = file
        self._path = path
        self._format = file_format
        # The part of the file that was read last, and its offset.
        self._buffer, self._buffer_offset = b"", 0
        self.extra = b""
        """The trailer's extra bytes, after the chunk count and total size. Set once the last chunk has been read."""
        try:
            self.size = file.size()
            self.body = self._read_header()
        except BaseException:
            file.close()
            raise

    def close(self) -> None:
        """Close the file. This method is idempotent."""
        self._file.close()

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks, verifying their checksums. Completeness is only confirmed after the last chunk."""
        offset, checksum = self._offset, self._checksum
        count = total = 0
        while True:
            kind, data, checksum = self._read_block(offset, checksum)
            if kind == _TRAILER:
                break
            count, total = count + 1, total + len(data)
            yield data
            offset += _BLOCK.size + len(data)
        counts, self.extra = data[: _COUNTS.size], data[_COUNTS.size :]
        fits = counts == _COUNTS.pack(count, total) and len(self.extra) == self._format.extra_bytes
        if not fits or offset + _BLOCK.size + len(data) != self.size:
            raise self.corruption_error(offset, "the trailer does not match the chunks")
        self._offset_of_trailer = offset

    def corruption_error(self, offset: int, problem: str) -> CorruptionError:
        """Build the CorruptionError for damage at ``offset``."""
        return CorruptionError(
            f"the {self._format.name} {self._path} is damaged at byte {offset}: {problem}; {self._format.advice}",
            str(self._path),
            offset,
        )

    def trailer_error(self, problem: str) -> CorruptionError:
        """Build the CorruptionError for a damaged trailer. Call this only after the trailer has been read."""
        return self.corruption_error(self._offset_of_trailer, problem)

    def _read_header(self) -> bytes:
        header = self._file.pread(_HEADER.size, 0)
        if len(header) < _HEADER.size:
            raise self.corruption_error(0, "it is shorter than its header")
        magic, version, length = _HEADER.unpack(header)
        if magic != self._format.magic or _HEADER.size + length + _CHECKSUM.size > self.size:
            raise self.corruption_error(0, f"it does not start with a valid {self._format.name} header")
        body = self._file.pread(length + _CHECKSUM.size, _HEADER.size)
        self._checksum = zlib.crc32(body[:length], zlib.crc32(header))
        if (self._checksum,) != _CHECKSUM.unpack_from(body, length):
            raise self.corruption_error(0, "the header checksum does not match")
        if version != self._format.version:
            raise StorageError(
                f"{self._path} is a {self._format.name} in format {version}; this version of replikv reads format"
                f" {self._format.version}: upgrade replikv"
            )
        self._offset = _HEADER.size + len(body)
        return body[:length]

    def _read_block(self, offset: int, checksum: int) -> tuple[int, bytes, int]:
        header = self._read(_BLOCK.size, offset)
        if len(header) < _BLOCK.size:
            raise self.corruption_error(offset, "the file is truncated")
        kind, length, expected = _BLOCK.unpack(header)
        if kind not in (_CHUNK, _TRAILER) or length > self.size - offset - _BLOCK.size:
            raise self.corruption_error(offset, "there is no valid chunk at this offset")
        data = self._read(length, offset + _BLOCK.size)
        if _crc32(data, checksum) != expected:
            raise self.corruption_error(offset, "a chunk checksum does not match")
        return kind, data, expected

    def _read(self, size: int, offset: int) -> bytes:
        """Return ``size`` bytes, or fewer at the end of the file."""
        start = offset - self._buffer_offset
        if start < 0 or start + size > len(self._buffer):
            self._buffer = self._file.pread(max(size, min(_READ_BYTES, self.size - offset)), offset)
            self._buffer_offset, start = offset, 0
        return self._buffer[start : start + size]
