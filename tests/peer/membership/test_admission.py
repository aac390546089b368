"""Which peers may connect, based on their cluster id, their node id and the incarnation that is bound to it."""

import dataclasses
from typing import Any

import pytest

from replikv.peer.config import PeerConfig
from replikv.peer.membership.admission import OTHERS_MAX, Admission, cluster_id_of
from replikv.peer.membership.description import Description, VoteLease
from replikv.peer.peer import Peer
from replikv.peer.supervisor import Supervisor
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership, MembershipChange
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.storage.memory import VolatileStorage
from replikv.transport.base import Hello
from replikv.transport.memory import MemoryTransport
from replikv.transport.refusals import Refusal, Refused

US = Identity("cluster", "a", "a1", "host-a:1", "host-a:1")


def membership(**bindings: tuple[str, int]) -> Membership:
    """Of a, b and c, with (incarnation, index) of those that are bound."""
    unbound = Membership.of_voters({"a": "host-a:1", "b": "host-b:1", "c": "host-c:1"})
    return unbound.with_records(
        {node_id: MemberRecord(f"host-{node_id}:1", *binding) for node_id, binding in bindings.items()}
    )


def hello(
    node_id: str = "b",
    incarnation: str = "b1",
    *,
    cluster_id: str = "cluster",
    bound: int = 0,
    address: str = "",
    **attributes: str,
) -> Hello:
    return Hello(
        cluster_id=cluster_id,
        node_id=node_id,
        incarnation=incarnation,
        bound_index=bound,
        address=address,
        attributes=attributes,
    )


def word(refusal: Refusal | None) -> Refused | None:
    return None if refusal is None else refusal.code


def test_the_cluster_id_depends_on_the_node_ids_and_name_but_not_their_order() -> None:
    """Different inputs that concatenate to the same string get different ids."""
    assert cluster_id_of("abc", "x") == cluster_id_of("cab", "x")
    different = [("abc", ""), ("ab", ""), ("ab", "c"), ("abcd", ""), (["ab", "c"], ""), (["a", "bc"], ""), ([], "abc")]
    assert len(different) == len({cluster_id_of(ids, name) for ids, name in different})


@pytest.mark.parametrize(
    ("told", "refused"),
    [
        (hello(), None),
        (hello("d", "d1"), Refused.REMOVED),
        (hello("d", "d1", cluster_id="other"), Refused.CLUSTER),
        (hello(cluster_id="other"), Refused.CLUSTER),
        (hello("a", "a1"), Refused.NODE_ID),
        (hello("a", "a2"), Refused.NODE_ID),
    ],
)
def test_non_members_other_clusters_and_duplicate_node_ids_are_refused(told: Hello, refused: Refused | None) -> None:
    """Each refusal starts with a code that the refused peer can act on."""
    assert refused == word(Admission(US, membership()).admit(told))


def test_refusals_explain_the_cause_or_the_fix() -> None:
    admission = Admission(US, membership())
    assert "check members=, Settings.cluster_name" in str(admission.admit(hello(cluster_id="other")))
    assert "reached itself" in str(admission.admit(hello("a", "a1")))
    assert "give each its own node id" in str(admission.admit(hello("a", "a2")))
    assert "with an empty data_dir and join=" in str(admission.admit(hello("d")))


@pytest.mark.parametrize(("bound", "refused"), [(0, Refused.REMOVED), (9, Refused.REMOVED), (10, None)])
def test_a_former_member_is_refused(bound: int, refused: Refused | None) -> None:
    """A peer that joined after our applied index is admitted, because our own membership may be stale."""
    admission = Admission(US, membership(), 9)
    assert refused == word(admission.admit(hello("d", "d1", bound=bound)))
    admission.applied_index = 10
    assert Refused.REMOVED == word(admission.admit(hello("d", "d1", bound=bound)))


@pytest.mark.parametrize(
    ("applied_index", "bindings", "bound"),
    [(7, {}, 7), (0, {}, 0), (7, {"a": ("a1", 3)}, 3), (7, {"a": ("other", 3)}, 0)],
)
def test_an_unbound_member_claims_the_index_of_its_first_snapshot(
    applied_index: int, bindings: dict[str, tuple[str, int]], bound: int
) -> None:
    """It was a member as of that snapshot, which other peers may not know yet."""
    assert bound == Admission(US, membership(**bindings), applied_index).hello().bound_index


