"""Socket options that determine whether peers can connect at all."""

import socket

import pytest
import trio

from replikv.transport.binding import dual_stack_socket
from replikv.transport.connection import set_tcp_options


async def test_the_dual_stack_socket_has_ipv6_only_turned_off() -> None:
    """The test does not bind the socket, because that would open a port to other hosts."""
    try:
        both = dual_stack_socket()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with both:
        assert 0 == both.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)


@pytest.mark.parametrize("timeout_s", [1e5, 1e7, 1e308])
async def test_tcp_options_can_be_set_with_a_huge_connect_timeout(timeout_s: float) -> None:
    """The kernel rejects out-of-range values, which must not make every connection fail."""
    async with trio.SocketStream(trio.socket.socket()) as stream:
        set_tcp_options(stream, timeout_s)
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
