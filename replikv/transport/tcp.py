"""The TCP transport. Each peer dials the others to send frames, and opens a separate connection for each channel."""

import contextlib
import errno
import functools
import random
import ssl
import types
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Self

import trio

from replikv.errors import AddressError, AuthenticationError, ConfigurationError
from replikv.process.forks import register_at_fork
from replikv.process.logs import get_logger
from replikv.settings import Settings
from replikv.transport.addresses import Address, is_ip_address, parse_address
from replikv.transport.authentication import SharedSecret
from replikv.transport.base import ORIGIN, Channel, Hello, Receiver
from replikv.transport.binding import listen_failure, may_succeed_later, open_listeners
from replikv.transport.connection import (
    Connection,
    ConnectionLostError,
    StreamChannel,
    close_inherited,
    set_tcp_options,
)
from replikv.transport.dialing import Dialer
from replikv.transport.handshake import CALL, CHANNEL, FRAMES, Initiator, Responder
from replikv.transport.links import Backoff, Link, LinkedTransport, admit_expected, admit_non_member
from replikv.transport.outbox import Outbox
from replikv.transport.protection import (
    OPTIONAL_SECRET,
    UnprotectedError,
    check_hostname_variable,
    refuse_if_exposed,
    resolve_no_auth,
    variable_requires_names,
)
from replikv.transport.psk import require_psk_support
from replikv.transport.refusals import Refusal, Refused
from replikv.transport.renewal import OwnCertificate, RenewalWatch
from replikv.transport.tls import TlsContexts
from replikv.transport.tls_files import TlsFiles, TlsVariables
from replikv.transport.wire import PeerConnectionError, RefusedError, RenewalNeededError, UnauthenticatedError

__all__ = [
    "TcpTransport",
    "adapt_to_single_host",
    "needs_loopback",
    "own_certificate",
    "secret_of",
    "unencrypted_notices",
]

HANDSHAKES_MAX: Final = 64
"""The maximum number of inbound handshakes in progress. At this limit, a new connection evicts the oldest handshake.
A handshake normally takes only milliseconds, so the oldest is the least likely to succeed. OpenSSH's equivalent limit,
MaxStartups, is 100. Each handshake uses about 4 KiB of memory, or 100 KiB once it uses TLS."""

CONNECTIONS_MAX: Final = 1024
"""The maximum number of open connections from members. A voter in a 50-process cluster has about 100."""

CHANNELS_PER_PEER_MAX: Final = 8
"""The maximum number of inbound channels per peer. A snapshot transfer uses one channel."""

BIND_RETRY_S: Final = 3.0
"""How long to retry binding a port that is in use, since this peer's previous process may still be shutting down."""

ACCEPT_RETRY_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
"""The transient ``accept`` errors, which mean that the process or host is out of descriptors or memory."""

ACCEPT_RETRY_S: Final = 0.1
"""The delay before retrying ``accept`` after a transient error."""

PORT_ATTEMPTS_MAX: Final = 8
"""How many random ports to try when looking for one that is free on all of a host name's addresses."""


