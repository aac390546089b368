"""Handshakes without sockets: the test carries the frames from one side to the other."""

import dataclasses
import struct
from collections.abc import Callable
from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from replikv.errors import ConfigurationError
from replikv.transport.base import Hello
from replikv.transport.handshake import (
    CALL,
    CHANNEL,
    FRAMES,
    HANDSHAKE_BYTES_MAX,
    MAGIC,
    Handshake,
    Initiator,
    Responder,
)
from replikv.transport.wire import FrameDecoder, ProtocolError

A = Hello(
    cluster_id="c",
    node_id="a",
    incarnation="i-a",
    bound_index=3,
    address="10.0.0.1:7001",
    attributes={"release": "0.1"},
)
B = dataclasses.replace(A, node_id="b", incarnation="i-b", address="[::1]:7001", attributes={})

FIELDS: dict[str, Any] = {
    "kind": "hello",
    "protocol_min": 1,
    "protocol_max": 2,
    "cluster_id": "c",
    "node_id": "a",
    "incarnation": "i-a",
    "bound_index": 3,
    "address": "10.0.0.1:7001",
    "attributes": {},
    "purpose": "frames",
    "auth": "none",
    "nonce": b"",
}
GONE = object()


def initiator(
    hello: Hello = A, admit: Callable[[Hello], str | None] = lambda hello: None, purpose: str = FRAMES
) -> Initiator:
    return Initiator(hello, purpose, admit)


def responder(hello: Hello = B, admit: Callable[[Hello, str], str | None] = lambda hello, purpose: None) -> Responder:
    return Responder(hello, admit)


def body_of(outgoing: bytes) -> bytes:
    (body,) = FrameDecoder(HANDSHAKE_BYTES_MAX).feed(outgoing)
    return body


def frame(**fields: Any) -> bytes:
    """The body of a handshake frame: that of a valid hello, with these fields changed."""
    merged = {name: value for name, value in {**FIELDS, **fields}.items() if value is not GONE}
    return MAGIC + cbor2.dumps(merged)


def carry(dialer: Handshake, accepter: Handshake) -> list[str]:
    """Carry frames between the two sides until both are silent. Returns the kinds of the frames."""
    kinds: list[str] = []
    outgoing, sides = dialer.start(), [accepter, dialer]
    while outgoing:
        body = body_of(outgoing)
        kinds.append(cbor2.loads(body[len(MAGIC) :])["kind"])
        outgoing = sides[0].receive(body)
        sides.reverse()
    return kinds


def test_a_handshake_exchanges_hellos_purpose_and_version_in_four_frames() -> None:
    asked: list[tuple[Hello, str]] = []

    def admit(hello: Hello, purpose: str) -> None:
        asked.append((hello, purpose))

    dialer, accepter = Initiator(A, CHANNEL, lambda hello: None), responder(admit=admit)
    assert ["hello", "challenge", "proof", "proof"] == carry(dialer, accepter)
    assert (True, True) == (dialer.established, accepter.established)
    assert (B, A) == (dialer.theirs, accepter.theirs)
    assert [(A, CHANNEL)] == asked
    assert (2, 2, CHANNEL) == (dialer.version, accepter.version, accepter.purpose)


@pytest.mark.parametrize(
    ("ours", "theirs", "version"),
    [((1, 1), (1, 3), 1), ((1, 3), (2, 5), 3), ((2, 2), (1, 9), 2), ((4, 7), (7, 7), 7)],
)
def test_the_highest_common_version_is_used(ours: tuple[int, int], theirs: tuple[int, int], version: int) -> None:
    hello = dataclasses.replace(A, protocol_min=ours[0], protocol_max=ours[1])
    answer = dataclasses.replace(B, protocol_min=theirs[0], protocol_max=theirs[1])
    dialer, accepter = initiator(hello), responder(answer)
    carry(dialer, accepter)
    assert (version, version) == (dialer.version, accepter.version)
    assert dialer.established


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
def test_a_peer_without_a_common_version_is_refused(purpose: str) -> None:
    """The refusal is the direct reply to the hello, and includes both version ranges."""
    hello = dataclasses.replace(A, protocol_min=3, protocol_max=4)
    dialer, accepter = initiator(hello, purpose=purpose), responder(dataclasses.replace(B, protocol_max=2))
    assert ["hello", "refusal"] == carry(dialer, accepter)
    assert dialer.refusal == accepter.refusal
    assert dialer.refusal is not None
    assert "1 to 2" in dialer.refusal
    assert "3 to 4" in dialer.refusal
    assert (False, False) == (dialer.established, accepter.established)


