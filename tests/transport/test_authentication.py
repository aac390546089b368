"""Shared-secret handshakes without sockets: which peers are admitted, and what a man-in-the-middle can do."""

import contextlib
import dataclasses
import hashlib
import hmac
from typing import Any

import cbor2
import pytest
from handshakes import SECRET, A, B, Secret, accepter, bodies, carry, changed, dialer, fields_of
from hypothesis import given
from hypothesis import strategies as st

from replikv.errors import ConfigurationError
from replikv.transport.authentication import (
    SECRET_BYTES_MIN,
    SECRETS_MAX,
    Label,
    SharedSecret,
    tag,
    transcript_of,
)
from replikv.transport.handshake import (
    CALL,
    CHANNEL,
    FRAMES,
    HANDSHAKE_BYTES_MAX,
    MAGIC,
    Handshake,
    Initiator,
    Responder,
)
from replikv.transport.wire import ProtocolError

OLD, NEW, OTHER = (
    "old secret of 32 bytes or so ...",
    b"\xff new secret of some 32 bytes",
    "another secret of so many bytes",
)


def key_of(side: Handshake) -> bytes:
    return side.derive_key(Label.PRE_SHARED_KEY)


def never(*_: object) -> str | None:
    raise AssertionError("asked to admit one that has not proved itself")


# -- admission ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
@pytest.mark.parametrize("secret", [SECRET, SECRET.encode(), [SECRET], b"\x00" * 16, "ü" * 100])
def test_the_same_secret_authenticates_both_sides(secret: Secret, purpose: str) -> None:
    """For every purpose, both sides authenticate each other and derive the same key, which is never sent."""
    one, other = dialer(secret, purpose=purpose), accepter(secret)
    sent = carry(one, other)
    assert ["hello", "challenge", "proof", "proof", "proof"] == [fields_of(body)["kind"] for body in sent]
    assert (True, True) == (one.established, other.established)
    assert key_of(one) == key_of(other)
    assert key_of(one) not in b"".join(sent)


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(SECRET, OTHER), (SECRET, SECRET + " "), ([OLD, NEW], OTHER), (SECRET, None), (None, SECRET)],
    ids=["another", "almost", "several", "they have none", "we have none"],
)
def test_a_wrong_or_missing_secret_is_refused(ours: Secret, theirs: Secret, purpose: str) -> None:
    """Neither side calls ``admit``, and both get a message that says what to change."""
    one, other = dialer(ours, purpose=purpose, admit=never), accepter(theirs, admit=never)
    carry(one, other)
    assert (False, False) == (one.established, other.established)
    assert (True, True) == (one.unauthenticated, other.unauthenticated)
    assert one.refusal == other.refusal
    assert one.refusal is not None
    assert one.refusal.endswith("configure both the same way")


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [([NEW, OLD], OLD), (OLD, [NEW, OLD]), ([NEW, OLD], NEW), ([NEW, OLD], [OLD, NEW]), ([OTHER, OLD], [NEW, OLD])],
)
def test_peers_with_any_secret_in_common_authenticate_each_other(ours: Secret, theirs: Secret) -> None:
    """This allows rotation: a peer with both the new and the old secret accepts peers that have either one."""
    one, other = dialer(ours), accepter(theirs)
    carry(one, other)
    assert key_of(one) == key_of(other)


FOUR = [f"{SECRET} {number}" for number in range(SECRETS_MAX)]


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (SECRET, SECRET + "\n"),
        (SECRET, SECRET + "\n\n"),
        (SECRET + "\r\n", SECRET.encode() + b"\n"),
        ([OTHER + "\n", SECRET + "\n"], [NEW, SECRET]),
        ([each + "\n" for each in FOUR], FOUR[-1]),
        ([each + "\r\n" for each in FOUR], [OLD, NEW, OTHER, FOUR[-1] + "\n"]),
        (b"\xff" * 15 + b"\n", b"\xff" * 15 + b"\n"),
    ],
)
def test_a_trailing_line_ending_makes_no_difference(ours: Secret, theirs: Secret) -> None:
    for one, other in ((dialer(ours), accepter(theirs)), (dialer(theirs), accepter(ours))):
        carry(one, other)
        assert key_of(one) == key_of(other)


