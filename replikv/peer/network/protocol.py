"""The wire format of peer-to-peer frames and of the snapshot channel header (see ``docs/format.md``).

Raft messages are packed with ``struct``, each with a fixed header. Entries and commands are sent exactly as they were
proposed, and application values are not decoded here. A frame that cannot be parsed raises ``MalformedFrameError`` and
is dropped.
"""

import enum
import json
import struct
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from replikv.errors import InternalError
from replikv.machine.digests import DIGEST_BYTES, StateDigest
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.log import check_slice
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
    TransferLeadership,
)

__all__ = [
    "FRAGMENT_HEADER_BYTES",
    "Digest",
    "Forwarded",
    "Fragment",
    "FrameKind",
    "LeaseRequests",
    "LeaseResponses",
    "LoadReport",
    "MalformedFrameError",
    "Moved",
    "Refusal",
    "SnapshotHeader",
    "Stopping",
    "decode",
    "encode_digest",
    "encode_forwarded",
    "encode_fragment",
    "encode_lease_requests",
    "encode_lease_responses",
    "encode_load",
    "encode_message",
    "encode_moved",
    "encode_refusal",
    "encode_snapshot_header",
    "encode_stopping",
]


class MalformedFrameError(Exception):
    """Raised for a frame that is not valid in this protocol version."""


class FrameKind(enum.IntEnum):
    """The first byte of a frame. These are wire values and must never change."""

    APPEND_ENTRIES = 1
    APPEND_ENTRIES_RESPONSE = 2
    REQUEST_VOTE = 3
    REQUEST_VOTE_RESPONSE = 4
    HEARTBEAT = 5
    HEARTBEAT_RESPONSE = 6
    READ_INDEX = 7
    READ_INDEX_RESPONSE = 8
    TIMEOUT_NOW = 9
    TRANSFER_LEADERSHIP = 10
    FORWARDED = 32
    REFUSAL = 33
    MOVED = 34
    DIGEST = 35
    FRAGMENT = 36
    LOAD = 37
    STOPPING = 38
    LEASE_REQUESTS = 40
    LEASE_RESPONSES = 41
    SNAPSHOT_HEADER = 64


class Forwarded(NamedTuple):
    """Commands that a follower forwards to the leader, in log entry format. A refusal refers to them by ``batch``."""

    batch: int
    commands: bytes


class Refusal(NamedTuple):
    """A reply saying that a forwarded batch will not be proposed.

    ``leader`` is the current leader as far as the sender knows, or empty if there is none.
    """

    batch: int
    leader: str


class Moved(NamedTuple):
    """Another member's new address, as reported by that member."""

    node_id: str
    incarnation: str
    address: str


class LoadReport(NamedTuple):
    """A message used to decide which member should be the leader, based on CPU load (see placement.py).

    It applies only to ``term``. A message with an unknown ``kind`` is ignored.
    """

    kind: int
    term: int
    percent: int = 0
    """The CPU usage of the sender's application, as a percentage of one core."""


class Stopping(NamedTuple):
    """A voter's notice to the leader that it is shutting down (see leases/handover.py)."""


class Digest(NamedTuple):
    """The digest of the sender's replica at a given position (see machine/digests.py)."""

    format: int
    """The version of the digest algorithm."""
    position: int
    digest: StateDigest


class Fragment(NamedTuple):
    """A fragment of a message that exceeds the receiver's frame size (see fragments.py)."""

    number: int
    """The number that the sender assigned to the message."""
    size: int
    """The size of the complete message in bytes."""
    offset: int
    """The byte offset of this fragment within the message."""
    data: bytes


class LeaseRequests(NamedTuple):
    """A batch of requests to the leader, each of which renews a lease or only queries its remaining time."""

    number: int
    """The number that the sender assigned to this batch. The response echoes it."""
    items: tuple[tuple[int, bool], ...]
    """Pairs of (lease id, whether to renew the lease)."""


class LeaseResponses(NamedTuple):
    """The leader's responses to a batch of lease requests.

    Each response was accurate at some point after the requests arrived. If a lease is omitted, its request has not been
    answered yet.
    """

    number: int
    items: tuple[tuple[int, int, int], ...]
    """Tuples of (lease id, TTL, remaining time). Times are in milliseconds, and are 0 if the lease does not exist."""


class SnapshotHeader(NamedTuple):
    """The first frame of a snapshot channel: the leader's term, and the metadata of the snapshot that follows."""

    term: int
    snapshot: SnapshotMetadata


