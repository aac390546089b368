"""Sans-I/O TLS: the application's SSL contexts and the per-connection session.

The caller transfers the encrypted bytes, so a frame can be written to the socket immediately instead of waiting for a
task to be scheduled. After a failed handshake, the caller also sends the TLS alert before closing the connection, so
that the remote peer learns the reason.
"""

from __future__ import annotations

import contextlib
import ssl
from typing import Any, Final

from replikv.errors import ConfigurationError
from replikv.transport.base import Hello
from replikv.transport.certificates import Validity
from replikv.transport.refusals import CERTIFICATE, TLS
from replikv.transport.wire import PeerConnectionError, UnauthenticatedError

__all__ = ["TlsContexts", "TlsSession"]

RECORDS_BYTES_MAX: Final = 64 * 1024
"""The maximum size of one SSLObject.read call. A single socket read rarely returns more."""

ROUNDS_MAX: Final = 4
"""The maximum number of round trips in a TLS handshake. It normally takes 2."""

BOTH: Final = ssl.PROTOCOL_TLS


class TlsContexts:
    """The SSL contexts for inbound and outbound connections. Both use mutual TLS, so each side needs a certificate."""

    def __init__(self, tls: ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext], *, names: bool) -> None:
        """Validate the contexts, or raise ConfigurationError.

        If ``names`` is true, each peer's certificate must match its node id.
        """
        contexts: Any = (tls, tls) if isinstance(tls, ssl.SSLContext) else tls
        pair = isinstance(contexts, tuple | list) and len(contexts) == 2
        if not (pair and all(isinstance(context, ssl.SSLContext) for context in contexts)):
            raise ConfigurationError(f"tls must be an ssl.SSLContext, or a tuple of two, not {tls!r}")
        self._accepting, self._dialing = contexts
        self._names = names
        for context, side, protocol in (
            (self._accepting, "accepting", ssl.PROTOCOL_TLS_SERVER),
            (self._dialing, "dialing", ssl.PROTOCOL_TLS_CLIENT),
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

    def accept(self) -> TlsSession:
        """Create a session for an inbound connection."""
        return TlsSession(self._accepting, None, names=self._names)

    def dial(self, host: str) -> TlsSession:
        """Create a session for dialing ``host``. Raises UnauthenticatedError if the name is not valid for TLS."""
        try:
            return TlsSession(self._dialing, host, names=self._names)
        except (ValueError, ssl.SSLError) as exc:
            raise UnauthenticatedError(f"no {CERTIFICATE} can match the name {host!r}: {exc}") from exc

    def own_validity(self, host: str) -> Validity | None:
        """Return the validity period of our certificate. If each context has its own, use the one that expires first.

        An SSLContext does not expose its certificate, so two sessions perform an in-memory handshake and each reports
        the other's certificate. Returns None if that handshake fails. In that case, handshakes with other peers will
        fail too, and the reason is reported then.
        """
        try:
            sides = self.accept(), self.dial(host)
        except UnauthenticatedError:
            return None
        answered = b""
        for _ in range(ROUNDS_MAX):
            for side, other in (sides[1], sides[0]), (sides[0], sides[1]):
                if side.do_handshake(answered) is not None:
                    return None
                answered = side.outgoing()
                if side.established and other.established:
                    found = [found for one in sides if (found := one.validity()) is not None]
                    return min(found, key=lambda validity: validity.end, default=None)
        return None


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

    def certificate_mismatch(self, hello: Hello) -> str | None:
        """Check that the certificate matches the node id in ``hello``, and return an error message if it does not.

        Returns None if they match or if ``names`` is false.
        """
        if not self.names:
            return None
        certificate = self._object.getpeercert() or {}
        alternatives: Any = certificate.get("subjectAltName", ())
        names = [value for kind, value in alternatives if kind == "DNS"]
        if hello.node_id in names:
            return None
        return f"{hello.node_id!r} sent a {CERTIFICATE} for {', '.join(names) or 'no name'}, not for {hello.node_id!r}"


def _tls_error(exc: ssl.SSLError) -> UnauthenticatedError:
    reason = exc.reason or str(exc)
    if isinstance(exc, ssl.SSLCertVerificationError):
        return UnauthenticatedError(f"the remote peer's {CERTIFICATE} was rejected: {exc.verify_message}")
    if "ALERT" in reason:
        return UnauthenticatedError(f"the remote peer rejected our {CERTIFICATE} or our {TLS} configuration: {reason}")
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return UnauthenticatedError(f"the remote peer sent no {CERTIFICATE}")
    return UnauthenticatedError(f"the {TLS} handshake with the remote peer failed: {reason}")