def test_ignoring_line_endings_never_leaves_a_secret_that_is_too_short() -> None:
    assert SharedSecret(b"x" + b"\n" * 15).known(Label.DIALER, b"", tag(b"x", Label.DIALER, b"")) is None


@pytest.mark.parametrize(
    ("secret", "words"),
    [
        ("", "has 0 bytes"),
        (b"", "has 0 bytes"),
        ("x" * (SECRET_BYTES_MIN - 1), "has 15 bytes"),
        ([SECRET, "short"], "has 5 bytes"),
        ([], "has 0 secrets"),
        ([SECRET] * (SECRETS_MAX + 1), "has 5 secrets"),
        (7, "not int"),
        ([7], "not int"),
        (bytearray(32), "not bytearray"),
        ({SECRET: SECRET}, "not dict"),
        ("\ud800" * 16, "UTF-8"),
    ],
)
def test_an_invalid_secret_is_refused(secret: Any, words: str) -> None:
    """An invalid secret is rejected when it is configured, and the message does not contain it."""
    with pytest.raises(ConfigurationError, match=words) as caught:
        SharedSecret(secret)
    assert SECRET not in str(caught.value)


def test_repr_does_not_reveal_secrets() -> None:
    """It may appear in logs and tracebacks, so it shows only the number of secrets."""
    assert "<2 shared secrets>" == repr(SharedSecret([OLD, NEW]))


# -- refusals ----------------------------------------------------------------------------------------------------------


def test_refusals_after_the_proof_are_authenticated() -> None:
    """The other side can therefore act on the reason."""
    one, other = dialer(), accepter(admit=lambda hello, purpose: "removed: no member")
    carry(one, other)
    assert ("removed: no member", False, False) == (one.refusal, one.declined, one.unauthenticated)
    one, other = dialer([NEW, OLD], admit=lambda hello: "wrong-cluster: x" + "y" * 1000), accepter(OLD, admit=never)
    carry(one, other)
    assert one.refusal is not None
    assert (one.refusal[:500], False, False) == (other.refusal, other.declined, other.unauthenticated)


@pytest.mark.parametrize("proof", [None, b"", b"\x00" * 32, "text"])
def test_a_refusal_cannot_be_forged(proof: Any) -> None:
    """An attacker without the secret can break a connection, but cannot forge a refusal of a member."""
    refusal = MAGIC + cbor2.dumps({"kind": "refusal", "reason": "removed: ha", "proof": proof})
    for frames in (0, 1, 2):
        one, other = dialer(), accepter()
        for body in bodies(other.receive(bodies(one.start())[0]))[:frames]:
            one.receive(body)
        one.receive(refusal)
        assert ("removed: ha", True, False) == (one.refusal, one.unauthenticated, one.declined)
    for frames in (0, 1):
        other = accepter()
        for body in bodies(dialer().start())[:frames]:
            other.receive(body)
        other.receive(refusal)
        assert ("removed: ha", True) == (other.refusal, other.unauthenticated)


def test_a_refusal_without_a_transcript_is_not_authenticated() -> None:
    """A tag that covers no transcript could be replayed on any connection."""
    words = "removed: again"
    replayable = tag(SECRET.encode(), Label.RESPONDER_REFUSES, b"", words)
    one = dialer()
    one.start()
    one.receive(MAGIC + cbor2.dumps({"kind": "refusal", "reason": words, "proof": replayable}))
    assert (words, True) == (one.refusal, one.unauthenticated)


def test_a_long_refusal_is_truncated_and_still_authenticated() -> None:
    """A long node id or address can cause one."""
    one, other = dialer(), accepter(admit=lambda hello, purpose: "removed: " + "x" * HANDSHAKE_BYTES_MAX)
    carry(one, other)
    assert ("removed: " + "x" * 491, False) == (one.refusal, one.unauthenticated)


