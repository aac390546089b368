"""The handshake at the start of every connection. This module operates on bytes and does no I/O.

Each connection is dialed for a single purpose, and starts with four frames:

1. The dialer sends a ``hello`` with its identity, its protocol versions and the purpose of the connection.
2. The responder replies with a ``challenge``, which describes the responder using the same fields.
3. The dialer authenticates itself with a ``proof``.
4. The responder sends a ``proof``, which also admits the dialer.

From step 2 on, either side may send a ``refusal`` instead, which terminates the connection.

Without a secret, nonces and proofs are empty. With a secret (see ``authentication.py``), the responder also sends its
own ``proof`` right after the challenge. Each side thus authenticates the other before deciding whether to admit it, and
can trust its hello and any refusal. Authentication is not negotiated: a peer with a secret never accepts a peer without
one, unless its operator has made the secret optional with ``no_auth``.

The proofs cover both sides' version ranges, so nobody without the secret can lower the version. Whether encryption
follows (``connection.py``) depends only on that version and on the channel binding, which the proofs cover too.

No other module sees data from a peer that has not been admitted. See ``docs/format.md`` for the layout.
"""

import abc
import io
from collections.abc import Callable
from typing import Any, Final, NoReturn

import cbor2

from replikv.errors import ConfigurationError
from replikv.transport.authentication import (
    HMAC_SHA256,
    NONCE_BYTES,
    Label,
    SharedSecret,
    generate_nonce,
    tag,
    transcript_of,
)
from replikv.transport.base import Hello
from replikv.transport.refusals import Refusal, Refused
from replikv.transport.wire import HEADER_BYTES, ProtocolError, encode_frames

__all__ = [
    "AUTH_NONE",
    "CALL",
    "CHANNEL",
    "FRAMES",
    "HANDSHAKE_BYTES_MAX",
    "MAGIC",
    "REFUSAL_WITHOUT_TLS",
    "Handshake",
    "Initiator",
    "Responder",
]

MAGIC: Final = b"replikv\n"
"""The first bytes of every handshake frame. They distinguish a peer from a browser or a port scanner."""

HANDSHAKE_BYTES_MAX: Final = 4 * 1024
"""The size limit for a handshake frame, whose sender is not yet authenticated. replikv sends about 300 bytes."""

REASON_CHARACTERS_MAX: Final = 500
"""The maximum length of the reason in a refusal. The limit exists because the reason is logged."""

FRAMES: Final = "frames"
"""The connection type (``purpose``) for one-way traffic, which carries frames from the dialer to the responder."""
CHANNEL: Final = "channel"
"""The connection type (``purpose``) that carries frames in both directions until either side closes it."""
CALL: Final = "call"
"""The connection type (``purpose``) for a channel whose dialer may not be a member. The handshake checks only protocol
versions and authentication, and everything else is exchanged over the channel."""
PURPOSES: Final = frozenset({FRAMES, CHANNEL, CALL})

AUTH_NONE: Final = "none"
"""The mechanism name used when authentication is disabled, in which case nonces and proofs are empty."""

CBOR_DEPTH_MAX: Final = 8
"""The maximum CBOR nesting depth. This release needs only 2 levels. The higher limit leaves room for fields that later
releases may add, which this release ignores."""


# -- handshake frames --------------------------------------------------------------------------------------------------


class _NoTags(dict[int, Any]):
    """A replacement for cbor2's tag decoders that rejects every tag.

    The handshake uses no tags, and cbor2's decoders can be abused to compile regular expressions or build billion-digit
    numbers.
    """

    def __missing__(self, tag: int) -> NoReturn:
        raise ProtocolError(f"a handshake frame has the CBOR tag {tag}")


_NO_TAGS: Final = _NoTags()


