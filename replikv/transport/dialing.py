"""Resolves host names and opens TCP connections."""

import socket
import weakref
from typing import Any, Final

import trio

from replikv.process.threads import try_in_thread
from replikv.transport.addresses import is_ip_address

__all__ = ["Dialer"]

HAPPY_EYEBALLS_DELAY_S: Final = 0.25
"""How long to wait for one of a host's addresses before also trying the next (RFC 8305, section 5)."""

type Resolved = tuple[Any, Any, int, str, Any]
"""A getaddrinfo result: family, type, protocol, canonical name and socket address."""


class Dialer:
    """Resolves host names and opens connections.

    If a name server does not respond, ``getaddrinfo`` blocks a thread for many seconds, even after cancellation. Each
    host name is therefore limited to one thread, which does not count against trio's thread limit for the application.
    An unresolvable name delays neither the application nor lookups of other names.
    """

    def __init__(self) -> None:
        # Maps each host name to a limiter that allows one thread. An entry disappears once no thread or task uses it.
        self._limiters: weakref.WeakValueDictionary[str, trio.CapacityLimiter] = weakref.WeakValueDictionary()

    async def look_up(self, host: str, port: int, flags: int = 0) -> list[Resolved]:
        """Resolve a host to its TCP addresses. Raises OSError."""
        # This is the only way to ask trio whether the application has installed a custom resolver.
        custom = trio.socket.set_custom_hostname_resolver(None)
        trio.socket.set_custom_hostname_resolver(custom)
        # Trio encodes non-ASCII host names better than the standard library does.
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
        """Connect to the first address that responds. Raises OSError, whose cause is a group of all the errors."""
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
            message = f"cannot connect to any address of {host} on port {port}"
            raise OSError(message) from ExceptionGroup(message, attempts.errors)
        return trio.SocketStream(attempts.connected)


class _Attempts:
    """The concurrent attempts to connect to each of a host's addresses."""

    def __init__(self) -> None:
        self.connected: trio.socket.SocketType | None = None
        self.errors: list[OSError] = []

    @trio.lowlevel.enable_ki_protection
    async def run(self, resolved: Resolved, failed: trio.Event, all_attempts: trio.CancelScope) -> None:
        """Try to connect to one address. The first attempt to succeed cancels the others."""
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
