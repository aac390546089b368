"""HTTP/2 connections: keep-alive, flow control, and protection against abusive clients."""

import contextlib
import ssl

import h2.errors
import pytest
import trio
import trio.testing
import trustme
from grpc_client import GrpcClient, MemoryListener, serving
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from replikv.etcd import http2
from replikv.etcd.grpc import ALPN_PROTOCOLS, serve_grpc, unary
from replikv.etcd.rpc import KeyValue, RangeRequest, RangeResponse

RANGE = "/test.KV/Range"
CALM = h2.errors.ErrorCodes.ENHANCE_YOUR_CALM


async def handle(request, context):
    """Key and value as large as asked for; a negative limit never returns."""
    if request.limit < 0:
        await trio.sleep_forever()
    return RangeResponse(kvs=(KeyValue(value=bytes(request.limit)),), count=1)


SERVICES = {"test.KV": {"Range": unary(RangeRequest, RangeResponse, handle)}}


@contextlib.asynccontextmanager
async def connected(**options):
    """A client of a server."""
    async with serving(SERVICES) as listener, GrpcClient.connected(listener.connect(), **options) as client:
        yield client


async def works(client):
    """Whether the server answers."""
    return (await client.unary(RANGE, RangeRequest(), RangeResponse)).count == 1


# -- what may last -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_client_may_ping_for_hours(autojump_clock):
    """Watch clients ping every ten seconds. Other servers treat that as abuse after the third ping."""
    async with connected() as client:
        for _ in range(2000):
            client.h2.ping(b"12345678")
            await client.flush()
            await trio.sleep(10)
        assert await works(client)


async def test_an_idle_client_that_answers_pings_stays_connected(autojump_clock):
    async with connected() as client:
        await trio.sleep(3600)
        assert client.pings == pytest.approx(60, abs=2)
        assert await works(client)


async def test_a_client_that_does_not_answer_pings_is_disconnected(autojump_clock):
    """Disconnecting cancels its calls, which ends their locks and watches."""
    async with serving(SERVICES) as listener:
        stream = listener.connect()
        client = GrpcClient(stream)
        client.h2.initiate_connection()
        await client.start(RANGE)
        with trio.fail_after(100):
            while await stream.receive_some():
                pass
        assert trio.current_time() > 60


async def test_open_calls_are_answered_after_the_client_sends_goaway():
    """Java's client sends GOAWAY and then waits for its open calls."""
    async with connected() as client:
        call = await client.start(RANGE)
        await client.send_raw(b"\0\0\x08\x07\0\0\0\0\0" + bytes(8))
        await call.send(RangeRequest())
        await call.end()
        assert (await call.receive(RangeResponse)).count == 1


async def test_cancelled_calls_do_not_count_towards_the_stream_limit(monkeypatch, autojump_clock):
    """A client has one open call for each lock that it is waiting for."""
    monkeypatch.setattr(http2, "STREAMS_MAX", 200)
    async with connected() as client:
        calls = [await client.start(RANGE) for _ in range(http2.STREAMS_MAX - 1)]
        for call in calls[::2]:
            await call.cancel()
        assert await works(client)
        for _ in calls[::2]:
            await client.start(RANGE)
        assert await works(client)


# -- limits ------------------------------------------------------------------------------------------------------------


async def test_a_client_that_does_not_read_holds_up_only_itself(autojump_clock):
    """Its responses wait for flow control while other clients are served."""
    async with serving(SERVICES) as listener, GrpcClient.connected(listener.connect(), reads=False) as slow:
        call = await slow.start(RANGE)
        await call.send(RangeRequest(limit=1_000_000))
        await trio.sleep(10)
        async with GrpcClient.connected(listener.connect()) as client:
            assert await works(client)
        slow.h2.increment_flow_control_window(2_000_000)
        slow.h2.increment_flow_control_window(2_000_000, call.id)
        await slow.flush()
        assert len((await call.receive(RangeResponse)).kvs[0].value) == 1_000_000


