"""A fault-injecting TCP proxy to place between the peers of a deployment under test.

Each :class:`TcpProxy` forwards connections to one target. Peers dial each other in both directions, so a three-peer
cluster needs six proxies. :class:`RoutedTransport` makes each peer dial the others through its own proxies::

    async with trio.open_nursery() as nursery:
        proxy = TcpProxy("127.0.0.1:7002")                     # where "b" listens
        await nursery.start(proxy.run)
        transport = RoutedTransport({"b:7002": proxy.address})  # for "a", which knows "b" by the address b:7002
        ...
        proxy.forward = Faults(drop=True)                      # bytes from "a" no longer reach "b"

The proxy guarantees three things. Faults apply immediately, to both open and new connections. Bytes arrive in order and
exactly once, or else the connection is closed, unless you change them with :attr:`TcpProxy.intercept`. Memory use stays
bounded under every fault.

A peer's own frames travel ``forward`` through its proxies, while responses and any snapshots that the peer requested
travel ``backward``. To cut one direction between two peers completely, drop ``forward`` in the sender's proxy and
``backward`` in the receiver's.
"""

import collections
import contextlib
import dataclasses
import errno
import math
import socket as stdlib_socket
import ssl
import struct
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal

import trio

from replikv.errors import ConfigurationError
from replikv.settings import Settings
from replikv.transport.addresses import Address, parse_address
from replikv.transport.base import Channel, Hello
from replikv.transport.sending import NoSigpipeStream
from replikv.transport.tcp import TcpTransport
from replikv.transport.tls_files import TlsFiles

__all__ = ["Faults", "RoutedTransport", "TcpProxy", "reserve_port"]

HOST: Final = "127.0.0.1"

CHUNK_BYTES: Final = 16 * 1024
"""The size of each read. It is small so that traffic throttled to a few kB/s still flows steadily."""

CHUNKS_MAX: Final = 256
"""The maximum number of chunks in transit per connection and direction (4 MiB). Beyond that, the proxy stops reading
and the kernel blocks the sender. Reads then return larger chunks, so a long delay does not reduce TCP throughput."""

CONNECTIONS_MAX: Final = 256
"""The maximum number of concurrent connections. Beyond that, the proxy resets the oldest one. Without a limit,
connections would pile up during a fault, because the fault prevents the proxy from noticing that they were closed."""

type Welcome = Literal["serve", "hold", "refuse"]

type Filter = Callable[[bytes], bytes | None]
type Intercept = Callable[[], tuple[Filter, Filter]]

_RESET: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
"""SO_LINGER with a zero timeout, which makes close() send RST and discard unsent data."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The faults applied to one direction of traffic. The defaults describe a healthy network."""

    delay_s: float = 0.0
    """The latency added to every byte."""
    bytes_per_s: float = math.inf
    """The bandwidth limit, shared by all connections."""
    drop: bool = False
    """Silently discard data and connection closes, without an error on either end. A TCP stream cannot continue after a
    gap, so a connection that lost data is reset when this fault is cleared."""
    stall: bool = False
    """Hold back all data, and deliver it once this fault is cleared. The sender blocks when the buffers are full."""

    def __post_init__(self) -> None:
        if not 0 <= self.delay_s < math.inf:
            raise ConfigurationError(f"delay_s must be a finite, non-negative number of seconds, not {self.delay_s!r}")
        if not self.bytes_per_s > 0:
            raise ConfigurationError(
                f"bytes_per_s must be more than 0, not {self.bytes_per_s!r}; use drop or stall to block traffic"
            )


def reserve_port(host: str = HOST) -> stdlib_socket.socket:
    """Reserve a free port by returning a bound socket that never listens. Closing the socket releases the port.

    A process that binds the port with SO_REUSEADDR, as trio does, can listen on it, exit, and listen again after a
    restart. In between, the OS does not assign the port to another process or to an outgoing connection. This works
    only on Linux; on other systems, binding the port fails until this socket is closed.
    """
    reserved = stdlib_socket.socket()
    try:
        _reuse_address(reserved)
        reserved.bind((host, 0))
    except BaseException:
        reserved.close()
        raise
    return reserved


def _reuse_address(socket: stdlib_socket.socket) -> None:
    """Allow binding while an earlier socket's connections still linger, as trio does for its listeners.

    Windows allows this by default, and setting SO_REUSEADDR there would let two processes listen on the same port.
    """
    if not hasattr(stdlib_socket, "SO_EXCLUSIVEADDRUSE"):
        socket.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_REUSEADDR, 1)