def test_a_tampered_or_reflected_refusal_is_not_authenticated() -> None:
    def reword(number: int, body: bytes) -> bytes:
        return changed(body, reason="removed: x") if fields_of(body)["kind"] == "refusal" else body

    one, other = dialer(), accepter(admit=lambda hello, purpose: "try again later")
    carry(one, other, reword)
    assert ("removed: x", True) == (one.refusal, one.unauthenticated)

    one, other = dialer(admit=lambda hello: "removed: y"), accepter()
    *_, refusal = carry(one, other)
    one = dialer()
    sent = carry(one, accepter(), lambda number, body: refusal if number == 4 else body)
    assert refusal == sent[-1]
    assert ("removed: y", True) == (one.refusal, one.unauthenticated)


# -- attacks -----------------------------------------------------------------------------------------------------------


def test_handshakes_never_repeat_a_nonce_proof_or_key() -> None:
    seen: list[bytes] = []
    for _ in range(20):
        one, other = dialer(), accepter()
        for body in carry(one, other):
            seen += [value for value in fields_of(body).values() if type(value) is bytes]
        seen.append(key_of(one))
    assert len(seen) == len(set(seen))


def test_replay_to_the_responder_fails() -> None:
    """The recorded frames of a dialer are not accepted on another connection."""
    recorded: list[bytes] = carry(dialer(), accepter())
    hello, proof = recorded[0], recorded[3]
    victim = accepter(admit=never)
    victim.receive(hello)
    victim.receive(proof)
    assert (True, True, False) == (victim.declined, victim.unauthenticated, victim.established)


def test_replay_to_the_dialer_fails() -> None:
    """The recorded frames of a responder are not accepted on another connection."""
    _, challenge, proofs, _, admitted = carry(dialer(), accepter())
    victim = dialer(admit=never)
    victim.start()
    assert b"" == victim.receive(challenge)
    victim.receive(proofs)
    assert victim.unauthenticated
    victim = dialer()
    with pytest.raises(ProtocolError, match="with an invalid proof"):
        carry(victim, accepter(), lambda number, body: admitted if number == 4 else body)


@pytest.mark.parametrize("purpose", [FRAMES, CHANNEL, CALL])
def test_reflected_frames_are_refused(purpose: str) -> None:
    """A peer does not accept its own frames, sent back to it in either role."""
    victim = dialer(purpose=purpose, admit=never)
    (hello,) = bodies(victim.start())
    for challenge in (changed(hello, kind="challenge"), changed(hello, kind="challenge", node_id="b")):
        victim = dialer(purpose=purpose, admit=never)
        (hello,) = bodies(victim.start())
        with pytest.raises(ProtocolError, match="or is a copy of ours"):
            victim.receive(changed(challenge, nonce=fields_of(hello)["nonce"]))

    victim_responder = accepter(admit=never)
    _, proofs = bodies(victim_responder.receive(bodies(dialer(purpose=purpose).start())[0]))
    victim_responder.receive(proofs)
    assert victim_responder.unauthenticated


def test_each_use_of_the_secret_has_its_own_tag() -> None:
    made = {tag(SECRET.encode(), label, bytes(32)) for label in Label}
    assert len(Label) == len(made)


@pytest.mark.parametrize("label", [label for label in Label if label is not Label.DIALER])
def test_the_responder_refuses_a_tag_with_another_label(label: Label) -> None:
    """This holds even if the secret and the transcript are correct."""
    (hello,) = bodies(dialer().start())
    victim = accepter(admit=never)
    challenge, _ = bodies(victim.receive(hello))
    made = tag(SECRET.encode(), label, transcript_of(hello, challenge))
    victim.receive(MAGIC + cbor2.dumps({"kind": "proof", "proof": made}))
    assert (True, True, False) == (victim.declined, victim.unauthenticated, victim.established)


@pytest.mark.parametrize(
    ("secret", "label"),
    [(NEW, Label.ADMITTED), *((OLD.encode(), label) for label in Label if label is not Label.ADMITTED)],
)
def test_the_dialer_refuses_a_tag_with_another_label(secret: bytes, label: Label) -> None:
    """It also refuses a tag made with a different secret from the one in use, even if both sides know that secret."""
    victim = dialer([OLD, NEW])
    (hello,) = bodies(victim.start())
    challenge, proofs = bodies(accepter([OLD, NEW]).receive(hello))
    victim.receive(challenge)
    victim.receive(proofs)
    made = tag(secret, label, transcript_of(hello, challenge))
    with pytest.raises(ProtocolError, match="with an invalid proof"):
        victim.receive(MAGIC + cbor2.dumps({"kind": "proof", "proof": made}))


def test_too_many_proofs_are_refused() -> None:
    """The dialer checks at most SECRETS_MAX proofs, so a responder cannot try more secrets in one handshake."""
    ours, transcript = SharedSecret(SECRET), bytes(32)
    good, junk = ours.proofs(transcript), bytes(32)
    assert SECRET.encode() == ours.shared(transcript, junk * (SECRETS_MAX - 1) + good)
    assert ours.shared(transcript, junk * SECRETS_MAX + good) is None


@pytest.mark.parametrize("binding", [b"", b"local"])
def test_proofs_and_the_key_match_the_documented_format(binding: bytes) -> None:
    """The expected bytes follow ``docs/format.md``, and are computed independently. Any difference would break the
    protocol.
    """
    one = Initiator(A, FRAMES, lambda _: None, SharedSecret(SECRET), binding=binding)
    other = Responder(B, lambda *_: None, SharedSecret(SECRET), binding=binding)
    hello, challenge, proofs, proof, admitted = carry(one, other)
    parts = [len(part).to_bytes(4, "big") + part for part in (hello, challenge, binding) if part]
    transcript = hashlib.sha256(b"".join(parts)).digest()

    def made(label: bytes) -> bytes:
        return hmac.digest(SECRET.encode(), b"replikv 1 " + label + b"\0" + transcript, "sha256")

    assert [made(b"responder"), made(b"dialer"), made(b"admitted")] == [
        fields_of(body)["proof"] for body in (proofs, proof, admitted)
    ]
    assert made(b"pre-shared key") == key_of(one)


@pytest.mark.parametrize(("ours", "theirs"), [(b"tls 1", b"tls 2"), (b"local", b""), (b"", b"local"), (b"", b"tls 1")])
def test_a_proof_is_invalid_with_another_channel_binding(ours: bytes, theirs: bytes) -> None:
    """Otherwise, a relay could connect a side that skips encryption to the open network."""
    one = Initiator(A, FRAMES, never, SharedSecret(SECRET), binding=ours)
    other = Responder(B, never, SharedSecret(SECRET), binding=theirs)
    carry(one, other)
    assert (False, False) == (one.established, other.established)


@dataclasses.dataclass
class Comparisons:
    """Records the arguments of ``compare_digest``."""

    made: list[tuple[bytes, bytes]] = dataclasses.field(default_factory=list)
    equal: bool = True

    def __call__(self, one: bytes, other: bytes) -> bool:
        self.made.append((one, other))
        return self.equal and one == other


