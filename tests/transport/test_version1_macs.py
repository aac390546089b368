"""Version 1 of the peer protocol, which adds a MAC to each frame instead of encrypting it.

This file goes away together with ``replikv/transport/version1``.
"""

import contextlib
import dataclasses
import hashlib
import hmac

import pytest
import trio
from certificates import contexts
from handshakes import SECRET, A, B, accepter, carry, dialer, fields_of
from hypothesis import given
from hypothesis import strategies as st
from support.polling import until
from wiretap import MARKER, serving, tapped, use_every_purpose

from replikv.transport.addresses import parse_address
from replikv.transport.authentication import SharedSecret
from replikv.transport.connection import Connection, ConnectionLostError
from replikv.transport.handshake import CALL, CHANNEL, FRAMES, Initiator, Responder
from replikv.transport.tcp import unencrypted_notices
from replikv.transport.tls import TlsContexts
from replikv.transport.version1.frame_macs import MAC_BYTES, MacFrameDecoder, MacFrameEncoder, frame_keys
from replikv.transport.wire import ProtocolError, encode_frames

OLD_A, OLD_B = (dataclasses.replace(hello, protocol_max=1) for hello in (A, B))

# -- keys --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("ours", "theirs"), [(OLD_A, B), (A, OLD_B), (OLD_A, OLD_B)])
def test_both_sides_derive_the_same_key_for_each_direction(ours, theirs) -> None:
    one, other = dialer(hello=ours), accepter(hello=theirs)
    sent = b"".join(carry(one, other))
    assert (1, 1) == (one.version, other.version)
    assert frame_keys(one)[::-1] == frame_keys(other)
    assert 2 == len({key for key in frame_keys(one) if key not in sent})


def test_proofs_and_macs_match_the_documented_format() -> None:
    """The expected bytes are computed independently. Version 1 has no channel binding, so it is ignored."""
    one = Initiator(OLD_A, FRAMES, lambda _: None, SharedSecret(SECRET), binding=b"local")
    other = Responder(B, lambda *_: None, SharedSecret(SECRET), binding=b"local")
    hello, challenge, *proofs = carry(one, other)
    transcript = hashlib.sha256(encode_frames([hello, challenge])).digest()

    def made(label: bytes) -> bytes:
        return hmac.digest(SECRET.encode(), b"replikv 1 " + label + b"\0" + transcript, "sha256")

    assert [made(b"responder"), made(b"dialer"), made(b"admitted")] == [fields_of(body)["proof"] for body in proofs]
    assert (made(b"frames of dialer"), made(b"frames of responder")) == frame_keys(one)
    key = made(b"frames of dialer")
    sealed = [
        frame + hmac.digest(key, number.to_bytes(8, "big") + frame, "sha256")[:16]
        for number, frame in enumerate([b"", b"frame"])
    ]
    assert encode_frames(sealed) == MacFrameEncoder(key).encode([b"", b"frame"])


# -- frames ------------------------------------------------------------------------------------------------------------

KEY = bytes(range(32))


@given(
    frames=st.lists(st.binary(max_size=40), max_size=8),
    cuts=st.lists(st.integers(min_value=1, max_value=30), min_size=1, max_size=20),
)
def test_authenticated_frames_decode_however_the_stream_is_split(frames: list[bytes], cuts: list[int]) -> None:
    """The MAC adds 16 bytes to each frame."""
    sealer, decoder, decoded, turn = MacFrameEncoder(KEY), MacFrameDecoder(40, KEY), list[bytes](), 0
    stream = b"".join(sealer.encode([frame]) for frame in frames[:4]) + sealer.encode(frames[4:])
    assert len(encode_frames(frames)) + MAC_BYTES * len(frames) == len(stream)
    while stream:
        size = cuts[turn % len(cuts)]
        decoded += decoder.feed(stream[:size])
        stream, turn = stream[size:], turn + 1
    assert frames == decoded


@given(
    frames=st.lists(st.binary(max_size=20), min_size=1, max_size=4),
    position=st.integers(0, 200),
    flip=st.integers(1, 255),
)
def test_no_frame_is_accepted_from_a_tampered_byte_onwards(frames: list[bytes], position: int, flip: int) -> None:
    """The byte may be in a header, a payload or a MAC."""
    stream = bytearray(MacFrameEncoder(KEY).encode(frames))
    position %= len(stream)
    stream[position] ^= flip
    decoder, decoded = MacFrameDecoder(40, KEY), list[bytes]()
    with contextlib.suppress(ProtocolError):
        for byte in stream:
            decoded += decoder.feed(bytes([byte]))
    assert decoded == frames[: len(decoded)]
    assert len(decoded) < len(frames)


@pytest.mark.parametrize(
    "order", [[0, 0], [1], [0, 2], [1, 0], [0, 1, 2, 1]], ids=["repeated", "first lost", "lost", "moved", "old"]
)
def test_replayed_dropped_and_reordered_frames_are_detected(order: list[int]) -> None:
    """A frame is valid only at its position in its connection."""
    sealer, decoder = MacFrameEncoder(KEY), MacFrameDecoder(40, KEY)
    sealed = [sealer.encode([b"same"]) for _ in range(3)]
    with pytest.raises(ProtocolError, match="MAC is invalid"):
        decoder.feed(b"".join(sealed[number] for number in order))


