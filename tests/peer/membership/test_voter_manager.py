"""The membership changes that a leader makes automatically, on a Raft core that the test drives step by step."""

import dataclasses
from collections.abc import Mapping
from random import Random
from typing import Any

import pytest

from replikv.peer.membership.admission import Admission
from replikv.peer.membership.description import Description
from replikv.peer.membership.voters import VoterManager
from replikv.raft.core import Config
from replikv.raft.entries import EntryKind
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership, MembershipChange
from replikv.raft.messages import AppendEntriesResponse
from replikv.raft.node import RawNode
from replikv.raft.stable import MemoryStorage
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.transport.base import Hello

SETTINGS = Settings(heartbeat_interval_s=0.5, election_timeout_s=2.0, voters_max=3, voter_replace_after_s=10.0)
ELECTION = SETTINGS.election_ticks


def record(node_id: str, **attributes: str) -> MemberRecord:
    return MemberRecord(f"m-{node_id}", f"{node_id}1", 1, attributes)


class Leader:
    """The only voter, which leads without asking, and its learners, of whom a test says what they have."""

    def __init__(self, learners: str = "bcd", attributes: Mapping[str, Mapping[str, str]] | None = None) -> None:
        records = {node_id: record(node_id, **(attributes or {}).get(node_id, {})) for node_id in "a" + learners}
        self.membership = Membership(voters=frozenset("a"), learners=frozenset(learners), members=records)
        self.storage = MemoryStorage(self.membership)
        self.node = RawNode(Config(node_id="a", election_ticks=ELECTION), self.storage, Random(1))
        identity = Identity("cluster", "a", "a1", "m-a", "m-a")
        self.admission = Admission(identity, self.membership, description=Description.of(records["a"]))
        self.voter_manager = VoterManager(self.node, self.admission, SETTINGS)
        self.ticks = 100
        self.node.campaign()
        self.work()
        self.work()
        assert self.node.raft.leader == "a"

    def work(self) -> None:
        """What a driver does: persist, and apply what is committed."""
        while self.node.has_ready():
            ready = self.node.ready()
            if ready.write is not None:
                self.storage.apply(ready.write)
                self.node.persisted(ready.write)
            for entry in ready.committed:
                if entry.kind == EntryKind.MEMBERSHIP:
                    self.admission.membership = self.node.apply_membership(entry)
            self.node.applied(ready.committed)

    def hear(self, node_ids: str, index: int | None = None) -> None:
        """They have everything up to the index, and say so."""
        for node_id in node_ids:
            self.voter_manager.last_contact[node_id] = self.ticks
            self.node.step(
                AppendEntriesResponse(
                    to="a",
                    sender=node_id,
                    term=self.node.raft.term,
                    index=self.node.raft.log.last_index() if index is None else index,
                )
            )
        self.work()

    def tick(self, count: int = 1, *, hear: str = "") -> None:
        for _ in range(count):
            self.ticks += 1
            self.hear(hear)
            self.voter_manager.tick(self.ticks)

    @property
    def proposed(self) -> list[MembershipChange]:
        """The changes in the log, applied or not; leaving a joint configuration is the core's own."""
        log = self.node.raft.log
        entries = log.entries(log.first_index())
        changes = [MembershipChange.decode(entry.data) for entry in entries if entry.kind == EntryKind.MEMBERSHIP]
        return [change for change in changes if change.changes]

    def standing(self, node_id: str) -> dict[str, Any]:
        (found,) = [standing for standing in self.voter_manager.member_states() if standing.node_id == node_id]
        return dataclasses.asdict(found)


def test_a_live_caught_up_learner_is_promoted() -> None:
    """The leader waits until it has heard from every member, and then promotes the learners in a single change."""
    leader = Leader()
    leader.tick(hear="bcd")
    assert [] == leader.proposed
    leader.tick(hear="bcd")
    assert [(MemberChange(ChangeKind.ADD_VOTER, "b"), MemberChange(ChangeKind.ADD_VOTER, "c"))] == [
        change.changes for change in leader.proposed
    ]


def test_a_new_leader_waits_for_silent_members() -> None:
    """It waits for one election timeout, because until then a silent member may still be alive."""
    leader = Leader()
    leader.tick(ELECTION, hear="bc")
    assert [] == leader.proposed
    leader.tick(hear="bc")
    assert 1 == len(leader.proposed)


def test_nothing_is_proposed_while_a_change_is_under_way() -> None:
    """Only one change is in progress at a time (thesis 4.3). The leader then plans again from the result."""
    leader = Leader()
    leader.tick(ELECTION + 1, hear="bc")
    leader.tick(5)  # joint, and nobody but this leader has the end of it
    assert 1 == len(leader.proposed)
    assert leader.node.raft.tracker.membership.joint
    leader.tick(20, hear="bcd")
    assert frozenset("abc") == leader.node.raft.tracker.membership.voters
    assert 1 == len(leader.proposed)  # there are as many voters as are wanted


