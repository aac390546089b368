"""Fixed binary layouts for map commands and their results. Only the values inside them are CBOR.

All numbers are big-endian. A payload starts with a one-byte operation code; see ``docs/format.md`` for the details.
Values must already be encoded (``values.encode_value``). A result follows the status byte. For commands that modify the
map, the result starts with a revision: the command's own if it changed anything, and otherwise the current revision.

These layouts are used on disk and on the wire. New operations may be added, but existing ones must never change.
"""

import enum
import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from replikv.errors import EncodingError, ValueTooLargeError
from replikv.machine.envelope import ResultStatus

__all__ = [
    "CommandRejectedError",
    "DeletePrefixResult",
    "IncrementResult",
    "OldValueResult",
    "Operation",
    "OutcomeResult",
    "decode_compact_result",
    "decode_delete_prefix_result",
    "decode_grant_chosen_result",
    "decode_grant_result",
    "decode_increment_result",
    "decode_old_value_result",
    "decode_outcome_result",
    "decode_put_result",
    "encode_attach",
    "encode_compact",
    "encode_compare_and_set",
    "encode_delete",
    "encode_delete_prefix",
    "encode_grant",
    "encode_grant_chosen",
    "encode_increment",
    "encode_key",
    "encode_pop",
    "encode_put",
    "encode_replace",
    "encode_revoke",
    "encode_setdefault",
    "encode_update",
    "encode_with_ttl",
    "without_ttl",
]


class Operation(enum.IntEnum):
    """The operation code in the first byte of a payload."""

    PUT = 1
    DELETE = 2
    UPDATE = 3
    DELETE_PREFIX = 4
    POP = 5
    SETDEFAULT = 6
    INCREMENT = 7
    COMPARE_AND_SET = 8
    REPLACE = 9
    COMPACT = 10
    # These require command version 1 (machine/cluster_settings.py).
    GRANT = 11
    REVOKE = 12
    ATTACH = 13
    TRANSACT = 14  # its layout is in machine/txn.py
    # This requires command version 2.
    GRANT_CHOSEN = 15
    # This requires command version 5.
    WITH_TTL = 16


KEYED: Final = struct.Struct(">BIQ")
"""The layout of single-key commands: operation, key length, and a number (the lease for PUT and SETDEFAULT, or the
limit for DELETE_PREFIX). The key follows, and then the value, if any, which extends to the end of the payload."""
COMPARE: Final = struct.Struct(">BIQIB")
"""The COMPARE_AND_SET layout: operation, key length, lease, length of the expected value, and flags. The key, the
expected value and the new value follow."""
EXPECTED_PRESENT: Final = 1
VALUE_PRESENT: Final = 2
REPLACE: Final = struct.Struct(">BIQQ")
"""The REPLACE layout: operation, key length, lease and required mod_revision, followed by the key and value."""
UPDATE: Final = struct.Struct(">BIQ")
"""The UPDATE layout: operation, item count and lease, followed by the items."""
ITEM: Final = struct.Struct(">II")
"""The layout of an UPDATE item: key length and value length, followed by the key and value."""
COMPACT: Final = struct.Struct(">BQ")
"""The COMPACT layout: operation, and the oldest revision to retain."""
GRANT: Final = struct.Struct(">BI")
"""The GRANT layout: operation, and TTL in milliseconds."""
GRANT_CHOSEN: Final = struct.Struct(">BIQ")
"""The GRANT_CHOSEN layout: operation, TTL in milliseconds, and lease id."""
REVOKE: Final = struct.Struct(">BQ")
"""The REVOKE layout: operation, and the lease's id or its unique serial number (see machine/leases.py)."""
WITH_TTL: Final = struct.Struct(">BI")
"""The WITH_TTL layout: operation, and TTL in milliseconds, followed by the payload of another operation."""

NUMBER_RESULT: Final = struct.Struct(">Q")
"""The layout of a result that is a single number: the revision for PUT and UPDATE, the oldest retained revision for
COMPACT, or the lease id for GRANT."""
OUTCOME_RESULT: Final = struct.Struct(">QB")
"""The layout of a result that consists of a number and a flag.

- DELETE, COMPARE_AND_SET, REPLACE and ATTACH: the revision, and a flag that is 1 on success.
- POP and SETDEFAULT: the revision, and a flag that is 1 if the key had a value. In that case, the value follows.
- GRANT_CHOSEN: the lease id, and a flag that is 1 if the lease was granted, or 0 if the id is already in use.
"""
PREFIX_RESULT: Final = struct.Struct(">QIB")
"""The result layout for DELETE_PREFIX and REVOKE: revision, number of deleted keys, and 1 if more keys remain."""