@pytest.mark.parametrize("sentence", ["b has lost its disk", ""])
def test_a_refusal_by_the_responder_reaches_both_sides(sentence: str) -> None:
    """Any string that ``admit`` returns is a refusal, even an empty one."""
    dialer, accepter = initiator(), responder(admit=lambda hello, purpose: sentence)
    assert ["hello", "challenge", "proof", "refusal"] == carry(dialer, accepter)
    assert (sentence, sentence) == (dialer.refusal, accepter.refusal)
    assert (False, False) == (dialer.established, accepter.established)


@pytest.mark.parametrize("sentence", ["another cluster", ""])
def test_a_refusal_by_the_dialer_reaches_both_sides(sentence: str) -> None:
    """The dialer sends its refusal instead of its proof, and the responder never calls ``admit``."""

    def never(hello: Hello, purpose: str) -> str | None:
        raise AssertionError("asked to admit a dialer that refuses")

    dialer, accepter = initiator(admit=lambda hello: sentence), responder(admit=never)
    assert ["hello", "challenge", "refusal"] == carry(dialer, accepter)
    assert (sentence, sentence) == (dialer.refusal, accepter.refusal)


@pytest.mark.parametrize("hello", [A, B, dataclasses.replace(A, cluster_id=""), dataclasses.replace(B, cluster_id="x")])
def test_a_call_is_accepted_from_any_cluster_and_node_id(hello: Hello) -> None:
    """This includes the responder's own node id."""
    dialer, accepter = initiator(hello, purpose=CALL), responder(B)
    assert ["hello", "challenge", "proof", "proof"] == carry(dialer, accepter)
    assert (True, True) == (dialer.established, accepter.established)
    assert (CALL, hello) == (accepter.purpose, accepter.theirs)


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL])
def test_a_connection_between_peers_with_the_same_node_id_is_refused(purpose: str) -> None:
    """Either the peer dialed itself, or one of the two is misconfigured."""
    dialer, accepter = initiator(purpose=purpose), responder(A)
    assert ["hello", "refusal"] == carry(dialer, accepter)
    assert "a is the node id of both sides" in str(dialer.refusal)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"auth": "hmac-sha256"}, "hmac-sha256"),
        ({"auth": "hmac-sha256", "purpose": CALL}, "hmac-sha256"),
        ({"purpose": "gossip"}, "gossip"),
    ],
)
def test_an_unknown_authentication_or_purpose_is_refused(fields: dict[str, Any], words: str) -> None:
    """A later version might send one. The reason quotes the unknown value."""
    accepter = responder()
    answer = accepter.receive(frame(**fields))
    assert "refusal" == cbor2.loads(body_of(answer)[len(MAGIC) :])["kind"]
    assert words in str(accepter.refusal)


def test_unknown_fields_and_attributes_are_tolerated() -> None:
    """A later version might send them. Unknown fields are ignored, and unknown attributes are kept."""
    accepter = responder()
    accepter.receive(frame(colour="green", nested={"a": [1, 2.5, None]}, attributes={"zone": "eu-1"}))
    assert accepter.theirs == dataclasses.replace(A, attributes={"zone": "eu-1"})
    assert accepter.refusal is None


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        *(({name: GONE}, repr(name)) for name in FIELDS),
        ({"kind": "proof"}, "'proof' handshake frame, but 'hello' was expected"),
        ({"node_id": b"a"}, "'node_id' field of a handshake frame is not of type str"),
        ({"node_id": 7}, "'node_id' field of a handshake frame is not of type str"),
        ({"bound_index": -1}, "negative"),
        ({"bound_index": True}, "'bound_index' field of a handshake frame is not of type int"),
        ({"bound_index": 1.0}, "'bound_index' field of a handshake frame is not of type int"),
        ({"protocol_min": 3}, "3 to 2"),
        ({"attributes": {"a": 1}}, "not strings"),
        ({"attributes": {b"a": "1"}}, "not strings"),
        ({"attributes": ["a"]}, "'attributes' field of a handshake frame is not of type dict"),
        ({"nonce": ""}, "'nonce' field of a handshake frame is not of type bytes"),
        ({"later": cbor2.CBORTag(4, [99_999_999, 1])}, "plain CBOR"),
        ({"later": cbor2.CBORTag(35, "(a+)+$")}, "plain CBOR"),
        ({"later": cbor2.CBORTag(55799, 1)}, "plain CBOR"),
        ({"later": {1: 2}}, "plain CBOR"),
        ({"later": [[[[[[[[[[]]]]]]]]]]}, "plain CBOR"),
    ],
)
def test_malformed_fields_are_a_protocol_error(fields: dict[str, Any], words: str) -> None:
    """The cases cover missing fields, wrong types, CBOR tags, non-string keys and deep nesting."""
    with pytest.raises(ProtocolError, match=words):
        responder().receive(frame(**fields))


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (b"", "not a replikv peer"),
        (b"GET / HTTP/1.1\r\n", "not a replikv peer"),
        (MAGIC, "plain CBOR"),
        (MAGIC + b"\x01", "not a CBOR map"),
        (frame() + b"\x00", "bytes after"),
        (frame()[:-1], "plain CBOR"),
        (MAGIC + b"\xbf\x64kind\x65hello\xff", "plain CBOR"),
        (MAGIC + b"\xa2\x61a\x01\x61a\x01", "plain CBOR"),
        (MAGIC + b"\xbb\xff\xff\xff\xff\xff\xff\xff\xff", "plain CBOR"),
        (MAGIC + b"\x81" * 4000, "plain CBOR"),
        (MAGIC + b"\xc1" * 4000, "plain CBOR"),
        (frame(later=bytes(HANDSHAKE_BYTES_MAX)), "the limit is 4096"),
    ],
    ids=range(12),
)
def test_malformed_bytes_are_rejected(body: bytes, words: str) -> None:
    """Both sides reject a missing magic prefix, a payload that is not a map, truncated or oversized frames, indefinite
    lengths, duplicate keys and deep nesting.
    """
    for side in (responder(), initiator()):
        with pytest.raises(ProtocolError, match=words):
            side.receive(body)


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
def test_a_proof_is_empty_without_authentication(purpose: str) -> None:
    """Without authentication, a proof that is not empty is a ProtocolError, and so is a second hello."""
    for body in (MAGIC + cbor2.dumps({"kind": "proof", "proof": b"x"}), frame(purpose=purpose)):
        accepter = responder()
        accepter.receive(frame(purpose=purpose))
        with pytest.raises(ProtocolError):
            accepter.receive(body)


