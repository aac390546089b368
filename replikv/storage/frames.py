"""Encodes write-ahead log frames, and distinguishes torn frames from damaged ones.

A torn frame is an incomplete final write that was never acknowledged, so it is truncated. A damaged frame was durable
but has since changed, which is an error. Telling them apart relies on three rules:

1. A frame is exactly the data covered by one sync. Frame n + 1 is written only after frame n is synced.
2. Frames are sector-aligned and fill whole sectors. The first byte of each sector is a nonzero marker, and the space
   after the last frame is zeroed. A sector is therefore all zeros if and only if it was never written.
3. Each frame contains a sequence number and the previous frame's checksum.

At the first offset with no valid frame, the first matching case below decides (see :func:`classify_tail`):

a. Only zeros follow, so the segment's frames end here. If the next segment's header has a different frame sequence
   number or checksum than expected, frames are missing and the log is damaged.
b. A later segment exists. The log is damaged.
c. A later sector is not all zeros, and its marker is not ``5a``. The log is damaged, because a later frame proves that
   this one was synced (rule 1).
d. The first sector is all zeros. The frame is torn.
e. The header is invalid, belongs to another frame, or gives a length beyond the end of the file. The log is damaged,
   because a sector is written either completely or not at all.
f. One of the frame's sectors is all zeros, and only zeros follow the frame. The frame is torn.
g. In any other case, the log is damaged.

A torn frame is overwritten with zeros and synced before the next write. When the log is opened, its last frame is also
written and synced again.

The CRC-32 checksum always catches up to three flipped bits in a frame of up to 11 KiB, but misses about one in four
billion random corruptions.

The markers overwrite bytes of the frame, and the displaced bytes are stored after the payload, much like the NTFS
update sequence array. This costs two strided copies, whereas laying out each sector individually would cost more than
checksumming the whole frame. A reader puts the displaced bytes back in place of the markers. See ``docs/format.md`` for
the layout.
"""

import enum
import struct
import zlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from replikv.storage.filesystem import SECTOR_BYTES

__all__ = ["FIRST_SEQUENCE", "Frame", "Tail", "classify_tail", "decode_frame", "encode_frame", "frame_bytes"]

FIRST_SEQUENCE: Final = 1
"""The sequence number of a log's first frame. That frame has no predecessor, so it stores 0 as the previous frame's
checksum."""

# The two markers differ in every bit, so flipping fewer than eight bits cannot turn one into the other.
_FIRST: Final = b"\xa5"
_CONTINUED: Final = b"\x5a"
_MAGIC: Final = b"\xa5rkF"
# magic (whose first byte is the first sector's marker), payload length, sequence number, previous frame's checksum
_FIXED: Final = struct.Struct(">4sIQI")
# A header has two checksums. The first covers the fields above and the payload, and the second covers all the header
# bytes that precede it.
_CHECKSUM: Final = struct.Struct(">I")
HEADER_BYTES: Final = _FIXED.size + 2 * _CHECKSUM.size
_PAYLOAD_PER_SECTOR: Final = SECTOR_BYTES - 1
_ZEROS: Final = bytes(1 << 20)


class Frame(NamedTuple):
    """A valid frame."""

    payload: bytes
    checksum: int
    end: int
    """The offset at which the next frame starts."""


class Tail(enum.Enum):
    """The kinds of data that can follow the last valid frame in a segment."""

    CLEAN = "clean"
    """Only zeros follow, so the log ends here."""
    TORN = "torn"
    """An interrupted write that was never acknowledged."""
    DAMAGED = "damaged"
    """Data that was durable but has since changed."""


def frame_bytes(payload_bytes: int) -> int:
    """Return the on-disk size of a frame with this payload length. It is always a multiple of the sector size."""
    return -(-(HEADER_BYTES - 1 + payload_bytes) // _PAYLOAD_PER_SECTOR) * SECTOR_BYTES


def encode_frame(fragments: Iterable[bytes], sequence: int, previous: int) -> tuple[bytearray, int]:
    """Join the fragments into one payload, and return the encoded frame and its checksum."""
    payload = b"".join(fragments)
    fixed = _FIXED.pack(_MAGIC, len(payload), sequence, previous)
    checksum = zlib.crc32(payload, zlib.crc32(fixed))
    header = fixed + _CHECKSUM.pack(checksum)
    frame = bytearray().join((header, _CHECKSUM.pack(zlib.crc32(header)), payload))
    if len(frame) > SECTOR_BYTES:
        displaced = frame[SECTOR_BYTES::SECTOR_BYTES]
        frame[SECTOR_BYTES::SECTOR_BYTES] = _CONTINUED * len(displaced)
        room = -len(frame) % SECTOR_BYTES
        frame += displaced[:room]
        for start in range(room, len(displaced), _PAYLOAD_PER_SECTOR):
            frame += _CONTINUED + displaced[start : start + _PAYLOAD_PER_SECTOR]
    frame += bytes(-len(frame) % SECTOR_BYTES)
    return frame, checksum


def decode_frame(data: bytes, offset: int, sequence: int, previous: int) -> Frame | None:
    """Decode the frame at ``offset``.

    Returns None unless the frame is valid, has the given sequence number, and follows a frame whose checksum is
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
    """Classify the rest of the *last* segment, starting at the offset where :func:`decode_frame` found no frame.

    In an earlier segment, ``TORN`` also means damage, because a new segment is started only after all frames are
    synced.
    """
    if _is_zero(data[offset:]):
        return Tail.CLEAN
    marks = data[offset::SECTOR_BYTES]
    written = [number for number in range(len(marks)) if not _is_zero(_sector(data, offset, number))]
    # Either a later frame exists, or there are bytes that replikv never wrote.
    if any(marks[number] != _CONTINUED[0] for number in written if number > 0):
        return Tail.DAMAGED
    if written[0] != 0:
        return Tail.TORN
    length = _payload_length(data, offset, sequence, previous)
    if length is None:
        # Sector writes are atomic, so an invalid header cannot be a torn write. It was corrupted after being written.
        return Tail.DAMAGED
    sectors = frame_bytes(length) // SECTOR_BYTES
    torn = len(written) < sectors and written[-1] < sectors
    return Tail.TORN if torn else Tail.DAMAGED


def _payload_length(data: bytes, offset: int, sequence: int, previous: int) -> int | None:
    """Return the payload length stored in the frame's header.

    Returns None if the header is invalid, does not match ``sequence`` and ``previous``, or the frame is truncated.
    """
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
