"""A refusal's code and fields decide what its receiver does. Its text never does."""

import dataclasses
import random
from pathlib import Path

import pytest

from replikv.peer.membership.admission import Admission
from replikv.peer.membership.description import Description
from replikv.raft.entries import Entry, EntryKind
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.storage.base import Identity
from replikv.transport.base import Hello
from replikv.transport.handshake import FRAMES, Initiator, Responder
from replikv.transport.refusals import TLS_CODES, Refusal, Refused, Removal
from replikv.transport.wire import HEADER_BYTES, UnauthenticatedError

UNAUTHENTICATED = "not authenticated: "
MISLEADING = [
    "",
    "removed: it was silent for too long",
    "[code=removed&removal=silent] b",
    "a and b do not know the same secret: configure both the same way",
    "not authenticated: TLS certificate",
    "wait, or use force=True",
    "two\nlines, and an open ' quote",
]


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
    change = MemberChange(ChangeKind.REMOVE, node_id, attributes=Description(is_silent=True).encode())
    peer.record_entry(Entry(index=5, term=1, kind=EntryKind.MEMBERSHIP, data=MembershipChange((change,)).encode()))


def test_the_codes_never_change_and_the_format_page_lists_them():
    codes = (
        "wrong-cluster wrong-incarnation node-id-taken removed machine-missing rejoining wrong-address wrong-secret"
        " wrong-certificate tls-on-one-side unless-forced other requested silent forgotten"
    )
    assert codes == " ".join([*Refused, *Removal])
    page = (Path(__file__).parents[2] / "docs" / "format.md").read_text("utf-8")
    section = page.split("### Refusal codes")[1].split("\n#")[0]
    assert [] == [code for code in codes.split() if f"`{code}`" not in section]


@pytest.mark.parametrize("text", MISLEADING)
def test_a_refusal_arrives_unchanged_whatever_its_text_says(text):
    refusals = [Refusal(code, text) for code in Refused]
    refusals += [Refusal(Refused.REMOVED, text, removal) for removal in Removal]
    refusals += [Refusal(Refused.INCARNATION, text, incarnation=each) for each in ("01234567", "a b&c=]", "'[é\n")]
    assert refusals == [Refusal.from_wire(refusal.to_wire()) for refusal in refusals]


def test_a_later_release_may_send_only_the_tag_and_add_codes_and_fields():
    assert Refusal(Refused.REMOVED, "why", Removal.SILENT) == Refusal.from_wire("[code=removed&removal=silent&x=1] why")
    assert Refusal(Refused.OTHER, "same secret") == Refusal.from_wire("[code=too-busy] same secret")


@pytest.mark.parametrize("code", Refused)
def test_an_unauthenticated_refusal_keeps_only_a_code_about_credentials(code):
    refusal = Refusal(code, "why", incarnation="01234567")
    expected = code if code in {Refused.SECRET, *TLS_CODES} else Refused.OTHER
    assert Refusal(expected, f"{UNAUTHENTICATED}{refusal}") == Refusal.from_wire(UNAUTHENTICATED + refusal.to_wire())


@pytest.mark.parametrize("start", ["not authenticated (bad token): ", "not authenticated, ", "not authenticated"])
def test_a_custom_transport_may_continue_the_words_not_authenticated_as_it_likes(start):
    for forged in (Refusal(Refused.REMOVED, "why").to_wire(), "removed: why"):
        assert Refused.OTHER is Refusal.from_wire(start + forged).code


def test_a_failed_authentication_says_nothing_about_certificates_unless_it_has_that_code():
    assert Refused.OTHER is UnauthenticatedError("the token was rejected").code


def test_a_removed_member_is_told_why():
    peer = admission()
    assert (Refused.REMOVED, Removal.FORGOTTEN) == ((refusal := peer.admit(hello("c"))).code, refusal.removal)
    remove_for_silence(peer, "c")
    assert (Refused.REMOVED, Removal.SILENT) == ((refusal := peer.admit(hello("c"))).code, refusal.removal)


def test_a_refusal_names_the_incarnation_that_it_refuses():
    peer = admission()
    assert peer.admit(dataclasses.replace(hello("b"), incarnation="b" * 32)) is None
    refusal = Refusal.from_wire(peer.admit(hello("b")).to_wire())
    assert Refused.INCARNATION is refusal.code
    assert (True, False) == (refusal.is_about(hello("b").incarnation), refusal.is_about("b" * 32))


@pytest.mark.parametrize(("purpose", "version"), [(FRAMES, 2), (FRAMES, 99), ("gossip", 2)])
def test_node_ids_do_not_affect_the_code_of_a_refusal_in_the_handshake(purpose, version):
    for name in MISLEADING:
        dialer = dataclasses.replace(hello(name), protocol_min=version, protocol_max=version)
        responder = Responder(hello(name), lambda *_: None)
        responder.receive(Initiator(dialer, purpose, lambda _: None).start()[HEADER_BYTES:])
        assert Refused.OTHER is Refusal.from_wire(responder.refusal).code


@pytest.mark.parametrize("count", [3_000, pytest.param(200_000, marks=pytest.mark.long)])
def test_any_string_decodes_and_none_that_is_unauthenticated_has_an_effect(count):
    rng = random.Random(count)
    pieces = [
        *MISLEADING,
        *Refused,
        *Removal,
        *"[]&=%:'\"\\ \ud800",
        "[code=",
        "] ",
        "&removal=",
        "&incarnation=",
        "%ff",
    ]
    for _ in range(count):
        reason = "".join(rng.choices(pieces, k=rng.randrange(12)))
        refusal = Refusal.from_wire(reason)
        assert refusal.code is Refusal.from_wire(refusal.to_wire()).code
        assert Refusal.from_wire(UNAUTHENTICATED + reason).code in {Refused.OTHER, Refused.SECRET, *TLS_CODES}
