"""Which connections a secret encrypts, who can take part in them, and what they cost."""

import contextlib
import dataclasses
import itertools
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trio.testing
from certificates import AUTHORITY, OTHER_AUTHORITY, contexts
from handshakes import SECRET, A, dialer
from support.costs import counting_calls
from support.polling import until
from timers import wait_for_timer
from wiretap import (
    BACKWARD,
    FORWARD,
    HANDSHAKE_FRAMES,
    MARKER,
    SETTINGS,
    connect,
    is_record,
    listening,
    read_all,
    read_frames,
    serving,
    tapped,
    use_every_purpose,
)

from replikv import AuthenticationError, Cluster, TcpTransport
from replikv.cluster.workers.sockets import SocketFileTransport, peer_socket
from replikv.demo.ports import free_ports
from replikv.transport.authentication import Label
from replikv.transport.connection import Connection
from replikv.transport.handshake import CALL, CHANNEL, FRAMES
from replikv.transport.psk import PskSession
from replikv.transport.tcp import HANDSHAKES_MAX, unencrypted_notices
from replikv.transport.wire import PeerConnectionError, encode_frames

OLD, NEW = "the secret before the rotation", "the secret after the rotation"

# -- secrets -----------------------------------------------------------------------------------------------------------

STAGES = {"old": OLD, "new+old": [NEW, OLD], "old+new": [OLD, NEW], "new": NEW}
DISJOINT = [("old", "new"), ("new", "old")]


@pytest.mark.parametrize(
    ("ours", "theirs"), [each for each in itertools.product(STAGES, STAGES) if each not in DISJOINT]
)
async def test_traffic_is_encrypted_at_every_stage_of_a_rotation(ours, theirs):
    async with (
        serving("a", secret=STAGES[ours]) as a,
        serving("b", secret=STAGES[theirs]) as b,
        tapped(b.address) as tap,
    ):
        await use_every_purpose(a, b, tap.address)
        assert not any(tap.saw(text) for text in (MARKER, OLD.encode(), NEW.encode()))
        for connection, direction in itertools.product(tap.connections, (FORWARD, BACKWARD)):
            assert all(map(is_record, connection[direction][HANDSHAKE_FRAMES[direction] :]))
        assert ([], []) == (unencrypted_notices(a.transport), unencrypted_notices(b.transport))


@pytest.mark.parametrize("no_auth", [False, True], ids=["secret", "no_auth"])
async def test_a_wrong_secret_is_reported_before_tls_starts(no_auth):
    async with (
        serving("a", secret=OLD, no_auth=no_auth) as a,
        serving("b", secret=NEW, no_auth=no_auth) as b,
        tapped(b.address) as tap,
    ):
        with pytest.raises(
            AuthenticationError, match="a and b do not know the same secret: configure both the same way"
        ):
            await a.call(tap.address)
        ((sent, answered),) = tap.connections
        assert not any(map(is_record, sent + answered))


@pytest.mark.parametrize("dials", [True, False], ids=["outbound", "inbound"])
async def test_with_no_auth_a_notice_names_only_the_connected_peers_without_a_secret(dials):
    async with (
        serving("a", secret=SECRET, no_auth=True) as a,
        serving("b", secret=SECRET, no_auth=True) as b,
        tapped(b.address) as tap,
    ):
        await use_every_purpose(a, b, tap.address)
        assert (False, []) == (tap.saw(MARKER), unencrypted_notices(a.transport))
        async with serving("c") as c:
            one, other = (a, c) if dials else (c, a)
            await use_every_purpose(one, other, other.address)
            (notice,) = unencrypted_notices(a.transport)
            assert notice.startswith("traffic with c is not encrypted")
            assert [] == unencrypted_notices(c.transport)
        await until(lambda: not unencrypted_notices(a.transport))


# -- impostors ---------------------------------------------------------------------------------------------------------


