"""An HTTP/1.1 server on trio streams. h11 implements the protocol, and this module adds the tasks and limits.

Requests have the same interface as HTTP/2 requests, so one handler serves both. The handler is cancelled when the
client closes the connection, which stops any watch or pending lock acquisition.
"""

import http
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import trio

from replikv.etcd.exchange import ChunkReader, Exchange
from replikv.etcd.limits import READ_BYTES_MIN, READ_TIMEOUT_S, Account, Client
from replikv.transport.options import enable_keepalive

try:
    import h11
except ImportError as exc:
    raise ImportError("replikv.etcd needs the package h11: pip install 'replikv[etcd]'") from exc

__all__ = ["serve_http1"]

HEADERS_BYTES_MAX: Final = 16 * 1024
RECEIVE_BYTES_MAX: Final = 16 * 1024
SEND_BYTES_MAX: Final = 32 * 1024

HEADERS_TIMEOUT_S: Final = 10.0
"""The timeout from the first byte of a request to the end of its headers."""

IDLE_TIMEOUT_S: Final = 120.0
"""How long to wait for a client to send its next request. Go clients close idle connections after 90 s."""

LINGER_S: Final = 1.0
"""How long to drain the rest of a rejected request. Closing a socket with unread data would discard the response."""

KEEPALIVE: Final = {"idle_s": 60, "interval_s": 5, "probes": 4}
"""The TCP keepalive options, which detect dead clients because HTTP/1.1 has no pings.

Detection takes 80 s, the same as with HTTP/2 pings.
"""


async def serve_http1(
    client: Client, handle: Callable[[Exchange], Awaitable[None]], stream: trio.abc.Stream, first: bytes
) -> None:
    """Serve a connection whose first bytes have already been read. Stream errors and trio.TooSlowError propagate."""
    _keep_alive(stream)
    protocol = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADERS_BYTES_MAX)
    protocol.receive_data(first)
    while True:
        await _Http1Exchange(client, protocol, stream).run(handle)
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
        enable_keepalive(connected, **KEEPALIVE)


class _Http1Exchange:
    """The HTTP/1.1 implementation of :class:`Exchange`."""

    account: Account

    def __init__(self, client: Client, protocol: h11.Connection, stream: trio.abc.Stream) -> None:
        self.headers: dict[str, str] = {}
        self._client = client
        self._protocol = protocol
        self._stream = stream
        self._body_sender, self._body = trio.open_memory_channel[bytes](0)
        self._outbox = b""
        self._is_aborted = False
        """Whether a write was interrupted, after which nothing more may be sent."""

    async def run(self, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        """Read a request and call the handler to answer it."""
        try:
            if await self._read_headers():
                try:
                    await self._answer(handle)
                finally:
                    self._client.end_call(self.account)
                await self._drain()
        except* h11.RemoteProtocolError as group:
            if self._protocol.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                status = getattr(group.exceptions[0], "error_status_hint", 400)
                self.send_headers([(":status", str(status)), ("content-length", "0"), ("connection", "close")])
                self.end()
        await self._flush()

    async def _read_headers(self) -> bool:
        """Read the request's headers and open its account. Return False if the client has closed the connection."""
        with trio.fail_after(HEADERS_TIMEOUT_S):
            request = await self._next_event()
        if not isinstance(request, h11.Request):
            return False
        pairs = [*request.headers, (b":method", request.method), (b":path", request.target)]
        headers = {str(name, "latin-1"): str(value, "latin-1") for name, value in pairs}
        if (account := self._client.begin_call(headers)) is None:  # only the headers can exceed the allowance here
            raise h11.RemoteProtocolError("too many headers", error_status_hint=431)
        self.headers, self.account = headers, account
        return True

    async def _answer(self, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        if self._protocol.they_are_waiting_for_100_continue:
            self._queue(h11.InformationalResponse(status_code=100, headers=[], reason="Continue"))
            await self._flush()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read, nursery.cancel_scope)
            await handle(self)
            nursery.cancel_scope.cancel()
        await self._flush()

    async def _drain(self) -> None:
        """Discard any body that the handler did not read, to reach the next request."""
        with trio.move_on_after(LINGER_S):
            while self._protocol.their_state is h11.SEND_BODY:
                await self._next_event()

    async def _read(self, handling: trio.CancelScope) -> None:
        """Forward the request body to the handler, then cancel the handler if the client disconnects."""
        while data := await self._next_data():
            await self._body_sender.send(data)
        self._body_sender.close()
        while len(self._protocol.trailing_data[0]) < HEADERS_BYTES_MAX:  # buffer pipelined requests
            data = bytes(await self._stream.receive_some(RECEIVE_BYTES_MAX))
            self._protocol.receive_data(data)
            if not data:
                handling.cancel()
                return

    async def _next_data(self) -> bytes:
        event = await self._next_event()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def _next_event(self) -> object:
        while True:
            async with self._client.time_slice:
                event = self._protocol.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._protocol.receive_data(bytes(await self._stream.receive_some(RECEIVE_BYTES_MAX)))

    async def receive_some(self) -> bytes:
        data = await anext(self._body, b"")
        self.account.hold(len(data))
        return data

    def send_headers(self, headers: Sequence[tuple[str, str]]) -> None:
        status = http.HTTPStatus(int(headers[0][1]))
        self._queue(h11.Response(status_code=status, headers=list(headers[1:]), reason=status.phrase))

    async def send(self, *chunks: bytes) -> None:
        # h11 only needs the length of the data in order to frame it, and hands the placeholder back.
        placeholder: Any = range(sum(map(len, chunks)))
        framed: list[bytes] = []
        if not self._is_aborted:
            for part in self._protocol.send_with_data_passthrough(h11.Data(placeholder)) or ():
                framed += chunks if part is placeholder else [part]
        self.account.begin_response()
        try:
            await self._flush(*framed)
        finally:
            self.account.end_response()

    def end(self) -> None:
        self._queue(h11.EndOfMessage())

    def _queue(self, event: h11.Event) -> None:
        if not self._is_aborted:
            self._outbox += self._protocol.send(event) or b""

    async def _flush(self, *chunks: bytes) -> None:
        if self._is_aborted:
            raise trio.BrokenResourceError("the response was aborted")
        data, self._outbox = ChunkReader([self._outbox, *chunks]), b""
        self._is_aborted = True
        while data.bytes_left:
            goal = max(data.bytes_left - READ_BYTES_MIN, 0)
            with trio.fail_after(READ_TIMEOUT_S):
                while data.bytes_left > goal:
                    await self._stream.send_all(data.read(SEND_BYTES_MAX))
        self._is_aborted = False
