"""Membership requests and responses.

A channel carries one request and one response, each encoded as a kind byte followed by canonical JSON. Membership
changes are rare, so the encoding does not need to be fast. Using a dedicated channel makes it possible to distinguish a
lost response from a late one. Invalid input raises ``MalformedFrameError``.
"""

import dataclasses
import enum
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from replikv.peer.membership.description import Description
from replikv.peer.network.protocol import MalformedFrameError
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.transport.refusals import Refusal, Refused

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
"""The maximum size of a request or response. The largest ones list a few hundred members."""

NODE_ID_BYTES_MAX: Final = 128
"""The maximum size of a node id in UTF-8. Node ids appear in every handshake and in the membership."""
FIELD_BYTES_MAX: Final = 512
"""The maximum size of a joining peer's address or of one attribute. A host name is at most 253 bytes long."""
ATTRIBUTES_MAX: Final = 32
"""The maximum number of attributes of a joining peer. This leaves room for attributes added by later releases."""

REQUEST: Final = 65
ANSWER: Final = 66
"""The first byte of the frame, distinct from every :class:`FrameKind`. These are wire values and must never change."""


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    """A request for the leader to change the membership."""

    changes: tuple[MemberChange, ...]
    forced: bool = False
    """Whether to make the change even if it would lose the quorum."""
    repeated: bool = False
    """Whether this is a retry of an unanswered request. A retry succeeds even if the change has already been made."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A request to add a joining peer as a learner, or to confirm that the peer is already a member.

    Any member relays the request to the leader.
    """

    node_id: str
    incarnation: str
    address: str
    cluster_id: str = ""
    """The cluster to join; empty if the peer does not know the id."""
    attributes: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @property
    def description(self) -> Description:
        """What the request says about the joining peer."""
        return Description.decode(self.attributes)


@dataclass(frozen=True, slots=True)
class CompareRequest:
    """A request for a member to confirm that it belongs to the given cluster."""

    cluster_id: str


class Denial(enum.StrEnum):
    """The category of a rejection, which determines what the requester can do next."""

    ELSEWHERE = "elsewhere"
    """The contacted peer is not the leader or not a member. Retry, or try another member."""
    LATER = "later"
    """The cluster's current state does not allow the change. Nothing was changed; retry later."""
    UNKNOWN = "unknown"
    """The change was proposed, but its outcome is unknown. Retry with ``repeated`` set."""
    INVALID = "mistake"
    """The request is invalid for this cluster."""
    IDENTITY = "identity"
    """The joining peer's identity is unusable: its node id is taken, its disk was lost, or it is in another cluster."""
    VERSION = "version"
    """The joining peer does not support all the commands that the cluster uses."""


@dataclass(frozen=True, slots=True)
class Accepted:
    """A successful response. The requested configuration is fully in effect as of log index ``index``."""

    index: int
    cluster_id: str


@dataclass(frozen=True, slots=True)
class Denied:
    """A rejection. The text and the code are those of a :class:`Refusal`."""

    denial: Denial
    text: str
    code: Refused = Refused.OTHER

    @classmethod
    def of(cls, denial: Denial, refusal: Refusal) -> Denied:
        """Return the rejection that passes on a refusal."""
        return cls(denial, refusal.text, refusal.code)

    @property
    def refusal(self) -> Refusal:
        """The code and the text."""
        return Refusal(self.code, self.text)

    @property
    def reason(self) -> str:
        """The message for logs and errors."""
        return str(self.refusal)


type Request = ChangeRequest | JoinRequest | CompareRequest
type Answer = Accepted | Denied

_REQUESTS: Final[dict[type[Request], str]] = {ChangeRequest: "change", JoinRequest: "join", CompareRequest: "compare"}


def is_request(frame: bytes) -> bool:
    """Return whether the first frame on a channel is a membership request."""
    return frame[:1] == bytes([REQUEST])


