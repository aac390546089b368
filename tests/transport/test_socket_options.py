"""Options of sockets that decide whether peers can connect at all."""

from __future__ import annotations

import socket

import pytest
import trio

from replikv.transport.binding import dual_stack_socket
from replikv.transport.connection import set_tcp_options


async def test_the_socket_for_all_addresses_takes_ipv4() -> None:
    """It is not bound here, which would open a port to other machines."""
    try:
        both = dual_stack_socket()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with both:
        assert 0 == both.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)


@pytest.mark.parametrize("timeout_s", [1e5, 1e7, 1e308])
async def test_a_huge_connect_timeout_fits_the_options(timeout_s: float) -> None:
    """The kernel would reject it, and with it every connection."""
    async with trio.SocketStream(trio.socket.socket()) as stream:
        set_tcp_options(stream, timeout_s)
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
