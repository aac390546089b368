"""The payloads of map commands and of their results, in fixed binary layouts. Only the values in them are CBOR.

All numbers are big-endian. A payload begins with its operation (one byte); ``docs/format.md`` describes the bytes.
Values are encoded before (``values.encode_value``). A result follows the status byte. Results of commands that change
the map begin with a revision: that of the command if it changed something, else the newest at that moment.

These layouts are on disk and on the wire: add operations, and never change one.
"""

from __future__ import annotations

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
]


class Operation(enum.IntEnum):
    """The first byte of a payload."""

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
    # From version 1 of the commands on (machine/cluster_settings.py).
    GRANT = 11
    REVOKE = 12
    ATTACH = 13
    TRANSACT = 14  # its layout is in machine/txn.py
    # From version 2 on.
    GRANT_CHOSEN = 15


KEYED: Final = struct.Struct(">BIQ")
"""operation, bytes of the key, a number (the lease of PUT and SETDEFAULT, the limit of DELETE_PREFIX); then the key. If
the operation has a value, that follows, to the end."""
COMPARE: Final = struct.Struct(">BIQIB")
"""COMPARE_AND_SET: operation, bytes of the key, lease, bytes of the expected value, flags; key, expected, value."""
EXPECTED_PRESENT: Final = 1
VALUE_PRESENT: Final = 2
REPLACE: Final = struct.Struct(">BIQQ")
"""REPLACE: operation, bytes of the key, lease, mod_revision that it must have; key, value."""
UPDATE: Final = struct.Struct(">BIQ")
"""UPDATE: operation, number of items, lease; then the items."""
ITEM: Final = struct.Struct(">II")
"""An item of UPDATE: bytes of the key, bytes of the value; key, value."""
COMPACT: Final = struct.Struct(">BQ")
"""COMPACT: operation, floor."""
GRANT: Final = struct.Struct(">BI")
"""GRANT: operation, time to live in milliseconds."""
GRANT_CHOSEN: Final = struct.Struct(">BIQ")
"""GRANT_CHOSEN: operation, time to live in milliseconds, lease."""
REVOKE: Final = struct.Struct(">BQ")
"""REVOKE: operation, lease or its number (machine/leases.py)."""

NUMBER_RESULT: Final = struct.Struct(">Q")
"""PUT, UPDATE: the revision. COMPACT: the floor. GRANT: the lease."""
OUTCOME_RESULT: Final = struct.Struct(">QB")
"""DELETE, COMPARE_AND_SET, REPLACE, ATTACH: revision, 1 if done. POP, SETDEFAULT: revision, 1 if there was a value;
that. GRANT_CHOSEN: lease, 1 if it was granted, 0 if there is one with this id."""
PREFIX_RESULT: Final = struct.Struct(">QIB")
"""DELETE_PREFIX, REVOKE: revision, number of deleted keys, 1 if more are left."""


_pack_keyed: Final = KEYED.pack
_PUT: Final = int(Operation.PUT)  # an IntEnum member costs an attribute look-up per command


# -- commands ----------------------------------------------------------------------------------------------------------


def encode_key(key: object, bytes_max: int) -> bytes:
    """A key in UTF-8, as payloads have it. Raises EncodingError for what is no str, and ValueTooLargeError."""
    if not isinstance(key, str):
        raise EncodingError(f"keys are str, not {type(key).__qualname__}: {key!r}")
    if len(key) > bytes_max:
        raise _key_too_long(key, len(key), bytes_max)
    try:
        data = key.encode()
    except UnicodeEncodeError as exc:
        raise EncodingError(f"the key {key!r} has a lone surrogate and no UTF-8: use another encoding of it") from exc
    if len(data) > bytes_max:
        raise _key_too_long(key, len(data), bytes_max)
    return data


def _key_too_long(key: str, size: int, bytes_max: int) -> ValueTooLargeError:
    return ValueTooLargeError(f"the key {key[:40]!r}… takes {size} bytes or more: at most {bytes_max} (key_bytes_max)")


def encode_put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """PUT: set a key. ``lease`` 0 detaches the key from its lease."""
    return _pack_keyed(_PUT, len(key), lease) + key + value


def encode_delete(key: bytes) -> bytes:
    """DELETE: remove a key."""
    return KEYED.pack(Operation.DELETE, len(key), 0) + key


def encode_update(items: Mapping[bytes, bytes], lease: int = 0) -> bytes:
    """UPDATE: set many keys at one revision, all or none."""
    parts = [UPDATE.pack(Operation.UPDATE, len(items), lease)]
    for key, value in items.items():
        parts += (ITEM.pack(len(key), len(value)), key, value)
    return b"".join(parts)


def encode_delete_prefix(prefix: bytes, limit: int) -> bytes:
    """DELETE_PREFIX: remove the first ``limit`` keys that begin with ``prefix``, at one revision."""
    return KEYED.pack(Operation.DELETE_PREFIX, len(prefix), limit) + prefix


def encode_pop(key: bytes) -> bytes:
    """POP: remove a key. The result is its value."""
    return KEYED.pack(Operation.POP, len(key), 0) + key


