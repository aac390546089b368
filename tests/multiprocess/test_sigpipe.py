"""replikv's socket writes never raise SIGPIPE, which would kill a program that has restored the signal's default
action.
"""

import asyncio
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from replikv import Cluster, aio, blocking
from replikv.control.client import ControlClient, NoPeerError
from replikv.control.server import ClientConnection
from replikv.etcd.http2 import PREFACE, Http2Server
from replikv.transport.connection import Connection, ConnectionLostError
from replikv.transport.sending import NoSigpipeStream

pytestmark = pytest.mark.linux("replikv discards SIGPIPE with sigtimedwait")


@pytest.fixture
def signals() -> Iterator[list[int]]:
    """Each SIGPIPE of this process. Its handler must stay."""
    received: list[int] = []

    def handler(number: int, _: object) -> None:
        received.append(number)

    former = signal.signal(signal.SIGPIPE, handler)
    yield received
    assert handler is signal.signal(signal.SIGPIPE, former)


def broken_stream(received: bytes = b"") -> trio.SocketStream:
    """A connection whose other side has sent these bytes, and has closed it."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(received)
    return trio.SocketStream(trio.socket.from_stdlib_socket(ours))


async def test_a_closed_peer_connection_raises_no_sigpipe(signals: list[int]) -> None:
    """These two calls write both frames and TLS records. Trio's own stream does raise the signal."""
    stream = broken_stream()
    async with Connection(stream) as connection:
        assert 0 == connection.send_nowait(b"frame")
        with pytest.raises(ConnectionLostError):
            await connection.send(b"frame")
        assert [] == signals
        with pytest.raises(trio.BrokenResourceError):
            await stream.send_all(b"frame")
    assert [signal.SIGPIPE] == signals


async def test_a_closed_control_client_raises_no_sigpipe(signals: list[int]) -> None:
    """The connection is already closed when the greeting is sent."""
    async with Cluster("a") as cluster:
        await ClientConnection(cluster, "a", broken_stream()).serve(refused=False)
    assert [] == signals


async def test_a_closed_gateway_client_raises_no_sigpipe(signals: list[int]) -> None:
    """The connection is already closed when the server sends its first frames."""

    async def handle(_: object) -> None:
        pytest.fail("there is no request")

    await Http2Server(handle)._accept(broken_stream(PREFACE))
    assert [] == signals


def test_a_client_of_a_closed_peer_gets_no_sigpipe(signals: list[int], tmp_path: Path) -> None:
    """The dashboard is such a client, and may run in the application's process."""
    with blocking.Cluster("a", data_dir=tmp_path):
        client = ControlClient(tmp_path / "control.sock")
    with client, pytest.raises(NoPeerError):
        client.call("status")
    assert [] == signals


def test_waking_a_closing_asyncio_loop_raises_no_sigpipe(signals: list[int]) -> None:
    """The reading end of the loop's wake-up socket is closed first."""

    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        async with aio.Cluster("a") as cluster:
            loop._ssock.shutdown(socket.SHUT_RD)  # it is always readable now, so the loop still finds its work
            assert 1 == await cluster.store.put("key", 1)
            assert [] == signals

    asyncio.run(main())


async def test_the_sigpipe_safe_stream_passes_trios_stream_checks() -> None:
    """They cover large writes, closed streams and cancellation."""

    async def pair() -> tuple[NoSigpipeStream, NoSigpipeStream]:
        one, other = trio.socket.socketpair()
        return NoSigpipeStream(trio.SocketStream(one)), NoSigpipeStream(trio.SocketStream(other))

    await trio.testing.check_two_way_stream(pair, None)