async def relay_handshake(near, far):
    """Pass on the frames of a plain handshake, which needs no secret."""
    for source, sink, count in ((near, far, 1), (far, near, 2), (near, far, 1), (far, near, 1)):
        await sink.send_all(encode_frames(await read_frames(source, count)))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2], ids=lambda each: each.name)
@pytest.mark.parametrize("authority", [AUTHORITY, OTHER_AUTHORITY], ids=["trusted by the system", "unknown"])
async def test_a_listener_with_a_certificate_instead_of_the_key_gets_no_data(authority, version, tmp_path, monkeypatch):
    AUTHORITY.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = version
    authority.issue_cert("replikv", "127.0.0.1").configure_cert(context)
    report, reports = trio.open_memory_channel(float("inf"))

    async def impersonate(near):
        async with await connect(b.address) as far:
            await relay_handshake(near, far)
            report.send_nowait(await read_all(trio.SSLStream(near, context, server_side=True)))

    async def greet(stream):
        report.send_nowait(await trio.SSLStream(stream, context, server_side=True).receive_some())

    if authority is AUTHORITY:  # an ordinary client does accept this certificate
        async with listening(greet) as address, await connect(address) as stream:
            await trio.SSLStream(stream, ssl.create_default_context(), server_hostname="replikv").send_all(MARKER)
            assert MARKER == await reports.receive()

    async with serving("a", secret=SECRET) as a, serving("b", secret=SECRET) as b, listening(impersonate) as address:
        with pytest.raises(OSError, match="cannot connect to"):
            await a.call(address)
        assert b"" == await reports.receive()
        a.transport.set_peer("b", address)
        assert b"" == await reports.receive()
        a.transport.set_peer("b", None)
        assert "connected" not in {event[0] for event in a.receiver.events}
        assert [] == b.receiver.strangers


async def plain_handshake(stream, purpose, node_id="a"):
    """Complete the dialer's handshake up to the point where TLS starts, and return the key."""
    handshake = dialer(hello=dataclasses.replace(A, node_id=node_id), purpose=purpose)
    await stream.send_all(handshake.start())
    while not handshake.established:
        if answer := handshake.receive(*await read_frames(stream, 1)):
            await stream.send_all(answer)
    return handshake.derive_key(Label.PRE_SHARED_KEY)


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
@pytest.mark.parametrize("has", ["the key", "another key", "the secret as a key", "a certificate", "no TLS"])
async def test_only_a_dialer_with_the_key_exchanges_data_after_the_handshake(has, purpose):
    """A relay can let a real peer complete the plain handshake, and then take over its connection."""
    async with serving("b", secret=SECRET) as b, await connect(b.address) as stream:
        served = trio.Event()

        async def serve(*_):
            served.set()

        b.receiver.serve = b.receiver.serve_call = serve
        b.receiver.on_frame = lambda *_: served.set()
        keys = {"the key": await plain_handshake(stream, purpose), "another key": bytes(32)}
        keys["the secret as a key"] = SECRET.encode()
        with contextlib.suppress(PeerConnectionError, trio.BrokenResourceError):
            if has in keys:
                await (connection := Connection(stream)).start_tls(PskSession(keys[has], is_dialer=True))
                await connection.send(connection.encode([MARKER]))
            elif has == "a certificate":
                context = contexts(check_hostname=False)[1]
                context.verify_mode = ssl.CERT_NONE
                await trio.SSLStream(stream, context).send_all(encode_frames([MARKER]))
            else:
                await stream.send_all(encode_frames([MARKER]))
        await (served.wait() if has == "the key" else read_all(stream))
        assert (has == "the key") == served.is_set()


# -- certificates and socket files -------------------------------------------------------------------------------------

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2], ids=lambda v: v.name)


def limited(version):
    pair = contexts()
    for context in pair:
        context.maximum_version = version
    return pair


@VERSIONS
async def test_a_secret_adds_nothing_to_the_frames_of_peers_with_certificates(version):
    sizes = []
    for secret in (None, SECRET):
        credentials = {"secret": secret, "tls": limited(version)}
        async with serving("a", **credentials) as a, serving("b", **credentials) as b, tapped(b.address) as tap:
            await use_every_purpose(a, b, tap.address)
            sizes.append(len(tap.connections[0][FORWARD][-1]))
            assert (False, []) == (tap.saw(MARKER), unencrypted_notices(a.transport))
    assert sizes[0] == sizes[1]


