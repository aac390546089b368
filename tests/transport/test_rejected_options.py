"""A socket option that the OS rejects affects neither the connection nor the other options."""

import socket

import pytest
import trio

from replikv.transport.connection import set_tcp_options
from replikv.transport.options import enable_keepalive

UNKNOWN_OPTION = 0x7FF0


@pytest.mark.parametrize("name", ["SO_KEEPALIVE", "TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPCNT", "TCP_USER_TIMEOUT"])
async def test_a_connection_survives_a_rejected_option(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, name, UNKNOWN_OPTION, raising=False)
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, await trio.open_tcp_stream(*listener.socket.getsockname()) as dialed:
        set_tcp_options(dialed, 5.0)
        await dialed.send_all(b"x")
        async with await listener.accept() as accepted:
            assert b"x" == await accepted.receive_some()


@pytest.mark.not_in_wine("Wine rejects TCP_KEEPCNT")
async def test_the_options_after_a_rejected_one_are_set() -> None:
    with trio.socket.socket() as unconnected:
        enable_keepalive(unconnected, idle_s=-1, interval_s=5, probes=4)
        assert 4 == unconnected.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT)