def test_a_replaced_peer_is_refused_even_if_its_snapshot_is_newer_than_its_replacement() -> None:
    replaced = membership(a=("other", 3), b=("b1", 2))
    member = Admission(dataclasses.replace(US, node_id="b", incarnation="b1"), replaced, 9)
    assert Refused.INCARNATION == word(member.admit(Admission(US, replaced, 7).hello()))


def test_a_peer_outside_its_first_membership_claims_no_index() -> None:
    """There is no index at which it is known to have been a member."""
    others = Membership.of_voters({"b": "host-b:1"})
    assert Admission(US, others, 7).hello().bound_index == 0


@pytest.mark.parametrize(
    ("binding", "told", "refused"),
    [
        (("b1", 5), hello(incarnation="b1"), None),
        (("b1", 5), hello(incarnation="b1", bound=5), None),
        (("b1", 5), hello(incarnation="b2"), Refused.INCARNATION),
        (("b1", 5), hello(incarnation="b2", bound=4), Refused.INCARNATION),
        (("b1", 5), hello(incarnation="b2", bound=5), Refused.INCARNATION),
        # We lag behind: it was removed and has joined again since.
        (("b1", 5), hello(incarnation="b2", bound=6), None),
    ],
)
def test_another_incarnation_is_refused_unless_it_was_bound_at_a_higher_index(
    binding: tuple[str, int], told: Hello, refused: Refused | None
) -> None:
    assert refused == word(Admission(US, membership(b=binding)).admit(told))


def binding(index: int, incarnation: str) -> Entry:
    """An entry that binds b."""
    change = MemberChange(ChangeKind.UPDATE, "b", incarnation=incarnation)
    return Entry(index, 1, MembershipChange((change,)).encode(), EntryKind.MEMBERSHIP)


@pytest.mark.parametrize(
    ("applied", "logged", "told", "refused"),
    [
        (("", 0), ("b1", 5), hello(incarnation="b1"), None),
        (("", 0), ("b1", 5), hello(incarnation="b2"), Refused.INCARNATION),
        (("", 0), ("b1", 5), hello(incarnation="b2", bound=6), None),
        # Its replacement may never be committed. The new incarnation comes with proof that it was.
        (("b1", 5), ("b2", 9), hello(incarnation="b1", bound=5), None),
        (("b1", 5), ("b2", 9), hello(incarnation="b2", bound=9), None),
        (("b1", 5), ("b2", 9), hello(incarnation="b3"), Refused.INCARNATION),
        (("b2", 9), ("b1", 5), hello(incarnation="b1", bound=5), Refused.INCARNATION),
        (("b2", 9), ("b1", 5), hello(incarnation="b2"), None),
    ],
)
def test_an_appended_binding_bars_only_peers_without_a_committed_one(
    applied: tuple[str, int], logged: tuple[str, int], told: Hello, refused: Refused | None
) -> None:
    """Votes are cast before the log is applied, so a node id's first binding takes effect immediately."""
    admission = Admission(US, membership(b=applied))
    admission.record_entry(binding(logged[1], logged[0]))
    assert refused == word(admission.admit(told))


@pytest.mark.parametrize(("incarnation", "refused"), [("b1", None), ("b2", Refused.INCARNATION)])
async def test_a_peer_that_starts_knows_the_bindings_in_its_log(incarnation: str, refused: Refused | None) -> None:
    """The bindings are neither applied yet nor in the snapshot."""
    storage = VolatileStorage()
    storage.initialize(US, SnapshotMetadata(0, 0, membership()))
    storage.image.append([Entry(1, 1, b""), binding(2, "b1"), Entry(3, 1, b"")])
    peer = Peer(Supervisor(storage, MemoryTransport(), PeerConfig(settings=Settings(), listen="memory-a")))
    reason = peer.supervisor.connections.admit(hello(incarnation=incarnation, version="0.7.0"))
    assert refused == word(reason and Refusal.from_wire(reason))


