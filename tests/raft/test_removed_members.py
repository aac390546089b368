"""Removing members, including the leader (thesis 4.2.2), and how the other nodes learn that a removal is committed."""

import pytest
from changes import change, entry_of, everybody
from logs import terms
from network import Network, Peer, accept, only, three

from replikv.raft import elections
from replikv.raft.core import ProposalDroppedError
from replikv.raft.entries import NO_NODE, Entry
from replikv.raft.membership import Membership, MembershipChange, Transition
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from replikv.raft.roles import Role

FOLLOWER, CANDIDATE, LEADER = Role.FOLLOWER, Role.CANDIDATE, Role.LEADER


def test_a_removed_member_learns_of_its_removal() -> None:
    """The leader sends the commit index as it applies the removal, because it sends that member nothing afterwards. If
    replication is paused, it uses a heartbeat, whose commit index is capped at the match index.
    """
    for paused, match, commit in ((False, 2, 2), (True, 2, 2), (True, 1, 1)):
        peer = Peer("1", "123")
        peer.sends_commit = False
        peer.lead()
        peer.node.propose_membership(change("r3"))
        appends = {message.to: message for message in only(peer.take(), AppendEntries)}
        peer.raft.tracker.progress["3"].match = match
        peer.raft.tracker.progress["3"].paused = paused

        sent = peer.step(accept(appends["2"]))

        [told] = [message for message in sent if message.to == "3"]
        assert isinstance(told, Heartbeat if paused else AppendEntries)
        assert commit == told.commit
        assert "3" not in peer.raft.tracker.progress


def test_a_candidate_that_applies_its_own_removal_becomes_a_follower() -> None:
    """Otherwise, it would count votes in a configuration in which it is not a voter."""
    peer = Peer("1", "123", log=[entry_of(change("r1"))], term=1)
    peer.become_candidate()
    assert CANDIDATE is peer.raft.role

    peer.node.apply_membership(peer.log[0])

    assert (FOLLOWER, 2) == peer.state
    assert not elections.promotable(peer.raft)


# -- the leader itself -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("transition", [Transition.AUTO, Transition.JOINT_IMPLICIT])
def test_a_removed_leader_transfers_leadership(transition: Transition) -> None:
    """Liveness: the leader tells the others that its removal is committed, and has one of them campaign immediately
    (thesis 4.2.2).
    """
    network = three()
    network.campaign("1")
    network["1"].node.propose_membership(change("r1", transition))
    network.settle()
    # The successor does not ask who is no member; a heartbeat finds out about the newer term.
    network.settle(*network["1"].tick())

    assert {frozenset("23")} == everybody(network)
    assert FOLLOWER is network["1"].raft.role
    assert 1 == sum(network[node_id].raft.role is LEADER for node_id in "23")
    assert not elections.promotable(network["1"].raft)


def test_a_demoted_leader_transfers_leadership() -> None:
    """Liveness: a leader that is no longer a voter steps down (thesis 4.2.2), and then receives entries as a
    learner.
    """
    network = three()
    network.campaign("1")
    network["1"].node.propose_membership(change("l1"))
    network.settle()

    assert FOLLOWER is network["1"].raft.role
    assert 1 == sum(network[node_id].raft.role is LEADER for node_id in "23")
    [leader] = [node_id for node_id in "23" if network[node_id].raft.role is LEADER]
    network.propose(leader, b"x")
    assert [[b"x"]] * 3 == [[entry.data for entry in peer.applied if entry.data == b"x"] for peer in network]


def test_a_removed_leader_does_not_count_itself_in_the_majority() -> None:
    """Safety: the leader keeps replicating until its successor has caught up, but only the remaining voters can commit
    an entry (thesis 4.2.2).
    """
    peer = Peer("1", "123")
    peer.lead()
    index = peer.node.propose_membership(change("r1"))
    peer.node.propose(b"behind it")
    peer.take()
    peer.step(AppendEntriesResponse(to="1", sender="2", term=1, index=index))
    assert (LEADER, index) == (peer.raft.role, peer.raft.log.committed)
    assert "2" == peer.raft.transferee
    with pytest.raises(ProposalDroppedError, match="no longer a voter"):
        peer.node.propose(b"refused")

    peer.step(AppendEntriesResponse(to="1", sender="2", term=1, index=index + 1))
    assert index == peer.raft.log.committed
    sent = peer.step(AppendEntriesResponse(to="1", sender="3", term=1, index=index + 1))

    assert index + 1 == peer.raft.log.committed
    assert {"2", "3"} == {message.to for message in only(sent, AppendEntries) if message.commit == index + 1}


@pytest.mark.parametrize("piggyback_commit", [False, True])
def test_a_removed_leader_resends_timeout_now_until_the_election_timeout(piggyback_commit: bool) -> None:
    """Liveness: the successor ignores TimeoutNow until it has applied the removal. After an election timeout, the
    leader steps down regardless (thesis 3.10, 4.2.2).
    """
    peer = Peer("1", "12", piggyback_commit=piggyback_commit)
    peer.sends_commit = False
    peer.lead()
    peer.node.propose_membership(change("r1"))
    peer.take()
    sent = peer.step(AppendEntriesResponse(to="1", sender="2", term=1, index=2))
    kinds = [type(message) for message in sent]
    assert kinds.index(AppendEntries) < kinds.index(TimeoutNow)

    asked = only(peer.tick(9), TimeoutNow)
    assert (9, LEADER) == (len(asked), peer.raft.role)

    peer.tick()
    assert (FOLLOWER, NO_NODE) == (peer.raft.role, peer.raft.leader)
    assert [] == peer.tick(100)


