"""Requests and answers about the membership. A channel carries one request and one answer, each of them a byte for its
kind and canonical JSON.

Changes of the membership are rare, so their encoding need not be fast. On a channel of its own, a lost answer differs
from a late one. Invalid bytes raise ``MalformedFrameError``.
"""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Mapping
from typing import Any, Final, TypeAlias, TypeVar

from replikv.peer.network.protocol import MalformedFrameError
from replikv.raft.membership import ChangeKind, MemberChange

__all__ = [
    "NODE_ID_BYTES_MAX",
    "REQUEST_BYTES_MAX",
    "Accepted",
    "Answer",
    "ChangeRequest",
    "CompareRequest",
    "Denial",
    "Denied",
    "JoinRequest",
    "Request",
    "decode_answer",
    "decode_request",
    "encode_answer",
    "encode_request",
    "is_request",
]

REQUEST_BYTES_MAX: Final = 64 * 1024
"""The size of a request or an answer. The largest ones name a few hundred members."""

NODE_ID_BYTES_MAX: Final = 128
"""The size of a node id in UTF-8. Every handshake and the membership contain it."""
FIELD_BYTES_MAX: Final = 512
"""The size of an address or an attribute of a joining peer. A host name has at most 253 bytes."""
ATTRIBUTES_MAX: Final = 32
"""The number of attributes. This version has ten; later ones may have more."""

REQUEST: Final = 65
ANSWER: Final = 66
"""The first byte of the frame; :class:`FrameKind` has other values. They are on the wire: never change one."""


@dataclasses.dataclass(frozen=True, slots=True)
class ChangeRequest:
    """Asks the leader to change the membership."""

    changes: tuple[MemberChange, ...]
    forced: bool = False
    """Whether to make the change even if it costs the quorum."""
    repeated: bool = False
    """Whether an earlier attempt got no answer: then a change that is already made is not an error."""


@dataclasses.dataclass(frozen=True, slots=True)
class JoinRequest:
    """Asks to add a joining peer as a learner, or to recognize it. Sent to any member, which asks the leader."""

    node_id: str
    incarnation: str
    address: str
    cluster_id: str = ""
    """The cluster to join; empty if the peer does not know the id."""
    attributes: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class CompareRequest:
    """Asks a member whether it belongs to this cluster."""

    cluster_id: str


class Denial(enum.StrEnum):
    """The kind of a rejection: it tells what the requesting peer can do."""

    ELSEWHERE = "elsewhere"
    """This peer cannot answer now, because it does not lead or is not a member: ask again, or ask another member."""
    LATER = "later"
    """The present state of the cluster does not allow it: try again later. Nothing was changed."""
    UNKNOWN = "unknown"
    """The change was proposed, and its result is not known: ask again, as ``repeated``."""
    INVALID = "mistake"
    """The request is invalid for this cluster."""
    IDENTITY = "identity"
    """The joining peer must not use its identity: a node id in use, a lost disk, or another cluster."""
    VERSION = "version"
    """The program of the joining peer does not know all commands that the cluster uses."""


@dataclasses.dataclass(frozen=True, slots=True)
class Accepted:
    """The requested configuration is final at ``index``."""

    index: int
    cluster_id: str


@dataclasses.dataclass(frozen=True, slots=True)
class Denied:
    """The request was rejected, with the reason as a sentence."""

    denial: Denial
    reason: str


Request: TypeAlias = ChangeRequest | JoinRequest | CompareRequest
Answer: TypeAlias = Accepted | Denied

_REQUESTS: Final[dict[str, type[Request]]] = {
    "change": ChangeRequest,
    "join": JoinRequest,
    "compare": CompareRequest,
}
_ANSWERS: Final[dict[str, type[Answer]]] = {"accepted": Accepted, "denied": Denied}


def is_request(frame: bytes) -> bool:
    """Whether the first frame of a channel is a request."""
    return frame[:1] == bytes([REQUEST])


def encode_request(request: Request) -> bytes:
    """The frame of a request."""
    return _encode(REQUEST, _REQUESTS, request)


def encode_answer(answer: Answer) -> bytes:
    """The frame of an answer."""
    return _encode(ANSWER, _ANSWERS, answer)