class TcpTransport(LinkedTransport):
    """A transport that connects peers over TCP. Addresses are ``host:port``, and host names are resolved on every dial.

    The transport listens on every address that the ``listen`` host resolves to. Port 0 selects a port that is free on
    all of them.

    All peers in a cluster need the same ``secret`` and equivalent ``tls`` arguments. With neither, the transport
    refuses to listen anywhere but on loopback, unless ``no_auth`` is true.

    Args:
        secret: a shared secret of at least 16 bytes. Both sides of a connection prove that they know it, and encrypt
            their traffic with TLS 1.3, using a key that is derived from it. To rotate the secret, pass a list. Any two
            peers must have at least one secret in common. A trailing newline is ignored.
        tls: certificates, which authenticate and encrypt all connections. Each side needs one from a CA that the other
            side trusts. Pass :class:`TlsFiles`, or two SSL contexts, one for accepting and one for dialing, or a single
            ``ssl.PROTOCOL_TLS`` context for both. The contexts must require certificates.
        tls_names: whether a peer's certificate must list its node id, or for a worker or a command, that of its host,
            as a DNS name. If false, any trusted certificate is accepted for any member. ``REPLIKV_TLS_NAMES=true``
            also turns this on.
        no_auth: whether to admit peers that have no secret, as when a service mesh authenticates them. Defaults to
            ``REPLIKV_NO_AUTH``, unless you pass ``secret``. Together with a secret, it lets a running cluster get one
            in rolling restarts: the peer uses the secret with peers that have one, and still admits the others. It
            never turns off TLS.

    If ``secret`` is not given, the ``REPLIKV_SECRET`` environment variable is used if it is set. It may contain several
    secrets, one per line. Likewise, ``tls`` defaults to the files in ``REPLIKV_TLS_CERT``, ``REPLIKV_TLS_KEY`` and
    ``REPLIKV_TLS_CA``, together with ``REPLIKV_TLS_CHECK_HOSTNAME``.

    Each peer runs a shallow copy of the transport, so all copies share the attributes that a subclass adds. Override
    ``__copy__`` if they must not. A copy ignores any method that you replace on the instance, so override it in a
    subclass instead.

    Raises:
        ConfigurationError: a secret is too short, a context does not require certificates, or
            ``REPLIKV_TLS_CHECK_HOSTNAME`` asks for a check that ``tls`` skips.
    """

    def __init__(
        self,
        *,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        tls: TlsFiles | ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext] | None = None,
        tls_names: bool = False,
        no_auth: bool | None = None,
    ) -> None:
        # The variable may be meant for another of the host's clusters, so it never opens one with a secret of its own.
        self._no_auth = resolve_no_auth(False if no_auth is None and secret is not None else no_auth)
        self._secret = SharedSecret.from_environment() if secret is None else SharedSecret(secret)
        tls = TlsVariables.read() if tls is None else tls
        if tls_names and tls is None:
            raise ConfigurationError(
                "tls_names=True checks the names in certificates, so it needs tls= or the REPLIKV_TLS_* variables"
            )
        names = tls_names or variable_requires_names(tls)
        self._tls = None if tls is None else TlsContexts(tls, names=names)
        if tls is not None:
            check_hostname_variable(tls)
        elif self._secret is not None:
            require_psk_support()
        self.__reset()

    def _share_credentials(self, other: TcpTransport) -> None:
        """For subclasses: use another transport's secret and TLS contexts."""
        self._secret, self._tls, self._no_auth = other._secret, other._tls, other._no_auth

    def __reset(self) -> None:
        """Create the state that belongs to a single peer."""
        super().__init__()
        self._listeners: list[trio.SocketListener] = []
        self._random = random.Random()  # noqa: S311 - for jitter, not for secrets
        register_at_fork(self)  # another thread may fork at any point after this
        self._dialer = Dialer()
        self._names: dict[str, str] = {}
        """Maps each resolved numeric address back to its host name, for certificate verification."""
        self._log = get_logger("transport")
        self._receiver: Receiver | None = None
        self._node_id = ""
        self._settings = Settings()
        self._handshakes: dict[trio.CancelScope, None] = {}
        """The inbound handshakes in progress, oldest first."""
        self._accepted: dict[Connection, _Inbound] = {}
        """The inbound connections. Each is added as soon as it is admitted, so that connection limits are enforced
        exactly and removing a peer closes all of its connections."""
        self._renewal = RenewalWatch()
        self._listen_problems: list[str] = []
        """The problems with the listen address that :meth:`doctor` reports."""
        self._unencrypted: weakref.WeakKeyDictionary[Connection, str] = weakref.WeakKeyDictionary()
        """The established connections that others can read, with the remote peer's node id. Some may be closed."""
        self._channels_out: weakref.WeakSet[Connection] = weakref.WeakSet()
        """The connections that carry outbound channels. Each belongs to the caller that opened it, but is also closed
        when ``run`` exits."""

    def __copy__(self) -> Self:
        """Return a new transport with the same class and arguments."""
        twin = object.__new__(type(self))
        state = object.__getstate__(self)
        slots = state[1] if isinstance(state, tuple) else {}  # a subclass may have __slots__
        for name, value in (vars(self) | slots).items():
            if isinstance(getattr(type(self), name, None), types.FunctionType):
                continue  # a wrapper of that method would call the original transport, which does not run
            is_bound = isinstance(value, types.MethodType) and value.__self__ is self
            setattr(twin, name, types.MethodType(value.__func__, twin) if is_bound else value)
        twin.__reset()
        return twin

    def _adapt_to_single_host(self) -> None:
        self._no_auth = False  # the generated secret keeps out the host's other users
        if self._tls is not None and isinstance(self._tls.files, TlsVariables):
            self._tls = None  # the certificate is for the host's real address

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Implement :meth:`Transport.run`. All sockets are closed when it exits.

        If the ``listen`` host name does not resolve, or resolves to another host, binding is retried until it succeeds,
        because a container's name appears in DNS a few seconds after its processes start. Until then, the problem is
        logged and reported by :meth:`doctor`.

        Raises ConfigurationError if the TLS files cannot be loaded, or if other hosts could reach the address although
        there is no secret, TLS or ``no_auth``.

        An exception raised by the receiver stops the transport and propagates in an exception group. Connection errors
        never stop it.
        """
        address = parse_address(listen, listening=True)
        self._receiver, self._settings = receiver, settings
        self._node_id = receiver.hello().node_id
        self._log = self._log.bind(node=self._node_id)
        if self._tls is not None:
            # Only a peer that has been a member before can be starting in the middle of a renewal.
            hello = receiver.hello()
            await self._renewal.reload(
                self._tls, hello, may_wait=bool(hello.bound_index or hello.attributes.get(ORIGIN))
            )
        listeners = self._listeners = await self._listen(address)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._start_links()
                if self._tls is not None:
                    nursery.start_soon(self._renewal.watch_own, self._tls, receiver.hello)
                    nursery.start_soon(self._renewal.watch_others, self._probe_certificate)
                bound = Address(address.host, listeners[0].socket.getsockname()[1])
                task_status.started(str(bound))
                self._start_accepting(nursery)
        finally:
            self._nursery = None
            with trio.CancelScope(shield=True):
                for listener in self._listeners:
                    await trio.aclose_forcefully(listener)
                for connection in list(self._channels_out):
                    await connection.aclose()

    async def _listen(self, address: Address) -> list[trio.SocketListener]:
        """Bind the address, retrying while the failure may be temporary. Raises AddressError."""
        backoff = Backoff(self._settings, self._random)
        taken_until = trio.current_time() + BIND_RETRY_S
        while True:
            try:
                listeners = await _listen(self._dialer, address, loopback_only=needs_loopback(self))
                break
            except AddressError as exc:
                stopping = exc.errno == errno.EADDRINUSE and trio.current_time() < taken_until
                if not (stopping or may_succeed_later(address, exc)):
                    raise
                self._listen_problems = [f"{self._node_id} {exc.strerror}; this peer will keep retrying"]
                self._log.warning("waiting for the own address", reason=exc.strerror)
            await trio.sleep(backoff.next_delay_s())
        if self._listen_problems:
            self._log.warning("the own address can be bound", address=str(address))
        self._listen_problems = []
        if self._no_auth and self._secret is not None:
            self._listen_problems = [reason := f"{self._node_id} {OPTIONAL_SECRET}"]
            self._log.warning("secret is not required yet", reason=reason)
        return listeners

    def doctor(self) -> list[str]:
        """Implement :meth:`Transport.doctor`. Reports problems with the listen address and with certificates."""
        return [*self._listen_problems, *self._renewal.findings()]

    def _record_privacy(self, connection: Connection, theirs: Hello) -> None:
        if self._secret is not None and not connection.is_private:
            self._unencrypted[connection] = theirs.node_id

    @trio.lowlevel.enable_ki_protection
    async def _probe_certificate(self, node_id: str) -> None:
        """Look at a member's current certificate. This works even if the member rejects ours."""
        assert self._receiver is not None
        if (address := self._addresses.get(node_id)) is None:
            self._renewal.forget(node_id)  # it is reported by the voters, which dial every member
            return
        record = functools.partial(self._renewal.record, node_id)
        with contextlib.suppress(PeerConnectionError):
            timeout_s = self._settings.connect_timeout_s
            await (await self._dial(address, self._receiver.hello, CALL, lambda _: None, timeout_s, record)).aclose()

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copies of the listening sockets. The parent keeps listening."""
        for listener in self._listeners:
            close_inherited(listener.socket)
        self._random.seed()  # otherwise, all forked children would use the same backoff delays

    async def open_channel(self, node_id: str) -> Channel:
        """Implement :meth:`Transport.open_channel`. Each channel has its own connection and handshake."""
        address = self._addresses.get(node_id)
        if self._nursery is None or address is None:
            raise OSError(
                errno.EHOSTUNREACH,
                f"cannot open a channel to {node_id}: its address is unknown, or this transport is not running",
            )
        try:
            connection = await self._dial_peer(node_id, address, CHANNEL)
        except UnauthenticatedError as exc:
            raise AuthenticationError(f"cannot open a channel to {node_id}: {exc}") from exc
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"cannot open a channel to {node_id}: {exc}") from exc
        if self._nursery is None:
            await connection.aclose()
            raise OSError(errno.EHOSTUNREACH, f"cannot open a channel to {node_id}: the transport has stopped")
        self._channels_out.add(connection)
        return StreamChannel(connection, self._settings.frame_bytes_max)

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """Implement :meth:`Transport.call`.

        ``settings.connect_timeout_s`` limits the time to dial and complete the handshake, and
        ``settings.frame_bytes_max`` limits the frame size.
        """
        if self._tls is not None and self._nursery is None:  # otherwise, run() keeps the files up to date
            await self._renewal.reload(self._tls, hello)
        theirs: list[Hello] = []
        try:
            connection = await self._dial(address, lambda: hello, CALL, theirs.append, settings.connect_timeout_s)
        except UnauthenticatedError as exc:
            raise AuthenticationError(f"cannot connect to {address}: {exc}") from exc
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"cannot connect to {address}: {exc}") from exc
        channel = StreamChannel(connection, settings.frame_bytes_max)
        channel.hello = theirs[0]
        return channel

    async def resolve(self, address: str) -> Sequence[str]:
        """Implement :meth:`Transport.resolve`. TLS still verifies certificates against the host name, not the IP."""
        host, port = parse_address(address)
        if is_ip_address(host):
            return [address]
        try:
            found = await self._dialer.look_up(host, port)
        except OSError:
            return []
        addresses = list(dict.fromkeys(str(Address(*resolved[4][:2])) for resolved in found))
        if len(addresses) == 1:
            return [address]
        self._names.update(dict.fromkeys(addresses, host))
        return addresses

    # -- dialing -------------------------------------------------------------------------------------------------------

    def check_address(self, address: str) -> None:
        """Implement :meth:`Transport.check_address`."""
        parse_address(address)

    def _make_link(self, node_id: str) -> Link:
        assert self._receiver is not None
        return _TcpLink(self._dial_peer, node_id, self._receiver, self._settings, self._random)

    async def _dial_peer(self, node_id: str, address: str, purpose: str) -> Connection:
        """Open a connection to a member. Both sides must admit each other. Raises PeerConnectionError."""
        receiver = self._receiver
        assert receiver is not None
        admit = functools.partial(admit_expected, receiver, node_id, address)
        connection = await self._dial(address, receiver.hello, purpose, admit, self._settings.connect_timeout_s)
        self._renewal.record(node_id, connection)
        return connection

    async def _dial(
        self,
        address: str,
        hello: Callable[[], Hello],
        purpose: str,
        admit: Callable[[Hello], str | None],
        timeout_s: float,
        on_tls: Callable[[Connection], None] = lambda _: None,
    ) -> Connection:
        """Open a connection and complete its handshake within ``timeout_s``. Raises PeerConnectionError.

        ``hello`` is called only once the connection is open, so that its result is up to date. ``on_tls`` is called
        once the remote peer's certificate has been verified.
        """

        async def connect(secret: SharedSecret | None) -> Connection:
            host, port = parse_address(address)
            session = None if self._tls is None else self._tls.dial(self._names.get(address, host))
            try:
                stream = await self._dialer.connect(host, port)
            except OSError as exc:
                raise ConnectionLostError(f"{address} cannot be reached: {_dial_failure(exc)}") from exc
            connection, handshake = Connection(stream), None
            try:
                set_tcp_options(stream, timeout_s)
                if session is not None:
                    await connection.start_tls(session)
                    on_tls(connection)
                admit_identified = functools.partial(_admit_identified, connection, admit)
                handshake = Initiator(hello(), purpose, admit_identified, secret, binding=connection.binding)
                self._record_privacy(connection, await connection.do_handshake(handshake))
            except BaseException as exc:
                await connection.aclose()
                may_retry = self._no_auth and secret is not None and isinstance(exc, UnauthenticatedError)
                if may_retry and handshake is not None and handshake.remote_has_no_secret:
                    return await connect(None)
                if self._renewal.own.explains(exc) and purpose == CALL:
                    raise RenewalNeededError(str(exc)) from exc  # a new worker then waits for better files
                raise
            return connection

        with trio.move_on_after(timeout_s):
            return await connect(self._secret)
        raise ConnectionLostError(f"{address} did not answer within {timeout_s} s")

    # -- accepting -----------------------------------------------------------------------------------------------------

    def _start_accepting(self, nursery: trio.Nursery) -> None:
        for listener in self._listeners:
            nursery.start_soon(self._accept_from, listener)

    @trio.lowlevel.enable_ki_protection
    async def _accept_from(self, listener: trio.SocketListener) -> None:
        """Accept connections forever. Unlike ``trio.serve_listeners``, this is protected from Ctrl-C."""
        assert self._nursery is not None
        while True:
            try:
                stream = await listener.accept()
            except OSError as exc:
                if exc.errno not in ACCEPT_RETRY_ERRNOS:
                    raise
                self._log.warning("no connection can be accepted", reason=str(exc))
                await trio.sleep(ACCEPT_RETRY_S)
            else:
                self._nursery.start_soon(self._accept, stream)

    @trio.lowlevel.enable_ki_protection
    async def _accept(self, stream: trio.SocketStream) -> None:
        async with Connection(stream) as connection:
            try:
                set_tcp_options(stream, self._settings.connect_timeout_s)
                hello, purpose = await self._do_handshake(connection)
            except PeerConnectionError as error:
                self._log.info("connection not admitted", reason=str(error))
                self._renewal.own.note_inbound_failure(error)
            else:
                if purpose != CALL:
                    self._renewal.record(hello.node_id, connection)
                self._record_privacy(connection, hello)
                await self._serve(connection, hello, purpose)
            finally:
                self._accepted.pop(connection, None)

    async def _do_handshake(self, connection: Connection) -> tuple[Hello, str]:
        """Perform the responder's handshake, and return the dialer's hello and purpose. Raises PeerConnectionError."""
        assert self._receiver is not None
        if len(self._handshakes) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshakes))
            del self._handshakes[oldest]
            oldest.cancel()
        with trio.move_on_after(self._settings.connect_timeout_s) as scope:
            self._handshakes[scope] = None
            try:
                if self._tls is not None:
                    await connection.start_tls(self._tls.accept())
                admit = functools.partial(self._admit, connection)
                handshake = Responder(
                    self._receiver.hello(), admit, self._secret, no_auth=self._no_auth, binding=connection.binding
                )
                try:
                    hello = connection.identify(await connection.do_handshake(handshake))
                except RefusedError as refusal:
                    if handshake.theirs and isinstance(theirs := connection.identify(handshake.theirs), Hello):
                        self._receiver.turned_away(theirs, refusal.reason)
                    raise
                assert isinstance(hello, Hello), "the peer was admitted"
                return hello, handshake.purpose
            finally:
                self._handshakes.pop(scope, None)
        raise ConnectionLostError("the handshake timed out")

    def _admit(self, connection: Connection, hello: Hello, purpose: str) -> str | None:
        reason = _admit_identified(connection, lambda theirs: self._decide(theirs, purpose), hello)
        if reason is None:
            inbound = _Inbound(hello.node_id, purpose)
            if purpose == FRAMES:  # replace the previous connection, which could stay half-open forever
                self._close(inbound)
            self._accepted[connection] = inbound
        return reason

    def _decide(self, hello: Hello, purpose: str) -> str | None:
        assert self._receiver is not None
        inbound = list(self._accepted.values())
        non_members = sum(one.purpose == CALL for one in inbound)
        if purpose == CALL:
            return admit_non_member(non_members)
        if len(inbound) - non_members >= CONNECTIONS_MAX:
            return Refusal(Refused.OTHER, f"{CONNECTIONS_MAX} connections are already open").to_wire()
        if purpose == CHANNEL and inbound.count(_Inbound(hello.node_id, CHANNEL)) >= CHANNELS_PER_PEER_MAX:
            text = f"{hello.node_id} already has {CHANNELS_PER_PEER_MAX} channels open"
            return Refusal(Refused.OTHER, text).to_wire()
        reason = self._receiver.admit(hello)
        if reason is None:
            self._admitted(hello.node_id)
        return reason

    def _hang_up(self, node_id: str) -> None:
        self._renewal.forget(node_id)
        self._close(_Inbound(node_id, FRAMES), _Inbound(node_id, CHANNEL))

    def _close(self, *unwanted: _Inbound) -> None:
        """Close the inbound connections that match any of the given (node id, purpose) pairs.

        The tasks that serve those connections raise ConnectionLostError.
        """
        for connection in [connection for connection, inbound in self._accepted.items() if inbound in unwanted]:
            connection.close()

    async def _serve(self, connection: Connection, hello: Hello, purpose: str) -> None:
        assert self._receiver is not None
        if purpose == FRAMES:
            await self._receive_frames(connection, hello.node_id)
            return
        channel = StreamChannel(connection, self._settings.frame_bytes_max)
        try:
            if purpose == CALL:
                await self._receiver.serve_stranger(hello, channel)
            else:
                await self._receiver.serve_channel(hello.node_id, channel)
        except trio.EndOfChannel:
            pass
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            self._log.info("channel lost", peer=hello.node_id, purpose=purpose, reason=str(exc))

    async def _receive_frames(self, connection: Connection, node_id: str) -> None:
        """Pass frames to the receiver until the connection closes."""
        assert self._receiver is not None
        receive, decoder = self._receiver.receive, connection.decoder(self._settings.frame_bytes_max)
        while True:
            try:
                data = await connection.receive()
                frames = decoder.feed(data)
            except PeerConnectionError as error:
                self._log.info("connection of peer lost", peer=node_id, reason=str(error))
                return
            if not data:
                return
            self._count_received(node_id, len(frames))
            for frame in frames:
                receive(node_id, frame)


def adapt_to_single_host(transport: TcpTransport) -> None:
    """Prepare a transport that has not started for a cluster whose loopback addresses replikv has chosen."""
    transport._adapt_to_single_host()


def needs_loopback(transport: TcpTransport) -> bool:
    """Return whether a transport may listen only on loopback, because it has neither credentials nor ``no_auth``."""
    return transport._secret is None and transport._tls is None and not transport._no_auth


def secret_of(transport: object) -> tuple[SharedSecret | None, bool]:
    """Return a transport's secret, if it has one, and whether it also admits peers without a secret."""
    return (transport._secret, transport._no_auth) if isinstance(transport, TcpTransport) else (None, False)


