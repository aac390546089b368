"""Released peers search refusals for these exact phrases. If a test here fails, restore the wording, not the test."""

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
from replikv.transport.refusals import Cause, Refused, Rejection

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
def test_the_format_page_lists_them(text):
    page = (Path(__file__).parents[2] / "docs" / "format.md").read_text("utf-8")
    assert f"`{text}`" in page.split("### Phrases in refusals")[1].split("\n#")[0]


def test_a_member_removed_for_silence_is_told_so():
    peer = admission()
    remove_for_silence(peer, "c")
    reason = peer.admit(hello("c"))
    assert reason.startswith("removed")
    assert "it was silent for too long" in reason


def test_a_member_whose_removal_was_compacted_is_told_so():
    reason = admission().admit(hello("c"))
    assert reason.startswith("removed")
    assert "the cause is not known" in reason
    assert "it was silent for too long" not in reason


def test_a_refusal_names_the_incarnation_that_it_refuses():
    peer = admission()
    assert peer.admit(dataclasses.replace(hello("b"), incarnation="b" * 32)) is None
    remove_for_silence(peer, "c")
    for reason in (peer.admit(hello("b")), peer.admit(hello("c", storage="memory"))):
        assert reason.startswith("wrong-incarnation")
        assert "not 01234567" in reason


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("wrong-cluster: 'b' belongs to cluster 1, 'a' to 2: check members=", Cause.WRONG_CLUSTER),
        ("wrong-incarnation: 'b' is known with another data directory", Cause.WRONG_INCARNATION),
        ("this peer uses TLS, and the one that dialed it does not: configure both alike", Cause.TLS),
        ("'b' has sent a certificate for c, not for 'b'", Cause.TLS),
        ("a and b do not know the same secret: configure both alike", Cause.SECRET),
        ("a authenticates by 'none', b by 'hmac-sha256': configure both alike", Cause.SECRET),
        ("m:1 was dialed as c and is b", Cause.WRONG_ADDRESS),
        ("removed: 'c' is no member of this cluster as of entry 9", Cause.OTHER),
    ],
)
def test_refusals_from_released_peers_are_classified(reason, cause):
    assert Rejection(cause, reason) == Rejection.parse(reason)
