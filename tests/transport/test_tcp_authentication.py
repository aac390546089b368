"""Secrets and TLS over real sockets: valid, wrong, expired and missing credentials, and bytes that change in
transit.
"""

import contextlib
import dataclasses
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio
from certificates import OTHER_AUTHORITY, TOMORROW, YESTERDAY, anonymous_contexts, contexts, single_context
from timers import wait_for_timer
from trio.testing import MockClock

from replikv.errors import AuthenticationError, ConfigurationError
from replikv.settings import Settings
from replikv.testing.transport_suite.fixture import RecordingReceiver
from replikv.transport.addresses import parse_address
from replikv.transport.authentication import SharedSecret
from replikv.transport.connection import Connection, ConnectionLostError
from replikv.transport.handshake import CALL, CHANNEL, FRAMES, Initiator
from replikv.transport.tcp import HANDSHAKES_MAX, TcpTransport
from replikv.transport.tls import TlsContexts
from replikv.transport.wire import DeclinedError, RefusedError, UnauthenticatedError, encode_frames

SETTINGS = Settings(reconnect_delay_s=0.005, reconnect_delay_max_s=0.02, connect_timeout_s=5.0)
IMPATIENT = dataclasses.replace(SETTINGS, connect_timeout_s=0.3)
SECRET, OTHER = "a secret for this test only", "a secret for another test only"
STRANGER = RecordingReceiver("stranger").hello()
DEADLINE_S = 60.0

LAST_WEEK, NEXT_WEEK = YESTERDAY - (TOMORROW - YESTERDAY) * 3, TOMORROW + (TOMORROW - YESTERDAY) * 3
EXPIRED = contexts(not_before=LAST_WEEK, not_after=YESTERDAY)
NOT_YET = contexts(not_before=TOMORROW, not_after=NEXT_WEEK)
FOREIGN = contexts(authority=OTHER_AUTHORITY)
TRUSTING_OTHERS = contexts(trusted=OTHER_AUTHORITY)

Peer = tuple[TcpTransport, RecordingReceiver, str]


@contextlib.asynccontextmanager
async def serving(node_id: str, settings: Settings = SETTINGS, **credentials: Any) -> AsyncIterator[Peer]:
    """A transport with these credentials, its receiver and its address."""
    transport, receiver = TcpTransport(**credentials), RecordingReceiver(node_id)

    async def run(task_status: trio.TaskStatus[str]) -> None:
        await transport.run(receiver, listen="127.0.0.1:0", settings=settings, task_status=task_status)

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            yield transport, receiver, await nursery.start(run)
            nursery.cancel_scope.cancel()


async def wait_closed(stream: trio.abc.ReceiveStream) -> bytes:
    """The bytes that the other side sends before it closes the connection."""
    said = b""
    with contextlib.suppress(trio.BrokenResourceError):
        while data := await stream.receive_some():
            said += data
    return said


@contextlib.asynccontextmanager
async def proxy(target: str) -> AsyncIterator[tuple[str, list[Any]]]:
    """An address that leads to the target, and a list for functions that change the bytes from the dialer. A function
    that returns None cuts the connection.
    """
    changes: list[Any] = []

    async def pump(source: trio.SocketStream, sink: trio.SocketStream, both: trio.CancelScope, changing: bool) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := bytes(await source.receive_some()):
                if changing and changes:
                    change = changes.pop(0)
                    if change is None:
                        break
                    data = change(data)
                await sink.send_all(data)
        both.cancel()

    async def serve(near: trio.SocketStream) -> None:
        async with near, await trio.open_tcp_stream(*parse_address(target)) as far, trio.open_nursery() as nursery:
            nursery.start_soon(pump, near, far, nursery.cancel_scope, True)
            nursery.start_soon(pump, far, near, nursery.cancel_scope, False)

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}", changes
        nursery.cancel_scope.cancel()


# -- credentials -------------------------------------------------------------------------------------------------------

