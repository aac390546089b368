"""Resolves host names and opens TCP connections."""

from __future__ import annotations

import socket
import weakref
from typing import Any, Final, TypeAlias

import trio

from replikv.process.threads import try_in_thread
from replikv.transport.addresses import is_ip_address

__all__ = ["Dialer"]

HAPPY_EYEBALLS_DELAY_S: Final = 0.25
"""How long to wait for an address of a host before the next one is tried, too (RFC 8305, section 5)."""

Resolved: TypeAlias = tuple[Any, Any, int, str, Any]
"""A result of getaddrinfo: family, type, protocol, canonical name, socket address."""


class Dialer:
    """Resolves host names and connects.

    If a name server does not answer, ``getaddrinfo`` blocks a thread for many seconds, even after a cancellation. So
    each name has its own limit of one thread, apart from the threads that trio gives to the application. A name that
    cannot be resolved delays neither the application nor other names.
    """

    def __init__(self) -> None:
        # Host name -> its limit of one thread. An item disappears when neither a thread nor a task uses it.
        self._limiters: weakref.WeakValueDictionary[str, trio.CapacityLimiter] = weakref.WeakValueDictionary()

    async def look_up(self, host: str, port: int, flags: int = 0) -> list[Resolved]:
        """The addresses of a host, for TCP. Raises OSError."""
        # Trio has no other way to find out whether the application has installed its own resolver.
        custom = trio.socket.set_custom_hostname_resolver(None)
        trio.socket.set_custom_hostname_resolver(custom)
        # For names with characters beyond ASCII, trio's encoding is better than that of the standard library.
        if custom is not None or is_ip_address(host) or not host.isascii():
            return list(await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags))
        limiter = self._limiters.get(host)
        if limiter is None:
            limiter = self._limiters[host] = trio.CapacityLimiter(1)
        return list(
            await try_in_thread(
                socket.getaddrinfo, host, port, 0, socket.SOCK_STREAM, 0, flags, abandon_on_cancel=True, limiter=limiter
            )
        )

    async def connect(self, host: str, port: int) -> trio.SocketStream:
        """A connection to the first address that answers. Raises OSError, with a group of all errors as its cause."""
        addresses = await self.look_up(host, port)
        attempts = _Attempts()
        try:
            async with trio.open_nursery() as nursery:
                for resolved in addresses:
                    failed = trio.Event()
                    nursery.start_soon(attempts.run, resolved, failed, nursery.cancel_scope)
                    with trio.move_on_after(HAPPY_EYEBALLS_DELAY_S):
                        await failed.wait()
        except BaseException:
            if attempts.connected is not None:
                attempts.connected.close()
            raise
        if attempts.connected is None:
            message = f"no address of {host} answers on port {port}"
            raise OSError(message) from ExceptionGroup(message, attempts.errors)
        return trio.SocketStream(attempts.connected)


class _Attempts:
    """The attempts to reach one host, at each of its addresses."""

    def __init__(self) -> None:
        self.connected: trio.socket.SocketType | None = None
        self.errors: list[OSError] = []

    @trio.lowlevel.enable_ki_protection
    async def run(self, resolved: Resolved, failed: trio.Event, all_attempts: trio.CancelScope) -> None:
        """Try one address. The first that answers cancels the other attempts."""
        family, kind, protocol, _, address = resolved
        try:
            attempt = trio.socket.socket(family, kind, protocol)
            try:
                await attempt.connect(address)
                if self.connected is None:
                    self.connected = attempt
                    all_attempts.cancel()
            finally:
                if self.connected is not attempt:
                    attempt.close()
        except OSError as exc:
            self.errors.append(exc)
            failed.set()
