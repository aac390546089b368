"""An HTTP/2 server on trio streams. h2 implements the protocol; this module adds streams, flow control and limits.

Each connection has a reader task and a writer task, and each request runs in its own task. No client may delay other
clients or the cluster:

- Work is done in time slices of about a millisecond, one slice at a time across all clients. All other tasks get to run
  between slices.
- When a client stops reading, the server stops both sending to it and reading from it.
- Each client has a budget for overhead frames that do not advance any call, such as pings and resets.
- Connections, memory and deadlines are subject to the limits in ``limits.py``.
"""

import contextlib
import math
import ssl
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import trio

from replikv.etcd.exchange import ChunkReader, Exchange
from replikv.etcd.http1 import serve_http1
from replikv.etcd.limits import READ_BYTES_MIN, READ_TIMEOUT_S, Account, Client, Limits, NoRoomError
from replikv.transport.sending import NoSigpipeStream

try:
    import h2.config
    import h2.connection
    import h2.errors
    import h2.events
    import h2.exceptions
    import h2.settings
except ImportError as exc:
    raise ImportError("replikv.etcd needs the package h2: pip install 'replikv[etcd]'") from exc
from replikv.process.forks import register_at_fork
from replikv.transport.connection import close_inherited

__all__ = ["Http2Server", "Http2Stream"]

STREAMS_MAX: Final = 1000
"""The maximum number of streams per connection. A client needs one for each lock it waits for, plus one to unlock."""

CLOSED_STREAMS_MAX: Final = 64
"""The number of closed streams whose IDs h2 remembers. Its default of 65,536 takes megabytes per connection."""

UNSWEPT_STREAMS_MAX: Final = 8
"""The number of closed streams whose full state h2 may keep, in addition to one for each open stream."""

HEADERS_BYTES_MAX: Final = 16 * 1024
"""The size limit for a request's headers, compressed or not. gRPC libraries accept between 8 KiB and 16 KiB."""

FRAME_BYTES_MAX: Final = 16 * 1024
"""The maximum frame size, set to the lowest value that HTTP/2 allows."""

STREAM_WINDOW_BYTES: Final = 256 * 1024
CONNECTION_WINDOW_BYTES: Final = 1024 * 1024
"""The flow-control windows, which limit how much a client may send before the server has processed any of it."""

RECEIVE_BYTES_MAX: Final = 16 * 1024
BULK_RECEIVE_BYTES_MAX: Final = 64 * 1024
"""The size of one read from a connection. The larger size, which is faster, is used while there is memory to spare."""

OUTBOX_BYTES_MAX: Final = 128 * 1024
"""When a connection has this many unsent bytes, its streams must wait before sending more data."""

UNREAD_BYTES_MAX: Final = 2 * OUTBOX_BYTES_MAX
"""When a connection has this many unsent bytes, the server stops reading from the client.

Streams stop sending at a lower limit, so this one can only be reached through replies to pings and similar frames.
"""

FRAMES_PER_SLICE: Final = 48
"""The number of frames to handle before yielding to other tasks.

A request consists of two frames and takes up to 0.1 ms. Requests that are handled together share one consensus round.
"""

BUDGET_FRAMES: Final = 1000
BUDGET_FRAMES_PER_S: Final = 100
"""The maximum size and the refill rate of a client's budget for overhead frames.

Overhead frames are pings, settings, resets, priorities, window updates and empty data frames.

Each data frame that the server sends adds ``BUDGET_PER_SENT`` to the budget, because clients respond to data with pings
and window updates.
"""

BUDGET_PER_SENT: Final = 4

PING_AFTER_S: Final = 60.0
"""How long a connection may be idle before the server pings the client."""

PING_TIMEOUT_S: Final = 20.0
"""The timeout for a ping response, equivalent to etcd's ``--grpc-keepalive-timeout``."""

GOAWAY_TIMEOUT_S: Final = 0.5
"""The timeout for notifying a client that the server is shutting down."""

DISPLACED_TIMEOUT_S: Final = 0.02
"""The same timeout for a connection that is closed to make room. It is short so that such sockets do not pile up."""

TLS_HANDSHAKE: Final = b"\x16\x03"
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SNIFF_BYTES: Final = 3
"""The number of initial bytes used to detect a connection's protocol."""
FRAME_HEADER_BYTES: Final = 9
GOAWAY_FRAME: Final = 7
CONTINUATION_FRAME: Final = 9

