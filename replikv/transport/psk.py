"""TLS 1.3 with a pre-shared key (RFC 8446, section 2.2), which encrypts a connection without certificates.

The key is derived from the shared secret and the transcript of the handshake that precedes it (``handshake.py``), so it
is valid for one connection. TLS adds an ephemeral key exchange, which keeps recorded traffic safe if the secret leaks.
"""

import ssl
from typing import Final

from replikv.errors import ConfigurationError
from replikv.transport.refusals import Refused
from replikv.transport.tls import FORK_GUARD, TlsSession
from replikv.transport.wire import PeerConnectionError, ProtocolError

__all__ = ["PskSession", "require_psk_support"]

IDENTITY: Final = "replikv"
"""The PSK identity and the server name. Neither selects anything, because the key is already agreed on."""

CIPHER_SUITES: Final = "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256"
"""The suites that use SHA-256, as an external key requires. ChaCha20 is preferred because it has no limit on the
traffic under one key (RFC 8446, section 5.5), and a connection can last for years. AES is for FIPS mode."""

_Context: Final[type[ssl.SSLContext]] = next(each for each in ssl.SSLContext.__mro__ if each.__module__ == "ssl")
"""The standard library's own class. An application that uses truststore replaces ``ssl.SSLContext`` with a subclass
that trusts the system's CAs and ignores pre-shared keys. That replacement, like gevent's, also breaks the setters of
``verify_mode`` and ``minimum_version`` on the original class, so neither is used here."""


def require_psk_support() -> None:
    """Raise ConfigurationError if Python's TLS library has no pre-shared keys."""
    if not ssl.HAS_PSK_TLS13:
        raise ConfigurationError(
            f"a secret encrypts traffic with a TLS 1.3 pre-shared key, which {ssl.OPENSSL_VERSION} does not support:"
            " use a Python that is built with OpenSSL, or add certificates (tls=)"
        )


def _context(key: bytes, *, is_dialer: bool) -> ssl.SSLContext:
    """Return a context for one connection, since its callback cannot tell connections apart."""
    if is_dialer:
        # This implies CERT_REQUIRED, and there are no CAs, so a listener cannot offer a certificate instead.
        context = _Context(ssl.PROTOCOL_TLS_CLIENT)
        context.set_psk_client_callback(lambda _hint: (IDENTITY, key))
    else:
        context = _Context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
        context.set_psk_server_callback(lambda _identity: key)
    context.set_ciphersuites(CIPHER_SUITES)
    return context


class PskSession(TlsSession):
    """The TLS session of a connection whose two sides have derived the same key.

    Invariant: it is established only if the remote peer has proved that it has the key. Any failure is a
    ProtocolError, because the handshake has already shown that both sides have the right credentials.
    """

    failure_code = Refused.OTHER

    def __init__(self, key: bytes, *, is_dialer: bool) -> None:
        with FORK_GUARD.lock:
            context = _context(key, is_dialer=is_dialer)
        super().__init__(context, IDENTITY if is_dialer else None, names=False)

    def do_handshake(self, data: bytes) -> PeerConnectionError | None:
        """Implement :meth:`TlsSession.do_handshake`."""
        error = super().do_handshake(data)
        if self.established and not (self._object.session_reused and self._object.version() == "TLSv1.3"):
            self.established = False
            return ProtocolError("the remote peer did not use TLS 1.3 with the key that is derived from the secret")
        return error

    def _error(self, exc: ssl.SSLError) -> PeerConnectionError:
        return ProtocolError(f"the encrypted stream is invalid, as if it was changed in transit: {exc.reason or exc}")
