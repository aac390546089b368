"""An HTTP/1.1 server on trio streams. h11 implements the protocol, and this module adds the tasks and limits.

Requests have the same interface as HTTP/2 requests, so one handler serves both. The handler is cancelled when the
client closes the connection, which stops any watch or pending lock acquisition.
"""

from __future__ import annotations

import contextlib
import http
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

import trio

from replikv.etcd.time_slices import TimeSlice

try:
    import h11
except ImportError as exc:
    raise ImportError("replikv.etcd needs the package h11: pip install h11") from exc

__all__ = ["Exchange", "Limits", "serve_http1"]

HEADERS_BYTES_MAX: Final = 16 * 1024
RECEIVE_BYTES_MAX: Final = 16 * 1024
SEND_BYTES_MAX: Final = 256 * 1024

HEADERS_TIMEOUT_S: Final = 10.0
"""The timeout from the first byte of a request to the end of its headers."""

IDLE_TIMEOUT_S: Final = 120.0
"""How long to wait for a client to send its next request, or to resume reading a response.

Go clients close idle connections after 90 s.
"""

LINGER_S: Final = 1.0
"""How long to drain the rest of a rejected request. Closing a socket with unread data would discard the response."""

KEEPALIVE: Final = {"TCP_KEEPIDLE": 60, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""The TCP keepalive options, which detect dead clients because HTTP/1.1 has no pings.

Detection takes 80 s, the same as with HTTP/2 pings.
"""


class Limits(Protocol):
    """The resource limits shared by all of a server's connections."""

    time_slice: TimeSlice
    buffered_bytes: int

    def exceeds_buffer_limit(self, size: int) -> bool:
        """Return whether a request or response of this size must be rejected because the buffers are full."""


class Exchange(Protocol):
    """A request and its response, over either HTTP version."""

    headers: dict[str, str]
    """The request headers, with lowercase names, including ``:method`` and ``:path``."""
    peer: str

    @property
    def limits(self) -> Limits:
        """The server's resource limits."""

    async def receive_some(self) -> bytes:
        """Return the next chunk of the request body, or empty bytes at the end."""

    def send_headers(self, headers: Sequence[tuple[str, str]]) -> None:
        """Start the response. The first header must be ``:status``."""

    async def send(self, data: bytes) -> None:
        """Send a chunk of the response, blocking while the client is not reading."""

    def end(self) -> None:
        """Complete the response."""


async def serve_http1(
    limits: Limits, handle: Callable[[Exchange], Awaitable[None]], stream: trio.abc.Stream, peer: str, first: bytes
) -> None:
    """Serve a connection whose first bytes have already been read. Stream errors and trio.TooSlowError propagate."""
    _keep_alive(stream)
    protocol = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADERS_BYTES_MAX)
    protocol.receive_data(first)
    while True:
        await _Http1Exchange(limits, protocol, stream, peer).run(handle)
        if protocol.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
            break
        protocol.start_next_cycle()
        if not any(protocol.trailing_data):
            with trio.fail_after(IDLE_TIMEOUT_S):
                protocol.receive_data(bytes(await stream.receive_some(RECEIVE_BYTES_MAX)))
    if protocol.their_state in (h11.SEND_BODY, h11.ERROR):
        with trio.move_on_after(LINGER_S):
            while await stream.receive_some(RECEIVE_BYTES_MAX):
                pass


def _keep_alive(stream: trio.abc.Stream) -> None:
    connected = getattr(getattr(stream, "transport_stream", stream), "socket", None)
    if connected is not None:
        with contextlib.suppress(OSError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in KEEPALIVE.items():
                if hasattr(socket, name):
                    connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class _Http1Exchange:
    """The HTTP/1.1 implementation of :class:`Exchange`."""

    def __init__(self, limits: Limits, protocol: h11.Connection, stream: trio.abc.Stream, peer: str) -> None:
        self.headers: dict[str, str] = {}
        self.peer = peer
        self.limits = limits
        self._protocol = protocol
        self._stream = stream
        self._body_sender, self._body = trio.open_memory_channel[bytes](1)
        self._outbox = b""
        self._is_aborted = False
        """Whether a write was interrupted, after which nothing more may be sent."""

    async def run(self, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        """Read a request and call the handler to answer it."""
        try:
            with trio.fail_after(HEADERS_TIMEOUT_S):
                request = await self._next_event()
            if isinstance(request, h11.Request):
                await self._answer(request, handle)
        except* h11.RemoteProtocolError as group:
            if self._protocol.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                status = getattr(group.exceptions[0], "error_status_hint", 400)
                self.send_headers([(":status", str(status)), ("content-length", "0"), ("connection", "close")])
                self.end()
        await self._flush()

    async def _answer(self, request: h11.Request, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        headers = [*request.headers, (b":method", request.method), (b":path", request.target)]
        self.headers = {str(name, "latin-1"): str(value, "latin-1") for name, value in headers}
        if self._protocol.they_are_waiting_for_100_continue:
            self._queue(h11.InformationalResponse(status_code=100, headers=[], reason="Continue"))
            await self._flush()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read, nursery.cancel_scope)
            await handle(self)
            nursery.cancel_scope.cancel()
        await self._flush()
        with trio.move_on_after(LINGER_S):  # drain any body that the handler did not read, to reach the next request
            while self._protocol.their_state is h11.SEND_BODY:
                await self._next_event()

    async def _read(self, handling: trio.CancelScope) -> None:
        """Forward the request body to the handler, then cancel the handler if the client disconnects."""
        while isinstance(event := await self._next_event(), h11.Data):
            await self._body_sender.send(bytes(event.data))
        self._body_sender.close()
        while len(self._protocol.trailing_data[0]) < HEADERS_BYTES_MAX:  # buffer pipelined requests
            data = await self._stream.receive_some(RECEIVE_BYTES_MAX)
            self._protocol.receive_data(bytes(data))
            if not data:
                handling.cancel()
                return

    async def _next_event(self) -> object:
        while True:
            async with self.limits.time_slice:
                event = self._protocol.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._protocol.receive_data(bytes(await self._stream.receive_some(RECEIVE_BYTES_MAX)))

    async def receive_some(self) -> bytes:
        return await anext(self._body, b"")

    def send_headers(self, headers: Sequence[tuple[str, str]]) -> None:
        status = http.HTTPStatus(int(headers[0][1]))
        self._queue(h11.Response(status_code=status, headers=list(headers[1:]), reason=status.phrase))

    async def send(self, data: bytes) -> None:
        if self.limits.exceeds_buffer_limit(len(data)):
            self._is_aborted = True
        else:
            self._queue(h11.Data(data))
        await self._flush()

    def end(self) -> None:
        self._queue(h11.EndOfMessage())

    def _queue(self, event: h11.Event) -> None:
        if not self._is_aborted:
            self._outbox += self._protocol.send(event) or b""

    async def _flush(self) -> None:
        if self._is_aborted:
            raise trio.BrokenResourceError("the response was aborted")
        data, self._outbox = memoryview(self._outbox), b""
        self._is_aborted = True
        self.limits.buffered_bytes += len(data)
        try:
            for at in range(0, len(data), SEND_BYTES_MAX):
                with trio.fail_after(IDLE_TIMEOUT_S):
                    await self._stream.send_all(data[at : at + SEND_BYTES_MAX])
        finally:
            self.limits.buffered_bytes -= len(data)
        self._is_aborted = False
