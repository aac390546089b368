"""Sans-I/O TLS: the application's SSL contexts and the per-connection session.

The caller transfers the encrypted bytes, so a frame can be written to the socket immediately instead of waiting for a
task to be scheduled. After a failed handshake, the caller also sends the TLS alert before closing the connection, so
that the remote peer learns the reason.
"""

import contextlib
import dataclasses
import re
import ssl
from typing import Any, Final

from replikv.errors import ConfigurationError
from replikv.transport.base import Hello
from replikv.transport.certificates import Validity
from replikv.transport.refusals import CERTIFICATE, TLS
from replikv.transport.tls_files import TlsFiles
from replikv.transport.wire import PeerConnectionError, RenewalNeededError, UnauthenticatedError

__all__ = ["HOST", "HOST_CERTIFICATE", "TlsContexts", "TlsSession", "complete_handshake", "name_mismatch"]

RECORDS_BYTES_MAX: Final = 64 * 1024
"""The maximum size of one SSLObject.read call. A single socket read rarely returns more."""

ROUNDS_MAX: Final = 4
"""The maximum number of round trips in a TLS handshake. It normally takes 2."""

BOTH: Final = ssl.PROTOCOL_TLS

DATE_ERRORS: Final = frozenset({9, 10})
"""OpenSSL's verification codes for a certificate that is not valid yet, and for one that has expired."""

HOST: Final = "host"
"""The attribute in which a worker or a guest names its host, whose certificate it shares."""
HOST_CERTIFICATE: Final = "host-certificate"
"""The attribute that the transport adds to a received hello if the certificate names the sender's host, but not the
sender. The receiver must then check that the node id does not belong to a voter or another host. It is never sent."""


class TlsContexts:
    """The SSL contexts for inbound and outbound connections. Both use mutual TLS, so each side needs a certificate."""

    def __init__(self, tls: TlsFiles | ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext], *, names: bool) -> None:
        """Validate the contexts, or raise ConfigurationError.

        If ``names`` is true, each peer's certificate must match its node id.
        """
        self.files = tls if isinstance(tls, TlsFiles) else None
        self._given = None if isinstance(tls, TlsFiles) else _checked(tls)
        self._names = names
        self.unloaded_reason = f"the {CERTIFICATE} has not been loaded"
        """Why no session can be created, unless :attr:`is_loaded` is true."""

    @property
    def is_loaded(self) -> bool:
        """Whether there are contexts. Once this is true, it stays true."""
        return self.files is None or self.files._loaded is not None

    def _contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        if self._given is not None:
            return self._given
        if self.files is None or (loaded := self.files._loaded) is None:
            raise RenewalNeededError(self.unloaded_reason)
        return loaded.accepting, loaded.dialing

    def accept(self) -> TlsSession:
        """Create a session for an inbound connection. Raises RenewalNeededError."""
        return TlsSession(self._contexts()[0], None, names=self._names)

    def dial(self, host: str) -> TlsSession:
        """Create a session for dialing ``host``. Raises UnauthenticatedError, as for a name that is not valid."""
        try:
            return TlsSession(self._contexts()[1], host, names=self._names)
        except (ValueError, ssl.SSLError) as exc:
            raise UnauthenticatedError(f"no {CERTIFICATE} can match the name {host!r}: {exc}") from exc