MISMATCHES: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "another secret": ({"secret": SECRET}, {"secret": OTHER}, "do not know the same secret"),
    "no secret here": ({}, {"secret": SECRET}, "authenticates by 'hmac-sha256'"),
    "no secret there": ({"secret": SECRET}, {}, "authenticates by 'none'"),
    "certificate of another authority here": ({"tls": FOREIGN}, {"tls": contexts()}, "rejected our certificate"),
    "certificate of another authority there": ({"tls": contexts()}, {"tls": FOREIGN}, "unable to get local issuer"),
    "another authority is trusted here": ({"tls": TRUSTING_OTHERS}, {"tls": contexts()}, "certificate was rejected"),
    "expired here": ({"tls": EXPIRED}, {"tls": contexts()}, "rejected our certificate.*EXPIRED"),
    "expired there": ({"tls": contexts()}, {"tls": EXPIRED}, "certificate has expired"),
    "not yet valid here": ({"tls": NOT_YET}, {"tls": contexts()}, "rejected our certificate"),
    "not yet valid there": ({"tls": contexts()}, {"tls": NOT_YET}, "not yet valid"),
    "no certificate here": ({"tls": anonymous_contexts()}, {"tls": contexts()}, "CERTIFICATE_REQUIRED"),
    "no certificate there": ({"tls": contexts()}, {"tls": anonymous_contexts()}, "rejected our certificate or our"),
    "TLS is right, the secret is not": (
        {"tls": contexts(), "secret": SECRET},
        {"tls": contexts(), "secret": OTHER},
        "do not know the same secret",
    ),
    "TLS is right, the secret missing": (
        {"tls": contexts()},
        {"tls": contexts(), "secret": SECRET},
        "authenticates by",
    ),
    "the secret is right, TLS is not": (
        {"tls": FOREIGN, "secret": SECRET},
        {"tls": contexts(), "secret": SECRET},
        "rejected our certificate",
    ),
}


@pytest.mark.parametrize("name", MISMATCHES)
async def test_wrong_expired_and_missing_credentials_are_refused(name: str) -> None:
    """Without valid credentials, every kind of connection fails. The dialer gets the reason, and no frame is
    received.
    """
    ours, theirs, words = MISMATCHES[name]
    async with serving("a", **ours) as (a, receiver, _), serving("b", **theirs) as (_, other, address):
        with pytest.raises(AuthenticationError, match=rf"cannot connect to {address}: .*{words}"):
            await a.call(address, STRANGER, SETTINGS)
        a.set_peer("b", address)
        with pytest.raises(AuthenticationError, match=f"cannot open a channel to b: .*{words}"):
            await a.open_channel("b")
        await receiver.wait_event("refused", "b")
        assert not a.send("b", b"frame")
        assert receiver.events[0][2].startswith("not authenticated: ")
        assert ([], [], []) == (other.hellos, other.frames, other.strangers)
        assert [] == receiver.hellos
        assert {"refused"} == {event[0] for event in receiver.events}
        assert [] == other.events


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({}, {"tls": contexts()}),
        ({"tls": contexts()}, {}),
        ({"secret": SECRET}, {"secret": SECRET, "tls": contexts()}),
        ({"secret": SECRET, "tls": contexts()}, {"secret": SECRET}),
    ],
    ids=["plain to TLS", "TLS to plain", "secret to TLS", "TLS to secret"],
)
async def test_tls_on_one_side_only_fails_with_a_reason(ours: dict[str, Any], theirs: dict[str, Any]) -> None:
    async with serving("a", **ours) as (a, _, _), serving("b", **theirs) as (_, other, address):
        with pytest.raises(AuthenticationError, match=f"cannot connect to {address}: .*(uses TLS|rejected .* our TLS)"):
            await a.call(address, STRANGER, SETTINGS)
        assert ([], [], []) == (other.hellos, other.strangers, other.events)


@pytest.mark.parametrize(
    "credentials",
    [
        {"secret": SECRET},
        {"tls": contexts()},
        {"tls": single_context()},
        {"tls": contexts(), "secret": [OTHER, SECRET]},
    ],
    ids=["secret", "TLS", "one context", "both"],
)
async def test_valid_credentials_are_accepted_for_frames_channels_and_calls(credentials: dict[str, Any]) -> None:
    async with serving("a", **credentials) as (a, receiver, _), serving("b", **credentials) as (_, other, address):
        a.set_peer("b", address)
        await receiver.wait_event("connected", "b")
        frames = [bytes([number]) * size for number, size in enumerate((0, 1, 100, 70_000, 3_000_000, 5))]
        assert all(a.send("b", frame) for frame in frames)
        assert frames == await other.wait_frames(len(frames))
        for channel in (await a.open_channel("b"), await a.call(address, STRANGER, SETTINGS)):
            for frame in (b"", b"x" * 1_000_000):
                await channel.send(frame)
                assert frame == await channel.receive()
            await channel.aclose()


# -- identity ----------------------------------------------------------------------------------------------------------


