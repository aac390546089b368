"""Sans-I/O TLS: the application's SSL contexts and the per-connection session.

The caller transfers the encrypted bytes, so a frame can be written to the socket immediately instead of waiting for a
task to be scheduled. After a failed handshake, the caller also sends the TLS alert before closing the connection, so
that the remote peer learns the reason.
"""

import contextlib
import dataclasses
import re
import ssl
from typing import Any, ClassVar, Final

from replikv.errors import ConfigurationError
from replikv.process.forks import ForkGuard
from replikv.process.threads import run_in_thread
from replikv.transport.addresses import parse_address
from replikv.transport.base import Hello
from replikv.transport.certificates import Validity
from replikv.transport.refusals import Refusal, Refused
from replikv.transport.tls_files import Loaded, TlsFiles, has_ca, load_ca, load_certificate, reloaded
from replikv.transport.wire import CertificateError, PeerConnectionError, RenewalNeededError, UnauthenticatedError

__all__ = [
    "FORK_GUARD",
    "HOST",
    "HOST_CERTIFICATE",
    "TlsContexts",
    "TlsSession",
    "complete_handshake",
    "describe_defect",
    "is_from_unknown_issuer",
    "name_mismatch",
    "presented_validity",
    "unverifying_context",
    "verify_presented",
]

RECORD_BYTES_MAX: Final = 16 * 1024
"""The most plaintext in a TLS record (RFC 8446, section 5.1). One SSLObject.read call returns one record."""

WRITE_BYTES_MAX: Final = 128 * 1024
"""The most that is encrypted in one call. A session's buffer never shrinks, so this bounds what an idle one keeps."""

FORK_GUARD: Final = ForkGuard()
"""Held while a session is set up. OpenSSL then takes process-wide locks without the GIL, so a child that another thread
forked at that moment would hang in its first use of TLS."""

ROUNDS_MAX: Final = 4
"""The maximum number of round trips in a TLS handshake. It normally takes 2."""

BOTH: Final = ssl.PROTOCOL_TLS

ANY_HOST: Final = "localhost"
"""The name to dial in a handshake with ourselves, if the context does not check it."""

DATE_ERRORS: Final = frozenset({9, 10})
"""OpenSSL's verification codes for a certificate that is not valid yet, and for one that has expired."""

ISSUER_ERRORS: Final = frozenset({2, 7, 18, 19, 20, 21})
"""OpenSSL's verification codes for a certificate whose chain does not lead to a trusted CA."""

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
        if isinstance(tls, TlsFiles) and not has_ca(tls):
            raise ConfigurationError("peers verify each other's certificates, so TlsFiles needs ca=, your CA's file")
        self.files = tls if isinstance(tls, TlsFiles) else None
        self._given = None if isinstance(tls, TlsFiles) else _checked(tls)
        self._names = names
        self.unloaded_reason = "the certificate has not been loaded"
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
        """Create a session for dialing ``host``. Raises CertificateError, as for a name that is not valid."""
        try:
            return TlsSession(self._contexts()[1], host, names=self._names)
        except (ValueError, ssl.SSLError) as exc:
            raise CertificateError(f"no certificate can match the name {host!r}: {exc}") from exc

    def reload(self, hello: Hello) -> Loaded | None:
        """Load the files, if any, for the peer with this hello. Blocks, and raises what :func:`reloaded` does."""
        if (files := self.files) is None:
            return None
        current = files._loaded
        loaded = reloaded(files, current, _load, lambda old, new: self._objection(old, new, hello))
        if loaded is not current:  # otherwise, this could undo the work of another peer's thread
            files._loaded = loaded
        return loaded

    def _objection(self, current: Loaded, new: Loaded, hello: Hello) -> str:
        """Return why other peers would accept the current files, but not the new ones.

        A check that both fail does not count, because peers need not trust their own certificates. The names are
        checked separately, so that one which was always missing does not excuse the wrong CA.
        """
        for identity in (None, hello):
            if (defect := self._defect(new, identity)) and not self._defect(current, identity):
                return describe_defect(defect)
        return ""

    def _defect(self, loaded: Loaded, hello: Hello | None) -> PeerConnectionError | None:
        try:
            accepting = TlsSession(loaded.accepting, None, names=self._names)
            complete_handshake(accepting, self._dial_self(loaded.dialing, loaded.verifying, hello), hello)
        except PeerConnectionError as exc:
            return exc
        return None

    def _dial_self(self, dialing: ssl.SSLContext, verifying: ssl.SSLContext, hello: Hello | None) -> TlsSession:
        with contextlib.suppress(ConfigurationError, ValueError):  # without an address, no peer can dial us
            if hello is not None:
                return TlsSession(dialing, parse_address(hello.address).host, names=self._names)
        return TlsSession(verifying, ANY_HOST, names=self._names)

    async def inspect(self, hello: Hello) -> tuple[Validity | None, PeerConnectionError | None]:
        """Return the validity of the certificate in use, and the error with which this peer itself rejects it."""
        # The sessions are created here, because an application on trio changes its contexts in this thread.
        loaded = None if self.files is None else self.files._loaded
        try:
            if loaded is None:
                dialing = self.dial(parse_address(hello.address).host)
            else:
                dialing = self._dial_self(loaded.dialing, loaded.verifying, hello)
            return await run_in_thread(complete_handshake, self.accept(), dialing, hello), None
        except ConfigurationError:
            return None, None  # we have no address, which the application's dialing context may insist on
        except PeerConnectionError as exc:
            return await run_in_thread(presented_validity, self.accept()), exc