@pytest.mark.parametrize(
    ("attributes", "silent", "expected"),
    [
        ({}, "", "bc"),
        ({"b": {"learner": "always"}}, "", "cd"),
        ({}, "b", "cd"),
        ({"a": {"zone": "x"}, "b": {"zone": "x"}, "c": {"zone": "x"}, "d": {"zone": "y"}}, "", "bd"),
    ],
)
def test_eligible_learners_in_zones_with_the_fewest_voters_are_promoted(
    attributes: dict[str, dict[str, str]], silent: str, expected: str
) -> None:
    """Permanent learners and silent learners are not eligible."""
    leader = Leader(attributes=attributes)
    leader.tick(ELECTION + 1, hear="".join(sorted({*"bcd"} - {*silent})))
    (change,) = leader.proposed
    assert expected == "".join(sorted(each.node_id for each in change.changes))


def test_member_records_are_updated_before_roles() -> None:
    """A stale address would keep the member from catching up, and its zone affects whether it should vote."""
    leader = Leader()
    leader.admission.admit(
        Hello(
            cluster_id="cluster",
            node_id="b",
            incarnation="b1",
            bound_index=1,
            address="moved",
            attributes={"zone": "z"},
        )
    )
    leader.tick(ELECTION + 1, hear="bcd")
    first, second = leader.proposed
    assert (MemberChange(ChangeKind.UPDATE, "b", "moved", attributes={"zone": "z"}),) == first.changes
    assert ChangeKind.ADD_VOTER is second.changes[0].kind


@pytest.mark.parametrize(("heard_ago", "silent_s"), [(0, 0.0), (3, 1.5), (None, 5.0)])
def test_a_members_silence_is_measured_from_its_last_frame_or_from_the_election(
    heard_ago: int | None, silent_s: float
) -> None:
    """Earlier silence means nothing, because a follower hears only from its leader."""
    leader = Leader()
    leader.voter_manager.last_contact["b"] = 3  # long before it led
    leader.tick()
    began = leader.ticks
    if heard_ago is not None:
        leader.voter_manager.last_contact["b"] = began + 10 - heard_ago
    leader.tick(10)
    assert silent_s == leader.standing("b")["silent_s"]
    assert 0.0 == leader.standing("a")["silent_s"]


def test_a_reelected_leader_resets_its_liveness_tracking() -> None:
    """It needs another election timeout before it can tell which members are alive."""
    leader = Leader()
    leader.tick(3 * ELECTION)
    assert leader.voter_manager.settled
    leader.node.raft.become_follower(leader.node.raft.term + 1, "b")
    leader.node.campaign()
    leader.work()
    leader.work()
    leader.tick()
    assert not leader.voter_manager.settled
    assert 0.0 == leader.standing("b")["silent_s"]
    leader.tick(ELECTION)
    assert leader.voter_manager.settled


def test_a_member_at_most_an_election_timeout_behind_is_caught_up() -> None:
    """It must have the entries that the leader had one election timeout ago. Under load, no follower ever has the whole
    log.
    """
    leader = Leader("b")
    leader.tick(hear="b")
    for _ in range(ELECTION):
        leader.node.propose(b"x")
        leader.work()
        leader.tick()
    matched = leader.node.raft.tracker.progress["b"].match
    assert leader.node.raft.log.last_index() == matched + ELECTION
    assert not leader.standing("b")["caught_up"]  # of what came just after it was heard, one is too old by now
    leader.hear("b", matched + 1)
    assert leader.standing("b")["caught_up"]
    leader.node.propose(b"x")
    leader.work()
    leader.tick()
    assert not leader.standing("b")["caught_up"]


def test_a_reelected_leader_resets_the_catch_up_index() -> None:
    """The index from its earlier term may be far behind, so at first a member needs the leader's whole log."""
    leader = Leader("b", {"b": {"learner": ""}})
    leader.tick(2 * ELECTION, hear="b")
    held = leader.node.raft.log.last_index()
    leader.node.raft.become_follower(leader.node.raft.term + 1, "")
    leader.node.campaign()
    leader.work()
    for _ in range(5):
        leader.node.propose(b"x")
    leader.work()
    leader.hear("b", held)

    leader.tick()

    assert not leader.standing("b")["caught_up"]


def test_a_member_reported_as_unreachable_is_not_caught_up() -> None:
    """It has every entry, but its connection broke, so the leader has to probe it first."""
    leader = Leader("b", {"b": {"learner": ""}})
    leader.tick(2 * ELECTION, hear="b")
    assert leader.standing("b")["caught_up"]

    leader.node.report_unreachable("b")

    assert not leader.standing("b")["caught_up"]


def test_a_member_that_never_answered_is_not_caught_up() -> None:
    """The leader does not know which entries it has."""
    leader = Leader()
    leader.tick(2 * ELECTION, hear="b")
    assert [False, True] == [leader.standing(node_id)["caught_up"] for node_id in "cb"]


def test_a_change_that_would_cost_the_quorum_is_refused() -> None:
    """The reason comes from :func:`quorum_risk`, applied to the members' current states."""
    leader = Leader()
    leader.tick(3 * ELECTION, hear="b")
    assert leader.voter_manager.quorum_risk("ab") is None
    assert "c cannot be reached" in str(leader.voter_manager.quorum_risk("ac"))


def test_an_ephemeral_leader_presumes_members_without_recorded_attributes_are_ephemeral():
    """This holds even before the leader's own attributes are recorded."""
    leader = Leader("b")
    admission = Admission(
        Identity("cluster", "a", "a1", "m-a", "m-a"), leader.membership, 0, Description(is_ephemeral=True)
    )

    states = VoterManager(leader.node, admission, SETTINGS).member_states()

    assert {"a": True, "b": True} == {state.node_id: state.ephemeral for state in states}