@VERSIONS
@pytest.mark.parametrize("secret", [SECRET, None], ids=["secret", "control without a secret"])
async def test_a_relay_with_a_valid_certificate_cannot_get_between_peers_with_a_secret(secret, version):
    accepting, dialing = limited(version)
    seen = bytearray()

    async def pump(source, sink, both):
        with contextlib.suppress(trio.BrokenResourceError):
            while data := await source.receive_some():
                seen.extend(data)
                await sink.send_all(data)
        both.cancel()

    async def relay(stream):
        async with await connect(b.address) as onward, trio.open_nursery() as nursery:
            near = trio.SSLStream(stream, accepting, server_side=True)
            far = trio.SSLStream(onward, dialing, server_hostname="127.0.0.1")
            nursery.start_soon(pump, near, far, nursery.cancel_scope)
            nursery.start_soon(pump, far, near, nursery.cancel_scope)

    credentials = {"secret": secret, "tls": limited(version)}
    async with serving("a", **credentials) as a, serving("b", **credentials) as b, listening(relay) as address:
        if secret is None:
            await use_every_purpose(a, b, address)
        else:
            with pytest.raises(AuthenticationError, match="do not know the same secret"):
                await a.call(address)
            a.transport.set_peer("b", address)
            await a.receiver.wait_event("refused", "b")
            assert ([], []) == (b.receiver.hellos, b.receiver.strangers)
        assert (secret is None) == (MARKER in seen)


@pytest.mark.parametrize(
    "has_file",
    [pytest.param(True, marks=pytest.mark.linux("uses a Unix socket")), False],
    ids=["socket file", "TCP fallback"],
)
async def test_the_transport_of_a_single_host_encrypts_only_without_a_socket_file(has_file, tmp_path):
    (tmp_path / "workers").mkdir()
    tcp, ports = TcpTransport(secret=SECRET), free_ports(2)
    async with (
        serving("a", transport=SocketFileTransport(tmp_path, tcp), port=ports[0]) as a,
        serving("b", transport=SocketFileTransport(tmp_path, tcp), port=ports[1]) as b,
    ):
        if not has_file:
            peer_socket(tmp_path, ports[1]).unlink(missing_ok=True)
        with counting_calls() as calls:
            await use_every_purpose(a, b, b.address)
        assert (0 if has_file else 5, 0) == (calls["TlsSession.encrypt"], calls["MacFrameEncoder.encode"])
        assert ([], []) == (unencrypted_notices(a.transport), unencrypted_notices(b.transport))


@pytest.mark.posix("uses socket files")
async def test_a_single_host_cluster_that_lost_its_socket_files_encrypts_with_its_generated_secret(tmp_path):
    async with Cluster.from_env(data_dir=tmp_path) as first:
        await first.wait_ready()
        for file in list(tmp_path.glob("workers/peer-*.sock")):
            file.unlink()
        with counting_calls() as calls:
            async with Cluster.from_env(data_dir=tmp_path) as second:
                await second.store.put("key", 1)
                assert 1 == await first.store.get("key")
        assert calls["TlsSession.encrypt"] > 0


# -- limits and costs --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sent", [0, 1, 100, None], ids=["nothing", "a byte", "part of a hello", "a hello"])
async def test_a_dialer_that_stalls_in_tls_is_closed_at_the_handshakes_original_deadline(mock_clock, sent):
    timeout_s = SETTINGS.connect_timeout_s
    async with serving("b", secret=SECRET) as b, await connect(b.address) as stream:
        await wait_for_timer(timeout_s)
        mock_clock.jump(timeout_s - 1)
        session = PskSession(await plain_handshake(stream, CALL), is_dialer=True)
        session.do_handshake(b"")
        await stream.send_all(session.outgoing()[:sent])
        await wait_for_timer(1)
        mock_clock.jump(1)
        await read_all(stream)
        assert [] == b.receiver.strangers