def encode_setdefault(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """SETDEFAULT: set a key unless it is there. The result is the former value."""
    return KEYED.pack(Operation.SETDEFAULT, len(key), lease) + key + value


def encode_increment(key: bytes, by: bytes) -> bytes:
    """INCREMENT: add to an int, 0 if the key is not there. ``by`` is an encoded int. The key keeps its lease."""
    return KEYED.pack(Operation.INCREMENT, len(key), 0) + key + by


def encode_compare_and_set(key: bytes, expected: bytes | None, value: bytes | None, lease: int = 0) -> bytes:
    """COMPARE_AND_SET: set (or with None delete) a key if it has the expected value (None: if it is not there)."""
    flags = (EXPECTED_PRESENT if expected is not None else 0) | (VALUE_PRESENT if value is not None else 0)
    expected = expected or b""
    header = COMPARE.pack(Operation.COMPARE_AND_SET, len(key), lease, len(expected), flags)
    return b"".join((header, key, expected, value or b""))


def encode_replace(key: bytes, value: bytes, revision: int, lease: int = 0) -> bytes:
    """REPLACE: set a key if its mod_revision is ``revision``; 0: if it is not there."""
    return REPLACE.pack(Operation.REPLACE, len(key), lease, revision) + key + value


def encode_compact(floor: int) -> bytes:
    """COMPACT: raise the floor of the history. Harmless when it is repeated."""
    return COMPACT.pack(Operation.COMPACT, floor)


def encode_grant(ttl_ms: int) -> bytes:
    """GRANT: a new lease. If the result is lost, the lease expires by itself."""
    return GRANT.pack(Operation.GRANT, ttl_ms)


def encode_grant_chosen(lease: int, ttl_ms: int) -> bytes:
    """GRANT_CHOSEN: a new lease with this id, unless there is one."""
    return GRANT_CHOSEN.pack(Operation.GRANT_CHOSEN, ttl_ms, lease)


def encode_revoke(lease: int) -> bytes:
    """REVOKE: end a lease and delete its keys, at most as many as one command may. Repeat it while keys are left."""
    return REVOKE.pack(Operation.REVOKE, lease)


def encode_attach(key: bytes, lease: int) -> bytes:
    """ATTACH: attach a key to this lease, or with 0 to none. The value stays."""
    return KEYED.pack(Operation.ATTACH, len(key), lease) + key


# -- results -----------------------------------------------------------------------------------------------------------


class OutcomeResult(NamedTuple):
    """Of DELETE, COMPARE_AND_SET, REPLACE and ATTACH."""

    revision: int
    done: bool


class OldValueResult(NamedTuple):
    """Of POP and SETDEFAULT: the former value, None if there was none."""

    revision: int
    value: bytes | None


class DeletePrefixResult(NamedTuple):
    """Of DELETE_PREFIX and REVOKE."""

    revision: int
    deleted: int
    more: bool
    """Whether keys with the prefix, or attached to the lease, are left: the limit was reached."""


class IncrementResult(NamedTuple):
    """Of INCREMENT."""

    revision: int
    value: bytes
    """The new int, encoded."""


def decode_put_result(data: bytes) -> int:
    """The revision, of PUT and UPDATE."""
    revision: int = NUMBER_RESULT.unpack(data)[0]
    return revision


def decode_compact_result(data: bytes) -> int:
    """The floor as it is now."""
    return decode_put_result(data)


def decode_grant_result(data: bytes) -> int:
    """The lease."""
    return decode_put_result(data)


def decode_grant_chosen_result(data: bytes) -> bool:
    """Whether it was granted."""
    return bool(OUTCOME_RESULT.unpack(data)[1])


def decode_outcome_result(data: bytes) -> OutcomeResult:
    """Of DELETE, COMPARE_AND_SET, REPLACE and ATTACH."""
    revision, done = OUTCOME_RESULT.unpack(data)
    return OutcomeResult(revision, bool(done))


def decode_old_value_result(data: bytes) -> OldValueResult:
    """Of POP and SETDEFAULT."""
    revision, present = OUTCOME_RESULT.unpack_from(data)
    return OldValueResult(revision, data[OUTCOME_RESULT.size :] if present else None)


def decode_delete_prefix_result(data: bytes) -> DeletePrefixResult:
    """Of DELETE_PREFIX and REVOKE."""
    revision, deleted, more = PREFIX_RESULT.unpack(data)
    return DeletePrefixResult(revision, deleted, bool(more))


def decode_increment_result(data: bytes) -> IncrementResult:
    """Of INCREMENT."""
    return IncrementResult(decode_put_result(data[: NUMBER_RESULT.size]), data[NUMBER_RESULT.size :])


class CommandRejectedError(Exception):
    """The command cannot be applied; the state is as before.

    The text is part of the result, so it must be the same on every replica, and in every version of replikv that
    applies the command. It has no repr in it (what is printable depends on the version of Python), and no text of other
    libraries.
    """

    status: Final[ResultStatus]

    def __init__(self, reason: str, status: ResultStatus = ResultStatus.FAILED) -> None:
        super().__init__(reason)
        self.status = status
