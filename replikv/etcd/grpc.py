"""A gRPC server with typed methods, built on HTTP/2.

::

    services = {"etcdserverpb.KV": {"Range": unary(RangeRequest, RangeResponse, handle_range)}}
    await serve_grpc(services, await trio.open_tcp_listeners(2379, host="127.0.0.1"))

A handler fails a call by raising :class:`GrpcError`. The handler is cancelled when the client cancels the call or the
call's deadline expires.

The protocol is described in https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.
"""

import math
import ssl
import traceback
import urllib.parse
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, Protocol, Self

import trio

from replikv.etcd.exchange import Exchange
from replikv.etcd.http2 import Http2Server, Http2Stream
from replikv.etcd.limits import Account, Limits, NoRoomError
from replikv.etcd.messages import DecodeError, Message
from replikv.process.logs import get_logger

__all__ = [
    "ALPN_PROTOCOLS",
    "MESSAGE_BYTES_MAX",
    "Context",
    "EncodedChunks",
    "GrpcError",
    "Method",
    "Send",
    "Status",
    "bidirectional",
    "request_timed_out",
    "run_call",
    "serve_grpc",
    "server_streaming",
    "unary",
]

MESSAGE_BYTES_MAX: Final = 2 * 1024 * 1024
"""etcd's message size limit: 1.5 MiB for the request plus 512 KiB of overhead."""

ALPN_PROTOCOLS: Final = ("h2", "http/1.1")
"""The protocols to offer in a TLS handshake. gRPC libraries require that h2 is negotiated."""

PREFIX_BYTES: Final = 5
"""The size of the prefix before each message, which holds the compression flag and the message length."""

INLINE_DECODE_BYTES: Final = 16 * 1024
"""Requests up to this size are decoded inline, which takes at most half a millisecond."""

ERROR_CHARACTERS_MAX: Final = 2048
"""The length at which error messages are truncated. Some quote the request, and trailers bypass flow control."""

TIMEOUT_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Status(IntEnum):
    """A gRPC status code."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """Raised by a handler to fail the call with the given status and message."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(status, message)
        self.status = status
        self.message = message


def request_timed_out() -> GrpcError:
    """Return the error for a request message that did not arrive in time."""
    return GrpcError(Status.DEADLINE_EXCEEDED, "replikv: timed out waiting for the rest of the request")


@dataclass(slots=True, frozen=True)
class Context:
    """Information about a call that is passed to the handler along with the request."""

    metadata: Mapping[str, str]
    """The call's metadata, with lowercase names."""
    deadline: float
    """The deadline on trio's clock, or infinity if the client did not set one."""
    peer: str
    """The client's address as ``host:port``, or an empty string if it is unknown."""
    account: Account
    """The account for any memory that the handler keeps on the client's behalf."""


type EncodedChunks = list[bytes]
"""A pre-encoded response, split into chunks.

Each chunk is a message of the response type that holds some of the fields, or some items of a repeated field.
Concatenated, the chunks form the full response. This allows a large response to be encoded over several time slices,
and allows responses to share chunks.
"""


class Send[Sent: Message](Protocol):
    """A callable that sends responses, blocking while the client is not reading."""

    async def __call__(self, *responses: Sent | EncodedChunks) -> None:
        """Send the responses. If cancelled, they may have been partially sent."""


@dataclass(slots=True, frozen=True)
class Method:
    """A service method, created with :func:`unary`, :func:`server_streaming` or :func:`bidirectional`."""

    request: type[Message]
    response: type[Message]
    handler: Callable[[AsyncIterator[Any], Send[Any], Context], Awaitable[None]]
    streams_requests: bool = False
    streams_responses: bool = False


def unary[Request: Message, Response: Message](
    request: type[Request],
    response: type[Response],
    handler: Callable[[Request, Context], Awaitable[Response | EncodedChunks]],
) -> Method:
    """Create a method with one request and one response: ``async def handler(request, context) -> response``."""

    async def handle(requests: AsyncIterator[Request], send: Send[Response], context: Context) -> None:
        await send(await handler(await _only(requests), context))

    return Method(request, response, handle)


def server_streaming[Request: Message, Response: Message](
    request: type[Request],
    response: type[Response],
    handler: Callable[[Request, Send[Response], Context], Awaitable[None]],
) -> Method:
    """Create a method with one request and a stream of responses: ``async def handler(request, send, context)``.

    ``await send(response)`` blocks while the client is not reading. The call completes when the handler returns.
    """

    async def handle(requests: AsyncIterator[Request], send: Send[Response], context: Context) -> None:
        await handler(await _only(requests), send, context)

    return Method(request, response, handle, streams_responses=True)


