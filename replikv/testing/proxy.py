"""A TCP proxy with faults, to put between the peers of a deployment under test.

One :class:`TcpProxy` forwards connections to one target. Peers dial each other in both directions, so a cluster of
three needs six proxies. :class:`RoutedTransport` makes each peer dial the others through its own proxies::

    async with trio.open_nursery() as nursery:
        proxy = TcpProxy("127.0.0.1:7002")                     # where "b" listens
        await nursery.start(proxy.run)
        transport = RoutedTransport({"b:7002": proxy.address})  # for "a", which knows "b" by the address b:7002
        ...
        proxy.forward = Faults(drop=True)                      # no bytes from "a" arrive at "b" any more

A test can rely on this: faults apply at once, to open connections and to new ones; bytes arrive in order and once, or
their connection ends; and memory is bounded during every fault.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import errno
import math
import socket as stdlib_socket
import ssl
import struct
from collections.abc import Mapping, Sequence
from typing import Final, Literal, TypeAlias

import trio

from replikv.errors import ConfigurationError
from replikv.settings import Settings
from replikv.transport.addresses import Address, parse_address
from replikv.transport.base import Channel, Hello
from replikv.transport.sending import NoSigpipeStream
from replikv.transport.tcp import TcpTransport

__all__ = ["Faults", "RoutedTransport", "TcpProxy", "reserve_port"]

HOST: Final = "127.0.0.1"

CHUNK_BYTES: Final = 16 * 1024
"""Size of one read. It is small, so that a bandwidth of some kB/s passes as a steady stream."""

CHUNKS_MAX: Final = 256
"""Chunks in transit in one direction of one connection: 4 MiB. Above that the proxy stops reading, and the kernel
blocks the sender. Chunks are larger then, so that a long delay does not reduce the throughput of TCP."""

CONNECTIONS_MAX: Final = 256
"""Connections at once. Above that, the proxy resets the oldest one. Connections in a fault would add up otherwise,
because they do not learn that the other side has closed."""

Welcome: TypeAlias = Literal["serve", "hold", "refuse"]

_RESET: Final = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: close sends RST and discards unsent bytes."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The faults of one direction. The default is a good network."""

    delay_s: float = 0.0
    """Delay of each byte."""
    bytes_per_s: float = math.inf
    """Bandwidth of all connections together."""
    drop: bool = False
    """Bytes and ends of connections are lost, and no side gets an error. A TCP stream cannot continue after a gap, so a
    connection that has lost bytes is reset when this fault ends."""
    stall: bool = False
    """Nothing arrives during this fault, and everything after it. The sender blocks when the buffers are full."""

    def __post_init__(self) -> None:
        if not 0 <= self.delay_s < math.inf:
            raise ConfigurationError(f"delay_s must be a number of seconds from 0 on, not {self.delay_s!r}")
        if not self.bytes_per_s > 0:
            raise ConfigurationError(f"bytes_per_s must be more than 0, not {self.bytes_per_s!r}: drop, or stall")


