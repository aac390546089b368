"""0.7.0 searches refusals for these exact phrases. If a test here fails, restore the wording, not the test."""

import dataclasses
from pathlib import Path

import pytest

from replikv.peer.membership.admission import Admission
from replikv.peer.membership.attributes import SILENT
from replikv.raft.entries import Entry, EntryKind
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.storage.base import Identity
from replikv.transport import refusals
from replikv.transport.base import Hello
from replikv.transport.handshake import FRAMES, Initiator, Responder
from replikv.transport.refusals import Cause, Refused, Rejection, code_of, has_phrase, with_force_flag
from replikv.transport.wire import HEADER_BYTES

CODES = ["wrong-cluster", "wrong-incarnation", "node-id-taken", "removed", "machine-missing", "rejoining"]
PHRASES = {
    "FOR_SILENCE": "it was silent for too long",
    "FORGOTTEN": "the cause is not known",
    "FORCE": "force=True",
    "DIALED_AS": "was dialed as",
    "CERTIFICATE": "certificate",
    "TLS": "TLS",
    "SAME_SECRET": "same secret",
    "AUTHENTICATES_BY": "authenticates by",
}


def admission():
    return Admission(
        Identity("cluster", "a", "a" * 32, "a:1", "a:1"), Membership.of_voters({"a": "a:1", "b": "b:1"}), 9
    )


def hello(node_id, **attributes):
    return Hello(
        cluster_id="cluster",
        node_id=node_id,
        incarnation="0123456789abcdef",
        bound_index=0,
        address=f"{node_id}:1",
        attributes=attributes,
    )


def remove_for_silence(peer, node_id):
    change = MemberChange(ChangeKind.REMOVE, node_id, attributes={SILENT: "yes"})
    peer.record_entry(Entry(index=5, term=1, kind=EntryKind.MEMBERSHIP, data=MembershipChange((change,)).encode()))


def test_the_codes_and_phrases_never_change():
    assert CODES == list(Refused)
    assert PHRASES == {name: value for name, value in vars(refusals).items() if name in PHRASES}


@pytest.mark.parametrize("text", [*CODES, *PHRASES.values()])
def test_the_format_page_lists_every_code_and_phrase(text):
    page = (Path(__file__).parents[2] / "docs" / "format.md").read_text("utf-8")
    assert f"`{text}`" in page.split("### Phrases in refusals")[1].split("\n#")[0]


def test_a_member_removed_as_unresponsive_is_told_why():
    peer = admission()
    remove_for_silence(peer, "c")
    reason = peer.admit(hello("c"))
    assert reason.startswith("removed")
    assert "it was silent for too long" in reason


def test_a_member_whose_removal_was_compacted_is_told_that_the_cause_is_unknown():
    reason = admission().admit(hello("c"))
    assert reason.startswith("removed")
    assert "the cause is not known" in reason
    assert "it was silent for too long" not in reason


def test_a_refusal_names_the_incarnation_that_it_refuses():
    peer = admission()
    assert peer.admit(dataclasses.replace(hello("b"), incarnation="b" * 32)) is None
    reason = peer.admit(hello("b"))
    assert reason.startswith("wrong-incarnation")
    assert "not 01234567" in reason


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("wrong-cluster: 'b' belongs to cluster 1, 'a' to 2: check members=", Cause.WRONG_CLUSTER),
        ("wrong-incarnation: 'b' is known with another data directory", Cause.WRONG_INCARNATION),
        ("this peer uses TLS, but the peer that dialed it does not: configure both the same way", Cause.TLS),
        ("'b' sent a certificate for c, not for 'b'", Cause.TLS),
        ("a and b do not know the same secret: configure both the same way", Cause.SECRET),
        ("a authenticates by 'none', b by 'hmac-sha256': configure both the same way", Cause.SECRET),
        ("m:1 was dialed as c but is b", Cause.WRONG_ADDRESS),
        ("removed: 'c' is no member of this cluster as of entry 9", Cause.OTHER),
    ],
)
def test_refusals_are_classified(reason, cause):
    assert Rejection(cause, reason) == Rejection.parse(reason)


AWKWARD_NAMES = [
    form.format(text)
    for text in (*CODES, *PHRASES.values(), "uses TLS, but", "ALERT_PROTOCOL_VERSION", "not authenticated")
    for form in ("{}", "{}-1", "{}: 1", "a {} b", "it's {}", "\"' {} \\")
]