@pytest.mark.parametrize(
    ("told", "logged", "is_superseded"),
    [
        (hello(incarnation="b1"), ("b1", 5), False),
        (hello(incarnation="b2"), ("b1", 5), True),
        # We lag behind: what our log says is older than what it was admitted for.
        (hello(incarnation="b2", bound=6), ("b1", 5), False),
        (hello(incarnation="b2", bound=6), ("b3", 7), False),
    ],
)
def test_an_admitted_peer_is_superseded_when_another_incarnation_is_bound(
    told: Hello, logged: tuple[str, int], is_superseded: bool
) -> None:
    """This does not apply if the peer has a committed binding of its own."""
    admission = Admission(US, membership())
    assert not admission.is_superseded("b")
    assert admission.admit(told) is None
    assert not admission.is_superseded("b")
    admission.record_entry(binding(logged[1], logged[0]))
    assert is_superseded == admission.is_superseded("b")


def test_another_origin_is_refused_even_with_a_bound_incarnation() -> None:
    admission = Admission(US, membership(b=("b1", 5)))
    assert admission.admit(hello(bound=5, origin="theirs")) is None
    admission.origin = "ours"

    assert not admission.accepts_data_from("b")
    assert not admission.recognizes(hello(bound=5, origin="theirs"))
    assert Refused.CLUSTER == word(admission.admit(hello(bound=5, origin="theirs")))


def test_the_first_incarnation_seen_counts_until_one_is_bound() -> None:
    """Even a peer that loses its disk before it is bound must not return with a different incarnation."""
    admission = Admission(US, membership())
    assert admission.admit(hello(incarnation="b1")) is None
    assert Refused.INCARNATION == word(admission.admit(hello(incarnation="b2")))
    assert admission.admit(hello(incarnation="b1")) is None


def test_a_new_incarnation_of_an_admitted_peer_is_detected() -> None:
    """This is known before admission, so that the old incarnation's connections can be closed."""
    admission = Admission(US, membership())
    assert not admission.replaces(hello())
    assert admission.admit(hello()) is None
    assert not admission.replaces(hello())
    assert admission.replaces(hello(incarnation="b2", bound=6))


def test_a_refused_peer_is_not_remembered() -> None:
    """Otherwise, a peer from another cluster could lock out the real member."""
    admission = Admission(US, membership())
    assert admission.admit(hello(incarnation="stranger", cluster_id="other")) is not None
    assert admission.admit(hello(incarnation="b1")) is None


def test_read_leases_require_the_same_vote_lease_on_all_members() -> None:
    """One member with a shorter vote lease, or none, disables read leases until it announces a matching one."""
    admission = Admission(US, membership(), description=Description(vote_lease=VoteLease(10, 0.1)))
    for told, alike in (("10 0.1", True), ("10 0.05", False), ("1.0", False)):
        assert admission.admit(hello("b", "b1", lease=told)) is None
        assert admission.admit(hello("c", "c1", lease="10 0.1")) is None
        assert alike == admission.vote_leases_match

    assert admission.admit(hello("b", "b1", lease="10 0.1")) is None
    assert admission.vote_leases_match
    assert admission.admit(hello("c", "c1")) is None
    assert not admission.vote_leases_match


def test_only_unbound_members_with_a_known_incarnation_are_bound() -> None:
    """This includes the local peer, and excludes non-members."""
    admission = Admission(US, membership())
    admission.admit(hello("b", "b1"))
    admission.admit(hello("d", "d1"))
    assert (
        MembershipChange(
            (
                MemberChange(ChangeKind.UPDATE, "a", incarnation="a1"),
                MemberChange(ChangeKind.UPDATE, "b", incarnation="b1"),
            )
        )
        == admission.unrecorded()
    )
    admission.membership = membership(a=("a1", 5), b=("b1", 5))
    assert admission.unrecorded() is None
    admission.admit(hello("c", "c1"))
    assert MembershipChange((MemberChange(ChangeKind.UPDATE, "c", incarnation="c1"),)) == admission.unrecorded()


BOUND = MemberRecord("host-b:1", "b1", 5, {"version": "1", "zone": "z"})