def test_a_change_takes_effect_only_after_the_leader_saves_the_commit_index():
    """Liveness: a removed member shuts down as soon as it learns of the commit. A leader that lost the commit index in
    a power failure would then wait forever for that member's vote.
    """
    network = Network({node_id: Peer(node_id, "12") for node_id in "12"})
    network.campaign("1")
    leader = network["1"]
    leader.lazy = True
    leader.node.propose_membership(change("r2"))
    network.settle(*leader.take())
    network.settle(*leader.persist())  # the entry; that it is committed is on its way to the disk
    assert [frozenset("12")] * 2 == [peer.raft.membership.voters for peer in network]
    assert 1 == leader.storage.hard_state.commit

    leader.lazy = False
    network.settle(*leader.persist())
    assert [frozenset("1")] * 2 == [peer.raft.membership.voters for peer in network]
    assert 2 == leader.storage.hard_state.commit


# -- what votes tell ---------------------------------------------------------------------------------------------------


def test_a_removed_node_with_a_longer_log_does_not_block_elections() -> None:
    """Liveness: the removed node is the only one that knows its removal is committed, and it neither campaigns nor
    grants its vote.

    Its rejection carries the commit index, so the candidate learns that it no longer needs that vote (raft-rs: commit
    by vote).
    """
    network = Network({node_id: Peer(node_id, "12") for node_id in "12"})
    network.campaign("1")
    network.hold(AppendEntries)
    network["1"].node.propose_membership(change("r1"))
    network.settle()
    # What it sends from now on is lost.
    network["1"].step(*network["2"].step(*(message for message in network.held if message.to == "2")))
    network["1"].raft.log.append([Entry(3, 1, b"behind it")])
    network["1"].take()
    network["1"].raft.become_follower(1, NO_NODE)
    assert (2, 1) == (network["1"].raft.log.committed, network["2"].raft.log.committed)
    assert (frozenset("2"), frozenset("12")) == tuple(network[node_id].raft.membership.voters for node_id in "12")

    network.recover()
    network.campaign("2")
    assert FOLLOWER is network["2"].raft.role  # it has learnt that its campaign was one of the configuration before
    assert frozenset("2") == network["2"].raft.membership.voters

    network.campaign("2")
    assert LEADER is network["2"].raft.role


@pytest.mark.parametrize(
    ("commit", "commit_term", "committed"),
    [
        pytest.param(2, 1, 2, id="the own entry"),
        pytest.param(2, 2, 1, id="another entry at that index"),
        pytest.param(9, 1, 1, id="beyond the own log"),
        pytest.param(0, 0, 1, id="nothing is told"),
    ],
)
def test_vote_messages_carry_the_commit_index(commit: int, commit_term: int, committed: int) -> None:
    """Liveness: a voter that rejects a candidate adopts the candidate's commit index, and vice versa. For safety, each
    does so only if its own log has the same entry.
    """
    request = RequestVote(to="1", sender="2", term=1, commit=commit, commit_term=commit_term)
    voter = Peer(log=terms(1, 1, 1), term=1, commit=1)
    [refusal] = only(voter.step(request), RequestVoteResponse)
    assert (True, committed, 1) == (refusal.reject, refusal.commit, refusal.commit_term)

    candidate = Peer(log=terms(1, 1, 1), term=1, commit=1)
    candidate.become_candidate()
    candidate.step(RequestVoteResponse(to="1", sender="2", term=2, reject=True, commit=commit, commit_term=commit_term))
    assert (CANDIDATE, committed) == (candidate.raft.role, candidate.raft.log.committed)


def test_a_granted_vote_carries_the_commit_index():
    """Liveness: both old voters were replaced, and one is gone for good. Only the other knows that the cluster has left
    the joint configuration, so the new voters must learn this from its vote.
    """
    joint = Membership(voters=frozenset("34"), outgoing=frozenset("12"))
    log = [*terms(1), entry_of(MembershipChange(), index=2)]
    removed = Peer("2", joint, log=log, term=1, commit=2)
    removed.take()
    assert frozenset("34") == removed.raft.membership.voters
    left = {node_id: Peer(node_id, joint, log=log, term=1, commit=1) for node_id in "34"}
    network = Network({"2": removed, **left})

    for _ in range(3):
        network.campaign("3")

    assert LEADER is network["3"].raft.role
    assert frozenset() == network["4"].raft.membership.outgoing


# -- who is left -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("removed", ["2", "23"])
def test_remaining_members_restart_without_the_removed_ones(removed: str) -> None:
    """Liveness: the commit index is on disk once a change is applied, so a restarted node does not need votes from
    removed members.
    """
    members = "1" + removed
    network = Network({node_id: Peer(node_id, members) for node_id in members})
    network.campaign("1")
    network["1"].node.propose_membership(change(" ".join(f"r{node_id}" for node_id in removed)))
    network.settle()
    network["1"].take()
    assert frozenset("1") == network["1"].raft.membership.voters

    restarted = Peer("1", storage=network["1"].storage)
    restarted.take()
    restarted.tick(20)

    assert (Role.LEADER, frozenset("1")) == (restarted.raft.role, restarted.raft.membership.voters)
