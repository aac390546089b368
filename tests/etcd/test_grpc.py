"""gRPC calls: messages, status codes, deadlines and cancellation."""

import pytest
import trio
from grpc_client import GrpcClient, serving

from replikv.etcd.grpc import MESSAGE_BYTES_MAX, GrpcError, Status, bidirectional, server_streaming, unary
from replikv.etcd.rpc import (
    KeyValue,
    RangeRequest,
    RangeResponse,
    WatchCancelRequest,
    WatchRequest,
    WatchResponse,
)

RANGE = "/test.KV/Range"
WATCH = "/test.Watch/Watch"


def ranging(handler):
    """A service whose Range does this."""
    return {"test.KV": {"Range": unary(RangeRequest, RangeResponse, handler)}}


async def echo(request, context):
    """The key that was asked for."""
    return RangeResponse(kvs=(KeyValue(key=request.key),), count=request.limit)


async def call(services, request, *, path=RANGE, **metadata):
    """The response of a method of these services, or its error."""
    async with serving(services) as listener, GrpcClient.connected(listener.connect()) as client:
        try:
            return await client.unary(path, request, RangeResponse, **metadata)
        except GrpcError as error:
            return error


async def test_a_call_returns_the_result_of_its_handler():
    found = await call(ranging(echo), RangeRequest(key=b"a", limit=3))
    assert RangeResponse(kvs=(KeyValue(key=b"a"),), count=3) == found


async def test_failing_with_another_tasks_exception_does_not_disturb_that_task():
    """The traceback includes a frame of that task, which is still running."""

    async def worker(task_status):
        try:
            int("shared")
        except ValueError as exc:
            task_status.started(exc)
        await finished.wait()

    async def fail(request, context):
        raise shared

    finished = trio.Event()
    async with trio.open_nursery() as nursery:
        shared = await nursery.start(worker)
        assert Status.INTERNAL == (await call(ranging(fail), RangeRequest(key=b"a"))).status
        finished.set()


async def test_a_message_may_be_larger_than_the_flow_control_window():
    """Both sides send window updates while it is in transit."""
    key = bytes(range(250)) * 8000
    found = await call(ranging(echo), RangeRequest(key=key))
    assert key == found.kvs[0].key


async def test_a_handler_receives_the_metadata_and_the_deadline(autojump_clock):
    """Clients of etcd send metadata such as ``hasleader``."""
    contexts = []

    async def handle(request, context):
        contexts.append((context.metadata["hasleader"], context.deadline - trio.current_time()))
        return RangeResponse()

    await call(ranging(handle), RangeRequest(), hasleader="true", grpc_timeout="1500m")
    assert [("true", pytest.approx(1.5))] == contexts


async def fails_with(status, message, *arguments, **options):
    """Expect a call to end so."""
    error = await call(*arguments, **options)
    assert (status, message) == (error.status, error.message)


@pytest.mark.parametrize("text", ["etcdserver: key is not provided", "100 % größer\n", ""])
async def test_an_error_arrives_with_its_status_and_text(text):
    """Clients of etcd match on the text."""

    async def refuse(request, context):
        raise GrpcError(Status.INVALID_ARGUMENT, text)

    await fails_with(Status.INVALID_ARGUMENT, text, ranging(refuse), RangeRequest())


async def test_a_grpc_error_is_unwrapped_from_an_exception_group():
    """A handler that uses a nursery raises an exception group."""

    async def refuse():
        raise GrpcError(Status.NOT_FOUND, "none")

    async def handle(request, context):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refuse)
            await trio.sleep_forever()

    await fails_with(Status.NOT_FOUND, "none", ranging(handle), RangeRequest())


async def test_an_unexpected_exception_in_a_handler_fails_only_its_own_call(caplog):
    """The client gets INTERNAL without the exception's message, and the traceback is logged."""

    async def handle(request, context):
        if not request.key:
            raise ZeroDivisionError("secret")
        return RangeResponse(count=1)

    async with serving(ranging(handle)) as listener, GrpcClient.connected(listener.connect()) as client:
        with pytest.raises(GrpcError, match="ZeroDivisionError") as raised:
            await client.unary(RANGE, RangeRequest(), RangeResponse)
        assert raised.value.status == Status.INTERNAL
        assert "secret" not in raised.value.message
        assert RangeResponse(count=1) == await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)
    assert "secret" in caplog.text


async def test_unknown_methods_are_unimplemented():
    """Clients then fall back to another method, or report the error."""
    await fails_with(Status.UNIMPLEMENTED, "unknown service x.Y", {}, RangeRequest(), path="/x.Y/Z")
    message = "unknown method Put for service test.KV"
    await fails_with(Status.UNIMPLEMENTED, message, ranging(echo), RangeRequest(), path="/test.KV/Put")