def _load(files: TlsFiles, digests: list[bytes]) -> Loaded:
    protocols = ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_CLIENT
    accepting, dialing, verifying = contexts = [ssl.SSLContext(protocol) for protocol in protocols]
    for context in contexts:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        load_ca(context, files)
        load_certificate(context, files)
    accepting.num_tickets = 0  # a resumed session would skip the check of the certificate's expiry
    dialing.check_hostname, verifying.check_hostname = files._check_hostname, False
    return Loaded(digests, accepting, dialing, verifying)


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


def complete_handshake(accepting: TlsSession, dialing: TlsSession, hello: Hello | None = None) -> Validity | None:
    """Connect two of our own sessions in memory, and return the validity of the certificate that expires first.

    This is the only way to learn it, because an SSLContext does not expose its certificate. Raises PeerConnectionError,
    also for a certificate that does not identify the sender of ``hello``.
    """
    _exchange(accepting, dialing, until=(accepting, dialing))
    if hello is not None and isinstance(refusal := accepting.identify(hello), Refusal):
        raise CertificateError(refusal.text)
    validities = filter(None, (dialing.validity(), accepting.validity()))
    return min(validities, key=lambda validity: validity.end, default=None)


def verify_presented(accepting: TlsSession, verifying: ssl.SSLContext) -> Validity | None:
    """Return the validity of the certificate that a session presents. Raises PeerConnectionError if it is rejected.

    No client certificate is needed, since a TLS 1.3 client finishes its handshake before the server checks that.
    """
    dialing = TlsSession(verifying, ANY_HOST, names=False)
    _exchange(accepting, dialing, until=(dialing,))
    return dialing.validity()


def presented_validity(accepting: TlsSession) -> Validity | None:
    """Return the validity of the certificate that a session presents, whoever has signed it."""
    with contextlib.suppress(PeerConnectionError):
        return verify_presented(accepting, unverifying_context())
    return None