def _encode(kind: str, fields: dict[str, Any]) -> bytes:
    """Encode a handshake frame, including its length header."""
    body = MAGIC + cbor2.dumps({"kind": kind, **fields}, canonical=True)
    if len(body) > HANDSHAKE_BYTES_MAX:
        raise ConfigurationError(
            f"the handshake {kind} is {len(body)} bytes, which exceeds the limit of {HANDSHAKE_BYTES_MAX}: shorten the"
            " node id, the address or the attributes"
        )
    return encode_frames([body])


def _decode(body: bytes) -> tuple[str, dict[str, Any]]:
    """Decode a handshake frame into its kind and fields. Raises ProtocolError."""
    if not body.startswith(MAGIC):
        raise ProtocolError(f"not a replikv peer: its first bytes are {body[: len(MAGIC)]!r}")
    if len(body) > HANDSHAKE_BYTES_MAX:
        raise ProtocolError(f"a handshake frame has {len(body)} bytes, but the limit is {HANDSHAKE_BYTES_MAX}")
    stream = io.BytesIO(body[len(MAGIC) :])
    try:
        fields = cbor2.load(
            stream,
            semantic_decoders=_NO_TAGS,
            max_depth=CBOR_DEPTH_MAX,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            strict_hashable_types=True,
        )
    except Exception as exc:  # hostile input can cause any decoder error, and must not crash this peer
        raise ProtocolError(f"a handshake frame is not plain CBOR: {exc}") from exc
    if stream.tell() != len(body) - len(MAGIC):
        raise ProtocolError("a handshake frame has trailing bytes after its CBOR data")
    if type(fields) is not dict:
        raise ProtocolError("a handshake frame is not a CBOR map")
    return _field(fields, "kind", str), fields


def _field[T](fields: dict[str, Any], name: str, kind: type[T]) -> T:
    value = fields.get(name)
    if type(value) is not kind:  # isinstance() would accept a bool as an int
        raise ProtocolError(f"the {name!r} field of a handshake frame is not of type {kind.__name__}")
    return value


def _count(fields: dict[str, Any], name: str) -> int:
    value = _field(fields, name, int)
    if value < 0:
        raise ProtocolError(f"a handshake frame has a negative {name!r}")
    return value


def _hello_fields(hello: Hello, purpose: str, auth: str, nonce: bytes) -> dict[str, Any]:
    return {
        "protocol_min": hello.protocol_min,
        "protocol_max": hello.protocol_max,
        "cluster_id": hello.cluster_id,
        "node_id": hello.node_id,
        "incarnation": hello.incarnation,
        "bound_index": hello.bound_index,
        "address": hello.address,
        "attributes": dict(hello.attributes),
        "purpose": purpose,
        "auth": auth,
        "nonce": nonce,
    }


def _hello(fields: dict[str, Any]) -> Hello:
    attributes: dict[Any, Any] = _field(fields, "attributes", dict)
    if not all(type(key) is str and type(value) is str for key, value in attributes.items()):
        raise ProtocolError("a handshake frame has 'attributes' that are not strings")
    hello = Hello(
        cluster_id=_field(fields, "cluster_id", str),
        node_id=_field(fields, "node_id", str),
        incarnation=_field(fields, "incarnation", str),
        bound_index=_count(fields, "bound_index"),
        address=_field(fields, "address", str),
        protocol_min=_count(fields, "protocol_min"),
        protocol_max=_count(fields, "protocol_max"),
        attributes=attributes,
    )
    if hello.protocol_min > hello.protocol_max:
        raise ProtocolError(
            f"a handshake frame has the invalid version range {hello.protocol_min} to {hello.protocol_max}"
        )
    return hello


def _reason(fields: dict[str, Any]) -> str:
    """Return the remote peer's refusal reason, truncated and with control characters masked for safe logging."""
    text = _field(fields, "reason", str)[:REASON_CHARACTERS_MAX]
    return "".join(character if character.isprintable() else "?" for character in text)


