"""Bytes that change between two peers with a secret end the connection, and never turn off its encryption."""

import contextlib
import random

import pytest
import trio
import trio.testing
from handshakes import SECRET, changed, fields_of
from support.tiers import long
from wiretap import (
    BACKWARD,
    FORWARD,
    HANDSHAKE_FRAMES,
    MARKER,
    connect,
    is_record,
    read_all,
    serving,
    tapped,
    use_every_purpose,
)

from replikv.errors import AuthenticationError
from replikv.transport.handshake import CALL, CHANNEL
from replikv.transport.tcp import unencrypted_notices
from replikv.transport.wire import HEADER_BYTES, encode_frames

DIRECTIONS = pytest.mark.parametrize("direction", [FORWARD, BACKWARD], ids=["forward", "backward"])


@contextlib.asynccontextmanager
async def pair(**arguments):
    """Yield a dialer, a responder, and a tap that leads to the responder."""
    async with (
        serving("a", secret=SECRET, **arguments) as a,
        serving("b", secret=SECRET, **arguments) as b,
        tapped(b.address) as tap,
    ):
        yield a, b, tap


async def open_link(a, b, tap):
    """Connect, and wait for a first frame so that no part of the handshake is still in transit."""
    a.transport.set_peer("b", tap.address)
    await a.receiver.wait_event("connected", "b")
    a.transport.send("b", MARKER)
    await b.receiver.wait_frames(1)


def flipped(data: bytes, offset: int, bits: int = 1) -> bytes:
    changed_data = bytearray(data)
    changed_data[offset] ^= bits
    return bytes(changed_data)


# -- established connections -------------------------------------------------------------------------------------------

SENT = [b"first frame", b"other frame", b"third frame"]

SPOILS = {
    "modified": (lambda one, two, three: one + flipped(two, 10) + three, 1),
    "modified tag": (lambda one, two, three: one + flipped(two, -1) + three, 1),
    "modified type": (lambda one, two, three: one + flipped(two, 0, 0x17 ^ 0x15) + three, 1),
    "replayed": (lambda one, two, three: one + one + two + three, 1),
    "reordered": (lambda one, two, three: one + three + two, 1),
    "dropped": (lambda _one, two, three: two + three, 0),
    "plain frame": (lambda one, two, _three: one + encode_frames([b"forged"]) + two, 1),
    "plain close_notify": (lambda one, _two, _three: one + b"\x15\x03\x03\x00\x02\x01\x00", 1),
    "truncated inside a record": (lambda one, two, _three: one + two[:-1], 1),
    "truncated between records": (lambda one, two, _three: one + two, 2),
    "truncated before the first record": (lambda *_: b"", 0),
}
"""What arrives instead of the three records that carry SENT, and how many frames precede the damage."""


def spoil(tap, direction, name):
    """Alter the next three records in one direction of the open connection. A truncation happens at the fourth."""
    held = []
    unchanged = tap.edit

    def edit(way, _index, record):
        if way != direction:
            return record
        held.append(record)
        if len(held) < len(SENT):
            return b""
        if len(held) > len(SENT):
            tap.edit = unchanged
            return None
        if not name.startswith("truncated"):
            tap.edit = unchanged
        return SPOILS[name][0](*held)

    tap.edit = edit
    return held


@pytest.mark.parametrize("name", SPOILS)
async def test_a_link_delivers_nothing_after_damage_and_reconnects(name):
    async with pair() as (a, b, tap):
        await open_link(a, b, tap)
        held = spoil(tap, FORWARD, name)
        for frame in SENT:
            assert a.transport.send("b", frame)
        if name.startswith("truncated"):
            await tap.wait_until(lambda: len(held) == len(SENT))
            a.transport.send("b", b"lost")
        await a.receiver.wait_event("connected", "b", times=2)
        a.transport.send("b", b"again")
        await b.receiver.wait_until(lambda: ("a", b"again") in b.receiver.frames)
        received = [frame for _, frame in b.receiver.frames[1:-1]]
        assert SENT[: SPOILS[name][1]][: len(received)] == received
        assert "refused" not in {event[0] for event in a.receiver.events}


