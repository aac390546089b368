"""Optional socket options. A socket works without them, so an option that is missing or rejected is skipped."""

import contextlib
import socket

import trio

__all__ = ["enable_keepalive", "try_option"]


def try_option(target: trio.socket.SocketType, level: int, name: str, value: int | bytes) -> None:
    """Set the option that the ``socket`` module calls ``name``, if this system has it and accepts the value.

    Some systems also reject options once the connection has been reset. The next read or write reports that.
    """
    if hasattr(socket, name):
        with contextlib.suppress(OSError):
            target.setsockopt(level, getattr(socket, name), value)


def enable_keepalive(target: trio.socket.SocketType, *, idle_s: int, interval_s: int, probes: int) -> None:
    """Have the kernel probe a connection that is idle for ``idle_s``, and drop it if ``probes`` go unanswered."""
    try_option(target, socket.SOL_SOCKET, "SO_KEEPALIVE", 1)
    try_option(target, socket.IPPROTO_TCP, "TCP_KEEPIDLE", idle_s)
    try_option(target, socket.IPPROTO_TCP, "TCP_KEEPALIVE", idle_s)  # the macOS name for TCP_KEEPIDLE
    try_option(target, socket.IPPROTO_TCP, "TCP_KEEPINTVL", interval_s)
    try_option(target, socket.IPPROTO_TCP, "TCP_KEEPCNT", probes)
