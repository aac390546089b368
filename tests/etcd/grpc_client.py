"""A gRPC client for tests, on the h2 package, and a listener in memory."""

import contextlib
import math
import urllib.parse

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings
import trio
import trio.testing

from replikv.etcd.grpc import GrpcError, Status, serve_grpc

__all__ = ["GrpcClient", "MemoryListener", "serving"]


class MemoryListener(trio.abc.Listener):
    """Connections without sockets."""

    def __init__(self, make_pair=trio.testing.memory_stream_pair):
        self._make_pair = make_pair
        self._offered, self._accepted = trio.open_memory_channel(math.inf)

    def connect(self, make_pair=None):
        """The client's end of a new connection."""
        ours, theirs = (make_pair or self._make_pair)()
        self._offered.send_nowait(theirs)
        return ours

    async def accept(self):
        """The server's end of the next one."""
        return await self._accepted.receive()

    async def aclose(self):
        """Accept no more."""
        self._accepted.close()
        await trio.lowlevel.checkpoint()


@contextlib.asynccontextmanager
async def serving(services, **options):
    """Serve in memory. The listener connects clients; leaving ends the server."""
    listener = MemoryListener()
    async with trio.open_nursery() as nursery:
        await nursery.start(lambda task_status: serve_grpc(services, [listener], task_status=task_status, **options))
        yield listener
        nursery.cancel_scope.cancel()


class GrpcClient:
    """One connection. ``reads`` is whether it lets the server send more than the first window."""

    def __init__(self, stream, *, reads=True):
        self.stream = stream
        self.reads = reads
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True, header_encoding="utf-8"))
        self.calls = {}
        self.terminated = None
        """The error code of the server's GOAWAY."""
        self.pings = 0
        """How many the server has sent."""
        self.closed = trio.Event()
        self.sending = trio.Lock()
        self.granted = trio.lowlevel.ParkingLot()
        """Wakes calls that wait for the server to read."""

    @classmethod
    @contextlib.asynccontextmanager
    async def connected(cls, stream, **options):
        """A client on this stream, which is closed in the end."""
        async with stream, trio.open_nursery() as nursery:
            client = cls(stream, **options)
            client.h2.initiate_connection()
            nursery.start_soon(client.run)
            await client.flush()
            yield client
            nursery.cancel_scope.cancel()

    async def flush(self):
        """Send what h2 has made."""
        async with self.sending:
            if data := self.h2.data_to_send():
                await self.stream.send_all(data)

    async def send_raw(self, data):
        """Send bytes that h2 would not."""
        async with self.sending:
            await self.stream.send_all(data)

    async def run(self):
        """Receive until the server closes the connection."""
        with contextlib.suppress(trio.BrokenResourceError):
            while data := await self.stream.receive_some(65536):
                for event in self.h2.receive_data(data):
                    self.take(event)
                self.granted.unpark_all()
                await self.flush()
        self.closed.set()
        for call in self.calls.values():
            call.events.send_nowait(None)

    def take(self, event):
        """Pass an event on to its call."""
        if isinstance(event, h2.events.ConnectionTerminated):
            self.terminated = event.error_code
        elif isinstance(event, h2.events.PingReceived):
            self.pings += 1
        elif call := self.calls.get(getattr(event, "stream_id", None)):
            if isinstance(event, h2.events.DataReceived) and self.reads:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            call.events.send_nowait(event)

    async def start(self, path, content_type="application/grpc", **metadata):
        """Begin a call."""
        stream_id = self.h2.get_next_available_stream_id()
        call = self.calls[stream_id] = Call(self, stream_id)
        headers = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "test")]
        headers += [("content-type", content_type), ("te", "trailers")]
        headers += [(name.replace("_", "-"), value) for name, value in metadata.items()]
        self.h2.send_headers(stream_id, headers)
        await self.flush()
        return call

    async def unary(self, path, request, response_type, **metadata):
        """Call a method. Raises GrpcError."""
        call = await self.start(path, **metadata)
        await call.send(request, end=True)
        response = await call.receive(response_type)
        if response is not None:
            assert await call.receive(response_type) is None
        return response


class Call:
    """One call, with as many messages as wanted."""

    def __init__(self, client, stream_id):
        self.client = client
        self.id = stream_id
        self.events, self.received = trio.open_memory_channel(math.inf)
        self.buffer = bytearray()
        self.status = None

    async def send(self, message, *, end=False):
        """Send a request; with ``end``, the last one."""
        data = message.SerializeToString()
        await self.send_bytes(b"\0" + len(data).to_bytes(4) + data, end=end)

    async def send_bytes(self, data, *, end=False):
        """Send data as it is, in frames as large as allowed."""
        while data:
            while not (size := min(len(data), 16384, self.client.h2.local_flow_control_window(self.id))):
                await self.client.granted.park()
            self.client.h2.send_data(self.id, data[:size], end_stream=end and size == len(data))
            data = data[size:]
            await self.client.flush()

    async def end(self):
        """No more requests. Responses still arrive."""
        self.client.h2.end_stream(self.id)
        await self.client.flush()

    async def cancel(self):
        """Reset the call."""
        self.client.h2.reset_stream(self.id, h2.errors.ErrorCodes.CANCEL)
        await self.client.flush()

    async def receive(self, response_type):
        """The next response; None after the last one. Raises GrpcError if the call has failed."""
        while len(self.buffer) < 5 or len(self.buffer) < 5 + int.from_bytes(self.buffer[1:5]):
            if self.status is not None:
                return None
            await self.receive_event()
        size = int.from_bytes(self.buffer[1:5])
        data = bytes(self.buffer[5 : 5 + size])
        del self.buffer[: 5 + size]
        return response_type.FromString(data)

    async def receive_event(self):
        """Take one event. Raises GrpcError if the call has failed."""
        event = await self.received.receive()
        if event is None:
            raise GrpcError(Status.UNAVAILABLE, "the connection is lost")
        if isinstance(event, h2.events.DataReceived):
            self.buffer += event.data
        elif isinstance(event, h2.events.StreamReset) and self.status is None:
            raise GrpcError(Status.UNKNOWN, f"reset: {event.error_code!r}")
        elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
            headers = dict(event.headers)
            if "grpc-status" in headers:
                self.status = Status(int(headers["grpc-status"]))
                if self.status:
                    raise GrpcError(self.status, urllib.parse.unquote(headers.get("grpc-message", "")))