@DIRECTIONS
@pytest.mark.parametrize("purpose", [CHANNEL, CALL])
@pytest.mark.parametrize("name", SPOILS)
async def test_a_damaged_channel_breaks_and_never_looks_closed(name, purpose, direction):
    """This still holds if the reader tries again."""
    async with pair() as (a, b, tap):
        hand_over, accepted = trio.open_memory_channel(1)

        async def keep(_who, channel):
            hand_over.send_nowait(channel)
            await trio.sleep_forever()

        b.receiver.serve = b.receiver.serve_call = keep
        if purpose == CHANNEL:
            await open_link(a, b, tap)
        ends = (
            await (a.transport.open_channel("b") if purpose == CHANNEL else a.call(tap.address)),
            await accepted.receive(),
        )
        writer, reader = ends[direction], ends[1 - direction]
        held = spoil(tap, direction, name)
        for frame in SENT:
            await writer.send(frame)
        await tap.wait_until(lambda: len(held) == len(SENT))
        received = []
        await writer.aclose()
        for _ in range(2):
            with pytest.raises(trio.BrokenResourceError):  # noqa: PT012
                while True:
                    received.append(await reader.receive())
        assert SENT[: SPOILS[name][1]][: len(received)] == received
        await reader.aclose()


async def test_a_channel_that_is_closed_delivers_every_frame_and_then_ends():
    async with pair() as (a, b, tap):

        async def answer(_who, channel):
            for frame in SENT:
                await channel.send(frame)

        b.receiver.serve_call = answer
        channel = await a.call(tap.address)
        assert SENT == [await channel.receive() for _ in SENT]
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
        await channel.aclose()


# -- whole connections -------------------------------------------------------------------------------------------------


async def test_recorded_connections_cannot_be_replayed_to_the_responder():
    async with pair() as (a, b, tap):
        await use_every_purpose(a, b, tap.address)
        before = [list(each) for each in (b.receiver.hellos, b.receiver.frames, b.receiver.strangers)]
        assert 3 == len(tap.connections)
        for sent, _ in tap.connections:
            async with await connect(b.address) as stream:
                await stream.send_all(b"".join(sent))
                await read_all(stream)
        assert before == [b.receiver.hellos, b.receiver.frames, b.receiver.strangers]
        assert [("connected", "b")] == a.receiver.events


@DIRECTIONS
@pytest.mark.parametrize("part", ["everything", "TLS"])
async def test_one_side_of_a_recorded_call_is_invalid_in_a_new_call(part, direction):
    """The key belongs to one handshake, so the TLS session cannot be replayed after a genuine handshake either."""
    async with pair() as (a, b, tap):
        channel = await a.call(tap.address)
        await channel.send(MARKER)
        assert MARKER == await channel.receive()
        recorded = list(tap.connections[0][direction])
        first = HANDSHAKE_FRAMES[direction] if part == "TLS" else 0

        def replay(way, index, message):
            if way != direction or index < first:
                return message
            return b"".join(recorded[first:]) if index == first else b""

        tap.edit = replay
        with pytest.raises((OSError, AuthenticationError, trio.BrokenResourceError)):
            async with contextlib.aclosing(await a.call(tap.address)) as second:
                await second.receive()
        assert 1 == len(b.receiver.strangers)
        await channel.aclose()


# -- handshakes --------------------------------------------------------------------------------------------------------


async def attempt(a, b, tap, direction, index, offset, bits):
    """Change one byte of a call's handshake, and return whether the call worked. A larger length makes it stall."""
    is_changed, echoed = trio.Event(), []

    def edit(way, at, message):
        if (way, at) != (direction, index):
            return message
        is_changed.set()
        return flipped(message, offset, bits)

    async def call():
        with contextlib.suppress(OSError, AuthenticationError, trio.BrokenResourceError):
            async with contextlib.aclosing(await a.call(tap.address)) as channel:
                await channel.send(MARKER)
                echoed.append(await channel.receive())
                assert ([], []) == (unencrypted_notices(a.transport), unencrypted_notices(b.transport))
        await is_changed.wait()
        nursery.cancel_scope.cancel()

    tap.edit = edit
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await is_changed.wait()
        await trio.testing.wait_all_tasks_blocked(0.02)
        nursery.cancel_scope.cancel()
    assert echoed in ([], [MARKER])
    return bool(echoed)


