"""The typed records that make up a write-ahead log frame's payload. Each is length-prefixed so readers can skip it."""

import enum
import struct
from collections.abc import Iterable, Iterator
from typing import Final

from replikv.errors import InternalError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write

__all__ = [
    "Marker",
    "Record",
    "RecordKind",
    "decode_records",
    "encode_header_records",
    "encode_writes",
    "pack_snapshot",
]

_RECORD: Final = struct.Struct(">BI")  # kind, body length
_ENTRY: Final = struct.Struct(">QQB")  # index, term, kind; the data follows
_ENTRY_RECORD: Final = struct.Struct(">BIQQB")  # both of the above in one struct, for the hot path
_HARD_STATE: Final = struct.Struct(">QQ")  # term and commit index, followed by the vote as a UTF-8 node id
_SNAPSHOT: Final = struct.Struct(">QQ")  # index, term; then Membership.encode()


class RecordKind(enum.IntEnum):
    """The record types. Their numeric values are part of the on-disk format and must never change."""

    IDENTITY = 1
    """Identifies the peer that owns the log (see ``assembly.encode_owner``). It is every segment's first record."""
    MARKER = 2
    """Records which snapshot was the newest when the segment was started. Unlike a ``SNAPSHOT`` record, it does not
    discard any entries, and the log may start before or after the snapshot's index."""
    SNAPSHOT = 3
    """A received snapshot that replaces the whole log. Subsequent entries continue after its index."""
    ENTRY = 4
    """A log entry. It replaces all existing entries at or after its index."""
    HARD_STATE = 5


class Marker(SnapshotMetadata):
    """The contents of a ``MARKER`` record. It has its own class so that it is not mistaken for a ``SNAPSHOT``."""

    __slots__ = ()


Record = bytes | Marker | SnapshotMetadata | Entry | HardState
"""A decoded record. An ``IDENTITY`` record decodes to ``bytes``."""


def encode_header_records(identity: bytes, marker: SnapshotMetadata, hard_state: HardState) -> list[bytes]:
    """Encode the records at the start of a segment.

    They repeat the identity, newest snapshot and hard state, so that earlier segments can be deleted.
    """
    body = pack_snapshot(marker)
    return [
        _RECORD.pack(RecordKind.IDENTITY, len(identity)),
        identity,
        _RECORD.pack(RecordKind.MARKER, len(body)),
        body,
        *_hard_state(hard_state),
    ]


def encode_writes(writes: Iterable[Write]) -> list[bytes]:
    """Encode the writes as records, and return fragments for the caller to join. Entry data is not copied."""
    fragments: list[bytes] = []
    for write in writes:
        if write.snapshot is not None:
            body = pack_snapshot(write.snapshot)
            fragments += (_RECORD.pack(RecordKind.SNAPSHOT, len(body)), body)
        for index, term, data, kind in write.entries:
            fragments += (_ENTRY_RECORD.pack(RecordKind.ENTRY, _ENTRY.size + len(data), index, term, kind), data)
        if write.hard_state is not None:
            fragments += _hard_state(write.hard_state)
    return fragments


def decode_records(payload: bytes) -> Iterator[Record]:
    """Yield the decoded records in order. Raises ValueError if a record is invalid or of an unknown kind."""
    position = 0
    while position < len(payload):
        try:
            kind, length = _RECORD.unpack_from(payload, position)
            start = position + _RECORD.size
            position = start + length
            if position > len(payload):
                raise ValueError(f"a record of {length} bytes does not fit into its frame")
            yield _decode(kind, payload, start, position)
        except (struct.error, LookupError, TypeError, InternalError) as error:
            raise ValueError(f"cannot decode a record: {error}") from error


def pack_snapshot(snapshot: SnapshotMetadata) -> bytes:
    """Encode snapshot metadata for a log record or a snapshot file header."""
    return _SNAPSHOT.pack(snapshot.index, snapshot.term) + snapshot.membership.encode()


def unpack_snapshot(body: bytes) -> tuple[int, int, Membership]:
    """Decode the output of :func:`pack_snapshot` into the fields of SnapshotMetadata or a subclass."""
    index, term = _SNAPSHOT.unpack_from(body)
    return index, term, Membership.decode(body[_SNAPSHOT.size :])


def _hard_state(hard_state: HardState) -> tuple[bytes, bytes, bytes]:
    vote = hard_state.vote.encode()
    header = _RECORD.pack(RecordKind.HARD_STATE, _HARD_STATE.size + len(vote))
    return header, _HARD_STATE.pack(hard_state.term, hard_state.commit), vote


def _decode(kind: int, payload: bytes, start: int, end: int) -> Record:
    match kind:
        case RecordKind.ENTRY:
            index, term, entry_kind = _ENTRY.unpack_from(payload, start)
            return Entry(index, term, payload[start + _ENTRY.size : end], entry_kind)
        case RecordKind.HARD_STATE:
            term, commit = _HARD_STATE.unpack_from(payload, start)
            return HardState(term, payload[start + _HARD_STATE.size : end].decode(), commit)
        case RecordKind.SNAPSHOT:
            return SnapshotMetadata(*unpack_snapshot(payload[start:end]))
        case RecordKind.MARKER:
            return Marker(*unpack_snapshot(payload[start:end]))
        case RecordKind.IDENTITY:
            return payload[start:end]
        case _:
            raise ValueError(f"a record has the unknown kind {kind}; it may have been written by a newer release")