@pytest.mark.parametrize(
    ("record", "told", "expected"),
    [
        (BOUND, hello(version="1", zone="z"), {}),
        (BOUND, hello(version="2", zone="z"), {"attributes": {"version": "2", "zone": "z"}}),
        (BOUND, hello(version="1"), {"attributes": {"version": "1"}}),
        (BOUND, hello(version="1", zone="z", address="host-b:1"), {}),
        (BOUND, hello(version="1", zone="z", address="moved:1"), {"address": "moved:1"}),
        # Of a process that is not the bound one nothing is recorded.
        (BOUND, hello(incarnation="b2", version="2", bound=6, address="moved:1"), {}),
        # What the cluster gave it stays.
        (MemberRecord("host-b:1", "b1", 5, {"learner": "always"}), hello(), {}),
        (
            MemberRecord("host-b:1", "b1", 5, {"learner": "always"}),
            hello(version="1"),
            {"attributes": {"version": "1", "learner": "always"}},
        ),
        # Of who is new, all at once.
        (
            MemberRecord("host-b:1"),
            hello(address="moved:1", version="1"),
            {"address": "moved:1", "incarnation": "b1", "attributes": {"version": "1"}},
        ),
    ],
)
def test_changed_member_attributes_are_recorded(record: MemberRecord, told: Hello, expected: dict[str, Any]) -> None:
    """A single change contains only the fields that differ. If none differ, there is no change."""
    admission = Admission(US, membership(a=("a1", 5)).with_records({"b": record}))
    assert admission.admit(told) is None
    change = MembershipChange((MemberChange(ChangeKind.UPDATE, "b", **expected),)) if expected else None
    assert change == admission.unrecorded()


def test_the_leader_records_its_own_attributes() -> None:
    admission = Admission(US, membership(a=("a1", 5)), description=Description(zone="z"))
    assert (
        MembershipChange((MemberChange(ChangeKind.UPDATE, "a", "host-a:1", attributes={"zone": "z"}),))
        == admission.unrecorded()
    )


def without_b() -> Membership:
    return Membership.of_voters({"a": "host-a:1", "c": "host-c:1"})


def named(node_id: str) -> Membership:
    """The membership after it was removed, and named again without having come."""
    return dataclasses.replace(
        without_b(),
        learners=frozenset({node_id}),
        members={**without_b().members, node_id: MemberRecord(f"host-{node_id}:2")},
    )


@pytest.mark.parametrize("bound_before", [True, False])
def test_the_node_id_of_a_removed_member_can_be_reused_by_a_new_incarnation(bound_before: bool) -> None:
    """Once the id is added again, it belongs to the first incarnation that connects."""
    admission = Admission(US, membership())
    admission.admit(hello(incarnation="b1", address="host-b:9"))
    if bound_before:
        admission.record_entry(binding(5, "b1"))
        admission.applied_index = 5
        admission.membership = membership(b=("b1", 5))
    admission.applied_index = 6
    admission.membership = without_b()
    admission.applied_index = 7
    admission.membership = named("b")
    assert admission.known_incarnation("b") == ""
    assert admission.unrecorded() == MembershipChange((MemberChange(ChangeKind.UPDATE, "a", incarnation="a1"),))
    assert admission.admit(hello(incarnation="b2", bound=7)) is None
    assert Refused.INCARNATION == word(admission.admit(hello(incarnation="b1", bound=5)))


def test_applying_a_removal_keeps_a_later_binding_in_the_log() -> None:
    """A follower may have both entries, and apply the removal before it knows that the binding is committed."""
    admission = Admission(US, membership(b=("b1", 5)))
    admission.record_entry(binding(8, "b2"))
    admission.applied_index = 7
    admission.membership = without_b()
    assert admission.known_incarnation("b") == "b2"


@pytest.mark.parametrize(
    ("bindings", "bound"), [({}, 0), ({"a": ("a1", 7)}, 7), ({"a": ("other", 7)}, 0), ({"b": ("b1", 7)}, 0)]
)
def test_the_hello_has_the_index_of_its_binding(bindings: dict[str, tuple[str, int]], bound: int) -> None:
    """The index is 0 unless this peer's own incarnation is the bound one."""
    told = Admission(US, membership(**bindings)).hello()
    assert ("cluster", "a", "a1", bound, "host-a:1") == (
        told.cluster_id,
        told.node_id,
        told.incarnation,
        told.bound_index,
        told.address,
    )


def test_the_number_of_remembered_non_members_is_bounded() -> None:
    """Any peer that claims to have joined after our applied index is admitted."""
    admission = Admission(US, membership())
    for number in range(1000):
        assert admission.admit(hello(f"x{number}", "x1", bound=1 << 60)) is None
    assert len(admission._hellos) <= OTHERS_MAX
    assert len(admission._claimed) <= OTHERS_MAX + 1
    assert admission.admit(hello("b", "b1")) is None
    assert "b" in admission._hellos