async def test_a_certificate_is_valid_only_for_its_node_id() -> None:
    """With ``tls_names``, a certificate is valid for its node id only, in both directions and for calls."""
    strict: dict[str, Any] = {"tls_names": True}
    async with (
        serving("a", tls=contexts("a", "also-a"), **strict) as (a, receiver, a_address),
        serving("b", tls=contexts("b"), **strict) as (b, other, b_address),
        serving("liar", tls=contexts("a"), **strict) as (liar, lied, _),
    ):
        a.set_peer("b", b_address)
        await receiver.wait_event("connected", "b")
        liar.set_peer("b", b_address)
        reason = "[code=wrong-certificate] 'liar' sent a certificate for a, localhost, not for 'liar'"
        await lied.wait_event("refused", "b", reason)
        with pytest.raises(OSError, match="not for 'liar'"):
            await liar.open_channel("b")
        with pytest.raises(OSError, match="not for 'stranger'"):
            await liar.call(b_address, STRANGER, SETTINGS)
        b.set_peer("liar", a_address)  # a answers there, with a certificate for another name
        with pytest.raises(OSError, match="dialed as liar but is a"):
            await b.open_channel("liar")
        assert "liar" not in {hello.node_id for hello in other.hellos}


@pytest.mark.parametrize(
    ("certificate", "node_id"), [("bb", "b"), ("b", "bb"), ("b", ""), ("*.b", "a.b"), ("b", "127.0.0.1")]
)
async def test_a_certificate_name_must_match_exactly(certificate: str, node_id: str) -> None:
    """A substring, a wildcard or the certificate's IP address does not match."""
    async with serving("a", tls=contexts("a"), tls_names=True) as (_, receiver, address):
        async with Connection(await trio.open_tcp_stream(*parse_address(address))) as connection:
            await connection.start_tls(TlsContexts(contexts(certificate), names=False).dial("127.0.0.1"))
            hello = dataclasses.replace(STRANGER, node_id=node_id)
            with pytest.raises(RefusedError, match=f"not for '{node_id}'"):
                await connection.do_handshake(Initiator(hello, FRAMES, lambda theirs: None))
        assert [] == receiver.hellos


async def test_a_certificate_without_a_name_is_refused() -> None:
    """With ``tls_names``, a certificate that has only an IP address is valid for no member."""
    async with serving("a", tls=contexts("a"), tls_names=True) as (_, receiver, address):
        async with Connection(await trio.open_tcp_stream(*parse_address(address))) as connection:
            await connection.start_tls(TlsContexts(single_context(), names=False).dial("127.0.0.1"))
            with pytest.raises(RefusedError, match="'stranger' sent a certificate for no name"):
                await connection.do_handshake(Initiator(STRANGER, FRAMES, lambda theirs: None))
        assert [] == receiver.hellos


@pytest.mark.parametrize("host", ["", ".b"])
def test_a_host_name_that_tls_rejects_fails_the_dial(host: str) -> None:
    """It raises UnauthenticatedError like any other failed dial, rather than an unexpected exception."""
    with pytest.raises(UnauthenticatedError, match="no certificate can match the name"):
        TlsContexts(contexts(), names=False).dial(host)


async def test_a_responder_with_the_certificate_of_another_node_is_refused() -> None:
    """The certificate is checked before ``admit`` is called."""
    async with (
        serving("a", tls=contexts("a"), tls_names=True) as (a, receiver, _),
        serving("b", tls=contexts("x")) as (_, _, address),
    ):
        a.set_peer("b", address)
        with pytest.raises(OSError, match="'b' sent a certificate for x, localhost, not for 'b'"):
            await a.open_channel("b")
        assert [] == receiver.hellos


async def test_a_refusal_sent_with_another_members_certificate_is_not_trusted() -> None:
    """Otherwise any member could impersonate another and tell a peer that it was removed."""
    async with serving("a", tls=contexts("a"), tls_names=True) as (a, receiver, _), trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")

        async def refuse(stream: trio.SocketStream) -> None:
            async with Connection(stream) as connection:
                await connection.start_tls(TlsContexts(contexts("x"), names=False).accept())
                await connection.receive()
                body = b"replikv\n\xa2dkindgrefusalfreasonkremoved: ha"
                await connection.send(connection.encode([body]))
                await connection.receive()

        nursery.start_soon(trio.serve_listeners, refuse, [listener])
        a.set_peer("b", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        await receiver.wait_event("refused", "b")
        assert receiver.events[0][2].startswith("not authenticated: ")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("certificate", "heard"), [("b", True), ("x", False)], ids=["its own", "another"])