REFUSAL_WITHOUT_TLS: Final = _encode(
    "refusal",
    {
        "reason": Refusal(
            Refused.TLS_ON_ONE_SIDE,
            "this peer uses TLS, but the peer that dialed it does not: configure both the same way",
        ).to_wire(),
        "auth": "tls",
    },
)
"""The unencrypted refusal that a TLS peer sends to a plaintext peer."""


# -- the handshake -----------------------------------------------------------------------------------------------------


class Handshake(abc.ABC):
    """One side of a handshake. Send the result of :meth:`start`, then send what :meth:`receive` returns for each frame.

    The handshake is over once ``refusal`` or ``established`` is set. Send the last reply before checking them.
    """

    _our_refusal_label: Label
    """The label used to authenticate our refusals."""
    _their_refusal_label: Label
    """The label used to authenticate the remote peer's refusals."""

    def __init__(self, hello: Hello, secret: SharedSecret | None, binding: bytes) -> None:
        """``binding`` is the connection's channel binding (:attr:`Connection.binding`)."""
        self._ours = hello
        self._binding = binding
        self._secrets = secret
        self._auth = AUTH_NONE if secret is None else HMAC_SHA256
        self._nonce = b"" if secret is None else generate_nonce()
        self._transcript = b""
        """The hash of the hello and the challenge. It is set once both are known, and only if there is a secret."""
        self._secret = b""
        """The secret that both sides share. It is set once the remote peer has proved that it knows the secret."""
        self.theirs: Hello | None = None
        """The remote peer's hello. Treat it as unauthenticated until ``established`` is set."""
        self.version = 0
        """The negotiated protocol version. It is set when the remote peer's hello is received."""
        self.purpose = ""
        """The purpose of the connection. It is set when the remote peer's hello is received."""
        self.refusal: str | None = None
        """The reason in the refusal that terminated the handshake, if any, in its wire form."""
        self.declined = False
        """Whether this side sent the refusal."""
        self.unauthenticated = False
        """Whether the handshake ended with an authentication failure or with a refusal from an unauthenticated peer. In
        either case, ``refusal`` cannot be trusted and must not be acted on."""
        self.remote_has_no_secret = False
        """Whether the remote peer's refusal says that it has no secret. Anyone on the network can forge that."""
        self.established = False

    @property
    def has_secret(self) -> bool:
        """Whether the remote peer has proved that it knows one of our secrets."""
        return bool(self._secret)

    def derive_key(self, label: bytes) -> bytes:
        """Return a key that only the two sides of this connection know. Requires :attr:`has_secret`."""
        assert self.established
        assert self._secret
        return tag(self._secret, label, self._transcript)

    @abc.abstractmethod
    def start(self) -> bytes:
        """Return the first frame to send, or empty bytes if the remote peer sends first."""

    @abc.abstractmethod
    def receive(self, body: bytes) -> bytes:
        """Process a frame body and return the frames to send in reply, if any. Raises ProtocolError."""

    def _expect(self, body: bytes, kind: str) -> dict[str, Any] | None:
        """Decode a frame of the expected kind and return its fields, or None if the frame is a refusal."""
        got, fields = _decode(body)
        if got == "refusal":
            self._on_refusal(fields)
            return None
        if got != kind:
            raise ProtocolError(f"received a {got!r} handshake frame, but {kind!r} was expected")
        return fields

    def _on_refusal(self, fields: dict[str, Any]) -> None:
        self.refusal = _reason(fields)
        self.remote_has_no_secret = fields.get("auth") == AUTH_NONE
        self.unauthenticated = fields.get("auth", self._auth) != self._auth
        if self._secrets is not None:
            text, proof = _field(fields, "reason", str), fields.get("proof")
            self.unauthenticated = not (
                self._transcript
                and type(proof) is bytes
                and self._secrets.known(self._their_refusal_label, self._transcript, proof, text)
            )

    def _refuse(self, reason: str) -> bytes:
        self.refusal = reason
        self.declined = True
        text = reason[:REASON_CHARACTERS_MAX]
        fields: dict[str, Any] = {"reason": text, "auth": self._auth}
        if self._secret:
            fields["proof"] = tag(self._secret, self._our_refusal_label, self._transcript, text)
        return _encode("refusal", fields)

    def _refuse_for_secret(self) -> bytes:
        self.unauthenticated = True
        text = (
            f"{self._ours.node_id} and {self._remote().node_id} do not know the same secret: configure both the same"
            " way"
        )
        return self._refuse(Refusal(Refused.SECRET, text).to_wire())

    def _negotiate(self, fields: dict[str, Any]) -> Refusal | None:
        """Process the remote peer's hello or challenge. Return a refusal if the two sides are incompatible."""
        ours = self._ours
        theirs = self.theirs = _hello(fields)
        auth, nonce = _field(fields, "auth", str), _field(fields, "nonce", bytes)
        self.purpose = _field(fields, "purpose", str)
        self.version = min(ours.protocol_max, theirs.protocol_max)
        if self.version < max(ours.protocol_min, theirs.protocol_min):
            return Refusal(
                Refused.OTHER,
                f"{ours.node_id} supports peer protocol versions {ours.protocol_min} to {ours.protocol_max}, but"
                f" {theirs.node_id} supports {theirs.protocol_min} to {theirs.protocol_max}: upgrade the older peer",
            )
        if auth != self._auth:
            self.unauthenticated = True
            return Refusal(
                Refused.SECRET,
                f"{ours.node_id} authenticates by {self._auth!r}, {theirs.node_id} by {auth!r}: configure both the"
                " same way",
            )
        if self._secrets is not None and (len(nonce) != NONCE_BYTES or nonce == self._nonce):
            raise ProtocolError(f"the nonce has the wrong length ({len(nonce)} bytes) or is a copy of ours")
        if self.purpose not in PURPOSES:
            return Refusal(Refused.OTHER, f"{ours.node_id} does not recognize the connection purpose {self.purpose!r}")
        if ours.node_id == theirs.node_id and self.purpose != CALL:  # the join protocol detects duplicate ids
            return Refusal(
                Refused.OTHER,
                f"{ours.node_id} is the node id of both sides: give each peer a unique id, and make sure that no peer"
                " dials itself",
            )
        return None

    def _record_transcript(self, hello: bytes, challenge: bytes) -> None:
        self._transcript = transcript_of(hello, challenge, self._binding if self.version > 1 else b"")

    def _remote(self) -> Hello:
        assert self.theirs is not None
        return self.theirs

    def _proof(self, label: Label) -> bytes:
        return _encode("proof", {"proof": tag(self._secret, label, self._transcript) if self._secret else b""})

    @staticmethod
    def _check_empty(proof: bytes) -> None:
        if proof:
            raise ProtocolError(f"the authentication mechanism is {AUTH_NONE!r}, but the remote peer sent a proof")