type Content = (
    Message
    | Forwarded
    | Refusal
    | Moved
    | LoadReport
    | Stopping
    | Digest
    | Fragment
    | LeaseRequests
    | LeaseResponses
    | SnapshotHeader
)
"""The content of a frame."""

MOVED_BYTES_MAX: Final = 4096
"""The maximum size of a MOVED frame. It matches the limit for a handshake, which carries the same fields."""

NUMBER_MAX: Final = 1 << 62
"""The highest accepted term or index, enough for a million increments per second for 146,000 years. The limit ensures
that the next value always fits in eight bytes."""

_APPEND: Final = struct.Struct(">BQQQQI")  # kind, term, previous index, previous term, commit, entries
_LOAD: Final = struct.Struct(">BBQB")  # kind, report kind, term, percent
_ENTRY_KINDS: Final = frozenset(map(int, EntryKind))
_ENTRY: Final = struct.Struct(">QBI")  # term, kind, data length; the index is implied by the order of the entries
_APPEND_RESPONSE: Final = struct.Struct(">BQQ?QQ")  # kind, term, index, reject, hint index, hint term
_VOTE: Final = struct.Struct(">BQQQ??QQ")  # kind, term, last index, last term, pre-vote, transfer, commit and its term
_VOTE_RESPONSE: Final = struct.Struct(">BQ??QQ")  # kind, term, reject, pre-vote, commit and its term
_HEARTBEAT: Final = struct.Struct(">BQQQ")  # kind, term, commit, read position
_HEARTBEAT_RESPONSE: Final = struct.Struct(">BQQ")  # kind, term, read position
_READ_INDEX: Final = struct.Struct(">BQB")  # kind, context, hops; then the requester's node id
_READ_INDEX_RESPONSE: Final = struct.Struct(">BQQ")  # kind, context, index
_TERM: Final = struct.Struct(">BQ")  # kind, term
_BATCH: Final = struct.Struct(">BQ")  # kind, batch
# kind, digest format, position, digest of the state, digest of the state machine
_DIGEST: Final = struct.Struct(f">BBQ{DIGEST_BYTES}s{DIGEST_BYTES}s")
_FRAGMENT: Final = struct.Struct(">BQQQ")  # kind, message number, message size, offset; followed by the data
FRAGMENT_HEADER_BYTES: Final = _FRAGMENT.size
"""The size of a fragment header."""
_LEASE_REQUEST: Final = struct.Struct(">QB")  # lease id, renew flag (1 to renew)
_LEASE_RESPONSE: Final = struct.Struct(">QII")  # lease, time to live, time left
_SNAPSHOT: Final = struct.Struct(">BQQQ")  # kind, term, snapshot index, snapshot term; followed by the membership


def encode_message(message: Message) -> bytes:
    """Encode a Raft message as a frame. InstallSnapshot is not supported, because snapshots are sent on a channel."""
    match message:
        case AppendEntries():
            parts = [
                _APPEND.pack(
                    FrameKind.APPEND_ENTRIES,
                    message.term,
                    message.previous_index,
                    message.previous_term,
                    message.commit,
                    len(message.entries),
                )
            ]
            for entry in message.entries:
                parts += (_ENTRY.pack(entry.term, entry.kind, len(entry.data)), entry.data)
            return b"".join(parts)
        case AppendEntriesResponse():
            return _APPEND_RESPONSE.pack(
                FrameKind.APPEND_ENTRIES_RESPONSE,
                message.term,
                message.index,
                message.reject,
                message.hint_index,
                message.hint_term,
            )
        case Heartbeat():
            return _HEARTBEAT.pack(FrameKind.HEARTBEAT, message.term, message.commit, message.read_position)
        case HeartbeatResponse():
            return _HEARTBEAT_RESPONSE.pack(FrameKind.HEARTBEAT_RESPONSE, message.term, message.read_position)
        case RequestVote():
            return _VOTE.pack(
                FrameKind.REQUEST_VOTE,
                message.term,
                message.last_index,
                message.last_term,
                message.pre_vote,
                message.transfer,
                message.commit,
                message.commit_term,
            )
        case RequestVoteResponse():
            return _VOTE_RESPONSE.pack(
                FrameKind.REQUEST_VOTE_RESPONSE,
                message.term,
                message.reject,
                message.pre_vote,
                message.commit,
                message.commit_term,
            )
        case ReadIndex():
            return _READ_INDEX.pack(FrameKind.READ_INDEX, message.context, message.hops) + message.sender.encode()
        case ReadIndexResponse():
            return _READ_INDEX_RESPONSE.pack(FrameKind.READ_INDEX_RESPONSE, message.context, message.index)
        case TimeoutNow():
            return _TERM.pack(FrameKind.TIMEOUT_NOW, message.term)
        case TransferLeadership():
            return _TERM.pack(FrameKind.TRANSFER_LEADERSHIP, message.term) + message.transferee.encode()
        case _:
            raise TypeError(f"{type(message).__name__} cannot be encoded as a frame")


