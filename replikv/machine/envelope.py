"""The command envelope (a fixed binary header and an opaque payload), and the packing of commands into log entries.

Raft reads only the header, and never decodes CBOR. These layouts are used on disk and on the wire (``docs/format.md``),
so new command kinds may be added, but existing ones must never change.
"""

import enum
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from replikv.errors import InternalError

__all__ = [
    "HEADER",
    "HEADER_BYTES",
    "VERSION",
    "CommandKind",
    "Envelope",
    "ResultStatus",
    "pack_commands",
    "pack_header",
    "unpack_commands",
]

HEADER: Final = struct.Struct(">BBHQQQ")
"""The header layout: version, kind, flags (always 0), session, sequence and acknowledged_below."""
HEADER_BYTES: Final = HEADER.size
_ITEM: Final = struct.Struct(">BI")
_ITEM_AND_HEADER: Final = struct.Struct(_ITEM.format + HEADER.format.removeprefix(">"))
_pack_item_and_header: Final = _ITEM_AND_HEADER.pack
_BYTE_STRING_32: Final = 0x5A  # CBOR major type 2 with a four-byte length (RFC 8949, section 3)
VERSION: Final = 1


class CommandKind(enum.IntEnum):
    """The kind of a command, which determines how its payload is interpreted."""

    REGISTER = 0
    """Opens a session. The payload is the node id. The ``sequence`` field holds a random nonce, which the node uses to
    identify the result of its own registration."""
    MAP = 1
    """A map operation (see machine/commands.py)."""
    CUSTOM = 2
    """A command for the application's own StateMachine."""
    SEAL = 3
    """Resolves the unknown outcome of an earlier command in the session. If that command was applied, its result is
    returned. Otherwise that command is *sealed*, which prevents it from ever being applied."""
    CLUSTER = 4
    """Changes the cluster-wide versions and limits (see ``cluster_settings.py``)."""


class ResultStatus(enum.IntEnum):
    """The status code in the first byte of every result."""

    OK = 0
    """The command was applied. The StateMachine's result follows."""
    FAILED = 1
    """The StateMachine rejected the command or raised, leaving the state unchanged. The reason follows in UTF-8."""
    UNKNOWN_SESSION = 2
    """This attempt was not applied, because the session was never registered or has been evicted."""
    STALE = 3
    """This attempt was not applied, because the client has already acknowledged this sequence number."""
    BEYOND_WINDOW = 4
    """This attempt was not applied, because its sequence number is too far ahead of the last acknowledged one."""
    SEALED = 5
    """The command was not applied and never will be, because a SEAL command cancelled it first."""
    UNKNOWN_COMMAND = 6
    """The command was not applied, because the cluster has no StateMachine for this kind of command."""
    NO_LEASE = 7
    """The command had no effect, because the lease was never granted, was revoked or has expired. The status is
    followed by a UTF-8 message that identifies the lease."""
    OVER_LIMIT = 8
    """The command had no effect, because the state would exceed a cluster limit. The status is followed by a UTF-8
    message that identifies the limit."""
    RANGE_TOO_LARGE = 9
    """The command had no effect, because the transaction's ranges contain more keys than the per-command operation
    limit. A UTF-8 message follows. Before command version 2, this is reported as OVER_LIMIT."""


class Envelope(NamedTuple):
    """A command, together with its session header.

    ``session`` is 0 for idempotent commands that the leader itself proposes. ``acknowledged_below`` means that the
    client has received the results for all lower sequence numbers (thesis, section 6.3).
    """

    kind: int
    session: int
    sequence: int
    acknowledged_below: int
    payload: bytes

    def encode(self) -> bytes:
        """Encode the header, followed by the payload."""
        return HEADER.pack(VERSION, self.kind, 0, self.session, self.sequence, self.acknowledged_below) + self.payload

    @classmethod
    def decode(cls, data: bytes) -> Envelope:
        """Decode the output of :meth:`encode`. Raises InternalError if it is truncated or has an unknown version."""
        if len(data) < HEADER_BYTES:
            raise InternalError(f"a command of {len(data)} bytes is shorter than its header ({HEADER_BYTES})")
        version, kind, _flags, session, sequence, below = HEADER.unpack_from(data)
        if version != VERSION:
            raise InternalError(f"unsupported command version {version} (expected {VERSION}); upgrade replikv")
        return cls(kind, session, sequence, below, data[HEADER_BYTES:])


def pack_header(payload_bytes: int, kind: int, session: int, sequence: int, acknowledged_below: int) -> bytes:
    """Return the bytes that precede a command's payload in an entry: the CBOR item header and the envelope header."""
    return _pack_item_and_header(
        _BYTE_STRING_32, HEADER_BYTES + payload_bytes, VERSION, kind, 0, session, sequence, acknowledged_below
    )


def pack_commands(commands: Iterable[bytes]) -> bytes:
    """Pack commands into entry data, as a CBOR sequence (RFC 8742) of byte strings with four-byte lengths."""
    parts: list[bytes] = []
    for command in commands:
        parts += (_ITEM.pack(_BYTE_STRING_32, len(command)), command)
    return b"".join(parts)


def unpack_commands(data: bytes) -> list[bytes]:
    """Return the commands in an entry. Raises InternalError if the data was not produced by :func:`pack_commands`."""
    commands: list[bytes] = []
    unpack, item_bytes = _ITEM.unpack_from, _ITEM.size
    position, end = 0, len(data)
    try:
        while position < end:
            initial, length = unpack(data, position)
            start = position + item_bytes
            position = start + length
            if initial != _BYTE_STRING_32 or position > end:
                raise InternalError(f"expected a command at byte {start - item_bytes} of the entry")
            commands.append(data[start:position])
    except struct.error:
        raise InternalError(f"the entry ends inside a command header, at byte {position}") from None
    return commands