async def test_a_refusal_counts_only_with_a_matching_certificate(certificate: str, heard: bool) -> None:
    """A refusal by a dialer counts only if its certificate is for its node id."""
    async with serving("a", tls=contexts("a"), tls_names=True) as (_, receiver, address):
        async with Connection(await trio.open_tcp_stream(*parse_address(address))) as connection:
            await connection.start_tls(TlsContexts(contexts(certificate), names=False).dial("127.0.0.1"))
            hello = RecordingReceiver("b").hello()
            with pytest.raises(DeclinedError):
                await connection.do_handshake(Initiator(hello, FRAMES, lambda theirs: "removed: ha"))
            with contextlib.suppress(ConnectionLostError):
                assert b"" == await connection.receive()
        assert ([("turned away", "b", "removed: ha")] if heard else []) == receiver.events


async def test_host_name_checks_use_the_dialed_address() -> None:
    """A context that checks host names requires the dialed address in the certificate."""
    elsewhere = single_context()  # for 127.0.0.1 only
    async with serving("a", tls=contexts()) as (a, _, _), serving("b", tls=elsewhere) as (_, _, address):
        assert "127.0.0.1" == parse_address(address).host
        with pytest.raises(AuthenticationError, match="not valid for 'localhost'"):
            await a.call(address.replace("127.0.0.1", "localhost"), STRANGER, SETTINGS)
        channel = await a.call(address, STRANGER, SETTINGS)
        await channel.aclose()


def lax(side: int) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    pair = contexts()
    pair[side].check_hostname = False
    pair[side].verify_mode = ssl.CERT_OPTIONAL if side == 0 else ssl.CERT_NONE
    return pair


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"tls": contexts()[0]}, "PROTOCOL_TLS_SERVER context for the dialing side"),
        ({"tls": contexts()[1]}, "PROTOCOL_TLS_CLIENT context for the accepting side"),
        ({"tls": contexts()[::-1]}, "PROTOCOL_TLS_CLIENT context for the accepting side"),
        ({"tls": lax(0)}, "accepting context of tls has verify_mode CERT_OPTIONAL"),
        ({"tls": lax(1)}, "dialing context of tls has verify_mode CERT_NONE"),
        ({"tls": contexts() + contexts()}, "or a tuple of two"),
        ({"tls": "cert.pem"}, "or a tuple of two"),
        ({"tls": ()}, "or a tuple of two"),
        ({"tls_names": True}, "needs tls="),
        ({"secret": ""}, "has 0 bytes"),
        ({"secret": SECRET[:15]}, "has 15 bytes"),
        ({"secret": []}, "has 0 secrets"),
    ],
)
def test_insecure_or_invalid_credentials_raise_configuration_error(arguments: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        TcpTransport(**arguments)


# -- before authentication ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("credentials", [{"secret": SECRET}, {"tls": contexts()}], ids=["secret", "TLS"])
@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 600,
        b"\xff" * 100_000,
        struct.pack(">I", 2**32 - 1) * 2,
        encode_frames([b"replikv\n" + b"\x9f" * 4000]),
        encode_frames([b"replikv\n\xa2dkindgrefusalfreasonkremoved: ha"]),
        encode_frames([b"replikv\n\xa2dkindeproofeproofX " + b"x" * 32]),
    ],
    ids=["http", "tls", "ones", "oversize", "deep", "refusal", "proof"],
)
async def test_garbage_before_authentication_closes_the_connection(said: bytes, credentials: dict[str, Any]) -> None:
    """Real peers are still served afterwards."""
    async with serving("a", **credentials) as (_, receiver, address), serving("b", **credentials) as (b, other, _):
        async with await trio.open_tcp_stream(*parse_address(address)) as stream:
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.send_all(said)
            await wait_closed(stream)
        assert ([], [], []) == (receiver.hellos, receiver.frames, receiver.events)
        b.set_peer("a", address)
        await other.wait_event("connected", "a")


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
async def test_frames_before_authentication_are_not_delivered(purpose: str) -> None:
    """Frames that follow a hello without a proof are not received."""
    async with (
        serving("a", secret=SECRET) as (_, receiver, address),
        await trio.open_tcp_stream(*parse_address(address)) as stream,
    ):
        hello = Initiator(STRANGER, purpose, lambda theirs: None, SharedSecret(OTHER)).start()
        await stream.send_all(hello + encode_frames([b"frame"] * 10))
        await wait_closed(stream)
        assert ([], [], []) == (receiver.hellos, receiver.frames, receiver.strangers)