def reserve_port(host: str = HOST) -> stdlib_socket.socket:
    """Return a socket that is bound to a free port and never listens. It reserves the port while it is open.

    A process that binds the port with SO_REUSEADDR, as trio does, can listen on it, end, and listen again. Meanwhile
    the system gives the port to no other process and to no outgoing connection. This holds on Linux; elsewhere that
    bind fails until this socket is closed.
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
    """Allow binding while connections of an earlier socket linger, as trio does for its listeners.

    Windows needs no option for that. There SO_REUSEADDR would let two processes listen on one port.
    """
    if not hasattr(stdlib_socket, "SO_EXCLUSIVEADDRUSE"):
        socket.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_REUSEADDR, 1)


class _Direction:
    """One direction: its faults, its byte counters, and the tasks that wait for a change of the faults."""

    def __init__(self) -> None:
        self.faults = Faults()
        self.passed_bytes = 0
        self.dropped_bytes = 0
        self._changed = trio.Event()
        self._free_at = -math.inf
        """When all bytes so far will have passed at the current bandwidth."""

    def set(self, faults: Faults) -> None:
        """Apply faults from now on, also to bytes in transit."""
        self.faults = faults
        self._free_at = -math.inf
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    async def wait_to_forward(self, count: int, read_at: float) -> bool:
        """Wait until ``count`` bytes that were read at ``read_at`` may pass. Return False if they are lost."""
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
            await self._changed.wait()


class _ConnectionPair:
    """A dialer's connection, and the proxy's connection to the target."""

    def __init__(self, dialer: trio.SocketStream) -> None:
        self.streams = [dialer]
        self.gap = False
        """Whether the proxy has dropped bytes of either side."""
        self.over = trio.CancelScope()

    def reset(self) -> None:
        """Send RST to both sides, and end the tasks."""
        for stream in self.streams:
            with contextlib.suppress(OSError):  # already reset or closed
                stream.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_LINGER, _RESET)
        self.close()

    def close(self) -> None:
        """Close both connections after the bytes in transit, and end the tasks."""
        for stream in self.streams:
            stream.socket.close()
        self.over.cancel()


class TcpProxy:
    """Forwards connections to one target. Set faults at any time, from the same thread.

    Args:
        target: ``host:port`` to dial for each new connection.
        listen: the address to bind, by default a free port of the loopback interface. The proxy keeps the port until
            ``run`` ends, also while it refuses connections.

    Raises ConfigurationError for an invalid address, OSError for one that cannot be bound.
    """

    def __init__(self, target: str, *, listen: str = f"{HOST}:0") -> None:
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
        self._welcome_changed = trio.Event()
        self._listener: trio.SocketListener | None = None
        self._pairs: collections.OrderedDict[_ConnectionPair, None] = collections.OrderedDict()
        self._counts: collections.Counter[str] = collections.Counter()

    @property
    def address(self) -> str:
        """The address that the proxy listens on."""
        return str(self._address)

    @property
    def target(self) -> str:
        """The address that the proxy dials. A new value applies to new connections."""
        return str(self._target)

    @target.setter
    def target(self, target: str) -> None:
        self._target = parse_address(target)

    # -- faults --------------------------------------------------------------------------------------------------------

    @property
    def forward(self) -> Faults:
        """The faults from the dialer to the target."""
        return self._directions[0].faults

    @forward.setter
    def forward(self, faults: Faults) -> None:
        self._set(self._directions[0], faults)

    @property
    def backward(self) -> Faults:
        """The faults from the target to the dialer."""
        return self._directions[1].faults

    @backward.setter
    def backward(self, faults: Faults) -> None:
        self._set(self._directions[1], faults)

    @property
    def welcome(self) -> Welcome:
        """What happens to new connections.

        ``"serve"``: the proxy connects them to the target. While either direction drops, it holds them instead, because
        the TCP handshake would lose a packet. ``"hold"``: the proxy accepts them and never answers (half-open).
        ``"refuse"``: the proxy does not listen. Open connections stay as they are. Held connections are reset when the
        proxy serves new ones again.

        Raises OSError if ``listen`` named a port and another process has bound it while connections were refused.
        """
        return self._welcome

    @welcome.setter
    def welcome(self, welcome: Welcome) -> None:
        if welcome not in ("serve", "hold", "refuse"):
            raise ConfigurationError(f"new connections are served, held or refused: welcome is not {welcome!r}")
        before, self._welcome = self._welcome, welcome
        if welcome == "refuse":
            if self._listener is not None:
                self._listener.socket.close()
        elif before == "refuse" and self._listener is not None:
            self._listener = self._listen()
        changed, self._welcome_changed = self._welcome_changed, trio.Event()
        changed.set()
        self._reset_gaps()

    def heal(self) -> None:
        """Remove all faults. Connections that have lost bytes are reset; the others continue."""
        self.forward = self.backward = Faults()
        self.welcome = "serve"

    def reset(self) -> int:
        """Reset all connections at both ends, and return their number. New ones are possible at once."""
        count = 0
        for pair in list(self._pairs):
            self._reset(pair)
            count += 1
        return count

    def statistics(self) -> Mapping[str, int]:
        """Return the counters.

        They are ``connections`` (now), ``accepted``, ``reset``, and ``forward_bytes``, ``backward_bytes``,
        ``dropped_bytes``.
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
        """Reset connections that have lost bytes, unless the fault continues."""
        if self._is_serving:
            for pair in [pair for pair in self._pairs if pair.gap]:
                self._reset(pair)

    def _reset(self, pair: _ConnectionPair) -> None:
        self._counts["reset"] += 1
        self._pairs.pop(pair, None)
        pair.reset()

    # -- life ----------------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and forward until cancelled. Reports the address as started once it listens. Call it once.

        When cancelled, it resets all connections and releases the address. Raises OSError when the address cannot be
        bound, or when file descriptors run out.
        """
        try:
            self._listener = self._listen()
            async with trio.open_nursery() as nursery:
                if self._welcome == "refuse":
                    self._listener.socket.close()
                task_status.started(self.address)
                while True:
                    changed = self._welcome_changed
                    try:
                        dialer = await self._listener.accept()
                    except trio.ClosedResourceError:  # refusing
                        if self._welcome == "refuse":
                            await changed.wait()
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
                # On other systems than Linux, a reserved port cannot be bound.
                self._reserved.close()
                self._reserved = None
                listening.bind(tuple(self._address))
            listening.listen()
            return trio.SocketListener(trio.socket.from_stdlib_socket(listening))
        except OSError as exc:
            listening.close()
            raise OSError(exc.errno, f"a proxy cannot listen on {self.address}: {exc.strerror or exc}") from exc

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
        except* (trio.BrokenResourceError, trio.ClosedResourceError):  # one side has ended: end the other one
            pass
        finally:
            self._pairs.pop(pair, None)
            pair.reset()

    async def _hold(self, pair: _ConnectionPair) -> None:
        """Discard what the dialer sends until it closes."""
        pair.gap = True
        while data := await pair.streams[0].receive_some(CHUNK_BYTES):
            self._directions[0].dropped_bytes += len(data)

    async def _connect(self, pair: _ConnectionPair) -> None:
        """Forward until both sides have ended."""
        dialer = pair.streams[0]
        try:
            target = await trio.open_tcp_stream(*self._target)
        except OSError:  # no listener: after accepting, a reset is the closest thing to a refusal
            pair.reset()
            return
        pair.streams.append(target)
        for stream in pair.streams:
            with contextlib.suppress(OSError):  # an ended connection raises when it is read
                stream.setsockopt(stdlib_socket.IPPROTO_TCP, stdlib_socket.TCP_NODELAY, 1)
        forward, backward = self._directions
        async with trio.open_nursery() as nursery:
            for direction, opposite, source, sink in (
                (forward, backward, dialer, target),
                (backward, forward, target, dialer),
            ):
                send, receive = trio.open_memory_channel[tuple[float, bytes | None]](CHUNKS_MAX)
                nursery.start_soon(self._read, source, send)
                nursery.start_soon(self._write, pair, direction, opposite, receive, sink)

    @staticmethod
    async def _read(source: trio.SocketStream, send: trio.MemorySendChannel[tuple[float, bytes | None]]) -> None:
        """Queue each chunk with its time of arrival: b"" for the end of the stream, None for a broken one."""
        data: bytes | None = None
        async with send:
            while data is None or data:
                try:
                    data = bytes(await source.receive_some(CHUNK_BYTES))
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    await send.send((trio.current_time(), None))
                    return
                await send.send((trio.current_time(), data))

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
                raise trio.BrokenResourceError("the other side has reset the connection")
            else:
                try:
                    await (NoSigpipeStream(sink).send_all(data) if data else sink.send_eof())
                except trio.BrokenResourceError:
                    if not opposite.faults.drop:
                        raise
                    pair.gap = True  # the opposite direction drops, so the reset of the sink is lost, too
                direction.passed_bytes += len(data)
        if pair.gap:  # the other side sees no change until the fault ends
            await trio.sleep_forever()


class RoutedTransport(TcpTransport):
    """A :class:`~replikv.TcpTransport` that dials other addresses than the members': those of proxies or a tunnel.

    Members keep their addresses. ``routes`` says where this peer dials each of them; it is read whenever this peer gets
    an address. So the two directions between two peers can have different proxies. An address that is not in ``routes``
    is never dialed, so that no connection passes around the proxies: a newcomer's call raises OSError, and a member
    stays unconnected.

    Args:
        routes: address -> where to dial it.
        secret: as for :class:`~replikv.TcpTransport`; so are ``tls`` and ``tls_names``.
    """

    def __init__(
        self,
        routes: Mapping[str, str],
        *,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        tls: ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext] | None = None,
        tls_names: bool = False,
    ) -> None:
        super().__init__(secret=secret, tls=tls, tls_names=tls_names)
        self._routes = routes

    def set_peer(self, node_id: str, address: str | None) -> None:
        """As :meth:`Transport.set_peer`."""
        super().set_peer(node_id, None if address is None else self._routes.get(address))

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """As :meth:`Transport.call`."""
        if address not in self._routes:
            raise OSError(errno.EHOSTUNREACH, f"no route to {address}: add one to routes=")
        return await super().call(self._routes[address], hello, settings)
