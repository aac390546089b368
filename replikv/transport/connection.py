"""A TCP connection between two peers, including TLS and the handshake, and a channel built on top of it."""

import errno
import math
import os
import socket as stdlib_socket
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import trio

from replikv.errors import InternalError
from replikv.process.forks import register_at_fork
from replikv.transport.authentication import Label
from replikv.transport.base import Channel, Hello
from replikv.transport.certificates import Validity
from replikv.transport.handshake import HANDSHAKE_BYTES_MAX, MAGIC, REFUSAL_WITHOUT_TLS, Handshake, Initiator
from replikv.transport.options import enable_keepalive, try_option
from replikv.transport.psk import PskSession
from replikv.transport.refusals import Refusal, Refused
from replikv.transport.sending import NoSigpipeStream
from replikv.transport.tls import TlsSession
from replikv.transport.version1.frame_macs import MacFrameDecoder, MacFrameEncoder, frame_keys
from replikv.transport.wire import (
    HEADER_BYTES,
    DeclinedError,
    FrameDecoder,
    PeerConnectionError,
    ProtocolError,
    RefusedError,
    UnauthenticatedError,
    encode_frames,
    frame_length,
)

__all__ = [
    "RECEIVE_BYTES_MAX",
    "Connection",
    "ConnectionLostError",
    "StreamChannel",
    "close_inherited",
    "set_tcp_options",
]

RECEIVE_BYTES_MAX: Final = 64 * 1024
"""The buffer size for one read, equal to trio's default. Python allocates the whole buffer before it knows how much
data will arrive. A buffer larger than glibc's mmap threshold (128 KiB) costs two system calls plus page faults, which
adds 30 microseconds even when reading a 60-byte acknowledgement."""

_READS_DESCRIPTORS: Final = os.name == "posix"
"""Whether ``os.read`` works on sockets."""

TLS_RECORDS: Final = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert record and of a TLS handshake record. They cannot be mistaken for the start of a
replikv frame, because as a length prefix they would far exceed the frame size limit."""

TLS_ALERT: Final = b"\x15\x03\x01\x00\x02\x02\x46"
"""The fatal protocol_version alert (RFC 8446, section 6) that a plaintext peer sends in response to a TLS peer."""


class ConnectionLostError(PeerConnectionError):
    """The connection was lost or could not be established."""


def close_inherited(socket: trio.socket.SocketType) -> None:
    """Close a forked child's copy of a socket."""
    if (descriptor := socket.detach()) >= 0:
        os.close(descriptor)


DEAD_AFTER_MAX_S: Final = 86_400.0
"""The upper bound for ``dead_after_s``. The TCP keepalive times are set to a third of ``dead_after_s``, and Linux
rejects keepalive times above 32,767 s."""