WITHOUT_CODE = {
    Cause.SECRET: [
        "{0} and {0} do not know the same secret: configure both the same way",
        "{0} authenticates by 'none', {0} by 'hmac-sha256': configure both the same way",
    ],
    Cause.TLS: [
        "{0!r} sent a certificate for {0}, not for {0!r}",
        "no certificate can match the name {0!r}: label empty or too long",
        "the remote peer's certificate was rejected: Hostname mismatch, certificate is not valid for {0!r}.",
    ],
    Cause.WRONG_ADDRESS: ["{0}:7001 was dialed as {0} but is {0}"],
    Cause.OTHER: [
        "{0} supports peer protocol versions 1 to 1, but {0} supports 2 to 2: upgrade the older peer",
        "{0} is the node id of both sides: give each peer a unique id, and make sure that no peer dials itself",
        "{0} does not recognize the connection purpose 'gossip'",
        "{0} already has 8 channels open",
        "the address of {0!r} cannot be dialed: {0} has no port",
    ],
}


@pytest.mark.parametrize("cause", WITHOUT_CODE)
@pytest.mark.parametrize("prefix", ["", refusals.UNAUTHENTICATED, refusals.UNAUTHENTICATED + refusals.UNVERIFIED])
def test_node_ids_do_not_affect_how_a_refusal_without_a_code_is_classified(cause, prefix):
    for reason in (prefix + form.format(name) for form in WITHOUT_CODE[cause] for name in AWKWARD_NAMES):
        rejection = Rejection.parse(reason)
        assert (cause, None, False) == (rejection.cause, code_of(reason), rejection.has_tls_on_one_side), reason


@pytest.mark.parametrize("code", Refused)
def test_node_ids_do_not_affect_how_a_refusal_with_a_code_is_classified(code):
    cause = {Refused.CLUSTER: Cause.WRONG_CLUSTER, Refused.INCARNATION: Cause.WRONG_INCARNATION}.get(code, Cause.OTHER)
    for name in AWKWARD_NAMES:
        reason = f"{code}: {name!r} at {name}:7001 is refused"
        rejection = Rejection.parse(reason)
        assert (cause, code, False) == (rejection.cause, code_of(reason), rejection.has_tls_on_one_side), reason


def test_a_quoted_name_cannot_hide_a_code_by_imitating_a_whole_refusal():
    for name in (form.format("x") for forms in WITHOUT_CODE.values() for form in forms):
        assert Refused.NODE_ID is code_of(f"node-id-taken: the process at 127.0.0.1:7001 runs on a copy of {name!r}")


@pytest.mark.parametrize(("purpose", "version"), [(FRAMES, 1), (FRAMES, 99), ("gossip", 1)])
def test_node_ids_do_not_affect_how_current_handshake_refusals_are_classified(purpose, version):
    for name in AWKWARD_NAMES:
        dialer = dataclasses.replace(hello(name), protocol_min=version, protocol_max=version)
        responder = Responder(hello(name), lambda *_: None)
        responder.receive(Initiator(dialer, purpose, lambda _: None).start()[HEADER_BYTES:])
        assert (Cause.OTHER, None) == (Rejection.parse(responder.refusal).cause, code_of(responder.refusal))


def test_a_name_is_not_mistaken_for_the_cause_of_a_removal():
    for name in AWKWARD_NAMES:
        peer = admission()
        forgotten = peer.admit(hello(name))
        remove_for_silence(peer, name)
        reasons = [forgotten, peer.admit(hello(name)), f"removed: {name!r}"[:-1]]  # the last one is truncated
        assert [True, False, False] == [has_phrase(reason, refusals.FORGOTTEN) for reason in reasons]
        assert [False, True, False] == [has_phrase(reason, refusals.FOR_SILENCE) for reason in reasons]


@pytest.mark.parametrize(
    "form",
    [
        "force=True cannot be reached: bring it back first, or use {}",
        "no change can be committed, not even with {}: force=True is down",
        "force=True is not the leader",
    ],
)
def test_the_force_flag_replaces_the_hint_but_not_a_name(form):
    assert form.format("--force") == with_force_flag(form.format("force=True"))