class Initiator(Handshake):
    """The dialer's side of the handshake.

    Once the responder is authenticated, the ``admit`` callback decides whether to accept the connection.
    """

    _our_refusal_label = Label.DIALER_REFUSES
    _their_refusal_label = Label.RESPONDER_REFUSES

    def __init__(
        self,
        hello: Hello,
        purpose: str,
        admit: Callable[[Hello], str | None],
        secret: SharedSecret | None = None,
        *,
        binding: bytes = b"",
    ) -> None:
        super().__init__(hello, secret, binding)
        self._purpose = purpose
        self._admit = admit
        self._hello = b""

    def start(self) -> bytes:
        """Return the hello frame."""
        outgoing = _encode("hello", _hello_fields(self._ours, self._purpose, self._auth, self._nonce))
        self._hello = outgoing[HEADER_BYTES:]
        return outgoing

    def receive(self, body: bytes) -> bytes:
        """Reply to the challenge with a proof or a refusal, and verify the responder's proofs. Raises ProtocolError."""
        if self.theirs is None:
            return self._on_challenge(body)
        fields = self._expect(body, "proof")
        if fields is None:
            return b""
        proof = _field(fields, "proof", bytes)
        if self._secrets is None:
            self._check_empty(proof)
        elif not self.has_secret:
            return self._on_proof(proof, self._secrets)
        elif self._secrets.known(Label.ADMITTED, self._transcript, proof) != self._secret:
            raise ProtocolError("the responder admitted us with an invalid proof")
        self.established = True
        return b""

    def _on_challenge(self, body: bytes) -> bytes:
        fields = self._expect(body, "challenge")
        if fields is None:
            return b""
        if (refusal := self._negotiate(fields)) is not None:
            return self._refuse(refusal.to_wire())
        if self._secrets is not None:
            self._record_transcript(self._hello, body)
            return b""
        return self._decide()

    def _on_proof(self, proof: bytes, secrets: SharedSecret) -> bytes:
        secret = secrets.shared(self._transcript, proof)
        if secret is None:
            return self._refuse_for_secret()
        self._secret = secret
        return self._decide()

    def _decide(self) -> bytes:
        reason = self._admit(self._remote())
        return self._proof(Label.DIALER) if reason is None else self._refuse(reason)

    def _negotiate(self, fields: dict[str, Any]) -> Refusal | None:
        refusal = super()._negotiate(fields)
        if self.purpose != self._purpose:
            raise ProtocolError(f"the purpose is {self._purpose!r}, but the responder answered {self.purpose!r}")
        return refusal