def set_tcp_options(stream: trio.SocketStream, dead_after_s: float) -> None:
    """Set TCP options so that the kernel drops the connection if the remote host is silent for ``dead_after_s``.

    Otherwise, a connection to a host that has vanished stays open, and its queue keeps using memory. Options that the
    system rejects are skipped. Trio has already set TCP_NODELAY.
    """
    dead_after_s = min(dead_after_s, DEAD_AFTER_MAX_S)
    probe_s = max(1, math.ceil(dead_after_s / 3))
    enable_keepalive(stream.socket, idle_s=probe_s, interval_s=probe_s, probes=2)
    try_option(stream.socket, stdlib_socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", max(1, math.ceil(dead_after_s * 1000)))


class Connection(trio.abc.AsyncResource):
    """A stream of frames to another peer. Every failure is raised as a PeerConnectionError.

    :meth:`encode` also encrypts, where enabled, so everything that is encoded must be sent, and in the same order.

    Invariant: after a version 2 handshake with a secret, frames travel only through TLS or a socket file. The
    connection adds TLS with a pre-shared key unless it already has one of the two, and fails if that does not succeed.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = NoSigpipeStream(stream)
        self._tls: TlsSession | None = None
        self._plain = b""
        """Decrypted bytes that ``receive`` has not returned yet."""
        self._is_local = stream.socket.family not in (stdlib_socket.AF_INET, stdlib_socket.AF_INET6)
        """Whether this is a connection through a socket file, which the data directory's permissions protect."""
        self._receive_key = b""
        self._encode: Callable[[Iterable[bytes]], bytes] = encode_frames
        register_at_fork(self)

    @property
    def is_open(self) -> bool:
        """Whether this side has not closed the connection yet."""
        return self._stream.socket.fileno() >= 0

    @property
    def is_private(self) -> bool:
        """Whether nobody else can read the frames."""
        return self._tls is not None or self._is_local

    @property
    def binding(self) -> bytes:
        """The channel binding for the handshake: what already makes the connection private, or else empty bytes."""
        if self._tls is not None:
            return b"tls " + self._tls.binding()
        return b"local" if self._is_local else b""

    def encode(self, frames: Iterable[bytes]) -> bytes:
        """Encode frames for sending. The results of successive calls must be sent in order."""
        data = self._encode(frames)
        return data if self._tls is None else self._encrypt(data)

    def decoder(self, limit: int) -> FrameDecoder:
        """Return a decoder for the frames after the handshake, which also verifies any MACs. Call this only once."""
        return MacFrameDecoder(limit, self._receive_key) if self._receive_key else FrameDecoder(limit)

    async def send(self, encoded: bytes) -> None:
        """Send all the bytes."""
        try:
            await self._stream.send_all(encoded)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            raise ConnectionLostError(_describe(exc)) from exc

    def send_nowait(self, encoded: bytes) -> int:
        """Write as many bytes as the kernel accepts without blocking, and return the number written.

        This must not be called while ``send`` is running. If the connection is broken, it returns 0, and the error is
        raised by ``receive``.
        """
        try:
            return self._stream.send_nowait(encoded)
        except OSError:
            return 0

    async def receive(self) -> bytes:
        """Return the next available bytes, or empty bytes at the end of the stream."""
        try:
            return await self._receive_some(RECEIVE_BYTES_MAX)
        except UnauthenticatedError as exc:  # the peer is already authenticated, so the data was altered in transit
            raise ConnectionLostError(str(exc)) from exc

    async def start_tls(self, session: TlsSession) -> None:
        """Perform the TLS handshake and enable encryption. Raises PeerConnectionError."""
        error = session.do_handshake(b"")
        while True:
            outgoing = session.outgoing()
            if outgoing:
                await self.send(outgoing)
            if error is not None:
                raise error
            if session.established:
                break
            data = await self._receive_raw(RECEIVE_BYTES_MAX)
            if not data:
                raise ConnectionLostError(
                    "the remote peer closed the connection during the TLS handshake", session.failure_code
                )
            if data.startswith(MAGIC, HEADER_BYTES) and not isinstance(session, PskSession):
                await self.send(REFUSAL_WITHOUT_TLS)
                raise UnauthenticatedError(
                    "this peer uses TLS, but the remote peer does not: configure both the same way",
                    Refused.TLS_ON_ONE_SIDE,
                )
            error = session.do_handshake(data)
        self._tls = session
        self._plain = session.decrypt(b"") or b""  # data that arrived with the last handshake message

    async def do_handshake(self, handshake: Handshake) -> Hello:
        """Perform the replikv handshake, protect the connection, and return the remote peer's hello.

        Any bytes that follow are left for the caller to read. Raises PeerConnectionError.
        """
        outgoing = handshake.start()
        while True:
            if outgoing:
                await self.send(outgoing if self._tls is None else self._encrypt(outgoing))
            if handshake.refusal is not None:
                raise self._refused(handshake, handshake.refusal)
            if handshake.established:
                assert handshake.theirs is not None
                if handshake.has_secret:
                    await self._protect(handshake)
                return handshake.theirs
            header = await self._receive_exactly(HEADER_BYTES)
            if header.startswith(TLS_RECORDS):
                if self._tls is None:
                    await self.send(TLS_ALERT)
                raise UnauthenticatedError(
                    "the remote peer uses TLS, but this peer does not: configure both the same way",
                    Refused.TLS_ON_ONE_SIDE,
                )
            outgoing = handshake.receive(await self._receive_exactly(frame_length(header, HANDSHAKE_BYTES_MAX)))

    async def _protect(self, handshake: Handshake) -> None:
        if handshake.version == 1:
            send_key, self._receive_key = frame_keys(handshake)
            self._encode = MacFrameEncoder(send_key).encode
        elif not self.is_private:
            key = handshake.derive_key(Label.PRE_SHARED_KEY)
            await self.start_tls(PskSession(key, is_dialer=isinstance(handshake, Initiator)))

    def identify(self, hello: Hello) -> Hello | Refusal:
        """Return the remote peer's hello for the receiver, or the reason why its certificate does not match."""
        return hello if self._tls is None else self._tls.identify(hello)

    def validity(self) -> Validity | None:
        """Return the validity period of the remote peer's certificate, or None without TLS."""
        return None if self._tls is None else self._tls.validity()

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copy of the socket, bypassing trio, whose epoll instance is shared with the parent."""
        close_inherited(self._stream.socket)

    def close(self) -> None:
        """Close the socket without waiting. Tasks that are using the connection raise ConnectionLostError."""
        self._stream.socket.close()

    async def aclose(self) -> None:
        """Close the connection immediately, even if the caller is cancelled."""
        if self._tls is not None:
            self.send_nowait(self._tls.close_notify())
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(self._stream)

    def _encrypt(self, data: bytes) -> bytes:
        assert self._tls is not None
        encrypted = self._tls.encrypt(data) if data else b""
        if encrypted is None:
            self.close()
            return b""
        return encrypted

    def _refused(self, handshake: Handshake, reason: str) -> PeerConnectionError:
        # Until the remote peer sends its hello, there is no node id to check its certificate against.
        nameless = self._tls is not None and self._tls.names and handshake.theirs is None
        if not (handshake.unauthenticated or nameless):
            return (DeclinedError if handshake.declined else RefusedError)(reason)
        refusal = Refusal.from_wire(reason)
        source = "" if handshake.declined else "the remote peer rejected us without authenticating itself: "
        return UnauthenticatedError(f"{source}{refusal}", refusal.code)

    async def _receive_some(self, bytes_max: int) -> bytes:
        if self._tls is None:
            return await self._receive_raw(bytes_max)
        while not self._plain:
            data = await self._receive_raw(RECEIVE_BYTES_MAX)
            plain = self._tls.decrypt(data)
            if plain is None:
                return b""
            if not data and not plain:
                raise ConnectionLostError(
                    "the connection was closed without a TLS close_notify alert", self._tls.failure_code
                )
            self._plain = plain
        taken, self._plain = self._plain[:bytes_max], self._plain[bytes_max:]
        return taken

    async def _receive_raw(self, bytes_max: int) -> bytes:
        try:
            if not _READS_DESCRIPTORS:
                return bytes(await self._stream.receive_some(bytes_max))
            # Trio's receive_some tries to read before waiting, which would almost always fail here.
            while True:
                descriptor = self._stream.socket.fileno()
                if descriptor < 0:
                    raise trio.ClosedResourceError
                await trio.lowlevel.wait_readable(descriptor)
                try:
                    return os.read(descriptor, bytes_max)
                except BlockingIOError:
                    continue
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            raise ConnectionLostError(_describe(exc)) from exc

    async def _receive_exactly(self, count: int) -> bytes:
        received = b""
        while len(received) < count:
            data = await self._receive_some(count - len(received))
            if not data:
                raise ConnectionLostError("the remote peer closed the connection during the handshake")
            received += data
        return received


def _describe(exc: Exception) -> str:
    cause = exc if isinstance(exc, OSError) else exc.__cause__
    if isinstance(cause, OSError) and cause.errno == errno.ETIMEDOUT:
        return "the remote peer stopped responding"
    return str(cause or exc) or "the connection broke"


class StreamChannel(Channel):
    """A channel on top of a connection that has completed its handshake."""

    def __init__(self, connection: Connection, frame_bytes_max: int) -> None:
        self._connection = connection
        self._frame_bytes_max = frame_bytes_max
        self._decoder = connection.decoder(frame_bytes_max)
        self._ready: deque[bytes] = deque()
        """Frames that were decoded from the last socket read but have not been returned yet. Their total size is at
        most the size of one read, plus any bytes of the first frame that arrived in earlier reads."""
        self._closed = False

    async def send(self, frame: bytes) -> None:
        """Send one frame, waiting if the remote peer is slow."""
        self._check_open()
        if len(frame) > self._frame_bytes_max:
            raise InternalError(f"a channel frame of {len(frame)} bytes exceeds the limit of {self._frame_bytes_max}")
        try:
            await self._connection.send(self._connection.encode([frame]))
        except PeerConnectionError as exc:
            raise self._failure(exc) from exc

    async def receive(self) -> bytes:
        """Return the next frame."""
        self._check_open()
        while not self._ready:
            try:
                data = await self._connection.receive()
                self._ready.extend(self._decoder.feed(data))
                if not data and not self._decoder.at_boundary:
                    raise ProtocolError("the channel was closed in the middle of a frame")
            except PeerConnectionError as exc:
                raise self._failure(exc) from exc
            if not data:
                raise trio.EndOfChannel
        return self._ready.popleft()

    async def aclose(self) -> None:
        """Close the channel. Subsequent local calls to ``send`` and ``receive`` raise trio.ClosedResourceError."""
        self._closed = True
        await self._connection.aclose()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this channel was closed locally")

    def _failure(self, error: PeerConnectionError) -> Exception:
        """Return ClosedResourceError if the channel was closed locally, and BrokenResourceError otherwise.

        A channel that was closed because ``Transport.run`` exited counts as broken.
        """
        if self._closed:
            return trio.ClosedResourceError("this channel was closed locally")
        return trio.BrokenResourceError(str(error))