def encode_forwarded(batch: int, commands: bytes) -> bytes:
    """Encode a :class:`Forwarded` frame."""
    return _BATCH.pack(FrameKind.FORWARDED, batch) + commands


def encode_refusal(batch: int, leader: str) -> bytes:
    """Encode a :class:`Refusal` frame."""
    return _BATCH.pack(FrameKind.REFUSAL, batch) + leader.encode()


def encode_moved(moved: Moved) -> bytes:
    """Encode a :class:`Moved` frame."""
    return bytes([FrameKind.MOVED]) + json.dumps(moved, separators=(",", ":"), ensure_ascii=False).encode()


def encode_load(load: LoadReport) -> bytes:
    """Encode a :class:`LoadReport` frame."""
    return _LOAD.pack(FrameKind.LOAD, load.kind, load.term, load.percent)


def encode_stopping() -> bytes:
    """Encode a :class:`Stopping` frame."""
    return bytes([FrameKind.STOPPING])


def encode_digest(digest: Digest) -> bytes:
    """Encode a :class:`Digest` frame."""
    return _DIGEST.pack(FrameKind.DIGEST, digest.format, digest.position, *digest.digest)


def encode_fragment(fragment: Fragment) -> bytes:
    """Encode a :class:`Fragment` frame."""
    return _FRAGMENT.pack(FrameKind.FRAGMENT, fragment.number, fragment.size, fragment.offset) + fragment.data


def encode_lease_requests(requests: LeaseRequests) -> bytes:
    """Encode a :class:`LeaseRequests` frame."""
    head = _BATCH.pack(FrameKind.LEASE_REQUESTS, requests.number)
    return head + b"".join(_LEASE_REQUEST.pack(*item) for item in requests.items)


def encode_lease_responses(responses: LeaseResponses) -> bytes:
    """Encode a :class:`LeaseResponses` frame."""
    head = _BATCH.pack(FrameKind.LEASE_RESPONSES, responses.number)
    return head + b"".join(_LEASE_RESPONSE.pack(*item) for item in responses.items)


def encode_snapshot_header(header: SnapshotHeader) -> bytes:
    """Encode a :class:`SnapshotHeader` frame."""
    snapshot = header.snapshot
    return (
        _SNAPSHOT.pack(FrameKind.SNAPSHOT_HEADER, header.term, snapshot.index, snapshot.term)
        + snapshot.membership.encode()
    )


def decode(frame: bytes, sender: str, to: str) -> Content:
    """Decode a frame that ``sender`` sent to ``to``. Raise MalformedFrameError if it is invalid."""
    try:
        return _DECODERS[frame[0]](frame, sender, to)
    except (struct.error, KeyError, IndexError, ValueError, TypeError, RecursionError) as exc:
        raise MalformedFrameError(
            f"{sender} sent {len(frame)} bytes that are not a valid frame: {frame[:32]!r}"
        ) from exc


def _decode_append(frame: bytes, sender: str, to: str) -> AppendEntries:
    _, term, previous_index, previous_term, commit, count = _APPEND.unpack_from(frame)
    _check_numbers(term, previous_index, commit)
    entries = []
    position = _APPEND.size
    for index in range(previous_index + 1, previous_index + 1 + count):
        entry_term, kind, length = _ENTRY.unpack_from(frame, position)
        position += _ENTRY.size
        data = frame[position : position + length]
        position += length
        if kind not in _ENTRY_KINDS:
            raise ValueError(f"entry {index} has unknown kind {kind}")
        if kind == EntryKind.MEMBERSHIP:
            _check_change(data)
        entries.append(Entry(index, entry_term, data, kind))
    if position != len(frame):
        raise ValueError("the last entry is truncated or followed by extra bytes")
    check_slice(term, previous_index, previous_term, entries)
    return AppendEntries(
        to=to,
        sender=sender,
        term=term,
        previous_index=previous_index,
        previous_term=previous_term,
        entries=tuple(entries),
        commit=commit,
    )


def _check_numbers(*numbers: int) -> None:
    """Raise ValueError if a term or index is larger than any log could have reached."""
    if max(numbers) > NUMBER_MAX:
        raise ValueError(f"term or index exceeds {NUMBER_MAX}")