_pack_keyed: Final = KEYED.pack
_PUT: Final = int(Operation.PUT)  # avoids an IntEnum attribute lookup for every command


# -- commands ----------------------------------------------------------------------------------------------------------


def encode_key(key: str, bytes_max: int) -> bytes:
    """Encode a key as UTF-8. Raises EncodingError if it is not a valid str, and ValueTooLargeError if too long."""
    if not isinstance(key, str):
        raise EncodingError(f"keys must be str, not {type(key).__qualname__}: {key!r}")
    if len(key) > bytes_max:
        raise _key_too_long(key, len(key), bytes_max)
    try:
        data = key.encode()
    except UnicodeEncodeError as exc:
        raise EncodingError(f"the key {key!r} has a lone surrogate, which is not valid UTF-8; escape it first") from exc
    if len(data) > bytes_max:
        raise _key_too_long(key, len(data), bytes_max)
    return data


def _key_too_long(key: str, size: int, bytes_max: int) -> ValueTooLargeError:
    return ValueTooLargeError(
        f"the key {key[:40]!r}… is at least {size} bytes long; the limit is {bytes_max} (key_bytes_max)"
    )


def encode_put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """Encode a PUT, which sets a key. A ``lease`` of 0 detaches the key from its lease."""
    return _pack_keyed(_PUT, len(key), lease) + key + value


def encode_delete(key: bytes) -> bytes:
    """Encode a DELETE, which removes a key."""
    return KEYED.pack(Operation.DELETE, len(key), 0) + key


def encode_update(items: Mapping[bytes, bytes], lease: int = 0) -> bytes:
    """Encode an UPDATE, which atomically sets several keys at one revision."""
    parts = [UPDATE.pack(Operation.UPDATE, len(items), lease)]
    for key, value in items.items():
        parts += (ITEM.pack(len(key), len(value)), key, value)
    return b"".join(parts)


def encode_delete_prefix(prefix: bytes, limit: int) -> bytes:
    """Encode a DELETE_PREFIX, which removes the first ``limit`` keys that start with ``prefix``, at one revision."""
    return KEYED.pack(Operation.DELETE_PREFIX, len(prefix), limit) + prefix


def encode_pop(key: bytes) -> bytes:
    """Encode a POP, which removes a key and returns its value."""
    return KEYED.pack(Operation.POP, len(key), 0) + key


