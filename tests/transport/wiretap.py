"""Transports on loopback, and a proxy that records and alters the bytes between them."""

import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import trio

import replikv
from replikv.testing.proxy import TcpProxy
from replikv.testing.transport_suite.fixture import RecordingReceiver
from replikv.transport.addresses import parse_address
from replikv.transport.base import Channel

QUICK = {"reconnect_delay_s": 0.005, "reconnect_delay_max_s": 0.02, "connect_timeout_s": 30.0}
SETTINGS = replikv.Settings(**QUICK)
DEADLINE_S = 60.0

MARKER = b"a frame that nobody else may read"

FORWARD, BACKWARD = 0, 1
"""The directions from the dialer and from the responder."""

HANDSHAKE_FRAMES = (2, 3)
"""The number of frames in each direction of a handshake with a secret."""

type Edit = Callable[[int, int, bytes], bytes | None]
"""Takes a direction, the index of a message in that direction, and the message. Returns what a proxy filter does."""


class _Receiver(RecordingReceiver):
    def __init__(self, node_id: str, hello_class: Any, fields: dict[str, int]) -> None:
        super().__init__(node_id)
        self._hello = hello_class(cluster_id="c", node_id=node_id, incarnation=node_id, **fields)

    def hello(self) -> Any:
        return self._hello


@dataclasses.dataclass
class Peer:
    transport: replikv.TcpTransport
    receiver: RecordingReceiver
    address: str

    async def call(self, address: str) -> Channel:
        return await self.transport.call(address, self.receiver.hello(), SETTINGS)


@contextlib.asynccontextmanager
async def serving(
    node_id: str,
    *,
    package: Any = replikv,
    protocol_max: int = 0,
    deadline_s: float = DEADLINE_S,
    transport: Any = None,
    port: int = 0,
    **credentials: Any,
) -> AsyncIterator[Peer]:
    """Run a transport that echoes the frames of channels and calls."""
    transport = transport or package.TcpTransport(**credentials)
    receiver = _Receiver(node_id, package.transport.base.Hello, {"protocol_max": protocol_max} if protocol_max else {})
    run = functools.partial(transport.run, receiver, listen=f"127.0.0.1:{port}", settings=package.Settings(**QUICK))
    with trio.fail_after(deadline_s):
        async with trio.open_nursery() as nursery:
            yield Peer(transport, receiver, await nursery.start(run))
            nursery.cancel_scope.cancel()


async def use_every_purpose(dialer: Peer, responder: Peer, address: str) -> None:
    """Send MARKER over a link, a channel and a call. Only the link stays open."""
    dialer.transport.set_peer(node_id := responder.receiver.node_id, address)
    await dialer.receiver.wait_event("connected", node_id)
    assert dialer.transport.send(node_id, MARKER)
    await responder.receiver.wait_until(lambda: (dialer.receiver.node_id, MARKER) in responder.receiver.frames)
    for channel in (await dialer.transport.open_channel(node_id), await dialer.call(address)):
        await channel.send(MARKER)
        assert MARKER == await channel.receive()
        await channel.aclose()


def is_record(message: bytes) -> bool:
    """Return whether this is a TLS record. The frames in these tests are small, so they start with a zero byte."""
    return message[0] != 0


class Tap:
    """Splits the connections through a proxy into messages, which are plain frames or TLS records."""

    def __init__(self, proxy: TcpProxy) -> None:
        self.address = proxy.address
        self.connections: list[tuple[list[bytes], list[bytes]]] = []
        """The messages of each connection by direction, as they were sent."""
        self.edit: Edit = lambda _direction, _index, message: message
        self._changed = trio.lowlevel.ParkingLot()
        proxy.intercept = self._intercept

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true, rechecking it whenever bytes have arrived."""
        while not condition():
            await self._changed.park()

    def saw(self, text: bytes) -> bool:
        return any(text in b"".join(messages) for connection in self.connections for messages in connection)

    def _intercept(self) -> tuple[Any, ...]:
        self.connections.append(connection := ([], []))
        return tuple(functools.partial(self._filter, way, connection[way], bytearray()) for way in (FORWARD, BACKWARD))

    def _filter(self, direction: int, messages: list[bytes], buffer: bytearray, data: bytes) -> bytes | None:
        self._changed.unpark_all()
        buffer += data
        passed = b""
        while len(buffer) >= 5:
            size = 5 + int.from_bytes(buffer[3:5]) if is_record(buffer) else 4 + int.from_bytes(buffer[:4])
            if len(buffer) < size:
                break
            messages.append(bytes(buffer[:size]))
            del buffer[:size]
            if (edited := self.edit(direction, len(messages) - 1, messages[-1])) is None:
                return None
            passed += edited
        return passed


@contextlib.asynccontextmanager
async def tapped(target: str) -> AsyncIterator[Tap]:
    async with trio.open_nursery() as nursery:
        await nursery.start((proxy := TcpProxy(target)).run)
        yield Tap(proxy)
        nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def listening(serve: Callable[[trio.SocketStream], Awaitable[None]]) -> AsyncIterator[str]:
    """Serve connections on a loopback port, and yield its address."""
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, serve, [listener])
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


async def connect(address: str) -> trio.SocketStream:
    return await trio.open_tcp_stream(*parse_address(address))


async def read_frames(stream: trio.abc.ReceiveStream, count: int) -> list[bytes]:
    """Return the bodies of the next plain frames, without reading beyond them."""

    async def read(size: int) -> bytes:
        data = b""
        while len(data) < size:
            part = await stream.receive_some(size - len(data))
            assert part, "the connection was closed"
            data += part
        return data

    return [await read(int.from_bytes(await read(4))) for _ in range(count)]


async def read_all(stream: trio.abc.ReceiveStream) -> bytes:
    """Return what arrives until the connection is closed or breaks."""
    received = b""
    with contextlib.suppress(trio.BrokenResourceError):
        while data := await stream.receive_some():
            received += data
    return received