@pytest.mark.slow
async def test_the_server_stops_reading_from_a_client_that_reads_nothing(autojump_clock):
    """Error responses are not flow-controlled, so without backpressure they would fill the server's memory."""
    async with serving(SERVICES) as listener:
        listener_of_one = MemoryListener(trio.testing.lockstep_stream_pair)
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_grpc_in, [listener_of_one])
            client = GrpcClient(listener_of_one.connect())
            client.h2.initiate_connection()
            sent = 0
            with trio.move_on_after(5):
                while sent < 100_000:
                    call = await client.start(RANGE, grpc_timeout=f"{sent:01000}")
                    del client.h2.streams[call.id]
                    sent += 1
            nursery.cancel_scope.cancel()
        assert 100 < sent < 1000
        async with GrpcClient.connected(listener.connect()) as client:
            assert await works(client)


async def serve_grpc_in(listeners, *, task_status):
    """Serve on these listeners."""
    await serve_grpc(SERVICES, listeners, task_status=task_status)


def frame(kind, flags, stream_id, payload):
    """One frame."""
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream_id.to_bytes(4) + payload


FLOODS = {
    "pings": lambda client, call: frame(6, 0, 0, bytes(8)),
    "settings": lambda client, call: frame(4, 0, 0, b""),
    "priorities": lambda client, call: frame(2, 0, 99, bytes(5)),
    "window updates": lambda client, call: frame(8, 0, call.id, b"\0\0\0\x01"),
    "empty data": lambda client, call: frame(0, 0, call.id, b""),
    "unknown frames": lambda client, call: frame(99, 0, 0, b""),
}


@pytest.mark.parametrize("flood", FLOODS)
async def test_a_flood_of_frames_closes_the_connection(flood, autojump_clock):
    """These frames cost the server time without advancing any call."""
    async with connected() as client:
        call = await client.start(RANGE)
        await client.send_raw(FLOODS[flood](client, call) * 500)
        await trio.sleep(10)
        assert client.terminated is None
        await client.send_raw(FLOODS[flood](client, call) * 3000)
        await client.closed.wait()
        assert client.terminated == CALM


@pytest.mark.slow
async def test_a_flood_of_stream_resets_closes_the_connection(autojump_clock):
    """In this "rapid reset" attack, immediately cancelled calls cost the client nothing (CVE-2023-44487)."""
    async with connected() as client:
        with contextlib.suppress(trio.BrokenResourceError, h2.exceptions.ProtocolError):
            for _ in range(3000):
                await (await client.start(RANGE)).cancel()
        await client.closed.wait()
        assert client.terminated == CALM


async def test_frames_are_handled_a_few_at_a_time():
    """A burst of frames from one client must not starve the cluster's own tasks."""
    turns = 0

    async def count_turns():
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with connected() as client:
        call = await client.start(RANGE)
        assert await works(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count_turns)
            await client.send_raw(frame(0, 0, call.id, b"\0") * 4 + frame(0, 0, call.id, b"") * 800)
            assert await works(client)
            nursery.cancel_scope.cancel()
    assert turns >= 800 / http2.FRAMES_PER_SLICE


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff\xff\x00\x00\x00\x00\x00\x01",
        frame(1, 0, 1, b"") + frame(9, 0, 1, bytes(16_000)) * 2,
    ],
)
async def test_an_oversized_frame_or_header_closes_the_connection(data, autojump_clock):
    """Covers a frame above the size limit, and a CONTINUATION flood (CVE-2024-27316)."""
    async with connected() as client:
        await client.send_raw(data)
        await client.closed.wait()
        assert client.terminated == CALM


async def test_the_header_size_limit_applies_after_decompression(autojump_clock):
    """Huffman coding fits both requests in one frame. The second is over the limit once it is decoded."""
    async with connected() as client:
        assert 1 == (await client.unary(RANGE, RangeRequest(), RangeResponse, padding="a" * 15_000)).count
        await client.start(RANGE, padding="a" * http2.HEADERS_BYTES_MAX)
        with trio.fail_after(1):
            await client.closed.wait()
        assert CALM == client.terminated


