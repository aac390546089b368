"""TLS without I/O: the SSL contexts of the application, and the session of one connection.

The caller moves the encrypted bytes. So a frame can be written to the socket at once, without a task that waits for its
turn. The caller also sends the alert of a failed handshake before it closes the connection, so that the other side
learns the reason.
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
"""The limit for one call of SSLObject.read. One read from the socket rarely has more."""

ROUNDS_MAX: Final = 4
"""The limit for the rounds of a TLS handshake. It takes 2."""

BOTH: Final = ssl.PROTOCOL_TLS


class TlsContexts:
    """The contexts for accepted and for dialed connections. Both send a certificate and require one."""

    def __init__(self, tls: ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext], *, names: bool) -> None:
        """With ``names``, the certificate of a peer must be for its node id. Raises ConfigurationError."""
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
                    f"tls has a context of {context.protocol.name} for the {side} side. A peer accepts and dials, so it"
                    " needs two: tls=(accepting, dialing), of PROTOCOL_TLS_SERVER and PROTOCOL_TLS_CLIENT"
                )
            if context.verify_mode is not ssl.CERT_REQUIRED:
                raise ConfigurationError(
                    f"the {side} context of tls has verify_mode {context.verify_mode.name}, so it accepts peers without"
                    " a certificate: set verify_mode = ssl.CERT_REQUIRED, and load the authority of your cluster"
                )

    def accept(self) -> TlsSession:
        """A session for an accepted connection."""
        return TlsSession(self._accepting, None, names=self._names)

    def dial(self, host: str) -> TlsSession:
        """A session for a connection to this host. Raises UnauthenticatedError if TLS does not accept the host name."""
        try:
            return TlsSession(self._dialing, host, names=self._names)
        except (ValueError, ssl.SSLError) as exc:
            raise UnauthenticatedError(f"no {CERTIFICATE} can be for the name {host!r}: {exc}") from exc

    def own_validity(self, host: str) -> Validity | None:
        """The validity of our own certificate. If the contexts have different ones, that of the one that expires first.

        An SSLContext does not give access to its certificate. So two sessions do a handshake in memory, and each gives
        the certificate of the other. None if that handshake fails: then the handshakes with other peers fail, too, and
        report the reason.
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
    """The TLS session of one connection. Invalid incoming bytes are a PeerConnectionError; encryption never fails."""

    def __init__(self, context: ssl.SSLContext, host: str | None, *, names: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.names = names
        """Whether the certificate of the other side must be for its node id."""
        self.established = False

    def do_handshake(self, data: bytes) -> PeerConnectionError | None:
        """Process incoming bytes of the handshake. Returns the error if it failed; sets ``established`` at its end.

        Always send the :meth:`outgoing` bytes afterwards, also after an error.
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
        """The bytes to send since the last call."""
        return self._outgoing.read()

    def encrypt(self, data: bytes) -> bytes | None:
        """The bytes to send for this data. None if the session has ended; then receiving on it gives the reason."""
        try:
            self._object.write(data)
        except ssl.SSLError:
            return None
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes | None:
        """Decrypt incoming bytes. Returns the data of all complete records, or None if the other side has ended TLS.

        Raises PeerConnectionError.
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
        """The alert that ends the session. It shows the other side that it has received everything."""
        with contextlib.suppress(ssl.SSLError):
            self._object.unwrap()
        return self._outgoing.read()

    def validity(self) -> Validity | None:
        """The validity of the other side's certificate."""
        return Validity.of(self._object.getpeercert() or {})

    def certificate_mismatch(self, hello: Hello) -> str | None:
        """Why the certificate does not fit the node id in the hello. None if it does, or if names are not checked."""
        if not self.names:
            return None
        certificate = self._object.getpeercert() or {}
        alternatives: Any = certificate.get("subjectAltName", ())
        names = [value for kind, value in alternatives if kind == "DNS"]
        if hello.node_id in names:
            return None
        return (
            f"{hello.node_id!r} has sent a {CERTIFICATE} for {', '.join(names) or 'no name'}, not for {hello.node_id!r}"
        )


def _tls_error(exc: ssl.SSLError) -> UnauthenticatedError:
    reason = exc.reason or str(exc)
    if isinstance(exc, ssl.SSLCertVerificationError):
        return UnauthenticatedError(f"the {CERTIFICATE} of the other side is rejected: {exc.verify_message}")
    if "ALERT" in reason:
        return UnauthenticatedError(f"the other side rejects our {CERTIFICATE}, or our {TLS}: {reason}")
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return UnauthenticatedError(f"the other side has sent no {CERTIFICATE}")
    return UnauthenticatedError(f"the {TLS} handshake with the other side failed: {reason}")