_DISCONNECT_ERRORS: Final = trio.BrokenResourceError, trio.ClosedResourceError


class Http2Server:
    """Accepts connections and calls a handler for each request. All connections share one set of limits."""

    def __init__(
        self,
        handle: Callable[[Http2Stream], Awaitable[None]],
        *,
        http1: Callable[[Exchange], Awaitable[None]] | None = None,
        tls: Callable[[], ssl.SSLContext] | None = None,
        limits: Limits | None = None,
    ) -> None:
        """Create a server. ``http1`` handles requests from HTTP/1.1 clients, and ``tls`` returns each context."""
        self._handle = handle
        self._http1 = http1
        self._tls = tls
        self._limits = limits or Limits()
        self._sockets: weakref.WeakSet[trio.socket.SocketType] = weakref.WeakSet()
        register_at_fork(self)

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copies of the connections, or their clients would not notice when the server stops."""
        for each in self._sockets:
            close_inherited(each)

    async def serve(
        self,
        listeners: list[Any],
        *,
        task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled, then notify the clients and close the listeners."""
        paced = [_PacedListener(listener, self._limits) for listener in listeners]
        await trio.serve_listeners(self._accept, paced, task_status=task_status)

    async def _accept(self, stream: trio.abc.Stream) -> None:
        """Serve one connection. Errors are logged instead of propagated."""
        log = self._limits.log
        with self._limits.connected(_address(stream)) as client:
            if isinstance(stream, trio.SocketStream):
                self._sockets.add(stream.socket)
                stream = NoSigpipeStream(stream)
            try:
                if self._tls is not None:
                    stream = await _tls_handshake(stream, self._tls())
                first = await _first_bytes(stream)
                if self._http1 is not None and not first.startswith((PREFACE[:SNIFF_BYTES], TLS_HANDSHAKE)):
                    await serve_http1(client, self._http1, stream, first)
                else:
                    await _Http2Connection(client, self._handle, stream).run(first)
            except* (*_DISCONNECT_ERRORS, trio.TooSlowError) as group:
                log.debug("connection to a client lost", reason=repr(group.exceptions[0]))
            except* ssl.SSLError as group:
                log.warning("TLS with a client failed", client=client.host, reason=str(group.exceptions[0]))
            except* Exception as group:
                log.exception("serving a client failed", exc_info=group)
            finally:
                await trio.aclose_forcefully(stream)


class _PacedListener(trio.abc.Listener[trio.abc.Stream]):
    """A listener that leaves new connections in the kernel's backlog until there is room for them."""

    def __init__(self, listener: trio.abc.Listener[trio.abc.Stream], limits: Limits) -> None:
        self._listener = listener
        self._limits = limits

    async def accept(self) -> trio.abc.Stream:
        for _ in range(2):  # after one checkpoint, the previous connection's task may not have registered it yet
            await trio.lowlevel.checkpoint()
        await self._limits.wait_for_room()
        return await self._listener.accept()

    async def aclose(self) -> None:
        await self._listener.aclose()


async def _first_bytes(stream: trio.abc.Stream) -> bytes:
    first = b""
    while len(first) < SNIFF_BYTES and (data := await stream.receive_some(len(PREFACE))):
        first += data
    return first


async def _tls_handshake(stream: trio.abc.Stream, tls: ssl.SSLContext) -> trio.SSLStream[trio.abc.Stream]:
    """Perform the TLS handshake. Raise ssl.SSLError if negotiation fails."""
    encrypted = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
    try:
        await encrypted.do_handshake()
    except trio.BrokenResourceError as exc:
        if isinstance(exc.__cause__, ssl.SSLError):
            raise exc.__cause__ from None
        raise
    return encrypted