class _Direction:
    """One direction of traffic: its faults, its byte counters, and the tasks waiting for the faults to change."""

    def __init__(self) -> None:
        self.faults = Faults()
        self.passed_bytes = 0
        self.dropped_bytes = 0
        self._changed = trio.lowlevel.ParkingLot()
        self._free_at = -math.inf
        """The time by which all bytes received so far will have been forwarded at the current bandwidth limit."""

    def set(self, faults: Faults) -> None:
        """Apply these faults from now on, including to bytes that are already in transit."""
        self.faults = faults
        self._free_at = -math.inf
        self._changed.unpark_all()

    async def wait_to_forward(self, count: int, read_at: float) -> bool:
        """Wait until ``count`` bytes read at ``read_at`` may be forwarded. Return False if they are to be dropped."""
        while not self.faults.drop:
            due = math.inf if self.faults.stall else read_at + self.faults.delay_s
            if due <= trio.current_time():
                break
            await self._wait_changed(due)
        if not self.faults.drop and self.faults.bytes_per_s < math.inf:
            self._free_at = max(self._free_at, trio.current_time()) + count / self.faults.bytes_per_s
            await self._wait_changed(self._free_at)
        return not self.faults.drop

    async def _wait_changed(self, until: float) -> None:
        with trio.move_on_at(until):
            await self._changed.park()


class _ConnectionPair:
    """An incoming connection and the proxy's corresponding connection to the target."""

    def __init__(self, dialer: trio.SocketStream) -> None:
        self.streams = [dialer]
        self.gap = False
        """Whether the proxy has dropped bytes in either direction."""
        self.over = trio.CancelScope()

    def reset(self) -> None:
        """Send RST to both ends and cancel the forwarding tasks."""
        for stream in self.streams:
            with contextlib.suppress(OSError):  # already reset or closed
                stream.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_LINGER, _RESET)
        self.close()

    def close(self) -> None:
        """Close both connections, letting data that was already sent drain, and cancel the forwarding tasks."""
        for stream in self.streams:
            stream.socket.close()
        self.over.cancel()


