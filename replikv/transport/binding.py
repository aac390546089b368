"""Binds a peer's listen address, explains bind errors, and checks whether other hosts can reach the address."""

import errno
import ipaddress
import socket
import sys
from collections.abc import Iterable

import trio

from replikv.errors import AddressError
from replikv.transport.addresses import Address, is_ip_address
from replikv.transport.options import try_option

__all__ = ["dual_stack_socket", "is_exposed", "listen_failure", "may_succeed_later", "open_listeners"]


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Listen on an IP address. Unlike with trio's listeners, ``::`` also accepts IPv4. Raises OSError."""
    if host != "::":
        return await trio.open_tcp_listeners(port, host=host)
    try:
        dual_stack = dual_stack_socket()
    except OSError as exc:
        if exc.errno != errno.EAFNOSUPPORT:
            raise
        return await trio.open_tcp_listeners(port, host="0.0.0.0")  # noqa: S104  # the caller asked for all interfaces
    try:
        await dual_stack.bind((host, port))
        dual_stack.listen(socket.SOMAXCONN)
        return [trio.SocketListener(dual_stack)]
    except BaseException:
        dual_stack.close()
        raise


def dual_stack_socket() -> trio.socket.SocketType:
    """Return an unbound socket that accepts both IPv6 and IPv4. Raises OSError."""
    dual_stack = trio.socket.socket(socket.AF_INET6, socket.SOCK_STREAM)
    if not hasattr(socket, "SO_EXCLUSIVEADDRUSE"):  # on Windows, SO_REUSEADDR lets others steal the port
        try_option(dual_stack, socket.SOL_SOCKET, "SO_REUSEADDR", 1)
    try_option(dual_stack, socket.IPPROTO_IPV6, "IPV6_V6ONLY", 0)  # some systems do not support dual-stack sockets
    return dual_stack


def listen_failure(address: Address, exc: OSError) -> str:
    """Return a message that explains why the bind failed and what to do."""
    if isinstance(exc, socket.gaierror):
        return f"the name {address.host} cannot be resolved ({exc.strerror}); check its spelling"
    if exc.errno == errno.EADDRINUSE:
        command = {"darwin": "lsof -nP -iTCP -sTCP:LISTEN", "win32": "netstat -ano"}.get(sys.platform, "ss -ltnp")
        return (
            "the port is taken by another process, or by another peer in this process; stop it (find it with"
            f" '{command}'), or give this peer a different port; if this program runs in multiple server workers or"
            " under a reloader, pass workers=True to Cluster"
        )
    if exc.errno == errno.EADDRNOTAVAIL:
        return (
            "this host does not have that address; set listen= to one of this host's addresses, and address= to the"
            " address that other peers dial; containers that share a data directory and an address must also share a"
            " network"
        )
    if sys.platform == "win32" and exc.errno == errno.EACCES and address.port >= 1024:
        return f"port {address.port} is reserved by Windows or by another program; choose a different port"
    if exc.errno == errno.EACCES:
        return f"this process has no permission to bind port {address.port}; choose a port from 1024 up"
    return exc.strerror or str(exc)


def may_succeed_later(address: Address, error: AddressError) -> bool:
    """Return whether binding might succeed on a retry.

    This is the case if the host name is not in DNS yet, or still points to another host.
    """
    unknown = isinstance(error.__cause__, socket.gaierror)
    return (unknown or error.errno == errno.EADDRNOTAVAIL) and not is_ip_address(address.host)


def is_exposed(hosts: Iterable[str]) -> bool:
    """Return whether any of these IP addresses is reachable from other hosts."""
    return not all(_is_loopback(host) for host in hosts)


def _is_loopback(host: str) -> bool:
    address = ipaddress.ip_address(host)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback
