"""Seeded mutations of real handshakes. They must cause a refusal or a ProtocolError, and never another exception."""

import contextlib
import random

import cbor2
import pytest
from handshakes import SECRET, accepter, carry, dialer, fields_of
from support.tiers import long

from replikv.transport.handshake import CALL, CHANNEL, FRAMES, MAGIC
from replikv.transport.psk import PskSession
from replikv.transport.wire import ProtocolError

KEY = bytes(range(32))

VALUES = [
    *(None, True, False, 0, 1, 2, 3, -1, 2**63, 2**64 - 1, 2**64, -(2**64), 1.5, float("nan")),
    *("", "a", "b", "none", "hmac-sha256", "tls", "hello", "challenge", "proof", "refusal", FRAMES, CHANNEL, CALL),
    *("\x00\n", "%s{0}", "x" * 3000, "\U0001f600" * 900, b"", bytes(31), bytes(32), bytes(33), bytes(3000)),
    *([], [[]], ["none"], {}, {"a": "b"}, {"a": {}}, {1: 2}, cbor2.CBORTag(2, b"\x01"), cbor2.undefined),
]
NAMES = ["kind", "auth", "reason", "proof", "nonce", "later"]


def mutate_bytes(rng: random.Random, data: bytes) -> bytes:
    mutated = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 8))):
        start = rng.randrange(len(mutated) + 1)
        end = start + rng.choice((0, 1, 1, 1, 2, 16, len(data)))
        copied = data[(origin := rng.randrange(len(data))) : origin + 16]
        mutated[start:end] = rng.choice((b"", b"\x00", b"\xff" * 8, rng.randbytes(1), rng.randbytes(2), copied))
    return bytes(mutated)


def mutate_fields(rng: random.Random, body: bytes) -> bytes:
    fields = fields_of(body)
    if rng.random() < 0.2:
        fields |= {"kind": "refusal", "reason": "removed: forged"}
    for name in rng.sample([*fields, *NAMES], rng.randint(1, 3)):
        if rng.random() < 0.2:
            fields.pop(name, None)
        else:
            fields[name] = rng.choice(VALUES)
    return MAGIC + cbor2.dumps(fields, canonical=True)


@pytest.mark.parametrize("secret", [SECRET, None], ids=["secret", "no secret"])
@pytest.mark.parametrize("count", [1500, long(100_000)])
def test_both_roles_survive_a_mutated_handshake_frame(count: int, secret: str | None) -> None:
    """With a secret, a changed hello or challenge is never accepted, and a forged refusal is never trusted."""
    for seed in range(count):
        rng = random.Random(seed)
        target, changes = rng.randrange(5 if secret else 4), []

        def mutate(number: int, body: bytes, rng=rng, target=target, changes=changes) -> bytes:
            if number != target:
                return body
            mutated = rng.choice((mutate_bytes, mutate_fields))(rng, body)
            changes.append(mutated != body)
            return mutated

        one, other = dialer(secret, purpose=rng.choice((FRAMES, CHANNEL, CALL))), accepter(secret)
        try:
            with contextlib.suppress(ProtocolError):
                carry(one, other, mutate)
        except Exception as exc:
            exc.add_note(f"seed {seed}")
            raise
        for side in (one, other) if secret else ():
            assert not (side.established and (side.version != 2 or (target < 2 and any(changes)))), seed
            assert side.refusal is None or side.declined or side.unauthenticated or target < 2, seed


@pytest.mark.parametrize("count", [200, long(10_000)])
def test_a_psk_session_survives_mutated_input(count: int) -> None:
    """One of the three flights of the handshake, or one of the two messages after it, is mutated and then split."""
    for seed in range(count):
        rng = random.Random(seed)
        sender, receiver = PskSession(KEY, is_dialer=True), PskSession(KEY, is_dialer=False)
        assert sender.do_handshake(b"") is None
        target, completed = rng.randrange(5), 0
        with contextlib.suppress(ProtocolError):
            for step in range(5):
                message = b"" if step < 3 else b"message %d" % step
                if not (data := sender.encrypt(message) if message else sender.outgoing()):
                    break
                if step == target:
                    data = mutate_bytes(rng, data)
                cut = rng.randint(0, len(data))
                plain = feed(receiver, data[:cut]) + feed(receiver, data[cut:])
                assert plain in (b"", message), seed
                if step and not receiver.established:
                    break
                sender, receiver, completed = receiver, sender, step + 1
        assert completed >= target, seed


def feed(session: PskSession, data: bytes) -> bytes:
    """Process bytes as a connection does, and return the plaintext."""
    if not session.established:
        if error := session.do_handshake(data):
            raise error
        if not session.established:
            return b""
        data = b""
    plain = session.decrypt(data)
    assert plain is not None, "the end of the stream was forged"
    return plain