def test_tags_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Proofs are compared with ``compare_digest``, and a match does not skip the remaining candidates."""
    compare = Comparisons()
    monkeypatch.setattr(hmac, "compare_digest", compare)
    ours, transcript = SharedSecret(OLD), bytes(32)
    several = SharedSecret([OLD, NEW, OTHER]).proofs(transcript)
    assert OLD.encode() == ours.shared(transcript, several)
    assert 3 == len(compare.made)
    proof = tag(OLD.encode(), Label.DIALER, transcript)
    assert OLD.encode() == ours.known(Label.DIALER, transcript, proof)
    assert 4 == len(compare.made)

    compare.equal = False
    assert ours.shared(transcript, several) is None
    assert ours.known(Label.DIALER, transcript, proof) is None


CHANGES: list[dict[str, Any]] = [
    {"protocol_max": 1},
    {"protocol_min": 0},
    {"cluster_id": "other"},
    {"incarnation": "other"},
    {"bound_index": 4},
    {"address": "192.0.2.1:7001"},
    {"attributes": {"zone": "x"}},
    {"node_id": "z"},
    {"nonce": bytes(32)},
    {"later": 1},
]


@pytest.mark.parametrize("number", [0, 1], ids=["hello", "challenge"])
@pytest.mark.parametrize("change", CHANGES, ids=[next(iter(change)) for change in CHANGES])
def test_a_tampered_handshake_field_is_detected(number: int, change: dict[str, Any]) -> None:
    """If an attacker changes any field of a hello or a challenge, neither side admits the other."""
    one, other = dialer(admit=never), accepter(admit=never)
    carry(one, other, lambda at, body: changed(body, **change) if at == number else body)
    assert (False, False) == (one.established, other.established)
    assert one.unauthenticated
    assert other.refusal is not None


@pytest.mark.parametrize(("asked", "heard"), [(FRAMES, CALL), (CALL, FRAMES), (CHANNEL, FRAMES)])
def test_a_tampered_purpose_is_detected(asked: str, heard: str) -> None:
    """An attacker cannot change the purpose of a connection, not even in both frames."""
    one, other = dialer(purpose=asked, admit=never), accepter(admit=never)
    carry(one, other, lambda at, body: changed(body, purpose=(heard, asked)[at]) if at < 2 else body)
    assert (False, False) == (one.established, other.established)


@pytest.mark.parametrize("nonce", [b"", bytes(31), bytes(33)])
def test_a_nonce_of_the_wrong_length_is_a_protocol_error(nonce: bytes) -> None:
    (hello,) = bodies(dialer().start())
    with pytest.raises(ProtocolError, match="the nonce has"):
        accepter().receive(changed(hello, nonce=nonce))
    victim = dialer(admit=never)
    (hello,) = bodies(victim.start())
    with pytest.raises(ProtocolError, match="the nonce has"):
        victim.receive(changed(hello, kind="challenge", node_id="b", nonce=nonce))


def test_a_downgrade_to_no_authentication_is_refused() -> None:
    """If an attacker tells each side that the other has no secret, both refuse."""
    one, other = dialer(admit=never), accepter(admit=never)
    carry(one, other, lambda number, body: changed(body, auth="none", nonce=b"") if number < 2 else body)
    assert (False, False) == (one.established, other.established)
    assert (True, True) == (one.unauthenticated, other.unauthenticated)


def test_an_unknown_mechanism_is_refused_with_a_reason() -> None:
    """A later version might introduce one."""
    other = accepter()
    other.receive(changed(bodies(dialer().start())[0], auth="ed25519"))
    assert other.refusal == (
        "[code=wrong-secret] b authenticates by 'hmac-sha256', a by 'ed25519': configure both the same way"
    )


@given(data=st.data())
def test_any_changed_byte_fails_the_handshake(data: st.DataObject) -> None:
    number = data.draw(st.integers(0, 4))

    def change(at: int, body: bytes) -> bytes:
        if at != number:
            return body
        position = data.draw(st.integers(0, len(body) - 1))
        flipped = bytearray(body)
        flipped[position] ^= data.draw(st.integers(1, 255))
        return bytes(flipped)

    one, other = dialer(), accepter()
    with contextlib.suppress(ProtocolError):
        carry(one, other, change)
    assert not one.established


@given(pieces=st.lists(st.binary(max_size=100), max_size=5))
def test_random_bytes_never_authenticate(pieces: list[bytes]) -> None:
    """Random bytes cause a ProtocolError, and are never accepted."""
    one, other = dialer(admit=never), accepter(admit=never)
    for side in (one, other):
        side.start()
        for piece in pieces:
            with pytest.raises(ProtocolError):
                side.receive(MAGIC + piece)
        assert not side.established