@DIRECTIONS
@pytest.mark.parametrize("no_auth", [False, True], ids=["secret", "no_auth"])
@pytest.mark.parametrize("stride", [61, long(1)])
async def test_no_changed_byte_in_the_handshakes_leads_to_an_unencrypted_connection(stride, no_auth, direction):
    """Only the headers of TLS records have bytes that may change without effect (RFC 8446, section 5.1)."""
    rng = random.Random(stride)
    async with pair(no_auth=no_auth, deadline_s=3000) as (a, b, tap):
        async with contextlib.aclosing(await a.call(tap.address)):
            await b.receiver.wait_until(lambda: b.receiver.strangers)
            messages = list(tap.connections[0][direction])
        assert len(messages) > HANDSHAKE_FRAMES[direction]
        places = [(index, offset) for index, message in enumerate(messages) for offset in range(len(message))]
        for index, offset in places[rng.randrange(stride) :: stride]:
            tap.connections.clear()
            worked = await attempt(a, b, tap, direction, index, offset, rng.randrange(1, 256))
            assert not worked or (is_record(messages[index]) and offset < 5), (index, offset)
            assert 1 == len(tap.connections), (index, offset)
            assert not tap.saw(MARKER), (index, offset)


@pytest.mark.parametrize("no_auth", [False, True], ids=["secret", "no_auth"])
@pytest.mark.parametrize("directions", [{FORWARD}, {BACKWARD}, {FORWARD, BACKWARD}], ids=["hello", "challenge", "both"])
async def test_the_version_cannot_be_lowered_in_transit(directions, no_auth):
    def lower(direction, index, message):
        if index or direction not in directions:
            return message
        return encode_frames([changed(message[HEADER_BYTES:], protocol_max=1)])

    async with pair(no_auth=no_auth) as (a, b, tap):
        tap.edit = lower
        with pytest.raises(AuthenticationError, match="do not know the same secret"):
            await a.call(tap.address)
        a.transport.set_peer("b", tap.address)
        with pytest.raises(AuthenticationError, match="do not know the same secret"):
            await a.transport.open_channel("b")
        await a.receiver.wait_event("refused", "b")
        assert {"refused"} == {event[0] for event in a.receiver.events}
        assert ([], []) == (b.receiver.hellos, b.receiver.strangers)


NO_SECRET = encode_frames([b"replikv\n\xa3dauthdnonedkindgrefusalfreasonino secret"])

TLS_FAILURES = {
    "closed": lambda _record: None,
    "modified": lambda record: flipped(record, 20),
    "alert": lambda _record: b"\x15\x03\x03\x00\x02\x02\x28",
    "refusal for having a secret": lambda _record: NO_SECRET,
}


@DIRECTIONS
@pytest.mark.parametrize("no_auth", [False, True], ids=["secret", "no_auth"])
@pytest.mark.parametrize("name", TLS_FAILURES)
async def test_a_failed_tls_handshake_is_never_followed_by_a_dial_without_the_secret(name, no_auth, direction):
    def fail(way, index, message):
        return TLS_FAILURES[name](message) if (way, index) == (direction, HANDSHAKE_FRAMES[way]) else message

    async with pair(no_auth=no_auth) as (a, b, tap):
        tap.edit = fail
        with pytest.raises(OSError, match="cannot connect to"):
            await a.call(tap.address)
        assert 1 == len(tap.connections)
        a.transport.set_peer("b", tap.address)
        await tap.wait_until(lambda: len(tap.connections) > 3)
        hellos = [fields_of(sent[0][HEADER_BYTES:]) for sent, _ in tap.connections if sent]
        assert {("hmac-sha256", 2)} == {(hello["auth"], hello["protocol_max"]) for hello in hellos}
        assert "connected" not in {event[0] for event in a.receiver.events}
        assert [] == b.receiver.strangers