class TcpProxy:
    """Forwards connections to one target. Faults can be changed at any time from the proxy's thread.

    Args:
        target: the ``host:port`` to dial for each new connection.
        listen: the address to bind. Defaults to a free port on the loopback interface. The proxy holds the port until
            ``run`` returns, even while it is refusing connections.

    Raises ConfigurationError if an address is invalid, and OSError if it cannot be bound.
    """

    def __init__(self, target: str, *, listen: str = "127.0.0.1:0") -> None:
        self._target = parse_address(target)
        host, port = parse_address(listen, listening=True)
        if port:
            self._reserved = None
        else:
            self._reserved = reserve_port(host)
            port = self._reserved.getsockname()[1]
        self._address = Address(host, port)
        self._directions = (_Direction(), _Direction())
        self._welcome: Welcome = "serve"
        self._welcome_changed = trio.lowlevel.ParkingLot()
        self._listener: trio.SocketListener | None = None
        self._pairs: collections.OrderedDict[_ConnectionPair, None] = collections.OrderedDict()
        self._counts: collections.Counter[str] = collections.Counter()
        self._intercept: Intercept | None = None

    @property
    def address(self) -> str:
        """The address that the proxy listens on."""
        return str(self._address)

    @property
    def target(self) -> str:
        """The address that the proxy dials. Changing it affects only new connections."""
        return str(self._target)

    @target.setter
    def target(self, target: str) -> None:
        self._target = parse_address(target)

    # -- faults --------------------------------------------------------------------------------------------------------

    @property
    def forward(self) -> Faults:
        """The faults applied to traffic from the dialer to the target."""
        return self._directions[0].faults

    @forward.setter
    def forward(self, faults: Faults) -> None:
        self._set(self._directions[0], faults)

    @property
    def backward(self) -> Faults:
        """The faults applied to traffic from the target to the dialer."""
        return self._directions[1].faults

    @backward.setter
    def backward(self, faults: Faults) -> None:
        self._set(self._directions[1], faults)

    @property
    def welcome(self) -> Welcome:
        """How the proxy handles new connections.

        With ``"serve"``, it connects them to the target. If either direction is dropping traffic, it holds them
        instead, because the TCP handshake would lose a packet. With ``"hold"``, it accepts them but never responds,
        like a half-open connection. With ``"refuse"``, it stops listening. Existing connections are not affected. Held
        connections are reset when the proxy resumes serving.

        Setting this raises OSError if ``listen`` specified a port and another process bound that port while the proxy
        was refusing connections.
        """
        return self._welcome

    @welcome.setter
    def welcome(self, welcome: Welcome) -> None:
        if welcome not in ("serve", "hold", "refuse"):
            raise ConfigurationError(f"welcome must be 'serve', 'hold' or 'refuse', not {welcome!r}")
        before, self._welcome = self._welcome, welcome
        if welcome == "refuse":
            if self._listener is not None:
                self._listener.socket.close()
        elif before == "refuse" and self._listener is not None:
            self._listener = self._listen()
        self._welcome_changed.unpark_all()
        self._reset_gaps()

    @property
    def intercept(self) -> Intercept | None:
        """A function that lets you record or alter traffic, or None. Changing it affects only new connections.

        It is called for each connection, and returns two filters, for the forward and the backward direction. A filter
        is called with each chunk that the proxy reads, before any faults apply. It returns the bytes to forward, which
        may be empty, or None to end the stream as if the sender had closed it. Chunk boundaries are arbitrary. An
        exception in any of these functions propagates from :meth:`run`.
        """
        return self._intercept

    @intercept.setter
    def intercept(self, intercept: Intercept | None) -> None:
        self._intercept = intercept

    def heal(self) -> None:
        """Clear all faults. Connections that lost data are reset, and the others continue."""
        self.forward = self.backward = Faults()
        self.welcome = "serve"

    def reset(self) -> int:
        """Reset all connections at both ends and return how many there were. Clients can reconnect immediately."""
        count = 0
        for pair in list(self._pairs):
            self._reset(pair)
            count += 1
        return count

    def statistics(self) -> Mapping[str, int]:
        """Return the proxy's counters.

        The keys are ``connections`` (currently open), ``accepted``, ``reset``, ``forward_bytes``, ``backward_bytes``
        and ``dropped_bytes``.
        """
        forward, backward = self._directions
        return {
            "connections": len(self._pairs),
            "accepted": self._counts["accepted"],
            "reset": self._counts["reset"],
            "forward_bytes": forward.passed_bytes,
            "backward_bytes": backward.passed_bytes,
            "dropped_bytes": forward.dropped_bytes + backward.dropped_bytes,
        }

    def _set(self, direction: _Direction, faults: Faults) -> None:
        direction.set(faults)
        self._reset_gaps()

    @property
    def _is_serving(self) -> bool:
        return self._welcome == "serve" and not any(direction.faults.drop for direction in self._directions)

    def _reset_gaps(self) -> None:
        """Reset the connections that lost data, unless the fault is still active."""
        if self._is_serving:
            for pair in [pair for pair in self._pairs if pair.gap]:
                self._reset(pair)

    def _reset(self, pair: _ConnectionPair) -> None:
        self._counts["reset"] += 1
        self._pairs.pop(pair, None)
        pair.reset()

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept and forward connections until cancelled. Call this only once.

        Once the proxy is listening, its address is passed to ``task_status.started``.

        On cancellation, the proxy resets all connections and releases the address. Raises OSError if the address cannot
        be bound or the process runs out of file descriptors.
        """
        try:
            self._listener = self._listen()
            async with trio.open_nursery() as nursery:
                if self._welcome == "refuse":
                    self._listener.socket.close()
                task_status.started(self.address)
                while True:
                    try:
                        dialer = await self._listener.accept()
                    except trio.ClosedResourceError:  # the listener was closed to refuse connections
                        if self._welcome == "refuse":
                            await self._welcome_changed.park()
                        continue
                    self._accept(dialer, nursery)
        finally:
            self.reset()
            if self._listener is not None:
                self._listener.socket.close()
            if self._reserved is not None:
                self._reserved.close()

    def _listen(self) -> trio.SocketListener:
        family = stdlib_socket.AF_INET6 if ":" in self._address.host else stdlib_socket.AF_INET
        listening = stdlib_socket.socket(family)
        try:
            _reuse_address(listening)
            try:
                listening.bind(tuple(self._address))
            except OSError:
                if self._reserved is None:
                    raise
                # Except on Linux, the socket that reserves the port must be closed before the port can be bound.
                self._reserved.close()
                self._reserved = None
                listening.bind(tuple(self._address))
            listening.listen()
            return trio.SocketListener(trio.socket.from_stdlib_socket(listening))
        except OSError as exc:
            listening.close()
            raise OSError(exc.errno, f"the proxy cannot listen on {self.address}: {exc.strerror or exc}") from exc

    def _accept(self, dialer: trio.SocketStream, nursery: trio.Nursery) -> None:
        self._counts["accepted"] += 1
        while len(self._pairs) >= CONNECTIONS_MAX:
            self._reset(next(iter(self._pairs)))
        pair = _ConnectionPair(dialer)
        self._pairs[pair] = None
        nursery.start_soon(self._serve, pair)

    async def _serve(self, pair: _ConnectionPair) -> None:
        try:
            with pair.over:
                await (self._connect(pair) if self._is_serving else self._hold(pair))
                pair.close()
        except* trio.BrokenResourceError, trio.ClosedResourceError:  # one end closed, so close the other
            pass
        finally:
            self._pairs.pop(pair, None)
            pair.reset()

    async def _hold(self, pair: _ConnectionPair) -> None:
        """Discard everything that the dialer sends until it closes the connection."""
        pair.gap = True
        while data := await pair.streams[0].receive_some(CHUNK_BYTES):
            self._directions[0].dropped_bytes += len(data)

    async def _connect(self, pair: _ConnectionPair) -> None:
        """Connect to the target and forward data until both ends have closed."""
        dialer = pair.streams[0]
        try:
            target = await trio.open_tcp_stream(*self._target)
        except OSError:  # the target is not listening; it is too late to refuse the dialer, so reset its connection
            pair.reset()
            return
        pair.streams.append(target)
        forward, backward = self._directions
        filters = (bytes, bytes) if self._intercept is None else self._intercept()
        async with trio.open_nursery() as nursery:
            for direction, opposite, source, sink, edit in (
                (forward, backward, dialer, target, filters[0]),
                (backward, forward, target, dialer, filters[1]),
            ):
                send, receive = trio.open_memory_channel[tuple[float, bytes | None]](CHUNKS_MAX)
                nursery.start_soon(self._read, source, edit, send)
                nursery.start_soon(self._write, pair, direction, opposite, receive, sink)

    @staticmethod
    async def _read(
        source: trio.SocketStream, edit: Filter, send: trio.MemorySendChannel[tuple[float, bytes | None]]
    ) -> None:
        """Queue each chunk with its arrival time. b"" marks the end of the stream, and None a broken connection."""
        async with send:
            while True:
                try:
                    data = bytes(await source.receive_some(CHUNK_BYTES))
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    await send.send((trio.current_time(), None))
                    return
                if not data or (edited := edit(data)) is None:
                    await send.send((trio.current_time(), b""))
                    return
                if edited:
                    await send.send((trio.current_time(), edited))

    @staticmethod
    async def _write(
        pair: _ConnectionPair,
        direction: _Direction,
        opposite: _Direction,
        receive: trio.MemoryReceiveChannel[tuple[float, bytes | None]],
        sink: trio.SocketStream,
    ) -> None:
        async for read_at, data in receive:
            if not await direction.wait_to_forward(len(data or b""), read_at) or pair.gap:
                pair.gap = True
                direction.dropped_bytes += len(data or b"")
            elif data is None:
                raise trio.BrokenResourceError("the remote end reset the connection")
            else:
                try:
                    await (NoSigpipeStream(sink).send_all(data) if data else sink.send_eof())
                except trio.BrokenResourceError:
                    if not opposite.faults.drop:
                        raise
                    # The receiver's RST cannot reach the sender, because traffic in that direction is being dropped.
                    pair.gap = True
                direction.passed_bytes += len(data)
        if pair.gap:  # the receiver must not notice anything until the fault is cleared
            await trio.sleep_forever()


class RoutedTransport(TcpTransport):
    """A :class:`~replikv.TcpTransport` that dials members through proxies or a tunnel instead of directly.

    Members keep their advertised addresses, and ``routes`` specifies where this peer actually dials each of them. The
    mapping is consulted whenever this peer is given an address. Because each peer has its own routes, the two
    directions between a pair of peers can use different proxies. An address that is missing from ``routes`` is never
    dialed, so no connection can bypass the proxies: a joining peer's call raises OSError, and a member stays
    disconnected. With workers, their addresses and that of this host's own peer therefore need routes too. To dial an
    address directly, map it to itself. A single-host cluster chooses its own addresses, so it needs no routes.

    Args:
        routes: maps each advertised address to the address to dial instead.
        secret: see :class:`~replikv.TcpTransport`, which also describes ``tls``, ``tls_names`` and ``no_auth``.
    """

    def __init__(
        self,
        routes: Mapping[str, str],
        *,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        tls: TlsFiles | ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext] | None = None,
        tls_names: bool = False,
        no_auth: bool | None = None,
    ) -> None:
        super().__init__(secret=secret, tls=tls, tls_names=tls_names, no_auth=no_auth)
        self._routes = routes
        self._dials_unrouted = False

    def _adapt_to_single_host(self) -> None:
        super()._adapt_to_single_host()
        self._dials_unrouted = True

    def _route(self, address: str) -> str | None:
        return self._routes.get(address, address if self._dials_unrouted else None)

    def set_peer(self, node_id: str, address: str | None) -> None:
        """Implement :meth:`Transport.set_peer`."""
        super().set_peer(node_id, None if address is None else self._route(address))

    async def resolve(self, address: str) -> Sequence[str]:
        """Implement :meth:`Transport.resolve`. Addresses are looked up in ``routes`` instead of DNS."""
        return [address]

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """Implement :meth:`Transport.call`."""
        if (route := self._route(address)) is None:
            raise OSError(errno.EHOSTUNREACH, f"no route to {address}; add one to routes=")
        return await super().call(route, hello, settings)