def bidirectional[Request: Message, Response: Message](
    request: type[Request],
    response: type[Response],
    handler: Callable[[AsyncIterator[Request], Send[Response], Context], Awaitable[None]],
) -> Method:
    """Create a method that streams both requests and responses: ``async def handler(requests, send, context)``.

    ``async for request in requests`` finishes after the client's last request, but the client can still receive
    responses. Several tasks may send concurrently. The call completes when the handler returns.
    """
    return Method(request, response, handler, streams_requests=True, streams_responses=True)


async def _only[Request: Message](requests: AsyncIterator[Request]) -> Request:
    async for request in requests:
        return request
    raise GrpcError(Status.INTERNAL, "the call has no request")


async def serve_grpc(
    services: Mapping[str, Mapping[str, Method]],
    listeners: list[Any],
    *,
    tls: Callable[[], ssl.SSLContext] | None = None,
    limits: Limits | None = None,
    fallback: Callable[[Exchange], Awaitable[None]] | None = None,
    task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled, then fail any open calls with UNAVAILABLE and close the listeners.

    ``services`` maps each fully qualified service name to its methods by name. ``tls`` returns the server-side SSL
    context for a new connection, which must offer ``ALPN_PROTOCOLS``. ``fallback`` handles non-gRPC requests over both
    HTTP/2 and HTTP/1.1.
    """
    await Http2Server(_Dispatcher(services, fallback).serve, http1=fallback, tls=tls, limits=limits).serve(
        listeners, task_status=task_status
    )


class _Dispatcher:
    """Routes each call to its method and sends the call's final status."""

    def __init__(
        self, services: Mapping[str, Mapping[str, Method]], fallback: Callable[[Exchange], Awaitable[None]] | None
    ) -> None:
        self._services = services
        self._fallback = fallback

    async def serve(self, stream: Http2Stream) -> None:
        """Handle one call."""
        if self._fallback is not None and not stream.headers.get("content-type", "").startswith("application/grpc"):
            await self._fallback(stream)
            return
        call = _GrpcCall(stream)
        try:
            method = self._find(stream.headers)
            await run_call(method, _GrpcRequests(stream, method), call.send, stream.headers, stream.account)
        except trio.Cancelled:
            call.end(Status.UNAVAILABLE, "the server is stopping")
            raise
        except GrpcError as error:
            call.end(error.status, error.message)
        else:
            call.end(Status.OK)

    def _find(self, headers: Mapping[str, str]) -> Method:
        service, _, name = headers.get(":path", "").removeprefix("/").partition("/")
        if service not in self._services:
            raise GrpcError(Status.UNIMPLEMENTED, f"unknown service {service}")
        if name not in self._services[service]:
            raise GrpcError(Status.UNIMPLEMENTED, f"unknown method {name} for service {service}")
        return self._services[service][name]


async def run_call(
    method: Method, requests: AsyncIterator[Any], send: Send[Any], metadata: Mapping[str, str], account: Account
) -> None:
    """Run the handler, enforcing the call's deadline. All failures are raised as GrpcError."""
    context = Context(metadata, _deadline(metadata.get("grpc-timeout")), account.client.address, account)
    try:
        if context.deadline == math.inf:
            return await method.handler(requests, send, context)
        with trio.CancelScope(deadline=context.deadline):
            return await method.handler(requests, send, context)
    except Exception as exc:
        error = _grpc_error(exc)
        if error is None:
            get_logger("etcd").exception("a call failed", exc_info=exc, method=metadata.get(":path"))
            status, message = Status.INTERNAL, f"internal error: {type(exc).__name__}"
        else:
            status, message = error.status, error.message
            del error
            _clear_frames(exc)
    else:
        status, message = Status.DEADLINE_EXCEEDED, "context deadline exceeded"
    finally:
        account.stop_drafting()
    raise GrpcError(status, message)


def _clear_frames(exc: BaseException) -> None:
    """Free the locals of a failed handler, which include its request and response.

    A traceback is often part of a reference cycle, which would keep them until the next full garbage collection. The
    exception must originate in this call, because clearing a frame of another task would close its coroutine.
    """
    traceback.clear_frames(exc.__traceback__)
    for inner in exc.exceptions if isinstance(exc, BaseExceptionGroup) else ():
        _clear_frames(inner)


def _grpc_error(exc: Exception) -> GrpcError | None:
    """Return the GrpcError that a handler raised, unwrapping any exception groups around it.

    Return None if the handler raised anything other than a single GrpcError or NoRoomError.
    """
    while isinstance(exc, ExceptionGroup) and len(exc.exceptions) == 1:
        exc = exc.exceptions[0]
    if isinstance(exc, NoRoomError):
        return GrpcError(Status.RESOURCE_EXHAUSTED, str(exc))
    return exc if isinstance(exc, GrpcError) else None


def _deadline(timeout: str | None) -> float:
    """Convert a ``grpc-timeout`` header to a deadline."""
    if timeout is None:
        return math.inf
    number, unit = timeout[:-1], timeout[-1:]
    if not (number.isascii() and number.isdigit() and len(number) <= 8 and unit in TIMEOUT_UNITS_S):
        raise GrpcError(Status.INTERNAL, f"malformed grpc-timeout: {timeout!r}")
    return trio.current_time() + int(number) * TIMEOUT_UNITS_S[unit]


class _GrpcCall:
    """The response side of a gRPC call."""

    HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))

    def __init__(self, stream: Http2Stream) -> None:
        self._stream = stream
        self._has_headers = False

    async def send(self, *responses: Message | EncodedChunks) -> None:
        """Implement :class:`Send`."""
        data: list[bytes] = []
        held = 0
        for response in responses:
            chunks = response if isinstance(response, list) else [response.SerializeToString()]
            size = sum(map(len, chunks))
            held += size if chunks is response else 2 * size  # the caller still has the message
            data.append(size.to_bytes(PREFIX_BYTES))  # the first byte is 0: not compressed
            data += chunks
        self._stream.account.finish_draft(held)
        self._stream.account.stop_drafting()
        try:
            if not self._has_headers:
                self._has_headers = True
                self._stream.send_headers(self.HEADERS)
            await self._stream.send(*data)
        finally:
            self._stream.account.release(held)

    def end(self, status: Status, message: str = "") -> None:
        """Finish the call by sending its status in the trailers."""
        trailers = [] if self._has_headers else list(self.HEADERS)
        trailers.append(("grpc-status", str(int(status))))
        if message := message[:ERROR_CHARACTERS_MAX]:
            trailers.append(("grpc-message", urllib.parse.quote(message, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")))
        self._stream.send_headers(trailers, end=True)


class _GrpcRequests:
    """An async iterator over the request messages of a call."""

    def __init__(self, stream: Http2Stream, method: Method) -> None:
        self._stream = stream
        self._kind = method.request
        self._may_pause = method.streams_requests
        self._held_bytes = 0
        """The size of the previous message, which the handler keeps until the next one replaces it."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        account = self._stream.account
        if self._held_bytes:
            await trio.lowlevel.checkpoint()  # yield to other tasks, since many messages may already be buffered
        if self._may_pause:
            await self._stream.wait_readable()
        try:
            data = await self._receive(account.begin_request())
        except trio.TooSlowError:
            raise request_timed_out() from None
        finally:
            account.end_request()
        account.release(self._held_bytes)
        self._held_bytes = PREFIX_BYTES + len(data)
        if len(data) <= INLINE_DECODE_BYTES:
            return self._decode(data)
        async with account.client.time_slice:
            return self._decode(data)

    async def _receive(self, deadline: float) -> bytes:
        prefix = await self._stream.receive_exactly(PREFIX_BYTES, deadline)
        if not prefix:
            raise StopAsyncIteration
        is_compressed, size = prefix[0], int.from_bytes(prefix[1:])
        if is_compressed:
            raise GrpcError(Status.UNIMPLEMENTED, "compressed messages are not supported")
        if size > MESSAGE_BYTES_MAX:
            raise GrpcError(
                Status.RESOURCE_EXHAUSTED, f"received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})"
            )
        data = await self._stream.receive_exactly(size, deadline)
        if len(prefix) < PREFIX_BYTES or len(data) < size:
            raise GrpcError(Status.INTERNAL, "the message is truncated")
        return data

    def _decode(self, data: bytes) -> Message:
        try:
            return self._kind.FromString(data)
        except (DecodeError, UnicodeDecodeError, RecursionError) as exc:
            raise GrpcError(Status.INTERNAL, f"malformed {self._kind.__name__}: {exc}") from exc