def test_a_frame_is_valid_only_in_its_own_direction() -> None:
    one, other = dialer(hello=OLD_A), accepter()
    carry(one, other)
    ours, theirs = frame_keys(one)
    assert [b"frame"] == MacFrameDecoder(40, ours).feed(MacFrameEncoder(ours).encode([b"frame"]))
    with pytest.raises(ProtocolError, match="MAC is invalid"):
        MacFrameDecoder(40, theirs).feed(MacFrameEncoder(ours).encode([b"frame"]))


@pytest.mark.parametrize(("length", "allowed"), [(0, True), (40, True), (41, False)])
def test_the_frame_limit_excludes_the_mac(length: int, allowed: bool) -> None:
    stream, decoder = MacFrameEncoder(KEY).encode([bytes(length)]), MacFrameDecoder(40, KEY)
    if allowed:
        assert [bytes(length)] == decoder.feed(stream)
        return
    with pytest.raises(ProtocolError, match="the limit is 56"):
        decoder.feed(stream[:4])


def test_a_frame_too_short_for_a_mac_is_refused() -> None:
    """This includes an empty frame."""
    for frame in (b"", b"x" * 15):
        with pytest.raises(ProtocolError, match="MAC is invalid"):
            MacFrameDecoder(40, KEY).feed(encode_frames([frame]))


def test_macs_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only ``compare_digest`` decides whether a MAC is valid."""
    sealed = MacFrameEncoder(KEY).encode([b"frame"])
    monkeypatch.setattr(hmac, "compare_digest", lambda *_: False)
    with pytest.raises(ProtocolError, match="MAC is invalid"):
        MacFrameDecoder(40, KEY).feed(sealed)
    monkeypatch.setattr(hmac, "compare_digest", lambda *_: True)
    assert [b"frame"] == MacFrameDecoder(40, bytes(32)).feed(sealed)


# -- connections -------------------------------------------------------------------------------------------------------


def flip(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


def twice(data: bytes) -> bytes:
    return data + data


@pytest.mark.parametrize("tls", [False, True], ids=["secret", "both"])
@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
@pytest.mark.parametrize("spoil", [flip, twice])
async def test_every_kind_of_connection_authenticates_its_frames(spoil, purpose: str, tls: bool) -> None:
    """Modified and replayed frames are rejected, both with and without TLS."""
    async with (
        serving("b", secret=SECRET, tls=contexts() if tls else None) as b,
        Connection(await trio.open_tcp_stream(*parse_address(b.address))) as connection,
    ):
        hear, heard = trio.open_memory_channel[bytes](10)

        async def listen(_who, channel) -> None:
            while True:
                hear.send_nowait(await channel.receive())

        b.receiver.serve = b.receiver.serve_call = listen
        b.receiver.on_frame = lambda _node_id, frame: hear.send_nowait(frame)
        encrypt = bytes
        if tls:
            await connection.start_tls(session := TlsContexts(contexts(), names=False).dial("127.0.0.1"))
            encrypt = session.encrypt
        await connection.do_handshake(handshake := dialer(hello=OLD_A, purpose=purpose))
        sealer = MacFrameEncoder(frame_keys(handshake)[0])
        await connection.send(encrypt(sealer.encode([b"one", b"two"])))
        assert [b"one", b"two"] == [await heard.receive(), await heard.receive()]
        await connection.send(encrypt(spoil(sealer.encode([b"three"]))))
        with contextlib.suppress(ConnectionLostError):
            assert b"" == await connection.receive()
        assert heard.statistics().current_buffer_used <= (spoil is twice)  # the first of the two copies is valid


@pytest.mark.parametrize("dials", [True, False], ids=["outbound", "inbound"])
async def test_a_notice_names_the_peers_on_version_1_until_their_connections_close(dials: bool) -> None:
    async with serving("a", secret=SECRET) as a, serving("new", secret=SECRET) as new:
        await use_every_purpose(a, new, new.address)
        async with contextlib.AsyncExitStack() as stack:
            for node_id in "cb":
                old = await stack.enter_async_context(serving(node_id, secret=SECRET, protocol_max=1))
                one, other = (a, old) if dials else (old, a)
                tap = await stack.enter_async_context(tapped(other.address))
                await use_every_purpose(one, other, tap.address)
                assert tap.saw(MARKER)
            (notice,) = unencrypted_notices(a.transport)
            assert notice.startswith("traffic with b, c is not encrypted")
        await until(lambda: not unencrypted_notices(a.transport))


async def test_a_notice_for_a_channel_ends_when_it_is_closed_although_the_caller_keeps_it() -> None:
    async with serving("a", secret=SECRET) as a, serving("b", secret=SECRET, protocol_max=1) as b:
        channel = await a.call(b.address)
        assert 1 == len(unencrypted_notices(a.transport))
        await channel.aclose()
        assert [] == unencrypted_notices(a.transport)
