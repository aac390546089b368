"""Shared-secret authentication: the proofs that two peers know the secret, and the keys that they derive from it.

All functions operate on bytes and do no I/O. See ``docs/format.md`` for the layout and ``docs/security.md`` for the
guarantees.

A proof is an HMAC-SHA-256 over a label and the transcript. The transcript consists of the hello and the challenge, each
of which contains a fresh nonce. A proof is therefore invalid:

- on another connection (replay), because the nonces differ;
- in the other direction (reflection), because each use of the secret has its own label;
- with a different purpose, node id, protocol version or mechanism (downgrade), because the transcript contains them.

From version 2 on, the transcript also identifies the certificate TLS session around the connection, if there is one, so
a proof cannot be relayed from one session to another. A connection's keys are derived in the same way as its proofs.
"""

import enum
import hashlib
import hmac
import os
import secrets
import struct
from collections.abc import Sequence
from typing import Final

from replikv.errors import ConfigurationError

__all__ = [
    "HMAC_SHA256",
    "NONCE_BYTES",
    "SECRETS_MAX",
    "SECRET_BYTES_MIN",
    "Label",
    "SharedSecret",
    "generate_nonce",
    "tag",
    "transcript_of",
]

HMAC_SHA256: Final = "hmac-sha256"
"""The name that identifies this authentication mechanism in the handshake."""

SECRET_BYTES_MIN: Final = 16
"""The minimum secret length, which gives 128 bits if the secret is random. An attacker who has seen a proof can test
guesses offline with no rate limit, so the secret's entropy is its only protection."""

SECRETS_MAX: Final = 4
"""The maximum number of secrets that a peer accepts at a time. Rotating a secret requires two."""

NONCE_BYTES: Final = 32
PROOF_BYTES: Final = hashlib.sha256().digest_size

_LENGTH: Final = struct.Struct(">I")


SECRET_VARIABLE: Final = "REPLIKV_SECRET"  # noqa: S105  # the name of the variable, not a secret
"""The environment variable that supplies the secret if ``secret=`` is not given. It may contain several secrets, one
per line."""


class Label(bytes, enum.Enum):
    """The domain separation label of an HMAC tag.

    Each label is used by one side at one step. The values are part of the protocol and must never change.
    """

    RESPONDER = b"responder"
    DIALER = b"dialer"
    ADMITTED = b"admitted"
    """The label for the responder's final proof, which completes the handshake."""
    DIALER_REFUSES = b"dialer refuses"
    RESPONDER_REFUSES = b"responder refuses"
    PRE_SHARED_KEY = b"pre-shared key"
    """The label for the key with which both sides start TLS (``psk.py``)."""


def generate_nonce() -> bytes:
    """Return a fresh random nonce."""
    return secrets.token_bytes(NONCE_BYTES)


def transcript_of(hello: bytes, challenge: bytes, binding: bytes = b"") -> bytes:
    """Return the 32-byte hash of the hello and challenge frames, and of the channel binding if there is one."""
    digest = hashlib.sha256()
    for body in filter(None, (hello, challenge, binding)):
        digest.update(_LENGTH.pack(len(body)) + body)
    return digest.digest()


def tag(secret: bytes, label: bytes, transcript: bytes, reason: str = "") -> bytes:
    """Compute an HMAC tag for use as a proof or a key. For a refusal, the tag also authenticates ``reason``."""
    return hmac.digest(secret, b"replikv 1 " + label + b"\0" + transcript + reason.encode(), "sha256")


class SharedSecret:
    """A cluster's shared secret, or several secrets during rotation.

    A line ending at the end of a secret makes no difference, because a secret that is read from a file usually has one.
    """

    def __init__(self, secret: str | bytes | Sequence[str | bytes]) -> None:
        """Validate the secrets. Raises ConfigurationError if a secret is too short or has the wrong type."""
        alternatives: object = [secret] if isinstance(secret, str | bytes) else secret
        if not isinstance(alternatives, Sequence) or isinstance(alternatives, bytearray | memoryview):
            raise ConfigurationError(f"secret must be str, bytes or a list of those, not {type(secret).__name__}")
        if not 1 <= len(alternatives) <= SECRETS_MAX:
            raise ConfigurationError(
                f"secret= has {len(alternatives)} secrets: pass one, or up to {SECRETS_MAX} during rotation"
            )
        given = [_as_bytes(each) for each in alternatives]
        # Random bytes can end in a line ending by chance. A secret that would be too short without it keeps it.
        bare = [short for each in given if len(short := each.rstrip(b"\r\n")) >= SECRET_BYTES_MIN]
        # 0.7.0 knows a secret only as it was given, so that spelling comes first.
        self._offered = tuple(dict.fromkeys(given + bare))[:SECRETS_MAX]
        # A responder with several secrets may have no room for the bare spellings, so the others are recognized too.
        self._secrets = tuple(dict.fromkeys(given + [each + end for end in (b"", b"\n", b"\r\n") for each in bare]))
        self._count = len(given)
        self.normalized = tuple(short if (short := each.rstrip(b"\r\n")) in bare else each for each in given)
        """Each secret in the one spelling that all peers agree on."""

    @classmethod
    def from_environment(cls) -> SharedSecret | None:
        """Read the secrets from ``REPLIKV_SECRET``, or return None if the variable is not set.

        Raises ConfigurationError if the value is empty or invalid.
        """
        text = os.environ.get(SECRET_VARIABLE)
        if text is None:
            return None
        lines = [line for line in text.splitlines() if line.strip()]
        if not lines:
            raise ConfigurationError(
                f"{SECRET_VARIABLE} is set, but empty. Set it to a secret, or unset it to run without one"
            )
        try:
            return cls(lines)
        except ConfigurationError as exc:
            raise ConfigurationError(f"{SECRET_VARIABLE}: {exc}") from exc

    def __repr__(self) -> str:
        return f"<{self._count} shared secrets>"

    def proofs(self, transcript: bytes) -> bytes:
        """Return the responder's concatenated proofs, one for each secret and, if they fit, for its bare spelling."""
        return b"".join(tag(secret, Label.RESPONDER, transcript) for secret in self._offered)

    def shared(self, transcript: bytes, proofs: bytes) -> bytes | None:
        """Return the first of our secrets for which the responder sent a valid proof, or None."""
        given = [proofs[start : start + PROOF_BYTES] for start in range(0, len(proofs), PROOF_BYTES)]
        for secret in self._secrets:
            expected = tag(secret, Label.RESPONDER, transcript)
            if any([hmac.compare_digest(expected, proof) for proof in given[:SECRETS_MAX]]):  # noqa: C419  # check every proof
                return secret
        return None

    def known(self, label: Label, transcript: bytes, proof: bytes, reason: str = "") -> bytes | None:
        """Return the secret that ``proof`` was computed with, or None if it matches none of our secrets."""
        for secret in self._secrets:
            if hmac.compare_digest(tag(secret, label, transcript, reason), proof):
                return secret
        return None


def _as_bytes(secret: str | bytes) -> bytes:
    if not isinstance(secret, str | bytes):
        raise ConfigurationError(f"secret must be str or bytes, not {type(secret).__name__}")
    try:
        data = secret.encode() if isinstance(secret, str) else secret
    except UnicodeEncodeError as exc:
        raise ConfigurationError("secret has characters that UTF-8 cannot encode: pass it as bytes") from exc
    if len(data) < SECRET_BYTES_MIN:
        raise ConfigurationError(
            f"secret has {len(data)} bytes, but needs at least {SECRET_BYTES_MIN} random bytes; generate one with"
            " secrets.token_urlsafe(32)"
        )
    return data