@pytest.mark.parametrize("said", [b"", b"\x16", b"\x16\x03\x01\x02\x00\x01"], ids=["none", "a byte", "some"])
async def test_a_tls_handshake_that_never_ends_times_out(mock_clock: MockClock, said: bytes) -> None:
    """A TLS handshake that is not finished within ``connect_timeout_s`` is closed."""
    async with (
        serving("a", IMPATIENT, tls=contexts()) as (_, _, address),
        await trio.open_tcp_stream(*parse_address(address)) as stream,
    ):
        if said:
            await stream.send_all(said)
        await wait_for_timer(IMPATIENT.connect_timeout_s)
        mock_clock.jump(IMPATIENT.connect_timeout_s)
        await wait_closed(stream)


@pytest.mark.parametrize("credentials", [{"secret": SECRET}, {"tls": contexts()}], ids=["secret", "TLS"])
async def test_trickling_bytes_does_not_extend_the_handshake_timeout(
    mock_clock: MockClock, credentials: dict[str, Any]
) -> None:
    """The whole handshake must finish within ``connect_timeout_s``."""
    async with (
        serving("a", IMPATIENT, **credentials) as (_, _, address),
        await trio.open_tcp_stream(*parse_address(address)) as stream,
    ):
        await wait_for_timer(IMPATIENT.connect_timeout_s)
        deadline = trio.current_time() + IMPATIENT.connect_timeout_s
        with contextlib.suppress(trio.BrokenResourceError):
            for byte in (
                b"\x00\x00\x0f\x00replikv\n" if "secret" in credentials else b"\x16\x03\x01\x02\x00\x01\x00\x01"
            ):
                await stream.send_all(bytes([byte]))
                mock_clock.jump(0.02)
                await trio.testing.wait_all_tasks_blocked(0.001)
        await wait_for_timer(deadline - trio.current_time())
        mock_clock.jump(deadline - trio.current_time() + 0.001)
        await wait_closed(stream)


@pytest.mark.parametrize("credentials", [{"secret": SECRET}, {"tls": contexts()}], ids=["secret", "TLS"])
async def test_a_responder_that_never_answers_times_out(credentials: dict[str, Any]) -> None:
    """A dial to a responder that never answers fails after ``connect_timeout_s``."""
    with trio.fail_after(DEADLINE_S):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        async with listener:
            address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
            with pytest.raises(OSError, match=r"did not answer within 0\.3 s"):
                await TcpTransport(**credentials).call(address, STRANGER, IMPATIENT)


@pytest.mark.parametrize("credentials", [{"secret": SECRET}, {"tls": contexts()}], ids=["secret", "TLS"])
async def test_unauthenticated_connections_are_limited(credentials: dict[str, Any]) -> None:
    """At the limit the oldest one is closed, so a peer can still connect."""
    async with (
        serving("a", **credentials) as (_, _, address),
        serving("b", **credentials) as (b, other, _),
        contextlib.AsyncExitStack() as stack,
    ):
        silent = [
            await stack.enter_async_context(await trio.open_tcp_stream(*parse_address(address)))
            for _ in range(HANDSHAKES_MAX + 1)
        ]
        await wait_closed(silent[0])
        b.set_peer("a", address)
        await other.wait_event("connected", "a")


# -- after authentication ----------------------------------------------------------------------------------------------


