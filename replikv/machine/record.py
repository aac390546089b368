"""A record: the value of a key at one revision, behind a fixed head, packed into one ``bytes``.

Python's garbage collector does not track ``bytes``, nor a dict of them, however large it is. Records are in memory
only; snapshots have another format. But the digest of the state is computed from these bytes, so they are the same on
every machine.

A *tombstone* says that the key was deleted at its ``mod_revision``; its ``lease`` names the lease that expired, 0 if a
command deleted it. It has no value, and its ``create_revision`` and ``version`` are 0.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final, NewType

__all__ = [
    "Record",
    "checksum_of",
    "digest_of",
    "is_live",
    "lease_of",
    "mod_revision_of",
    "pack_record",
    "unpack_record",
    "value_of",
]

Record = NewType("Record", bytes)

RECORD_HEADER: Final = struct.Struct("<QQQQB")
"""create_revision, mod_revision, version, lease, whether there is a value."""
LIVE: Final = RECORD_HEADER.size - 1
"""The index of the flag: ``record[LIVE]`` is 0 in a tombstone."""

_HEADER_BYTES: Final = RECORD_HEADER.size
_pack_header: Final = RECORD_HEADER.pack
_unpack_header: Final = RECORD_HEADER.unpack_from
_unpack_number: Final = struct.Struct("<Q").unpack_from
_MOD_REVISION: Final = 8
_LEASE: Final = 24


def pack_record(value: bytes | None, create_revision: int, mod_revision: int, version: int, lease: int) -> Record:
    """A record; a tombstone if the value is None."""
    if value is None:
        return Record(_pack_header(create_revision, mod_revision, version, lease, 0))
    return Record(_pack_header(create_revision, mod_revision, version, lease, 1) + value)


def unpack_record(record: Record) -> tuple[bytes | None, int, int, int, int]:
    """The arguments of :func:`pack_record`."""
    create_revision, mod_revision, version, lease, live = _unpack_header(record)
    return record[_HEADER_BYTES:] if live else None, create_revision, mod_revision, version, lease


def is_live(record: Record) -> bool:
    """Whether the record has a value, and is no tombstone."""
    return record[LIVE] == 1


def value_of(record: Record) -> bytes:
    """The encoded value; ``b""`` for a tombstone."""
    return record[_HEADER_BYTES:]


def mod_revision_of(record: Record) -> int:
    """The revision that the record was made at."""
    revision: int = _unpack_number(record, _MOD_REVISION)[0]
    return revision


def lease_of(record: Record) -> int:
    """The lease the key is attached to, 0 for none."""
    lease: int = _unpack_number(record, _LEASE)[0]
    return lease


def checksum_of(key: str, record: Record) -> int:
    """The CRC-32 of a key and its record. It takes less than half a microsecond for a small value."""
    return zlib.crc32(record, zlib.crc32(key.encode()))


def digest_of(key: str, record: Record) -> int:
    """The share of a key in ``digest_sum``. It does not protect against an adversary.

    CRC-32 is linear, so without the square, two keys that have exchanged their values would have the same sum once in
    2**16 times.
    """
    checksum = checksum_of(key, record)
    return checksum * checksum