async def test_a_call_fails_with_deadline_exceeded_at_its_deadline(autojump_clock):
    """Its handler is cancelled."""

    async def handle(request, context):
        await trio.sleep_forever()

    message = "context deadline exceeded"
    await fails_with(Status.DEADLINE_EXCEEDED, message, ranging(handle), RangeRequest(), grpc_timeout="2S")
    assert trio.current_time() == pytest.approx(2, abs=0.5)


@pytest.mark.parametrize("timeout", ["", "S", "1", "-1S", "1x", "123456789S", "²S"])
async def test_a_malformed_timeout_is_an_error(timeout):
    """A call must never run without the deadline that its client intended."""
    error = await call(ranging(echo), RangeRequest(), grpc_timeout=timeout)
    assert error.status == Status.INTERNAL
    assert "malformed grpc-timeout" in error.message


async def test_a_cancelled_call_cancels_its_handler(autojump_clock):
    """Other calls on the same connection are unaffected."""
    begun, cancelled = trio.Event(), trio.Event()

    async def handle(request, context):
        if request.key:
            return RangeResponse(count=1)
        begun.set()
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    async with serving(ranging(handle)) as listener, GrpcClient.connected(listener.connect()) as client:
        slow = await client.start(RANGE)
        await slow.send(RangeRequest())
        await begun.wait()
        await slow.cancel()
        await cancelled.wait()
        assert RangeResponse(count=1) == await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)


async def test_an_invalid_request_is_refused():
    """The message is compressed, too large, truncated, malformed or missing."""
    expected = {
        b"\x01\0\0\0\x01a": Status.UNIMPLEMENTED,
        b"\0" + (MESSAGE_BYTES_MAX + 1).to_bytes(4): Status.RESOURCE_EXHAUSTED,
        b"\0\0\0\0\x05ab": Status.INTERNAL,
        b"\0\0": Status.INTERNAL,
        b"\0\0\0\0\x01\x0a": Status.INTERNAL,
        b"": Status.INTERNAL,
    }
    async with serving(ranging(echo)) as listener, GrpcClient.connected(listener.connect()) as client:
        for data, status in expected.items():
            begun = await client.start(RANGE)
            await begun.send_bytes(data)
            await begun.end()
            with pytest.raises(GrpcError) as raised:
                await begun.receive(RangeResponse)
            assert status == raised.value.status


async def test_a_stream_carries_messages_both_ways():
    """A client that has half-closed the stream still receives messages."""

    async def handle(requests, send, context):
        seen = [request.cancel_request.watch_id async for request in requests]
        for watch_id in seen:
            await send(WatchResponse(watch_id=watch_id))

    services = {"test.Watch": {"Watch": bidirectional(WatchRequest, WatchResponse, handle)}}
    async with serving(services) as listener, GrpcClient.connected(listener.connect()) as client:
        watch = await client.start(WATCH)
        for watch_id in 1, 2:
            await watch.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))
        await watch.end()
        assert [1, 2] == [(await watch.receive(WatchResponse)).watch_id for _ in range(2)]
        assert await watch.receive(WatchResponse) is None


async def test_a_server_streaming_call_returns_several_responses():
    """Examples are etcd's Snapshot and Observe."""

    async def handle(request, send, context):
        for count in range(request.limit):
            await send(RangeResponse(count=count + 1))

    services = {"test.KV": {"Range": server_streaming(RangeRequest, RangeResponse, handle)}}
    async with serving(services) as listener, GrpcClient.connected(listener.connect()) as client:
        begun = await client.start(RANGE)
        await begun.send(RangeRequest(limit=3))
        await begun.end()
        assert [1, 2, 3] == [(await begun.receive(RangeResponse)).count for _ in range(3)]
        assert await begun.receive(RangeResponse) is None


async def test_a_response_encoded_in_several_pieces_arrives_as_one_message():
    async def handle(request, context):
        parts = [RangeResponse(count=2), *(RangeResponse(kvs=[KeyValue(key=key)]) for key in (b"a", b"b"))]
        return [part.SerializeToString() for part in parts]

    expected = RangeResponse(kvs=[KeyValue(key=b"a"), KeyValue(key=b"b")], count=2)
    assert expected == await call(ranging(handle), RangeRequest())


async def test_calls_end_with_unavailable_when_the_server_stops(autojump_clock):
    """Clients then try another server."""
    begun = trio.Event()

    async def handle(request, context):
        begun.set()
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        async with serving(ranging(handle)) as listener:
            client = await nursery.start(keep_client, listener.connect())
            slow = await client.start(RANGE)
            await slow.send(RangeRequest())
            await begun.wait()
        with pytest.raises(GrpcError, match="the server is stopping") as raised:
            await slow.receive(RangeResponse)
        assert raised.value.status == Status.UNAVAILABLE
        assert client.terminated == 0
        nursery.cancel_scope.cancel()


async def keep_client(stream, *, task_status):
    """A client that outlives the server."""
    async with GrpcClient.connected(stream) as client:
        task_status.started(client)
        await trio.sleep_forever()
