"""``send_nowait`` writes to a trio socket's descriptor, which it does not own."""

import errno
import socket

import pytest
import trio

from replikv.transport.sending import NoSigpipeStream


async def test_a_closed_stream_does_not_write_to_a_reused_descriptor() -> None:
    ours, theirs = trio.socket.socketpair()
    with theirs:
        async with NoSigpipeStream(trio.SocketStream(ours)) as stream:
            assert 1 == stream.send_nowait(b"a")
        assert [b"a", b""] == [await theirs.recv(9), await theirs.recv(9)]
        one, other = socket.socketpair()
        with one, other, pytest.raises(OSError, match=str(errno.EBADF)):
            stream.send_nowait(b"b")


async def test_discarding_a_stream_leaves_its_socket_open() -> None:
    ours, theirs = trio.socket.socketpair()
    with ours, theirs:
        for data in (b"a", b"b"):
            NoSigpipeStream(trio.SocketStream(ours)).send_nowait(data)
            assert data == await theirs.recv(9)


async def test_a_full_socket_does_not_block_despite_a_default_timeout() -> None:
    ours, theirs = trio.socket.socketpair()
    stream, former = NoSigpipeStream(trio.SocketStream(ours)), socket.getdefaulttimeout()
    socket.setdefaulttimeout(5)
    try:
        with ours, theirs, pytest.raises(BlockingIOError):
            all(stream.send_nowait(bytes(2**20)) for _ in range(1000))
    finally:
        socket.setdefaulttimeout(former)