def flip(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


def twice(data: bytes) -> bytes:
    return data + data


@pytest.mark.parametrize("credentials", [{"secret": SECRET}, {"tls": contexts()}], ids=["secret", "TLS"])
@pytest.mark.parametrize("change", [flip, twice], ids=["flipped", "repeated"])
async def test_tampered_frames_close_the_connection(change: Any, credentials: dict[str, Any]) -> None:
    """A frame that was modified or replayed in transit is not delivered, and the sender reconnects."""
    async with (
        serving("a", **credentials) as (a, receiver, _),
        serving("b", **credentials) as (_, other, address),
        proxy(address) as (through, changes),
    ):
        a.set_peer("b", through)
        await receiver.wait_event("connected", "b")
        a.send("b", b"good" * 100)
        assert [b"good" * 100] == await other.wait_frames(1)
        changes.append(change)
        a.send("b", b"evil" * 100)
        await receiver.wait_event("connected", "b", times=2)
        a.send("b", b"good" * 50)
        await other.wait_until(lambda: ("a", b"good" * 50) in other.frames)
        assert {b"good" * 100, b"good" * 50} >= {frame for _, frame in other.frames} - {b"evil" * 100}
        assert "refused" not in {event[0] for event in receiver.events}
        assert sum(frame == b"evil" * 100 for _, frame in other.frames) <= (change is twice)


async def test_a_truncated_channel_differs_from_a_closed_one() -> None:
    """With TLS, an attacker cannot make a truncated channel look complete."""
    async with (
        serving("a", tls=contexts()) as (a, _, _),
        serving("b", tls=contexts()) as (_, other, address),
        proxy(address) as (through, changes),
    ):
        outcome: list[str] = []
        ended = trio.Event()

        async def receive(node_id: str, channel: Any) -> None:
            try:
                while True:
                    await channel.receive()
            except (trio.BrokenResourceError, trio.EndOfChannel) as exc:
                outcome.append(type(exc).__name__)
            ended.set()

        other.serve = receive
        a.set_peer("b", through)
        for cut in (False, True):
            channel = await a.open_channel("b")
            await channel.send(b"frame")
            if cut:
                changes.append(None)
                await channel.send(b"lost")
            await channel.aclose()
            await ended.wait()
            ended = trio.Event()
        assert ["EndOfChannel", "BrokenResourceError"] == outcome


async def test_sending_on_a_broken_session_does_not_raise() -> None:
    """A frame for a connection whose TLS session has failed is lost, without an exception."""
    async with (
        serving("a", tls=contexts()) as (a, receiver, _),
        serving("b", tls=contexts()) as (_, other, address),
    ):
        a.set_peer("b", address)
        await receiver.wait_event("connected", "b")
        link: Any = a._links["b"]
        with pytest.raises(Exception, match="TLS"):
            link._connection._tls.decrypt(b"\x17\x03\x03\x00\x20" + b"garbage" * 10)
        a.send("b", b"frame")
        await receiver.wait_event("connected", "b", times=2)
        a.send("b", b"frame")
        assert [b"frame"] == await other.wait_frames(1)


# -- dead connections --------------------------------------------------------------------------------------------------

TCP_REPAIR = 19  # from linux/tcp.h: closing such a socket sends nothing to the other side


@pytest.fixture
def may_vanish() -> None:
    """Skip the test where ``vanish`` does not work."""
    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        except OSError as exc:
            pytest.skip(f"closing a socket without a packet needs CAP_NET_ADMIN: {exc}")


async def vanish(stream: trio.SocketStream) -> None:
    """Close the socket without a packet, as if this machine had lost its power."""
    stream.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    await stream.aclose()


@pytest.mark.linux("closes sockets silently with TCP_REPAIR")
@pytest.mark.usefixtures("may_vanish")
async def test_54_keepalive_closes_connections_to_a_vanished_host() -> None:
    """The kernel's keepalive probes detect the dead connections, and the transport releases them."""
    settings = dataclasses.replace(SETTINGS, connect_timeout_s=1.0)
    async with serving("a", settings, secret=SECRET) as (a, _, address):
        began = trio.current_time()
        streams = []
        for purpose in (FRAMES, CHANNEL, CALL):
            streams.append(await trio.open_tcp_stream(*parse_address(address)))
            handshake = Initiator(STRANGER, purpose, lambda theirs: None, SharedSecret(SECRET))
            await Connection(streams[-1]).do_handshake(handshake)
        await trio.sleep(0.3)  # all data is acknowledged, so only a probe can find out
        assert 3 == len(a._accepted)
        for stream in streams:
            await vanish(stream)
        while a._accepted:  # noqa: ASYNC110 # there is no event for it
            await trio.sleep(0.02)
        assert trio.current_time() - began > 0.6  # by a probe, not by a packet at the close


async def test_54_a_dead_connection_is_not_used_again() -> None:
    """When a peer reconnects, its frames arrive even though its old connection is still open. The old connection is
    then closed.
    """
    async with serving("a", secret=SECRET) as (_, receiver, address), contextlib.AsyncExitStack() as stack:
        connections = []
        for number in range(3):
            stream = await stack.enter_async_context(await trio.open_tcp_stream(*parse_address(address)))
            connections.append(connection := Connection(stream))
            await connection.do_handshake(Initiator(STRANGER, FRAMES, lambda theirs: None, SharedSecret(SECRET)))
            await stream.send_all(connection.encode([b"%d" % number]))
            await receiver.wait_frames(number + 1)
        for connection in connections[:2]:
            with pytest.raises(ConnectionLostError):
                await connection.receive()