def decode_request(frame: bytes) -> Request:
    """The reverse of :func:`encode_request`. Raises MalformedFrameError."""
    name, fields = _decode(REQUEST, frame)
    try:
        if name == "join":
            types: dict[str, type] = dict.fromkeys(("node_id", "incarnation", "address", "cluster_id"), str)
            return _check_sizes(_checked(JoinRequest(**fields), **types, attributes=dict))
        if name == "compare":
            return _checked(CompareRequest(**fields), cluster_id=str)
        if name == "change":
            changes = tuple(
                _checked(MemberChange(**{**change, "kind": ChangeKind(change["kind"])}), node_id=str)
                for change in fields.pop("changes")
            )
            return _checked(ChangeRequest(changes, **fields), forced=bool, repeated=bool)
    except (TypeError, ValueError, KeyError, AttributeError) as exc:
        raise MalformedFrameError(f"a request whose fields are wrong: {exc}") from exc
    raise MalformedFrameError(f"a request of an unknown kind: {name[:32]!r}")


def decode_answer(frame: bytes) -> Answer:
    """The reverse of :func:`encode_answer`. Raises MalformedFrameError."""
    name, fields = _decode(ANSWER, frame)
    try:
        if name == "accepted":
            return _checked(Accepted(**fields), index=int, cluster_id=str)
        if name == "denied":
            return _checked(Denied(Denial(fields.pop("denial")), **fields), reason=str)
    except (TypeError, ValueError, KeyError) as exc:
        raise MalformedFrameError(f"an answer whose fields are wrong: {exc}") from exc
    raise MalformedFrameError(f"an answer of an unknown kind: {name[:32]!r}")


def _encode(kind: int, names: Mapping[str, type], content: Request | Answer) -> bytes:
    name = next(name for name, known in names.items() if isinstance(content, known))
    fields = {name: _plain(value) for name, value in dataclasses.asdict(content).items()}
    body = json.dumps({"kind": name, **fields}, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return bytes([kind]) + body.encode()


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [{name: part for name, part in change.items() if part is not None} for change in value]
    return value


def _decode(kind: int, frame: bytes) -> tuple[str, dict[str, Any]]:
    if frame[:1] != bytes([kind]) or len(frame) > REQUEST_BYTES_MAX:
        raise MalformedFrameError(f"a frame of {len(frame)} bytes where a request or an answer was expected")
    try:
        fields = json.loads(frame[1:])
        # JSON can escape half of a surrogate pair. It can be decoded, but not be encoded to the log again.
        json.dumps(fields, ensure_ascii=False).encode()
        name = fields.pop("kind")
    except (ValueError, KeyError, AttributeError, TypeError, RecursionError) as exc:
        raise MalformedFrameError("a request or an answer that is no JSON object with a kind") from exc
    if not isinstance(name, str):
        raise MalformedFrameError("a request or an answer whose kind is no string")
    return name, fields


def _check_sizes(request: JoinRequest) -> JoinRequest:
    """The request, if its strings are small enough for the membership. Raises ValueError."""
    if not request.node_id or not request.incarnation or not request.address:
        raise ValueError("a newcomer without a node id, an incarnation or an address")
    texts = (request.incarnation, request.address, *request.attributes, *request.attributes.values())
    if len(request.node_id.encode()) > NODE_ID_BYTES_MAX or any(len(text.encode()) > FIELD_BYTES_MAX for text in texts):
        raise ValueError("a newcomer that takes too much room in the membership")
    if len(request.attributes) > ATTRIBUTES_MAX:
        raise ValueError(f"a newcomer with {len(request.attributes)} attributes")
    return request


T = TypeVar("T")


def _checked(content: T, **types: type) -> T:
    """The content, if these fields are of these types and ``attributes`` are strings. Raises TypeError."""
    for name, expected in types.items():
        if type(getattr(content, name)) is not expected:
            raise TypeError(f"{name} is no {expected.__name__}")
    if isinstance(content, MemberChange):
        for text in (content.address, content.incarnation):
            if text is not None and type(text) is not str:
                raise TypeError("an address or an incarnation is no string")
    attributes = getattr(content, "attributes", None)
    if attributes is not None and not all(type(text) is str for item in attributes.items() for text in item):
        raise TypeError("attributes are no strings")
    return content
