"""Frames of the write-ahead log, and the decision whether an invalid frame is torn or damaged.

A torn frame is an incomplete last write, which was never acknowledged: it is cut off. A damaged frame was durable, and
has changed since: it is an error. The decision rests on three rules:

1. A frame is exactly what one sync covered. Frame n + 1 is begun only after frame n is synced.
2. Frames start at a sector and fill whole sectors. The first byte of each of their sectors is a mark that is not zero.
   The space behind the last frame is zero. So a sector is all zero if and only if it was never written.
3. Each frame contains a sequence number and the checksum of the frame before it.

Hence :func:`classify_tail` decides, where no valid frame begins. If all that follows is zero, the log ends there.
Otherwise an invalid frame begins there. If a later frame exists, the invalid one was synced (rule 1), so it is damaged.
If it is the last frame, it is torn if one of its sectors was never written, and damaged if all of them were.

The marks replace bytes of the frame. The replaced bytes follow the payload, as in the update sequence of NTFS. That
takes two strided copies; to lay out each sector by itself would cost more than the checksum of the whole frame.
``docs/format.md`` has the layout.
"""

from __future__ import annotations

import enum
import struct
import zlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from replikv.storage.filesystem import SECTOR_BYTES

__all__ = ["FIRST_SEQUENCE", "Frame", "Tail", "classify_tail", "decode_frame", "encode_frame", "frame_bytes"]

FIRST_SEQUENCE: Final = 1
"""The sequence number of the first frame of a log. Its field for the checksum of the frame before is 0."""

# The two marks differ in every bit: damage of fewer than eight bits cannot turn one into the other.
_FIRST: Final = b"\xa5"
_CONTINUED: Final = b"\x5a"
_MAGIC: Final = b"\xa5rkF"
# magic (its first byte is the first sector's mark), payload bytes, sequence, checksum of the frame before
_FIXED: Final = struct.Struct(">4sIQI")
# checksum of those fields and the payload, checksum of everything before it in the header
_CHECKSUM: Final = struct.Struct(">I")
HEADER_BYTES: Final = _FIXED.size + 2 * _CHECKSUM.size
_PAYLOAD_PER_SECTOR: Final = SECTOR_BYTES - 1
_ZEROS: Final = bytes(1 << 20)


class Frame(NamedTuple):
    """A valid frame."""

    payload: bytes
    checksum: int
    end: int
    """The offset where the next frame begins."""


class Tail(enum.Enum):
    """What was found at an offset where no valid frame begins."""

    CLEAN = "clean"
    """Only zeros: the log ends here."""
    TORN = "torn"
    """A write that was interrupted, and never acknowledged."""
    DAMAGED = "damaged"
    """Bytes that were durable and have changed."""


def frame_bytes(payload_bytes: int) -> int:
    """The bytes on disk of a frame with a payload of this length: a multiple of the sector."""
    return -(-(HEADER_BYTES - 1 + payload_bytes) // _PAYLOAD_PER_SECTOR) * SECTOR_BYTES


def encode_frame(fragments: Iterable[bytes], sequence: int, previous: int) -> tuple[bytearray, int]:
    """The bytes of a frame whose payload is the parts joined, and its checksum."""
    payload = b"".join(fragments)
    fixed = _FIXED.pack(_MAGIC, len(payload), sequence, previous)
    checksum = zlib.crc32(payload, zlib.crc32(fixed))
    header = fixed + _CHECKSUM.pack(checksum)
    frame = bytearray().join((header, _CHECKSUM.pack(zlib.crc32(header)), payload))
    displaced = frame[SECTOR_BYTES::SECTOR_BYTES]
    frame[SECTOR_BYTES::SECTOR_BYTES] = _CONTINUED * len(displaced)
    room = -len(frame) % SECTOR_BYTES
    frame += displaced[:room]
    for start in range(room, len(displaced), _PAYLOAD_PER_SECTOR):
        frame += _CONTINUED + displaced[start : start + _PAYLOAD_PER_SECTOR]
    frame += bytes(-len(frame) % SECTOR_BYTES)
    return frame, checksum


def decode_frame(data: bytes, offset: int, sequence: int, previous: int) -> Frame | None:
    """The frame at the offset. None unless it is valid, has this sequence number, and follows a frame with the checksum
    ``previous``.
    """
    length = _payload_length(data, offset, sequence, previous)
    if length is None:
        return None
    body_end, end = offset + HEADER_BYTES + length, offset + frame_bytes(length)
    if data[offset + SECTOR_BYTES : end : SECTOR_BYTES].strip(_CONTINUED):
        return None
    body, rest = bytearray(data[offset:body_end]), bytearray(data[body_end:end])
    del rest[-len(body) % SECTOR_BYTES :: SECTOR_BYTES]
    displaced = len(range(SECTOR_BYTES, len(body), SECTOR_BYTES))
    body[SECTOR_BYTES::SECTOR_BYTES] = rest[:displaced]
    payload = bytes(memoryview(body)[HEADER_BYTES:])
    checksum = zlib.crc32(payload, zlib.crc32(body[: _FIXED.size]))
    if (checksum,) != _CHECKSUM.unpack_from(body, _FIXED.size) or not _is_zero(rest[displaced:]):
        return None
    return Frame(payload, checksum, end)


def classify_tail(data: bytes, offset: int, sequence: int, previous: int) -> Tail:
    """What the *last* segment contains from the offset on, where :func:`decode_frame` found no frame.

    In an earlier segment, ``TORN`` means damage, too: the next segment is begun only after all frames are synced.
    """
    if _is_zero(data[offset:]):
        return Tail.CLEAN
    marks = data[offset::SECTOR_BYTES]
    written = [number for number in range(len(marks)) if not _is_zero(_sector(data, offset, number))]
    # A later frame exists, or bytes that replikv never wrote.
    if any(marks[number] != _CONTINUED[0] for number in written if number > 0):
        return Tail.DAMAGED
    if written[0] != 0:
        return Tail.TORN
    length = _payload_length(data, offset, sequence, previous)
    if length is None:
        # A sector is written atomically, so the header was complete once, and has changed.
        return Tail.DAMAGED
    sectors = frame_bytes(length) // SECTOR_BYTES
    torn = len(written) < sectors and written[-1] < sectors
    return Tail.TORN if torn else Tail.DAMAGED


def _payload_length(data: bytes, offset: int, sequence: int, previous: int) -> int | None:
    """The payload length in the header; None unless the header is valid, is the expected one, and the frame fits."""
    if len(data) - offset < SECTOR_BYTES:
        return None
    header = data[offset : offset + HEADER_BYTES]
    if (zlib.crc32(header[: -_CHECKSUM.size]),) != _CHECKSUM.unpack_from(header, HEADER_BYTES - _CHECKSUM.size):
        return None
    magic, length, found_sequence, found_previous = _FIXED.unpack_from(header)
    if magic != _MAGIC or found_sequence != sequence or found_previous != previous:
        return None
    return length if frame_bytes(length) <= len(data) - offset else None


def _sector(data: bytes, offset: int, number: int) -> bytes:
    start = offset + number * SECTOR_BYTES
    return data[start : start + SECTOR_BYTES]


def _is_zero(data: bytes | bytearray) -> bool:
    steps = range(0, len(data), len(_ZEROS))
    return all(data[start : start + len(_ZEROS)] == _ZEROS[: len(data) - start] for start in steps)