def unverifying_context() -> ssl.SSLContext:
    """Return a dialing context that accepts any certificate, for looking at our own."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def is_from_unknown_issuer(error: PeerConnectionError) -> bool:
    """Return whether we rejected a certificate because no trusted CA has signed it."""
    return isinstance(cause := error.__cause__, ssl.SSLCertVerificationError) and cause.verify_code in ISSUER_ERRORS


def describe_defect(error: PeerConnectionError) -> str:
    """Return what is wrong with a certificate that we rejected ourselves, to follow "the certificate"."""
    cause = error.__cause__
    if not isinstance(cause, ssl.SSLCertVerificationError):
        return f"is not accepted ({error})"
    if is_from_unknown_issuer(error):
        return f"is not signed by a trusted CA ({cause.verify_message})"
    return f"fails verification ({cause.verify_message})"


def _exchange(accepting: TlsSession, dialing: TlsSession, *, until: tuple[TlsSession, ...]) -> None:
    answered = b""
    for side in (dialing, accepting) * ROUNDS_MAX:
        if (error := side.do_handshake(answered)) is not None:
            raise error
        answered = side.outgoing()
        if all(session.established for session in until):
            return
    raise CertificateError("the TLS handshake did not finish")


class TlsSession:
    """The TLS session of one connection. Invalid input causes a PeerConnectionError, but encryption never raises."""

    failure_code: ClassVar = Refused.CERTIFICATE
    """The likely cause if the remote peer hangs up without a TLS alert."""

    def __init__(self, context: ssl.SSLContext, host: str | None, *, names: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        with FORK_GUARD.lock:
            self._object = context.wrap_bio(
                self._incoming, self._outgoing, server_side=host is None, server_hostname=host
            )
        self.names = names
        """Whether the remote peer's certificate must match its node id."""
        self.established = False

    def do_handshake(self, data: bytes) -> PeerConnectionError | None:
        """Process incoming handshake bytes. Return the error on failure, and set ``established`` on completion.

        Always send the :meth:`outgoing` bytes afterwards, even after an error.
        """
        self._incoming.write(data)
        try:
            with FORK_GUARD.lock:
                self._object.do_handshake()
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError as exc:
            error = self._error(exc)
            error.__cause__ = exc
            return error
        self.established = True
        return None

    def outgoing(self) -> bytes:
        """Return the outgoing bytes produced since the last call."""
        return self._outgoing.read()

    def encrypt(self, data: bytes) -> bytes | None:
        """Encrypt data for sending. Return None if the session is closed, in which case the next read reports why."""
        try:
            if len(data) <= WRITE_BYTES_MAX:
                return self._write(data)
            view = memoryview(data)
            return b"".join(
                [self._write(view[at : at + WRITE_BYTES_MAX]) for at in range(0, len(data), WRITE_BYTES_MAX)]
            )
        except ssl.SSLError:
            return None

    def _write(self, data: bytes | memoryview) -> bytes:
        self._object.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes | None:
        """Decrypt incoming bytes and return the plaintext of all complete records.

        Returns None if the remote peer has closed the TLS session. Raises PeerConnectionError.
        """
        if data:
            self._incoming.write(data)
        plain: list[bytes] = []
        try:
            while part := self._object.read(RECORD_BYTES_MAX):
                plain.append(part)
                if not self._incoming.pending:
                    break  # another read would release the GIL only to raise SSLWantReadError
        except ssl.SSLWantReadError:
            return b"".join(plain)
        except ssl.SSLError as exc:
            raise self._error(exc) from exc
        return b"".join(plain) or None

    def close_notify(self) -> bytes:
        """Return the close_notify alert, which tells the remote peer that the stream was not truncated."""
        with contextlib.suppress(ssl.SSLError):
            self._object.unwrap()
        return self._outgoing.read()

    def _error(self, exc: ssl.SSLError) -> PeerConnectionError:
        return _tls_error(exc)

    def binding(self) -> bytes:
        """Return a value that is the same on both sides and unique to this session: the dialer's Finished message."""
        binding = self._object.get_channel_binding("tls-unique")
        assert binding, "the handshake has finished"
        return binding

    def validity(self) -> Validity | None:
        """Return the validity period of the remote peer's certificate."""
        return Validity.of(self._object.getpeercert(binary_form=True) or b"")

    def identify(self, hello: Hello) -> Hello | Refusal:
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


def name_mismatch(node_id: str, names: str) -> Refusal:
    """Return the refusal for a peer whose certificate has only these names."""
    return Refusal(Refused.CERTIFICATE, f"{node_id!r} sent a certificate for {names}, not for {node_id!r}")


def _tls_error(exc: ssl.SSLError) -> UnauthenticatedError:
    reason = exc.reason or str(exc)
    if isinstance(exc, ssl.SSLCertVerificationError):
        error = RenewalNeededError if exc.verify_code in DATE_ERRORS else CertificateError
        return error(f"the remote peer's certificate was rejected: {exc.verify_message}")
    if reason.endswith("ALERT_CERTIFICATE_EXPIRED"):
        return RenewalNeededError(f"the remote peer rejected our certificate, which has expired: {reason}")
    if "ALERT" in reason:
        # A peer without TLS answers with this alert (``connection.py``).
        code = Refused.TLS_ON_ONE_SIDE if reason.endswith("ALERT_PROTOCOL_VERSION") else Refused.CERTIFICATE
        return UnauthenticatedError(
            f"the remote peer rejected our certificate or our TLS configuration: {reason}", code
        )
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return CertificateError("the remote peer sent no certificate")
    return CertificateError(f"the TLS handshake with the remote peer failed: {reason}")