@pytest.mark.parametrize(("asked", "answered"), [(FRAMES, CHANNEL), (FRAMES, CALL), (CALL, CHANNEL), (CHANNEL, CALL)])
def test_an_answer_for_another_purpose_is_a_protocol_error(asked: str, answered: str) -> None:
    """A responder that answers with another purpose causes a ProtocolError."""
    with pytest.raises(ProtocolError, match=f"'{asked}', but the responder answered '{answered}'"):
        initiator(purpose=asked).receive(frame(kind="challenge", node_id="b", purpose=answered))


def test_a_received_refusal_is_truncated_and_sanitized_for_logging() -> None:
    dialer = initiator()
    dialer.receive(MAGIC + cbor2.dumps({"kind": "refusal", "reason": "no\x1b[2J\n" + "x" * 2000}))
    assert dialer.refusal is not None
    assert dialer.refusal.startswith("no?[2J?xxx")
    assert 500 == len(dialer.refusal)


def test_an_oversized_local_hello_raises_configuration_error() -> None:
    """Other peers would reject it."""
    dialer = initiator(dataclasses.replace(A, attributes={"novel": "x" * 5000}))
    with pytest.raises(ConfigurationError, match="shorten"):
        dialer.start()


@given(body=st.binary(max_size=200), rest=st.binary(max_size=20))
def test_random_bytes_after_the_magic_prefix_are_a_protocol_error(body: bytes, rest: bytes) -> None:
    for side in (initiator(), responder()):
        with pytest.raises(ProtocolError):
            side.receive(MAGIC + body + rest)


@given(
    purpose=st.sampled_from([FRAMES, CHANNEL, CALL]),
    position=st.integers(min_value=0, max_value=len(frame(purpose=CALL)) - 1),
    value=st.integers(min_value=0, max_value=255),
)
def test_a_changed_byte_causes_no_unexpected_error(purpose: str, position: int, value: int) -> None:
    """A hello with one changed byte is accepted, is refused with a reason, or raises ProtocolError."""
    body = bytearray(frame(purpose=purpose))
    body[position] = value
    accepter = responder()
    try:
        answer = accepter.receive(bytes(body))
    except ProtocolError:
        return
    assert struct.unpack(">I", answer[:4]) == (len(answer) - 4,)
    assert accepter.theirs is not None


@given(
    fields=st.dictionaries(
        st.sampled_from(sorted(FIELDS)),
        st.none()
        | st.booleans()
        | st.integers(-(2**64), 2**64 - 1)
        | st.text("abc", max_size=5)
        | st.binary(max_size=5),
        max_size=4,
    )
)
def test_arbitrary_values_cause_no_unexpected_error(fields: dict[str, Any]) -> None:
    """Valid CBOR with any values gets an answer or causes a ProtocolError."""
    accepter = responder()
    try:
        answer = accepter.receive(frame(**fields))
    except ProtocolError:
        return
    assert answer
