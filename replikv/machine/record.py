"""Records. A record is a key's value at one revision, packed into a single ``bytes`` object after a fixed header.

Python's garbage collector does not track ``bytes``. The state digest is computed from these bytes, and snapshots of
large maps store them as they are, so the layout is the same on every host and must never change.

A *tombstone* records that the key was deleted at its ``mod_revision``. Its ``lease`` is the lease that expired, or 0 if
the key was deleted explicitly. It has no value, and its ``create_revision`` and ``version`` are 0.
"""

import operator
import struct
import zlib
from collections.abc import Iterable, Sequence
from typing import Final, NewType

__all__ = [
    "Record",
    "Records",
    "are_live",
    "checksum_of",
    "columns_of",
    "digest_of",
    "digest_of_all",
    "is_live",
    "lease_of",
    "mod_revision_of",
    "newest_revision_of",
    "pack_record",
    "unpack_record",
    "value_of",
]

Record = NewType("Record", bytes)
type Records = tuple[list[str], list[Record]]
"""Keys, and a record for each of them."""

RECORD_HEADER: Final = struct.Struct("<QQQQB")
"""The header layout: create_revision, mod_revision, version, lease, and a flag that is set if there is a value."""
LIVE: Final = RECORD_HEADER.size - 1
"""The offset of the has-value flag. ``record[LIVE]`` is 0 in a tombstone."""

_HEADER_BYTES: Final = RECORD_HEADER.size
_pack_header: Final = RECORD_HEADER.pack
_unpack_header: Final = RECORD_HEADER.unpack_from
_unpack_number: Final = struct.Struct("<Q").unpack_from
_unpack_columns: Final = struct.Struct("<8xQ8xQB").unpack_from
_unpack_revision: Final = struct.Struct("<8xQ").unpack_from
_live_flag: Final = operator.itemgetter(LIVE)
_MOD_REVISION: Final = 8
_LEASE: Final = 24


def pack_record(value: bytes | None, create_revision: int, mod_revision: int, version: int, lease: int) -> Record:
    """Build a record, or a tombstone if the value is None."""
    if value is None:
        return Record(_pack_header(create_revision, mod_revision, version, lease, 0))
    return Record(_pack_header(create_revision, mod_revision, version, lease, 1) + value)


def unpack_record(record: Record) -> tuple[bytes | None, int, int, int, int]:
    """Return a record's fields, in the order that :func:`pack_record` takes them."""
    create_revision, mod_revision, version, lease, live = _unpack_header(record)
    return record[_HEADER_BYTES:] if live else None, create_revision, mod_revision, version, lease


def is_live(record: Record) -> bool:
    """Return whether the record has a value, as opposed to being a tombstone."""
    return record[LIVE] == 1


def value_of(record: Record) -> bytes:
    """Return the encoded value, or ``b""`` for a tombstone."""
    return record[_HEADER_BYTES:]


def mod_revision_of(record: Record) -> int:
    """Return the revision at which the record was written."""
    revision: int = _unpack_number(record, _MOD_REVISION)[0]
    return revision


def lease_of(record: Record) -> int:
    """Return the lease that the key is attached to, or 0 if there is none."""
    lease: int = _unpack_number(record, _LEASE)[0]
    return lease


def columns_of(records: Sequence[Record]) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
    """Return the mod revisions, the leases and the has-value flags of one or more records."""
    revisions, leases, flags = zip(*map(_unpack_columns, records), strict=True)
    return revisions, leases, flags


def newest_revision_of(records: Iterable[Record]) -> int:
    """Return the highest mod revision of one or more records."""
    revision: int = max(map(_unpack_revision, records))[0]
    return revision


def are_live(records: Iterable[Record]) -> bool:
    """Return whether none of the records is a tombstone."""
    return all(map(_live_flag, records))


def checksum_of(key: str, record: Record) -> int:
    """Return the CRC-32 of a key and its record. This takes less than half a microsecond for a small value."""
    return zlib.crc32(record, zlib.crc32(key.encode()))


def digest_of(key: str, record: Record) -> int:
    """Return a key's contribution to ``digest_sum``. This is not cryptographically secure.

    The checksum is squared because CRC-32 is linear. Without squaring, there would be a 1 in 2**16 chance that swapping
    the values of two keys leaves the sum unchanged.
    """
    checksum = checksum_of(key, record)
    return checksum * checksum


def digest_of_all(keys: Iterable[str], records: Iterable[Record]) -> int:
    """Return the sum of :func:`digest_of` over the keys and their records, in half the time of separate calls."""
    checksums = list(map(zlib.crc32, records, map(zlib.crc32, map(str.encode, keys)), strict=True))
    total: int = sum(map(operator.mul, checksums, checksums, strict=True))
    return total