def encode_setdefault(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """Encode a SETDEFAULT, which sets a key unless it exists, and returns the existing value."""
    return KEYED.pack(Operation.SETDEFAULT, len(key), lease) + key + value


def encode_increment(key: bytes, by: bytes) -> bytes:
    """Encode an INCREMENT, which adds the encoded int ``by`` to a key's value (0 if missing). The lease is kept."""
    return KEYED.pack(Operation.INCREMENT, len(key), 0) + key + by


def encode_compare_and_set(key: bytes, expected: bytes | None, value: bytes | None, lease: int = 0) -> bytes:
    """Encode a COMPARE_AND_SET, which writes ``value`` if the key's current value equals ``expected``.

    If ``expected`` is None, the key must not exist. If ``value`` is None, the key is deleted.
    """
    flags = (EXPECTED_PRESENT if expected is not None else 0) | (VALUE_PRESENT if value is not None else 0)
    expected = expected or b""
    header = COMPARE.pack(Operation.COMPARE_AND_SET, len(key), lease, len(expected), flags)
    return b"".join((header, key, expected, value or b""))


def encode_replace(key: bytes, value: bytes, revision: int, lease: int = 0) -> bytes:
    """Encode a REPLACE, which sets a key if its mod_revision equals ``revision``.

    If ``revision`` is 0, the key is set only if it does not exist.
    """
    return REPLACE.pack(Operation.REPLACE, len(key), lease, revision) + key + value


def encode_compact(floor: int) -> bytes:
    """Encode a COMPACT, which discards the history before revision ``floor``. The command is idempotent."""
    return COMPACT.pack(Operation.COMPACT, floor)


def encode_grant(ttl_ms: int) -> bytes:
    """Encode a GRANT, which creates a lease. If the result is lost, the lease simply expires."""
    return GRANT.pack(Operation.GRANT, ttl_ms)


def encode_grant_chosen(lease: int, ttl_ms: int) -> bytes:
    """Encode a GRANT_CHOSEN, which creates a lease with the given id unless that id is already in use."""
    return GRANT_CHOSEN.pack(Operation.GRANT_CHOSEN, ttl_ms, lease)


def encode_revoke(lease: int) -> bytes:
    """Encode a REVOKE, which revokes a lease and deletes its keys.

    One command deletes only a limited number of keys, so the caller must repeat it until no keys remain.
    """
    return REVOKE.pack(Operation.REVOKE, lease)


def encode_attach(key: bytes, lease: int) -> bytes:
    """Encode an ATTACH, which attaches a key to a lease (or detaches it, for lease 0) without changing its value."""
    return KEYED.pack(Operation.ATTACH, len(key), lease) + key


def encode_with_ttl(ttl_ms: int, payload: bytes) -> bytes:
    """Wrap a PUT, SETDEFAULT, INCREMENT, COMPARE_AND_SET or REPLACE, so that the key it sets gets a new key lease.

    An INCREMENT grants the lease only if it creates the key. The result is that of the wrapped operation.
    """
    return WITH_TTL.pack(Operation.WITH_TTL, ttl_ms) + payload


def without_ttl(payload: bytes) -> bytes:
    """Return the payload that a WITH_TTL wraps, or any other payload as it is."""
    return payload[WITH_TTL.size :] if payload[0] == Operation.WITH_TTL else payload


# -- results -----------------------------------------------------------------------------------------------------------


class OutcomeResult(NamedTuple):
    """The result of a DELETE, COMPARE_AND_SET, REPLACE or ATTACH."""

    revision: int
    done: bool


class OldValueResult(NamedTuple):
    """The result of a POP or SETDEFAULT. ``value`` is the previous value, or None if there was none."""

    revision: int
    value: bytes | None


class DeletePrefixResult(NamedTuple):
    """The result of a DELETE_PREFIX or REVOKE."""

    revision: int
    deleted: int
    more: bool
    """Whether some matching keys were not deleted because the command reached its limit."""


class IncrementResult(NamedTuple):
    """The result of an INCREMENT."""

    revision: int
    value: bytes
    """The new value, as an encoded int."""


def decode_put_result(data: bytes) -> int:
    """Return the revision from a PUT or UPDATE result."""
    revision: int = NUMBER_RESULT.unpack(data)[0]
    return revision


def decode_compact_result(data: bytes) -> int:
    """Return the oldest retained revision from a COMPACT result."""
    return decode_put_result(data)


def decode_grant_result(data: bytes) -> int:
    """Return the lease id from a GRANT result."""
    return decode_put_result(data)


def decode_grant_chosen_result(data: bytes) -> bool:
    """Return whether a GRANT_CHOSEN result says that the lease was granted."""
    return bool(OUTCOME_RESULT.unpack(data)[1])


def decode_outcome_result(data: bytes) -> OutcomeResult:
    """Decode the result of a DELETE, COMPARE_AND_SET, REPLACE or ATTACH."""
    revision, done = OUTCOME_RESULT.unpack(data)
    return OutcomeResult(revision, bool(done))


def decode_old_value_result(data: bytes) -> OldValueResult:
    """Decode the result of a POP or SETDEFAULT."""
    revision, present = OUTCOME_RESULT.unpack_from(data)
    return OldValueResult(revision, data[OUTCOME_RESULT.size :] if present else None)


def decode_delete_prefix_result(data: bytes) -> DeletePrefixResult:
    """Decode the result of a DELETE_PREFIX or REVOKE."""
    revision, deleted, more = PREFIX_RESULT.unpack(data)
    return DeletePrefixResult(revision, deleted, bool(more))


def decode_increment_result(data: bytes) -> IncrementResult:
    """Decode the result of an INCREMENT."""
    return IncrementResult(decode_put_result(data[: NUMBER_RESULT.size]), data[NUMBER_RESULT.size :])


class CommandRejectedError(Exception):
    """The command cannot be applied, and the state is unchanged.

    The message is part of the command's result, so it must be identical on every replica and in every replikv release
    that applies the command. It must not contain a repr (which characters are printable depends on the Python version)
    or text from other libraries.
    """

    status: Final[ResultStatus]

    def __init__(self, reason: str, status: ResultStatus = ResultStatus.FAILED) -> None:
        super().__init__(reason)
        self.status = status