def _check_change(data: bytes) -> None:
    """Raise ValueError if a membership change cannot be decoded. Once in the log, it would break every startup."""
    try:
        change = MembershipChange.decode(data)
        for member in change.changes:
            _check_strings(
                member.node_id, *(string for string in (member.address, member.incarnation) if string is not None)
            )
            if member.attributes is not None:
                _check_strings(*member.attributes.keys(), *member.attributes.values())
    except (InternalError, AttributeError, KeyError, TypeError, RecursionError) as exc:
        raise ValueError("invalid membership change") from exc


def _check_membership(membership: Membership) -> None:
    """Raise ValueError, TypeError or AttributeError for an invalid membership."""
    _check_strings(*membership.ids, *membership.members)
    auto_leave: object = membership.auto_leave
    if type(auto_leave) is not bool or not membership.ids <= membership.members.keys():
        raise ValueError("the membership has a voter or learner without a record")
    if membership.voters & membership.learners or not membership.learners_next <= membership.outgoing:
        raise ValueError("the membership has a member in two roles")
    for record in membership.members.values():
        _check_strings(record.address, record.incarnation, *record.attributes.keys(), *record.attributes.values())
        if type(record.bound_index) is not int or record.bound_index < 0:
            raise ValueError("a member has an invalid bound index")


def _check_strings(*strings: object) -> None:
    """Raise ValueError if a value is not a string or contains a lone surrogate, which JSON escapes can produce."""
    for string in strings:
        if type(string) is not str:
            raise ValueError(f"expected a string, got {type(string).__name__}")
        string.encode()


def _decode_append_response(frame: bytes, sender: str, to: str) -> AppendEntriesResponse:
    _, term, index, reject, hint_index, hint_term = _APPEND_RESPONSE.unpack(frame)
    _check_numbers(term, index, hint_index, hint_term)
    return AppendEntriesResponse(
        to=to, sender=sender, term=term, index=index, reject=reject, hint_index=hint_index, hint_term=hint_term
    )


def _decode_vote(frame: bytes, sender: str, to: str) -> RequestVote:
    _, term, last_index, last_term, pre_vote, transfer, commit, commit_term = _VOTE.unpack(frame)
    _check_numbers(term, last_index, last_term, commit, commit_term)
    return RequestVote(
        to=to,
        sender=sender,
        term=term,
        last_index=last_index,
        last_term=last_term,
        pre_vote=pre_vote,
        transfer=transfer,
        commit=commit,
        commit_term=commit_term,
    )


def _decode_vote_response(frame: bytes, sender: str, to: str) -> RequestVoteResponse:
    _, term, reject, pre_vote, commit, commit_term = _VOTE_RESPONSE.unpack(frame)
    _check_numbers(term, commit, commit_term)
    return RequestVoteResponse(
        to=to, sender=sender, term=term, reject=reject, pre_vote=pre_vote, commit=commit, commit_term=commit_term
    )


def _decode_heartbeat(frame: bytes, sender: str, to: str) -> Heartbeat:
    _, term, commit, read_position = _HEARTBEAT.unpack(frame)
    _check_numbers(term, commit)
    return Heartbeat(to=to, sender=sender, term=term, commit=commit, read_position=read_position)


def _decode_heartbeat_response(frame: bytes, sender: str, to: str) -> HeartbeatResponse:
    _, term, read_position = _HEARTBEAT_RESPONSE.unpack(frame)
    _check_numbers(term)
    return HeartbeatResponse(to=to, sender=sender, term=term, read_position=read_position)


def _decode_read_index(frame: bytes, sender: str, to: str) -> ReadIndex:
    _, context, hops = _READ_INDEX.unpack_from(frame)
    origin = frame[_READ_INDEX.size :].decode()
    return ReadIndex(to=to, sender=origin or sender, context=context, hops=hops)


def _decode_read_index_response(frame: bytes, sender: str, to: str) -> ReadIndexResponse:
    _, context, index = _READ_INDEX_RESPONSE.unpack(frame)
    _check_numbers(index)
    return ReadIndexResponse(to=to, sender=sender, context=context, index=index)


def _decode_timeout_now(frame: bytes, sender: str, to: str) -> TimeoutNow:
    _, term = _TERM.unpack(frame)
    _check_numbers(term)
    return TimeoutNow(to=to, sender=sender, term=term)