async def test_a_dial_that_stalls_in_tls_times_out(mock_clock):
    async def jump():
        await tap.wait_until(lambda: bool(tap.connections) and any(map(is_record, tap.connections[0][FORWARD])))
        mock_clock.jump(SETTINGS.connect_timeout_s)

    async with (
        serving("a", secret=SECRET) as a,
        serving("b", secret=SECRET) as b,
        tapped(b.address) as tap,
        trio.open_nursery() as nursery,
    ):
        tap.edit = lambda _direction, _index, message: b"" if is_record(message) else message
        nursery.start_soon(jump)
        with pytest.raises(OSError, match="did not answer within"):
            await a.call(tap.address)


@pytest.mark.usefixtures("mock_clock")
async def test_connections_that_stall_in_tls_count_towards_the_limit_on_handshakes():
    """The clock stands still, so only the limit can close the oldest one."""
    async with serving("a", secret=SECRET) as a, serving("b", secret=SECRET) as b, contextlib.AsyncExitStack() as stack:
        stalled = []
        for number in range(HANDSHAKES_MAX):
            stream = await stack.enter_async_context(await connect(b.address))
            stalled.append((stream, await plain_handshake(stream, FRAMES, f"stalled-{number}")))
        await (await a.call(b.address)).aclose()
        assert b"" == await read_all(stalled[0][0])
        stream, key = stalled[1]
        await Connection(stream).start_tls(PskSession(key, is_dialer=True))


class Steps(trio.abc.Instrument):
    """Counts how often the tasks of the transports are resumed."""

    def __init__(self):
        self.count = 0

    def before_task_step(self, task):
        self.count += task.name.startswith("replikv.")


@pytest.mark.parametrize("purpose", [FRAMES, CALL])
async def test_a_small_frame_takes_one_write_and_no_more_task_switches_than_without_encryption(purpose):
    costs = []
    for secret in (None, SECRET):
        async with serving("a", secret=secret) as a, serving("b", secret=secret) as b:
            await use_every_purpose(a, b, b.address)
            channel = await a.call(b.address)
            await channel.send(MARKER)
            await channel.receive()
            await trio.testing.wait_all_tasks_blocked(0.01)
            trio.lowlevel.add_instrument(steps := Steps())
            with counting_calls() as calls:
                for number in range(10):
                    if purpose == FRAMES:
                        a.transport.send("b", MARKER)
                        await b.receiver.wait_frames(number + 2)
                    else:
                        await channel.send(MARKER)
                        await channel.receive()
                    await trio.testing.wait_all_tasks_blocked()
            trio.lowlevel.remove_instrument(steps)
            costs.append((calls["socket.send"] + calls["_BorrowedSocket.send"], steps.count))
            await channel.aclose()
    (writes, switches), (_, plain_switches) = reversed(costs)
    assert (10 if purpose == FRAMES else 20) == writes
    assert 0 < switches <= plain_switches


# -- the application's process -----------------------------------------------------------------------------------------

WITH_TRUSTSTORE = """
import trio, truststore
{before}
from wiretap import MARKER, serving, tapped, use_every_purpose
import replikv.transport.psk
{after}

async def main():
    secret = "a secret for this test only"
    async with serving("a", secret=secret) as a, serving("b", secret=secret) as b, tapped(b.address) as tap:
        await use_every_purpose(a, b, tap.address)
        print("plain" if tap.saw(MARKER) else "encrypted")

trio.run(main)
"""


@pytest.mark.portable
@pytest.mark.parametrize("when", ["before", "after"])
def test_encryption_works_if_truststore_is_injected_before_or_after_the_import(when):
    program = WITH_TRUSTSTORE.format(**{"before": "", "after": "", when: "truststore.inject_into_ssl()"})
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (0, "encrypted") == (done.returncode, done.stdout.strip()), done.stderr