def unencrypted_notices(transport: object) -> list[str]:
    """Return the notice about open connections that are not encrypted although the transport has a secret, if any."""
    known = transport._unencrypted.copy() if isinstance(transport, TcpTransport) else {}
    if not (node_ids := sorted({node_id for connection, node_id in known.items() if connection.is_open})):
        return []
    names = ", ".join(node_ids)
    return [f"traffic with {names} is not encrypted: both sides need the secret, and replikv 0.8 or later"]


def own_certificate(transport: object) -> OwnCertificate | None:
    """Return the state of a transport's certificate, or None if it does not use TLS."""
    return transport._renewal.own if isinstance(transport, TcpTransport) and transport._tls is not None else None


def _admit_identified(connection: Connection, admit: Callable[[Hello], str | None], hello: Hello) -> str | None:
    """Return the reason to refuse a peer, if any. ``admit`` is asked only if the certificate matches the hello."""
    identified = connection.identify(hello)
    return identified.to_wire() if isinstance(identified, Refusal) else admit(identified)


class _Inbound(NamedTuple):
    """The dialer's node id and the purpose of an inbound connection."""

    node_id: str
    purpose: str


type Dial = Callable[[str, str, str], Awaitable[Connection]]


class _TcpLink(Link):
    """A link that sends frames over an outbound TCP connection. The remote peer never sends data on it."""

    def __init__(self, dial: Dial, node_id: str, receiver: Receiver, settings: Settings, rng: random.Random) -> None:
        super().__init__(node_id, receiver, settings, rng)
        self._dial = dial
        self._outbox = Outbox(settings.outbox_bytes_max)
        self._connection: Connection | None = None
        """The current connection, if any."""

    @property
    def queued_bytes(self) -> int:
        return self._outbox.queued_bytes

    def _enqueue(self, frame: bytes) -> bool:
        # If the outbox is empty, write the frame directly to the socket. Going through the _write task would cost an
        # extra event loop iteration per message, and a commit takes four sequential messages.
        if not self._outbox.empty or self._connection is None:
            return self._outbox.put(frame)
        data = self._connection.encode([frame])
        sent = self._connection.send_nowait(data)
        if sent < len(data):
            self._outbox.put_remainder(data[sent:])
        return True

    def _discard(self) -> int:
        return self._outbox.clear()

    async def _connect_and_hold(self, address: str) -> None:
        async with await self._dial(self.node_id, address, FRAMES) as connection:
            self._connection = connection
            try:
                self._up()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, connection)
                    if await connection.receive():
                        raise ConnectionLostError("the remote peer sent data on a send-only connection")
                    raise ConnectionLostError("the remote peer closed the connection")
            except* PeerConnectionError as group:
                error = group.exceptions[0]
            finally:
                self._connection = None
            raise error

    @trio.lowlevel.enable_ki_protection
    async def _write(self, connection: Connection) -> None:
        while True:
            await connection.send(await self._outbox.take(connection.encode))