def encode_request(request: Request) -> bytes:
    """Encode a request as a frame."""
    return _encode(REQUEST, _REQUESTS[type(request)], dataclasses.asdict(request))


def encode_answer(answer: Answer) -> bytes:
    """Encode a response as a frame."""
    if isinstance(answer, Denied):
        return _encode(ANSWER, "denied", {"denial": answer.denial, "reason": answer.refusal.to_wire()})
    return _encode(ANSWER, "accepted", dataclasses.asdict(answer))


def decode_request(frame: bytes) -> Request:
    """Decode a request frame. Raise MalformedFrameError if it is invalid."""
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
        raise MalformedFrameError(f"request has invalid fields: {exc}") from exc
    raise MalformedFrameError(f"request has an unknown kind: {name[:32]!r}")


def decode_answer(frame: bytes) -> Answer:
    """Decode a response frame. Raise MalformedFrameError if it is invalid."""
    name, fields = _decode(ANSWER, frame)
    try:
        if name == "accepted":
            return _checked(Accepted(**fields), index=int, cluster_id=str)
        if name == "denied":
            if type(fields["reason"]) is not str:
                raise TypeError("reason must be of type str")
            return Denied.of(Denial(fields["denial"]), Refusal.from_wire(fields["reason"]))
    except (TypeError, ValueError, KeyError) as exc:
        raise MalformedFrameError(f"response has invalid fields: {exc}") from exc
    raise MalformedFrameError(f"response has an unknown kind: {name[:32]!r}")


def _encode(kind: int, name: str, content: Mapping[str, Any]) -> bytes:
    fields = {field: _plain(value) for field, value in content.items()}
    body = json.dumps({"kind": name, **fields}, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return bytes([kind]) + body.encode()


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [{name: part for name, part in change.items() if part is not None} for change in value]
    return value


def _decode(kind: int, frame: bytes) -> tuple[str, dict[str, Any]]:
    if frame[:1] != bytes([kind]) or len(frame) > REQUEST_BYTES_MAX:
        raise MalformedFrameError(f"expected a request or response, but got another frame of {len(frame)} bytes")
    try:
        fields = json.loads(frame[1:])
        # JSON can escape a lone surrogate, which decodes fine but could not be encoded again for the log.
        json.dumps(fields, ensure_ascii=False).encode()
        name = fields.pop("kind")
    except (ValueError, KeyError, AttributeError, TypeError, RecursionError) as exc:
        raise MalformedFrameError("request or response is not a JSON object with a 'kind' field") from exc
    if not isinstance(name, str):
        raise MalformedFrameError("the 'kind' field of a request or response is not a string")
    return name, fields


def _check_sizes(request: JoinRequest) -> JoinRequest:
    """Return the request, or raise ValueError if its fields are missing or too large to store in the membership."""
    if not request.node_id or not request.incarnation or not request.address:
        raise ValueError("the joining peer has no node id, incarnation or address")
    texts = (request.incarnation, request.address, *request.attributes, *request.attributes.values())
    if len(request.node_id.encode()) > NODE_ID_BYTES_MAX or any(len(text.encode()) > FIELD_BYTES_MAX for text in texts):
        raise ValueError("the joining peer's node id, incarnation, address or attributes are too long")
    if len(request.attributes) > ATTRIBUTES_MAX:
        raise ValueError(f"the joining peer has too many attributes ({len(request.attributes)})")
    return request


def _checked[T](content: T, **types: type) -> T:
    """Return ``content``, or raise TypeError if a field has the wrong type or an attribute is not a string."""
    for name, expected in types.items():
        if type(getattr(content, name)) is not expected:
            raise TypeError(f"{name} must be of type {expected.__name__}")
    if isinstance(content, MemberChange):
        for text in (content.address, content.incarnation):
            if text is not None and type(text) is not str:
                raise TypeError("address and incarnation must be strings")
    attributes = getattr(content, "attributes", None)
    if attributes is not None and not all(type(text) is str for item in attributes.items() for text in item):
        raise TypeError("attributes must be strings")
    return content