class Responder(Handshake):
    """The accepting side of the handshake.

    Once the dialer is authenticated, the ``admit`` callback decides whether to accept the connection, based on the
    dialer's hello and the connection's purpose. With ``no_auth``, a dialer that has no secret is answered as if this
    side had none either.
    """

    _our_refusal_label = Label.RESPONDER_REFUSES
    _their_refusal_label = Label.DIALER_REFUSES

    def __init__(
        self,
        hello: Hello,
        admit: Callable[[Hello, str], str | None],
        secret: SharedSecret | None = None,
        *,
        no_auth: bool = False,
        binding: bytes = b"",
    ) -> None:
        super().__init__(hello, secret, binding)
        self._no_auth = no_auth
        self._admit = admit

    def start(self) -> bytes:
        """Return empty bytes, because the dialer sends the first frame."""
        return b""

    def receive(self, body: bytes) -> bytes:
        """Answer the dialer's hello with a challenge, and the dialer's proof with our own proof.

        Either answer may be a refusal instead. Raises ProtocolError.
        """
        if self.theirs is None:
            return self._on_hello(body)
        fields = self._expect(body, "proof")
        if fields is None:
            return b""
        proof = _field(fields, "proof", bytes)
        if self._secrets is None:
            self._check_empty(proof)
        else:
            secret = self._secrets.known(Label.DIALER, self._transcript, proof)
            if secret is None:
                return self._refuse_for_secret()
            self._secret = secret
        reason = self._admit(self._remote(), self.purpose)
        if reason is not None:
            return self._refuse(reason)
        self.established = True
        return self._proof(Label.ADMITTED)

    def _on_hello(self, body: bytes) -> bytes:
        fields = self._expect(body, "hello")
        if fields is None:
            return b""
        if self._no_auth and fields.get("auth") == AUTH_NONE:
            self._secrets, self._auth, self._nonce = None, AUTH_NONE, b""
        if (refusal := self._negotiate(fields)) is not None:
            return self._refuse(refusal.to_wire())
        challenge = _encode("challenge", _hello_fields(self._ours, self.purpose, self._auth, self._nonce))
        if self._secrets is None:
            return challenge
        self._record_transcript(body, challenge[HEADER_BYTES:])
        return challenge + _encode("proof", {"proof": self._secrets.proofs(self._transcript)})
