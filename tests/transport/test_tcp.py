"""TCP on real loopback sockets, with peers that violate the protocol."""

import contextlib
import dataclasses
import socket
import struct
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio
import trio.testing
from timers import wait_for_timer
from trio.testing import MockClock

from replikv.errors import InternalError
from replikv.settings import Settings
from replikv.testing.transport_suite.fixture import RecordingReceiver
from replikv.transport.addresses import parse_address
from replikv.transport.base import Channel, Hello
from replikv.transport.connection import Connection, set_tcp_options
from replikv.transport.handshake import CALL, CHANNEL, FRAMES, Initiator, Responder
from replikv.transport.links import NON_MEMBER_CALLS_MAX
from replikv.transport.sending import NoSigpipeStream
from replikv.transport.tcp import CHANNELS_PER_PEER_MAX, HANDSHAKES_MAX, TcpTransport
from replikv.transport.wire import RefusedError, encode_frames

SETTINGS = Settings(reconnect_delay_s=0.005, reconnect_delay_max_s=0.02, connect_timeout_s=5.0)
IMPATIENT = dataclasses.replace(SETTINGS, connect_timeout_s=0.2)
PATIENT = dataclasses.replace(SETTINGS, connect_timeout_s=60.0)
STRANGER = RecordingReceiver("stranger").hello()


DEADLINE_S = 60.0
"""The limit for a test that hangs."""


@contextlib.asynccontextmanager
async def serving(
    settings: Settings = SETTINGS, listen: str = "127.0.0.1:0"
) -> AsyncIterator[tuple[TcpTransport, RecordingReceiver, str]]:
    """The transport of the node "a", its receiver and its address."""
    transport, receiver = TcpTransport(), RecordingReceiver("a")

    async def run(task_status: trio.TaskStatus[str]) -> None:
        await transport.run(receiver, listen=listen, settings=settings, task_status=task_status)

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            yield transport, receiver, await nursery.start(run)
            nursery.cancel_scope.cancel()


async def dial(address: str) -> trio.SocketStream:
    return await trio.open_tcp_stream(*parse_address(address))


async def dial_admitted(address: str, purpose: str = FRAMES, hello: Hello = STRANGER) -> trio.SocketStream:
    """A raw connection that the transport has admitted."""
    stream = await dial(address)
    try:
        await Connection(stream).do_handshake(Initiator(hello, purpose, lambda hello: None))
    except BaseException:
        await stream.aclose()
        raise
    return stream