def _checked(tls: object) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the accepting and the dialing context. Raises ConfigurationError."""
    contexts: Any = (tls, tls) if isinstance(tls, ssl.SSLContext) else tls
    pair = isinstance(contexts, tuple | list) and len(contexts) == 2
    if not (pair and all(isinstance(context, ssl.SSLContext) for context in contexts)):
        raise ConfigurationError(f"tls must be an ssl.SSLContext, or a tuple of two, or a TlsFiles, not {tls!r}")
    accepting, dialing = contexts
    for context, side, protocol in (
        (accepting, "accepting", ssl.PROTOCOL_TLS_SERVER),
        (dialing, "dialing", ssl.PROTOCOL_TLS_CLIENT),
    ):
        if context.protocol not in (protocol, BOTH):
            raise ConfigurationError(
                f"tls has a {context.protocol.name} context for the {side} side. A peer both accepts and dials, so"
                " it needs two contexts: tls=(accepting, dialing), using PROTOCOL_TLS_SERVER and"
                " PROTOCOL_TLS_CLIENT"
            )
        if context.verify_mode is not ssl.CERT_REQUIRED:
            raise ConfigurationError(
                f"the {side} context of tls has verify_mode {context.verify_mode.name}, so it accepts peers"
                " without a certificate: set verify_mode = ssl.CERT_REQUIRED, and load your cluster's CA"
                " certificate"
            )
    if accepting.post_handshake_auth:
        raise ConfigurationError(
            "the accepting context of tls has post_handshake_auth, so it accepts peers without a certificate: set"
            " post_handshake_auth = False"
        )
    return accepting, dialing


def complete_handshake(accepting: TlsSession, dialing: TlsSession) -> Validity:
    """Connect two of our own sessions in memory, and return the validity of the certificate that expires first.

    This is the only way to learn it, because an SSLContext does not expose its certificate. Raises PeerConnectionError.
    """
    answered = b""
    for side in (dialing, accepting) * ROUNDS_MAX:
        if (error := side.do_handshake(answered)) is not None:
            raise error
        answered = side.outgoing()
        if dialing.established and accepting.established:
            return min(filter(None, (dialing.validity(), accepting.validity())), key=lambda validity: validity.end)
    raise UnauthenticatedError(f"the {TLS} handshake did not finish")


class TlsSession:
    """The TLS session of one connection. Invalid input causes a PeerConnectionError, but encryption never raises."""

    def __init__(self, context: ssl.SSLContext, host: str | None, *, names: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.names = names
        """Whether the remote peer's certificate must match its node id."""
        self.established = False

    def do_handshake(self, data: bytes) -> PeerConnectionError | None:
        """Process incoming handshake bytes. Return the error on failure, and set ``established`` on completion.

        Always send the :meth:`outgoing` bytes afterwards, even after an error.
        """
        self._incoming.write(data)
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError as exc:
            return _tls_error(exc)
        self.established = True
        return None

    def outgoing(self) -> bytes:
        """Return the outgoing bytes produced since the last call."""
        return self._outgoing.read()

    def encrypt(self, data: bytes) -> bytes | None:
        """Encrypt data for sending. Return None if the session is closed, in which case the next read reports why."""
        try:
            self._object.write(data)
        except ssl.SSLError:
            return None
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes | None:
        """Decrypt incoming bytes and return the plaintext of all complete records.

        Returns None if the remote peer has closed the TLS session. Raises PeerConnectionError.
        """
        if data:
            self._incoming.write(data)
        plain: list[bytes] = []
        try:
            while part := self._object.read(RECORDS_BYTES_MAX):
                plain.append(part)
        except ssl.SSLWantReadError:
            return b"".join(plain)
        except ssl.SSLError as exc:
            raise _tls_error(exc) from exc
        return b"".join(plain) or None

    def close_notify(self) -> bytes:
        """Return the close_notify alert, which tells the remote peer that the stream was not truncated."""
        with contextlib.suppress(ssl.SSLError):
            self._object.unwrap()
        return self._outgoing.read()

    def validity(self) -> Validity | None:
        """Return the validity period of the remote peer's certificate."""
        return Validity.of(self._object.getpeercert() or {})

    def identify(self, hello: Hello) -> Hello | str:
        """Check that the certificate matches the node id in ``hello``, unless ``names`` is false.

        Returns the hello to pass to the receiver, or else the reason for refusing the peer.
        """
        if not self.names:
            return hello
        certificate = self._object.getpeercert() or {}
        alternatives: Any = certificate.get("subjectAltName", ())
        names = [value for kind, value in alternatives if kind == "DNS"]
        if hello.node_id in names:
            return hello
        if (host := hello.attributes.get(HOST, "")) in names and _is_derived(hello.node_id, host):
            return dataclasses.replace(hello, attributes={**hello.attributes, HOST_CERTIFICATE: "yes"})
        return name_mismatch(hello.node_id, ", ".join(names) or "no name")


def _is_derived(node_id: str, host: str) -> bool:
    """Return whether this is the id of one of the host's workers or guests (``docs/format.md``)."""
    return bool(re.fullmatch(rf"{re.escape(host)}\.[1-9][0-9]*|{re.escape(host[:40])}\.guest-[0-9a-f]{{6}}", node_id))


def name_mismatch(node_id: str, names: str) -> str:
    """Return the refusal for a peer whose certificate has only these names."""
    return f"{node_id!r} sent a {CERTIFICATE} for {names}, not for {node_id!r}"


def _tls_error(exc: ssl.SSLError) -> UnauthenticatedError:
    reason = exc.reason or str(exc)
    if isinstance(exc, ssl.SSLCertVerificationError):
        error = RenewalNeededError if exc.verify_code in DATE_ERRORS else UnauthenticatedError
        return error(f"the remote peer's {CERTIFICATE} was rejected: {exc.verify_message}")
    if reason.endswith("ALERT_CERTIFICATE_EXPIRED"):
        return RenewalNeededError(f"the remote peer rejected our {CERTIFICATE}, which has expired: {reason}")
    if "ALERT" in reason:
        return UnauthenticatedError(f"the remote peer rejected our {CERTIFICATE} or our {TLS} configuration: {reason}")
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return UnauthenticatedError(f"the remote peer sent no {CERTIFICATE}")
    return UnauthenticatedError(f"the {TLS} handshake with the remote peer failed: {reason}")