# -- sockets -----------------------------------------------------------------------------------------------------------


def _dial_failure(exc: OSError) -> str:
    """Describe why connecting to each resolved address failed, since the exception's own message omits this."""
    attempts = exc.__cause__
    if isinstance(attempts, BaseExceptionGroup):
        return ", ".join(dict.fromkeys(map(_attempt_failure, attempts.exceptions)))
    return str(attempts or exc)


def _attempt_failure(exc: BaseException) -> str:
    """Add the name of a Winsock error, which trio describes only as "Unknown error"."""
    name = errno.errorcode.get(getattr(exc, "errno", 0), "")
    return f"{exc} ({name})" if name.startswith("WSA") else str(exc)


async def _listen(dialer: Dialer, address: Address, *, loopback_only: bool) -> list[trio.SocketListener]:
    """Listen on all addresses that the host resolves to. Raises AddressError or UnprotectedError."""
    try:
        resolved = await dialer.look_up(address.host, address.port, trio.socket.AI_PASSIVE)
        hosts = list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in resolved))
        if loopback_only:
            refuse_if_exposed(address, hosts)
        for _ in range(PORT_ATTEMPTS_MAX - 1):
            try:
                return await _listen_on_each(hosts, address.port)
            except OSError as exc:
                if address.port or exc.errno != errno.EADDRINUSE:
                    raise
        return await _listen_on_each(hosts, address.port)
    except UnprotectedError:
        raise
    except OSError as exc:
        raise AddressError(exc.errno, f"cannot listen on {address}: {listen_failure(address, exc)}") from exc


async def _listen_on_each(hosts: list[str], port: int) -> list[trio.SocketListener]:
    listeners: list[trio.SocketListener] = []
    absent: list[OSError] = []
    try:
        for host in hosts:
            try:
                listeners += await open_listeners(host, port)
            except OSError as exc:
                if exc.errno not in {errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL}:
                    raise
                absent.append(exc)  # "localhost" resolves to ::1 even if IPv6 is disabled
            else:
                port = listeners[0].socket.getsockname()[1]
        if not listeners:
            raise absent[0]
    except BaseException:
        for listener in listeners:
            listener.socket.close()
        raise
    return listeners