def _address(stream: trio.abc.Stream) -> str:
    """Return the client's address, or an empty string if the stream is not a socket."""
    if not isinstance(stream, trio.SocketStream):
        return ""
    try:
        host, port = stream.socket.getpeername()[:2]
    except OSError, ValueError:
        return ""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Http2Stream:
    """An HTTP/2 request and its response.

    When the client cancels the request, the handler is cancelled, and anything sent afterwards is discarded.
    """

    def __init__(self, connection: _Http2Connection, stream_id: int, headers: dict[str, str], account: Account) -> None:
        self.headers = headers
        self.account = account
        self._connection = connection
        self._id = stream_id
        self._received = bytearray()
        self._unacknowledged_bytes = 0
        self._received_all = False
        self._refusal: str | None = None
        """The reason why the request body was discarded, if it did not fit."""
        self._arrived = trio.lowlevel.ParkingLot()
        self._sending: trio.Lock | None = None
        """The send lock, created the first time a send has to wait."""
        self._sent_all = False
        self._scope = trio.CancelScope()

    async def receive_some(self) -> bytes:
        """Implement :meth:`Exchange.receive_some`."""
        await self.wait_readable()
        return await self.receive_exactly(min(len(self._received), FRAME_BYTES_MAX))

    def end(self) -> None:
        """Complete the response, without trailers."""
        self.send_headers((), end=True)

    async def wait_readable(self, size: int = 1) -> None:
        """Wait until ``size`` bytes have arrived or the request body has ended. Raise NoRoomError if it was refused."""
        while len(self._received) < size and self._refusal is None and not self._received_all:
            self._acknowledge()  # the client may have used up its flow-control window
            await self._arrived.park()
        if self._refusal is not None:
            raise NoRoomError(self._refusal)

    async def receive_exactly(self, size: int, deadline: float = math.inf) -> bytes:
        """Return the next ``size`` bytes, or fewer if the body ends first. Raise trio.TooSlowError at the deadline.

        The bytes are held in the account until the caller releases them.
        """
        if len(self._received) < size or self._refusal is not None:
            with trio.fail_at(deadline):
                await self.wait_readable(size)
        data = bytes(self._received[:size])
        del self._received[:size]
        if not self._received:
            self._acknowledge()
        return data

    def send_headers(self, headers: Sequence[tuple[str, str]], *, end: bool = False) -> None:
        """Send headers, or trailers if data has already been sent. If ``end`` is true, this completes the response."""
        if self._sent_all:
            return
        self._sent_all = end
        self._connection.send_headers(self._id, headers, end=end)
        if end and not self._received_all:
            self._connection.reset(self._id, h2.errors.ErrorCodes.NO_ERROR)

    async def send(self, *chunks: bytes) -> None:
        """Send data, blocking while the client is not reading. Concurrent sends are not interleaved.

        This is not a checkpoint if the data can be sent immediately. The caller accounts for the data. If the client
        reads too slowly, the stream is reset and the handler is cancelled.
        """
        connection = self._connection
        if self._sending is None or not self._sending.locked():
            if not self._sent_all and sum(map(len, chunks)) <= connection.send_capacity(self._id):
                connection.send_data(self._id, b"".join(chunks))
                return
            self._sending = self._sending or trio.Lock()
        async with self._sending:
            self.account.begin_response()
            try:
                await self._send_frames(ChunkReader(chunks))
            except trio.TooSlowError:
                if not self._sent_all:
                    connection.reset(self._id, h2.errors.ErrorCodes.ENHANCE_YOUR_CALM)
                    self.cancel()
            finally:
                self.account.end_response()

    async def _send_frames(self, data: ChunkReader) -> None:
        connection = self._connection
        while data.bytes_left and not self._sent_all:
            goal = max(data.bytes_left - READ_BYTES_MIN, 0)
            with trio.fail_after(READ_TIMEOUT_S):
                while data.bytes_left > goal and not self._sent_all:
                    if (capacity := connection.send_capacity(self._id)) > 0:
                        connection.send_data(self._id, data.read(capacity))
                    else:
                        await connection.progress.park()

    # -- called by the connection --

    async def run(self) -> None:
        """Call the handler."""
        try:
            with self._scope:
                await self._connection.handle(self)
            if not self._sent_all:
                self._sent_all = True
                self._connection.reset(self._id, h2.errors.ErrorCodes.INTERNAL_ERROR)
        finally:
            self._connection.client.end_call(self.account)
            self._received.clear()
            self._acknowledge()
            self._connection.forget(self._id)

    def data_received(self, data: bytes, flow_controlled_bytes: int) -> None:
        """Buffer received data for the handler. If it does not fit, discard it and the rest of the request body."""
        self._unacknowledged_bytes += flow_controlled_bytes
        if self._refusal is None:
            try:
                self.account.hold(len(data))
                self._received += data
            except NoRoomError as exc:
                self._refusal = str(exc)
                self.account.release(len(self._received))
                self._received.clear()
        if self._refusal is not None:
            self._acknowledge()
        if self._arrived:
            self._arrived.unpark_all()

    def end_received(self) -> None:
        """Mark the request as complete. The client can still receive the response."""
        self._received_all = True
        if self._arrived:
            self._arrived.unpark_all()

    def cancel(self) -> None:
        """Cancel the handler because the stream has been closed."""
        self._sent_all = True
        self._scope.cancel()

    def _acknowledge(self) -> None:
        if self._unacknowledged_bytes:
            self._connection.acknowledge(self._id, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0


class _Http2Connection:
    """An HTTP/2 connection to a client."""

    def __init__(
        self, client: Client, handle: Callable[[Http2Stream], Awaitable[None]], stream: trio.abc.Stream
    ) -> None:
        self.client = client
        self.handle = handle
        self.progress = trio.lowlevel.ParkingLot()
        """Where senders wait until the client reads some data or enlarges its flow-control window."""
        self._stream = stream
        self._streams: dict[int, Http2Stream] = {}
        self._outbox = bytearray()
        self._queued = trio.lowlevel.ParkingLot()
        self._writing = trio.CancelScope(shield=True)
        self._is_closed = False
        """Whether h2 considers the connection closed. Anything sent on its streams is then discarded."""
        self._last_received_at = self._budget_refilled_at = trio.current_time()
        self._budget = float(BUDGET_FRAMES)
        self._h2 = _H2State()

    async def run(self, first: bytes) -> None:
        """Serve the client, starting with the bytes already read, until either side closes the connection."""
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES - self._h2.inbound_flow_control_window)
        self._flush()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                try:
                    async with trio.open_nursery() as calls:
                        calls.start_soon(self._keepalive, calls.cancel_scope)
                        await self._read(calls, first)
                        calls.cancel_scope.cancel()
                finally:
                    self._end()
        finally:
            with (
                trio.CancelScope(deadline=self._writing.deadline, shield=True),
                contextlib.suppress(*_DISCONNECT_ERRORS),
            ):
                while await self._stream.receive_some(RECEIVE_BYTES_MAX):
                    pass  # closing a socket with unread input would discard our own output

    # -- receiving --

    async def _read(self, calls: trio.Nursery, first: bytes) -> None:
        """Handle incoming frames until the client disconnects or violates the protocol or a limit."""
        try:
            await self._handle_frames(calls, first)
            self._is_closed = True
        except h2.exceptions.ProtocolError as exc:
            self._flush()  # h2 has closed the connection
            self._is_closed = True
            self._log_fault(f"invalid HTTP/2: {exc}")
        except _PolicyError as exc:
            self._end(h2.errors.ErrorCodes.ENHANCE_YOUR_CALM)
            self._log_fault(str(exc))

    def _log_fault(self, reason: str) -> None:
        self.client.limits.log.warning("connection closed", client=self.client.host, reason=reason)

    async def _handle_frames(self, calls: trio.Nursery, data: bytes | bytearray) -> None:
        frames = _FrameSplitter()
        while data:
            self._last_received_at = trio.current_time()
            for batch, count in frames.split(data):
                async with self.client.time_slice:
                    self._handle(self._h2.receive_data(batch), count, calls)
                if count:
                    self.client.finish_handshake()
            data = batch = b""  # an idle connection would otherwise keep both
            while len(self._outbox) > UNREAD_BYTES_MAX:
                await self.progress.park()
            has_room = self.client.fits(3 * BULK_RECEIVE_BYTES_MAX)  # the data, the splitter's buffer and a batch
            data = await self._stream.receive_some(BULK_RECEIVE_BYTES_MAX if has_room else RECEIVE_BYTES_MAX)

    def _handle(self, events: Iterable[h2.events.Event], frames: int, calls: trio.Nursery) -> None:
        """Dispatch the events produced by a batch of frames. Raise _PolicyError if the client exceeds its budget."""
        useful = 0
        for event in events:
            match event:
                case h2.events.RequestReceived(stream_id=stream_id):
                    useful += self._start_call(stream_id, event.headers, calls)
                case h2.events.DataReceived(stream_id=stream_id):
                    useful += bool(event.data or event.stream_ended)
                    if stream_id in self._streams:
                        self._streams[stream_id].data_received(event.data, event.flow_controlled_length)
                    else:
                        self.acknowledge(stream_id, event.flow_controlled_length)
                case h2.events.StreamEnded(stream_id=stream_id) if stream_id in self._streams:
                    self._streams[stream_id].end_received()
                case h2.events.StreamReset(stream_id=stream_id) if stream_id in self._streams:
                    self._streams[stream_id].cancel()
                case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                    self.progress.unpark_all()
        self._charge(frames - useful)
        self._flush()

    def _start_call(self, stream_id: int, pairs: Iterable[tuple[Any, ...]], calls: trio.Nursery) -> bool:
        """Start the handler for a new stream and return True, or reset the stream if there is no room for it."""
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}
        account = self.client.begin_call(headers)
        if account is None:
            # gRPC libraries report ENHANCE_YOUR_CALM as RESOURCE_EXHAUSTED. They retry a refused stream elsewhere.
            codes = h2.errors.ErrorCodes
            with contextlib.suppress(h2.exceptions.StreamClosedError):  # the client may have reset it in this batch
                self.reset(stream_id, codes.REFUSED_STREAM if self.client.is_displaced else codes.ENHANCE_YOUR_CALM)
            self._h2.sweep(len(self._streams))
            return False
        stream = self._streams[stream_id] = Http2Stream(self, stream_id, headers, account)
        calls.start_soon(stream.run)
        return True

    def _charge(self, frames: int) -> None:
        """Charge overhead frames to the client's budget. Raise _PolicyError if the budget is exhausted."""
        self._budget -= frames
        if self._budget < 0:
            now = trio.current_time()
            earned = (now - self._budget_refilled_at) * BUDGET_FRAMES_PER_S
            self._budget = min(self._budget + earned, BUDGET_FRAMES)
            self._budget_refilled_at = now
            if self._budget < 0:
                raise _PolicyError("too many pings, resets or other overhead frames")

    async def _keepalive(self, scope: trio.CancelScope) -> None:
        """Close the connection if the client has disappeared or stopped reading."""
        while True:
            await trio.sleep_until(self._last_received_at + PING_AFTER_S)
            pinged_at = trio.current_time()
            if pinged_at < self._last_received_at + PING_AFTER_S:
                continue
            self._h2.ping(b"replikv ")
            self._flush()
            await trio.sleep(PING_TIMEOUT_S)
            if self._last_received_at < pinged_at:
                self._is_closed = True
                scope.cancel()
                return

    # -- sending --

    async def _write(self) -> None:
        """Write h2's output to the stream. This is shielded so that a cancelled server still notifies its clients."""
        with self._writing:
            while self._outbox or not self._is_closed:
                if not self._outbox:
                    await self._queued.park()
                    continue
                data, self._outbox = self._outbox, bytearray()
                await self._stream.send_all(data)
                self.client.charge(-len(data))
                del data
                self.progress.unpark_all()

    def _end(self, error: h2.errors.ErrorCodes = h2.errors.ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY to notify the client that no further requests will be served."""
        if not self._is_closed:
            self._h2.close_connection(error)
            self._flush()
        self._is_closed = True
        timeout_s = DISPLACED_TIMEOUT_S if self.client.is_displaced else GOAWAY_TIMEOUT_S
        self._writing.deadline = min(self._writing.deadline, trio.current_time() + timeout_s)
        self._queued.unpark_all()

    def _flush(self) -> None:
        """Move h2's pending output to the writer's outbox."""
        if data := self._h2.data_to_send():
            if not self._outbox:
                self._queued.unpark_all()
            self._outbox += data
            self.client.charge(len(data))

    # -- called by the streams --

    def send_capacity(self, stream_id: int) -> int:
        """Return how many data bytes can be sent now. If the result is not positive, wait on ``progress``."""
        outbox_bytes_max = OUTBOX_BYTES_MAX if self.client.fits(FRAME_BYTES_MAX) else FRAME_BYTES_MAX
        return min(
            self._h2.local_flow_control_window(stream_id),
            self._h2.max_outbound_frame_size,
            outbox_bytes_max - len(self._outbox),
        )

    def send_data(self, stream_id: int, data: bytes) -> None:
        """Send one data frame, which must fit within the send capacity."""
        if not self._is_closed:
            self._h2.send_data(stream_id, data)
            self._budget = min(self._budget + BUDGET_PER_SENT, BUDGET_FRAMES)
            self._flush()

    def send_headers(self, stream_id: int, headers: Sequence[tuple[str, str]], *, end: bool) -> None:
        """Send headers. If ``end`` is true, this completes the response."""
        if not self._is_closed:
            if headers:
                self._h2.send_headers(stream_id, headers, end_stream=end)
            else:
                self._h2.end_stream(stream_id)
            self._flush()

    def reset(self, stream_id: int, error: h2.errors.ErrorCodes) -> None:
        """Close a stream in both directions."""
        if not self._is_closed:
            self._h2.reset_stream(stream_id, error)
            if error == h2.errors.ErrorCodes.NO_ERROR:  # an early response: a window of data may still be in flight
                self._budget = min(self._budget + STREAM_WINDOW_BYTES // FRAME_BYTES_MAX, BUDGET_FRAMES)
            self._flush()

    def acknowledge(self, stream_id: int, size: int) -> None:
        """Acknowledge ``size`` bytes, which reopens the client's flow-control window by that amount."""
        if not self._is_closed and size:
            self._h2.acknowledge_received_data(size, stream_id)
            self._flush()

    def forget(self, stream_id: int) -> None:
        """Remove a stream whose handler has finished."""
        del self._streams[stream_id]
        self._h2.sweep(len(self._streams))


class _H2State(h2.connection.H2Connection):
    """An h2 connection state machine that enforces this server's limits from the first frame."""

    MAX_CLOSED_STREAMS = CLOSED_STREAMS_MAX
    DEFAULT_MAX_HEADER_LIST_SIZE = HEADERS_BYTES_MAX  # update_settings() would only apply once the client acknowledges

    def __init__(self) -> None:
        super().__init__(
            h2.config.H2Configuration(
                client_side=False,
                validate_inbound_headers=False,  # validation would take 10% of each call's processing time
                normalize_inbound_headers=False,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
            )
        )
        self.local_settings = h2.settings.Settings(
            client=False,
            initial_values={
                h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
                h2.settings.SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
                h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            },
        )

    @property
    def open_inbound_streams(self) -> int:
        """The number of open streams, possibly a slight overestimate.

        h2 reads this property on every request, and its own implementation iterates over all streams to count them and
        discard the closed ones.
        """
        return count if 0 < (count := len(getattr(self, "streams", ()))) < STREAMS_MAX else super().open_inbound_streams

    def sweep(self, calls: int) -> None:
        """Discard the state of closed streams once they outnumber the ``calls`` that are in progress."""
        if len(getattr(self, "streams", ())) > 2 * calls + UNSWEPT_STREAMS_MAX:
            _ = super().open_inbound_streams


class _FrameSplitter:
    """Splits incoming data into small batches of complete frames, so that other tasks can run between batches."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._preface_bytes_left = len(PREFACE)
        self._headers_bytes = 0

    def split(self, data: bytes | bytearray) -> Iterator[tuple[bytes, int]]:
        """Yield each batch with its frame count. Raise _PolicyError if the client violates a limit."""
        buffer = self._buffer
        buffer += data
        if self._preface_bytes_left:
            preface = bytes(buffer[: self._preface_bytes_left])
            if preface.startswith(TLS_HANDSHAKE):
                raise _PolicyError("the client uses TLS, but this server does not")
            del buffer[: len(preface)]
            self._preface_bytes_left -= len(preface)
            yield preface, 0
        at = count = 0
        while len(buffer) - at >= FRAME_HEADER_BYTES:
            size, kind = int.from_bytes(buffer[at : at + 3]), buffer[at + 3]
            if size > FRAME_BYTES_MAX:
                raise _PolicyError(f"a frame of {size:,} bytes exceeds the size limit")
            end = at + FRAME_HEADER_BYTES + size
            if end > len(buffer):
                break
            if kind == GOAWAY_FRAME:  # hide GOAWAY from h2, which would not let the client's open calls finish
                del buffer[at:end]
                continue
            self._headers_bytes = size + (self._headers_bytes if kind == CONTINUATION_FRAME else 0)
            if kind == CONTINUATION_FRAME and self._headers_bytes > HEADERS_BYTES_MAX:
                raise _PolicyError(f"the headers are larger than {HEADERS_BYTES_MAX:,} bytes")
            at, count = end, count + 1
            if count == FRAMES_PER_SLICE:
                yield bytes(buffer[:at]), count
                del buffer[:at]
                at = count = 0
        if count:
            yield bytes(buffer[:at]), count
            del buffer[:at]


class _PolicyError(Exception):
    """Raised when a client violates one of this server's limits. Its connection is then closed."""