@contextlib.asynccontextmanager
async def raw_peer() -> AsyncIterator[tuple[str, trio.SocketListener]]:
    """A listener whose connections the test controls."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}", listener


async def accept_admitted(listener: trio.SocketListener, node_id: str) -> trio.SocketStream:
    """Accept the next connection, and admit it under this node id."""
    stream = await listener.accept()
    hello = RecordingReceiver(node_id).hello()
    await Connection(stream).do_handshake(Responder(hello, lambda hello, purpose: None))
    return stream


async def wait_closed(stream: trio.SocketStream) -> bytes:
    """The bytes that the other side sends before it closes the connection."""
    said = b""
    with contextlib.suppress(trio.BrokenResourceError):
        while data := await stream.receive_some():
            said += data
    return said


# -- unknown processes -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"\xff" * 100_000,
        struct.pack(">I", 4097),
        encode_frames([b""]),
        encode_frames([b"replikv\n\xa0"]),
        encode_frames([b"replikv\n" + b"\x9f" * 4000]),
    ],
    ids=["http", "ones", "too long", "empty", "empty map", "deep"],
)
async def test_garbage_closes_the_connection_without_a_response(said: bytes) -> None:
    """Real peers are still served afterwards."""
    async with serving() as (_, receiver, address):
        async with await dial(address) as stream:
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.send_all(said)
            assert b"" == await wait_closed(stream)
        async with await dial_admitted(address) as stream:
            await stream.send_all(encode_frames([b"frame"]))
            assert [b"frame"] == await receiver.wait_frames(1)


async def test_a_tls_dialer_gets_an_alert_from_a_plain_listener() -> None:
    async with serving() as (_, _, address), await dial(address) as stream:
        await stream.send_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        assert b"\x15\x03\x01\x00\x02\x02\x46" == await wait_closed(stream)


async def test_a_handshake_may_arrive_byte_by_byte() -> None:
    """The first frames may also arrive in the same packet as the proof."""
    async with serving() as (_, receiver, address), await dial(address) as stream:
        handshake = Initiator(STRANGER, FRAMES, lambda hello: None)
        for byte in handshake.start():
            await stream.send_all(bytes([byte]))
        challenge = bytes(await stream.receive_some())
        await stream.send_all(handshake.receive(challenge[4:]) + encode_frames([b"frame"]))
        assert [b"frame"] == await receiver.wait_frames(1)


async def test_a_peer_without_a_common_version_is_refused() -> None:
    """The reason includes both version ranges."""
    async with serving() as (_, receiver, address), await dial(address) as stream:
        future = dataclasses.replace(STRANGER, protocol_min=8, protocol_max=9)
        with pytest.raises(RefusedError, match=r"1 to 2.*8 to 9"):
            await Connection(stream).do_handshake(Initiator(future, FRAMES, lambda hello: None))
        assert [] == receiver.hellos


@pytest.mark.parametrize("said", [b"", b"\x00", struct.pack(">I", 4096) + b"replikv\n"], ids=["none", "some", "more"])
async def test_a_handshake_that_never_ends_times_out(mock_clock: MockClock, said: bytes) -> None:
    """A handshake that is not finished within ``connect_timeout_s`` is closed."""
    async with serving(IMPATIENT) as (_, _, address), await dial(address) as stream:
        if said:
            await stream.send_all(said)
        await wait_for_timer(IMPATIENT.connect_timeout_s)
        mock_clock.jump(IMPATIENT.connect_timeout_s)
        assert b"" == await wait_closed(stream)


async def test_silent_connections_do_not_keep_peers_out() -> None:
    """At the limit of pending handshakes, each new connection closes the oldest, so a peer can still connect."""
    async with serving(PATIENT) as (_, receiver, address), contextlib.AsyncExitStack() as stack:
        silent = [await stack.enter_async_context(await dial(address)) for _ in range(HANDSHAKES_MAX + 5)]
        for oldest in silent[:5]:
            assert b"" == await wait_closed(oldest)
        stream = await stack.enter_async_context(await dial_admitted(address))
        await stream.send_all(encode_frames([b"frame"]))
        assert [b"frame"] == await receiver.wait_frames(1)
        assert b"" == await wait_closed(silent[5])
        await expect_open(silent[6], silent[-1])


async def test_admitted_connections_do_not_count_as_handshakes() -> None:
    async with serving(PATIENT) as (_, _, address), await dial(address) as slow:
        for _ in range(HANDSHAKES_MAX + 1):
            async with await dial_admitted(address):
                pass
        await expect_open(slow)
        await Connection(slow).do_handshake(Initiator(STRANGER, FRAMES, lambda hello: None))


async def expect_open(*streams: trio.SocketStream) -> None:
    """Check that these connections are still open, after the time in which they would have been closed."""
    await trio.testing.wait_all_tasks_blocked()
    for stream in streams:
        with trio.move_on_after(0) as scope:
            await wait_closed(stream)
        assert scope.cancelled_caught


# -- admitted peers that violate the protocol --------------------------------------------------------------------------


async def test_an_oversized_frame_closes_the_connection() -> None:
    """The header alone is enough. The transport does not wait for the payload."""
    async with serving() as (_, receiver, address), await dial_admitted(address) as stream:
        await stream.send_all(encode_frames([b"good"]) + struct.pack(">I", SETTINGS.frame_bytes_max + 1))
        assert b"" == await wait_closed(stream)
        assert len(receiver.frames) <= 1


async def test_a_new_connection_from_a_peer_replaces_its_old_one() -> None:
    """The old connection may be half-open."""
    async with (
        serving() as (_, receiver, address),
        await dial_admitted(address) as older,
        await dial_admitted(address) as newer,
    ):
        assert b"" == await wait_closed(older)
        await newer.send_all(encode_frames([b"newer"]))
        assert [b"newer"] == await receiver.wait_frames(1)


async def test_unexpected_data_from_a_responder_causes_a_reconnect() -> None:
    """A responder must send nothing on a ``frames`` connection after the handshake."""
    async with serving() as (transport, receiver, _), raw_peer() as (address, listener):
        transport.set_peer("b", address)
        async with await accept_admitted(listener, "b") as stream:
            await stream.send_all(b"?")
            await receiver.wait_event("disconnected", "b")
        async with await accept_admitted(listener, "b"):
            await receiver.wait_event("connected", "b", times=2)


async def test_a_closed_idle_connection_is_detected_without_sending() -> None:
    async with serving() as (transport, receiver, _), raw_peer() as (address, listener):
        transport.set_peer("b", address)
        async with await accept_admitted(listener, "b"):
            await receiver.wait_event("connected", "b")
        await receiver.wait_event("disconnected", "b")


async def test_a_slow_peer_has_a_bounded_queue_and_delays_no_others() -> None:
    """The queue for a peer that reads nothing is bounded, and frames for other peers are not delayed."""
    async with serving() as (a, receiver, _), serving_as("b") as (other, b_address), raw_peer() as (address, listener):
        a.set_peer("slow", address)
        async with await accept_admitted(listener, "slow"):
            await receiver.wait_event("connected", "slow")
            a.set_peer("b", b_address)
            await receiver.wait_event("connected", "b")
            frame = bytes(SETTINGS.frame_bytes_max)
            while a.send("slow", frame):
                await trio.lowlevel.checkpoint()
            assert SETTINGS.outbox_bytes_max // 2 < a.statistics()["slow"]["queued_bytes"] <= SETTINGS.outbox_bytes_max
            a.send("b", b"frame")
            assert [b"frame"] == await other.wait_frames(1)
            assert not a.send("slow", frame)
            assert 0 == a.statistics()["b"]["dropped_frames"]


@pytest.mark.portable
@pytest.mark.linux("relies on TCP_USER_TIMEOUT")
async def test_a_stalled_connection_is_closed(mock_clock: MockClock) -> None:
    """A half-open connection with queued frames is closed after about ``connect_timeout_s``, and its memory is
    freed.
    """
    async with serving(IMPATIENT) as (transport, receiver, _), raw_peer() as (address, listener):
        transport.set_peer("b", address)
        async with await accept_admitted(listener, "b"):
            await receiver.wait_event("connected", "b")
            mock_clock.rate = 1.0  # the handshake had all the time it needed
            for _ in range(3):
                transport.send("b", bytes(SETTINGS.frame_bytes_max))
            await receiver.wait_event("disconnected", "b")
            assert 0 == transport.statistics()["b"]["queued_bytes"]


@contextlib.asynccontextmanager
async def serving_as(node_id: str) -> AsyncIterator[tuple[RecordingReceiver, str]]:
    """Another peer, which follows the protocol."""
    receiver = RecordingReceiver(node_id)

    async def run(task_status: trio.TaskStatus[str]) -> None:
        await TcpTransport().run(receiver, listen="127.0.0.1:0", settings=SETTINGS, task_status=task_status)

    async with trio.open_nursery() as nursery:
        yield receiver, await nursery.start(run)
        nursery.cancel_scope.cancel()


# -- dialing -----------------------------------------------------------------------------------------------------------


async def test_a_responder_that_never_answers_times_out() -> None:
    """A dial without an answer fails after ``connect_timeout_s``. ``open_channel`` raises with the reason."""
    async with serving(IMPATIENT) as (transport, _, _), raw_peer() as (address, _):
        transport.set_peer("b", address)
        with pytest.raises(OSError, match=r"did not answer within 0\.2 s"):
            await transport.open_channel("b")


async def test_a_closed_port_is_reported_with_the_system_error() -> None:
    async with serving() as (transport, _, _):
        async with raw_peer() as (address, _):
            pass
        transport.set_peer("b", address)
        with pytest.raises(OSError, match=r"cannot be reached: .*(refused|WSAECONNREFUSED)"):
            await transport.open_channel("b")


async def test_sending_an_oversized_frame_is_an_internal_error() -> None:
    """A frame over the limit raises InternalError, and is not sent."""
    async with serving() as (transport, receiver, _), raw_peer() as (address, listener):
        transport.set_peer("b", address)
        async with await accept_admitted(listener, "b"):
            await receiver.wait_event("connected", "b")
            with pytest.raises(InternalError, match="frame_bytes_max"):
                transport.send("b", bytes(SETTINGS.frame_bytes_max + 1))
    async with serving() as (transport, _, _), serving_as("b") as (_, address):
        channel = await transport.call(address, STRANGER, SETTINGS)
        with pytest.raises(InternalError, match=r"a channel frame of .* exceeds the limit"):
            await channel.send(bytes(SETTINGS.frame_bytes_max + 1))
        await channel.aclose()


# -- listening ---------------------------------------------------------------------------------------------------------


async def test_listening_on_a_host_name_binds_all_its_addresses() -> None:
    """They all get the same free port, and the reported address keeps the host name."""
    async with serving(listen="localhost:0") as (_, receiver, address):
        host, port = parse_address(address)
        assert "localhost" == host
        reached = 0
        for resolved in {str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}:
            with contextlib.suppress(OSError):  # ::1 fails where IPv6 is disabled
                async with await trio.open_tcp_stream(resolved, port) as stream:
                    await Connection(stream).do_handshake(Initiator(STRANGER, FRAMES, lambda hello: None))
                    reached += 1
        assert reached == len(receiver.hellos)
        assert reached >= 1


@pytest.mark.linux("reads TCP_KEEPIDLE and TCP_USER_TIMEOUT")
async def test_sockets_get_nodelay_keepalive_and_a_user_timeout() -> None:
    async with raw_peer() as (address, _), await dial(address) as stream:
        set_tcp_options(stream, 5.0)
        options = {
            name: stream.getsockopt(level, option)
            for name, level, option in (
                ("nodelay", socket.IPPROTO_TCP, socket.TCP_NODELAY),
                ("keepalive", socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                ("idle_s", socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
                ("silence_ms", socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
            )
        }
        assert {"nodelay": 1, "keepalive": 1, "idle_s": 2, "silence_ms": 5000} == options


# -- channels ----------------------------------------------------------------------------------------------------------


async def test_eof_in_the_middle_of_a_frame_breaks_the_channel() -> None:
    """It raises BrokenResourceError, whereas EOF between frames raises EndOfChannel."""
    async with serving() as (_, receiver, address):
        outcome: list[str] = []
        ended = trio.Event()

        async def receive(node_id: str, channel: Any) -> None:
            try:
                await channel.receive()
            except (trio.BrokenResourceError, trio.EndOfChannel) as exc:
                outcome.append(type(exc).__name__)
            ended.set()

        receiver.serve = receive
        for said in (encode_frames([b"frame"])[:-1], b""):
            async with await dial_admitted(address, CHANNEL) as stream:
                await stream.send_all(said)
            await ended.wait()
            ended = trio.Event()
        assert ["BrokenResourceError", "EndOfChannel"] == outcome


async def test_opening_a_channel_fails_if_the_transport_stops() -> None:
    """If the transport stops during a dial, ``open_channel`` raises, and the connection is closed."""
    transport = TcpTransport()

    async def run(task_status: trio.TaskStatus[str]) -> None:
        await transport.run(RecordingReceiver("a"), listen="127.0.0.1:0", settings=PATIENT, task_status=task_status)

    async def open_channel() -> None:
        with pytest.raises(OSError, match="the transport has stopped"):
            await transport.open_channel("b")

    with trio.fail_after(DEADLINE_S):
        async with raw_peer() as (address, listener), trio.open_nursery() as opening:
            transport.set_peer("b", address)
            async with trio.open_nursery() as running:
                await running.start(run)
                of_the_link = await listener.accept()
                opening.start_soon(open_channel)
                of_the_channel = await listener.accept()
                running.cancel_scope.cancel()
            async with of_the_link, of_the_channel:
                hello = RecordingReceiver("b").hello()
                await Connection(of_the_channel).do_handshake(Responder(hello, lambda hello, purpose: None))
                assert b"" == await wait_closed(of_the_channel)


async def test_the_number_of_channels_per_peer_is_limited() -> None:
    """A peer can open CHANNELS_PER_PEER_MAX channels. Another one is refused until one of them is closed."""
    async with serving() as (_, _, address), contextlib.AsyncExitStack() as stack:
        streams = [
            await stack.enter_async_context(await dial_admitted(address, CHANNEL)) for _ in range(CHANNELS_PER_PEER_MAX)
        ]
        with pytest.raises(RefusedError, match=r"already has .* channels open"):
            await dial_admitted(address, CHANNEL)
        async with await dial_admitted(address, CHANNEL, dataclasses.replace(STRANGER, node_id="another")):
            pass
        await streams[0].send_eof()
        assert b"" == await wait_closed(streams[0])
        async with await dial_admitted(address, CHANNEL):
            pass


async def test_dropping_a_peer_closes_its_connection_and_discards_unread_frames() -> None:
    async with serving() as (transport, receiver, address), await dial_admitted(address) as stream:
        await stream.send_all(encode_frames([b"before"]))
        assert [b"before"] == await receiver.wait_frames(1)
        # There is no checkpoint here, so the frame has arrived, but no task has read it.
        NoSigpipeStream(stream).send_nowait(encode_frames([b"after"]))
        transport.set_peer("stranger", None)
        assert b"" == await wait_closed(stream)
        assert [("stranger", b"before")] == receiver.frames


async def test_dropping_a_peer_closes_its_channel_even_while_the_handler_is_busy() -> None:
    async with serving() as (transport, receiver, address):
        done, outcome = trio.Event(), list[str]()

        async def busy(node_id: str, channel: Channel) -> None:
            await done.wait()
            try:
                await channel.send(b"frame")
            except trio.BrokenResourceError:
                outcome.append(node_id)
                raise

        receiver.serve = busy
        async with await dial_admitted(address, CHANNEL) as stream:
            transport.set_peer("stranger", None)
            assert b"" == await wait_closed(stream)
        done.set()
        async with await dial_admitted(address) as stream:
            await stream.send_all(encode_frames([b"frame"]))
            assert [b"frame"] == await receiver.wait_frames(1)
        assert ["stranger"] == outcome


# -- calls -------------------------------------------------------------------------------------------------------------


async def test_concurrent_calls_from_non_members_are_limited() -> None:
    """Exactly NON_MEMBER_CALLS_MAX calls are served, and the rest are rejected with a reason. Members can still
    connect.
    """
    async with serving() as (_, receiver, address):
        channels, refusals = list[Channel](), list[str]()

        async def call() -> None:
            try:
                channels.append(await TcpTransport().call(address, STRANGER, SETTINGS))
            except OSError as exc:
                refusals.append(str(exc))

        async with trio.open_nursery() as nursery:
            for _ in range(2 * NON_MEMBER_CALLS_MAX):
                nursery.start_soon(call)
        assert (NON_MEMBER_CALLS_MAX, NON_MEMBER_CALLS_MAX) == (len(channels), len(refusals))
        assert all(f"{NON_MEMBER_CALLS_MAX} non-members are already being served" in refusal for refusal in refusals)
        for purpose in (FRAMES, CHANNEL):  # as a member
            async with await dial_admitted(address, purpose):
                pass
        for channel in channels:
            await channel.aclose()
        assert [STRANGER] * NON_MEMBER_CALLS_MAX == receiver.strangers


async def test_calls_do_not_count_towards_the_member_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replikv.transport.tcp.CONNECTIONS_MAX", 1)
    async with (
        serving() as (_, _, address),
        await dial_admitted(address, CALL),
        await dial_admitted(address),
        await dial_admitted(address, CALL),
    ):
        with pytest.raises(RefusedError, match="1 connections are already open"):
            await dial_admitted(address, CHANNEL)


async def test_a_call_without_a_common_protocol_version_fails() -> None:
    """It raises OSError with the responder's reason."""
    async with serving() as (transport, receiver, address):
        future = dataclasses.replace(STRANGER, protocol_min=8, protocol_max=9)
        with pytest.raises(OSError, match=f"cannot connect to {address}: .*1 to 2.*8 to 9"):
            await transport.call(address, future, SETTINGS)
        assert [] == receiver.strangers