def _decode_transfer(frame: bytes, sender: str, to: str) -> TransferLeadership:
    _, term = _TERM.unpack_from(frame)
    _check_numbers(term)
    return TransferLeadership(to=to, sender=sender, term=term, transferee=frame[_TERM.size :].decode())


def _decode_forwarded(frame: bytes, _sender: str, _to: str) -> Forwarded:
    _, batch = _BATCH.unpack_from(frame)
    return Forwarded(batch, frame[_BATCH.size :])


def _decode_moved(frame: bytes, _sender: str, _to: str) -> Moved:
    if len(frame) > MOVED_BYTES_MAX:
        raise ValueError("the frame is too long for an address update")
    strings = json.loads(frame[1:])
    if type(strings) is not list or not all(type(string) is str for string in strings):
        raise TypeError("not a list of strings")
    return Moved(*strings)


def _decode_load(frame: bytes, _sender: str, _to: str) -> LoadReport:
    _, kind, term, percent = _LOAD.unpack(frame)
    return LoadReport(kind, term, percent)


def _decode_stopping(_frame: bytes, _sender: str, _to: str) -> Stopping:
    return Stopping()  # a later release may append fields


def _decode_digest(frame: bytes, _sender: str, _to: str) -> Digest:
    _, made, position, state, machine = _DIGEST.unpack_from(frame)  # frames in other digest formats may be longer
    return Digest(made, position, StateDigest(state, machine))


def _decode_fragment(frame: bytes, _sender: str, _to: str) -> Fragment:
    _, number, size, offset = _FRAGMENT.unpack_from(frame)
    fragment = Fragment(number, size, offset, frame[FRAGMENT_HEADER_BYTES:])
    if not fragment.data or offset + len(fragment.data) > size:
        raise ValueError("the fragment is empty or extends past the end of its message")
    return fragment


def _decode_refusal(frame: bytes, _sender: str, _to: str) -> Refusal:
    _, batch = _BATCH.unpack_from(frame)
    return Refusal(batch, frame[_BATCH.size :].decode())


def _decode_lease_requests(frame: bytes, _sender: str, _to: str) -> LeaseRequests:
    _, number = _BATCH.unpack_from(frame)
    items = _LEASE_REQUEST.iter_unpack(frame[_BATCH.size :])
    return LeaseRequests(number, tuple((lease, bool(renew)) for lease, renew in items))


def _decode_lease_responses(frame: bytes, _sender: str, _to: str) -> LeaseResponses:
    _, number = _BATCH.unpack_from(frame)
    return LeaseResponses(number, tuple(_LEASE_RESPONSE.iter_unpack(frame[_BATCH.size :])))


def _decode_snapshot_header(frame: bytes, _sender: str, _to: str) -> SnapshotHeader:
    _, term, index, index_term = _SNAPSHOT.unpack_from(frame)
    _check_numbers(term, index, index_term)
    try:
        membership = Membership.decode(frame[_SNAPSHOT.size :])
        _check_membership(membership)
    except (InternalError, AttributeError, RecursionError) as exc:
        raise ValueError("invalid membership") from exc
    return SnapshotHeader(term, SnapshotMetadata(index, index_term, membership))


_DECODERS: Final[Mapping[int, Callable[[bytes, str, str], Content]]] = {
    FrameKind.APPEND_ENTRIES: _decode_append,
    FrameKind.APPEND_ENTRIES_RESPONSE: _decode_append_response,
    FrameKind.REQUEST_VOTE: _decode_vote,
    FrameKind.REQUEST_VOTE_RESPONSE: _decode_vote_response,
    FrameKind.HEARTBEAT: _decode_heartbeat,
    FrameKind.HEARTBEAT_RESPONSE: _decode_heartbeat_response,
    FrameKind.READ_INDEX: _decode_read_index,
    FrameKind.READ_INDEX_RESPONSE: _decode_read_index_response,
    FrameKind.TIMEOUT_NOW: _decode_timeout_now,
    FrameKind.TRANSFER_LEADERSHIP: _decode_transfer,
    FrameKind.FORWARDED: _decode_forwarded,
    FrameKind.REFUSAL: _decode_refusal,
    FrameKind.MOVED: _decode_moved,
    FrameKind.LOAD: _decode_load,
    FrameKind.STOPPING: _decode_stopping,
    FrameKind.DIGEST: _decode_digest,
    FrameKind.FRAGMENT: _decode_fragment,
    FrameKind.LEASE_REQUESTS: _decode_lease_requests,
    FrameKind.LEASE_RESPONSES: _decode_lease_responses,
    FrameKind.SNAPSHOT_HEADER: _decode_snapshot_header,
}