@pytest.mark.parametrize(
    ("data", "reason"),
    [(b"GET / HTTP/1.1\r\n\r\n", "invalid HTTP/2"), (b"\x16\x03\x01\x02\0\x01", "the client uses TLS")],
)
async def test_a_client_of_another_protocol_is_disconnected(data, reason, caplog, autojump_clock):
    """The log gives the reason."""
    async with serving(SERVICES) as listener:
        stream = listener.connect()
        await stream.send_all(data)
        while await stream.receive_some():
            pass
    assert reason in caplog.text


async def test_a_connection_without_a_preface_times_out(autojump_clock):
    """The timeout is ten seconds, so that idle sockets do not exhaust the server's connections."""
    async with serving(SERVICES) as listener:
        stream = listener.connect()
        while await stream.receive_some():
            pass
        assert trio.current_time() == pytest.approx(10, abs=1)


@pytest.mark.portable
@settings(max_examples=200, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.lists(st.tuples(st.integers(0, 11), st.integers(0, 255), st.integers(0, 5), st.binary(max_size=40)), max_size=12)
)
@example([(1, 4, 3, b"")])  # opens a stream, and the server answers on it
def test_arbitrary_bytes_cause_no_server_error(caplog, frames):
    """At worst, the connection is closed. No error is logged."""

    async def main():
        async with serving(SERVICES) as listener, GrpcClient.connected(listener.connect()) as client:
            await client.start(RANGE)
            client.h2.receive_data = lambda _: []  # h2 knows nothing of the raw frames, and may reject the replies
            with contextlib.suppress(trio.BrokenResourceError):
                await client.send_raw(b"".join(frame(*one) for one in frames))
            await trio.testing.wait_all_tasks_blocked()

    caplog.clear()
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [] == [record.message for record in caplog.records if record.levelname == "ERROR"]


# -- TLS ---------------------------------------------------------------------------------------------------------------


AUTHORITY = trustme.CA(key_type=trustme.KeyType.ECDSA)


def contexts(*, client_has_certificate):
    """Server and client; the server asks for a certificate."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    AUTHORITY.issue_cert("localhost", key_type=trustme.KeyType.ECDSA).configure_cert(server)
    if client_has_certificate:
        AUTHORITY.issue_cert("client", key_type=trustme.KeyType.ECDSA).configure_cert(client)
    for context in server, client:
        AUTHORITY.configure_trust(context)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in server, client:
        context.set_alpn_protocols(ALPN_PROTOCOLS)
    return server, client


async def test_mutual_tls_works_and_negotiates_h2():
    """Uses a real socket. gRPC libraries require h2 to be negotiated through ALPN."""
    accepting, dialing = contexts(client_has_certificate=True)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listeners[0].socket.getsockname()[1]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: serve_grpc(SERVICES, listeners, tls=lambda: accepting))
        stream = trio.SSLStream(
            await trio.open_tcp_stream("127.0.0.1", port), dialing, server_hostname="localhost", https_compatible=True
        )
        async with GrpcClient.connected(stream) as client:
            assert await works(client)
            assert stream.selected_alpn_protocol() == "h2"
        nursery.cancel_scope.cancel()


async def test_a_client_without_certificate_is_refused(caplog):
    """The log gives the reason."""
    accepting, dialing = contexts(client_has_certificate=False)
    async with serving(SERVICES, tls=lambda: accepting) as listener:
        stream = trio.SSLStream(listener.connect(), dialing, server_hostname="localhost", https_compatible=True)
        with contextlib.suppress(trio.BrokenResourceError):
            assert await stream.receive_some() == b""
    assert "PEER_DID_NOT_RETURN_A_CERTIFICATE" in caplog.text