@pytest.mark.parametrize(
    ("said", "words"),
    [
        (None, r"did not answer within 0\.2 s"),
        (b"", "closed the connection during the handshake"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "the limit is 4096"),
        (encode_frames([b"hello"]), "not a replikv peer"),
    ],
    ids=["nothing", "hangs up", "http", "frame"],
)
async def test_a_call_to_another_kind_of_server_fails(said: bytes | None, words: str) -> None:
    """A call to a process that is not a peer raises OSError with the reason within ``connect_timeout_s``, and closes
    its connection.
    """
    with trio.fail_after(DEADLINE_S):
        async with raw_peer() as (address, listener), trio.open_nursery() as nursery:

            async def answer() -> None:
                async with await listener.accept() as stream:
                    hello = await stream.receive_some()
                    if said is not None:
                        await stream.send_all(said)
                        with contextlib.suppress(trio.BrokenResourceError):
                            await stream.send_eof()
                    assert hello
                    assert b"" == await wait_closed(stream)

            nursery.start_soon(answer)
            with pytest.raises(OSError, match=words):
                await TcpTransport().call(address, STRANGER, IMPATIENT)


async def test_a_cancelled_call_closes_its_connection() -> None:
    with trio.fail_after(DEADLINE_S):
        async with raw_peer() as (address, listener), trio.open_nursery() as nursery:
            nursery.start_soon(TcpTransport().call, address, STRANGER, SETTINGS)
            async with await listener.accept() as stream:
                await stream.receive_some()
                nursery.cancel_scope.cancel()
                with trio.CancelScope(shield=True):
                    assert b"" == await wait_closed(stream)


async def test_an_oversized_frame_closes_its_call_but_does_not_stop_the_transport() -> None:
    async with serving() as (_, receiver, address):
        async with await dial_admitted(address, CALL) as stream:
            await stream.send_all(struct.pack(">I", SETTINGS.frame_bytes_max + 1))
            assert b"" == await wait_closed(stream)
        async with await dial_admitted(address) as stream:
            await stream.send_all(encode_frames([b"frame"]))
            assert [b"frame"] == await receiver.wait_frames(1)
