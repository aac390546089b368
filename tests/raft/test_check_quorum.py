"""CheckQuorum and leader stickiness (thesis 6.2, 4.2.3).

A leader that does not hear from a majority steps down, and a node that has recently heard from a leader ignores vote
requests. The cases come from etcd-io/raft's raft_test, whose nodes a, b and c are 1, 2 and 3 here.
"""

import dataclasses
from typing import Any

import pytest
from network import Network, Peer, net, only, three, voters

from replikv.raft import elections
from replikv.raft.entries import NO_NODE, SnapshotMetadata
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    RequestVote,
    RequestVoteResponse,
)
from replikv.raft.roles import Role

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER
ELECTION_TICKS = 10


def three_that_check(**config: Any) -> Network:
    """Three that stick to their leader; 2 waits a tick longer than its election timeout before it campaigns."""
    network = three(**config)
    network["2"].raft.randomized_election_ticks = ELECTION_TICKS + 1
    return network


def test_a_leader_that_hears_from_a_quorum_stays_leader() -> None:
    """Liveness: a leader passes the quorum check, including its first one, if a majority has responded within the
    election timeout (thesis 6.2; TestLeaderStepdownWhenQuorumActive).
    """
    peer = Peer(election_ticks=5)
    peer.lead(acknowledged=False)

    for _ in range(6):
        peer.step(HeartbeatResponse(to="1", sender="2", term=1))
        peer.tick()

    assert LEADER is peer.raft.role


def test_a_leader_with_a_slow_disk_counts_itself_in_the_quorum_check() -> None:
    """Liveness: a leader counts as active from the moment it is elected, even before its first write is durable."""
    peer = Peer(election_ticks=5)
    peer.become_candidate()
    peer.lazy = True
    peer.step(RequestVoteResponse(to="1", sender="2", term=1))

    for _ in range(6):
        peer.step(HeartbeatResponse(to="1", sender="2", term=1))
        peer.tick()

    assert LEADER is peer.raft.role


def test_a_leader_without_a_quorum_steps_down() -> None:
    """Liveness: a leader steps down if it does not hear from a majority for an election timeout (thesis 6.2;
    TestLeaderStepdownWhenQuorumLost).
    """
    peer = Peer(election_ticks=5)
    peer.lead(acknowledged=False)

    peer.tick(6)

    assert (FOLLOWER, 1, NO_NODE) == (*peer.state, peer.raft.leader)


def test_a_learner_does_not_count_towards_the_quorum() -> None:
    """Liveness: a leader steps down if only a learner responds to it (thesis 4.2.1, 6.2)."""
    membership = dataclasses.replace(voters(*"123"), learners=frozenset("4"))
    peer = Peer("1", membership, election_ticks=5)
    peer.lead(acknowledged=False)

    for _ in range(6):
        peer.step(HeartbeatResponse(to="1", sender="4", term=1))
        peer.tick()

    assert FOLLOWER is peer.raft.role


def test_the_quorum_check_needs_both_halves_of_a_joint_configuration() -> None:
    """Liveness: a leader steps down if it hears from a majority of the new voters only (thesis 4.3, 6.2)."""
    membership = dataclasses.replace(voters(*"123"), outgoing=frozenset("145"))
    peer = Peer("1", membership, election_ticks=5)
    peer.lead(acknowledged=False)

    for _ in range(6):
        for sender in "23":
            peer.step(HeartbeatResponse(to="1", sender=sender, term=1))
        peer.tick()

    assert FOLLOWER is peer.raft.role


@pytest.mark.parametrize(("pre_vote", "ignored_as"), [(False, CANDIDATE), (True, PRE_CANDIDATE)])
def test_a_leader_is_replaced_only_after_an_election_timeout_of_silence(pre_vote: bool, ignored_as: Role) -> None:
    """Liveness: a follower ignores vote requests until an election timeout has passed since it heard from the leader,
    and then grants them (thesis 4.2.3; TestLeaderSupersedingWithCheckQuorum).
    """
    network = three_that_check(pre_vote=pre_vote)
    network["2"].tick(ELECTION_TICKS)
    network.campaign("1")
    assert [LEADER, FOLLOWER, FOLLOWER] == network.roles()
    network.campaign("3")
    assert ignored_as is network["3"].raft.role

    network["2"].raft.randomized_election_ticks = ELECTION_TICKS + 1
    network["2"].tick(ELECTION_TICKS)
    network.campaign("3")

    assert LEADER is network["3"].raft.role


def test_stickiness_does_not_apply_before_the_first_leader() -> None:
    """Liveness: leader stickiness delays neither the first election nor one held after the leader has been silent for
    an election timeout (thesis 4.2.3; TestLeaderElectionWithCheckQuorum).
    """
    network = three_that_check()
    network["3"].raft.randomized_election_ticks = ELECTION_TICKS + 2
    network.campaign("1")
    assert [LEADER, FOLLOWER, FOLLOWER] == network.roles()

    for node_id, ticks in (("1", ELECTION_TICKS), ("2", ELECTION_TICKS)):
        network[node_id].raft.randomized_election_ticks = ELECTION_TICKS + 1
        for _ in range(ticks):
            network[node_id].node.tick()
    # What the old leader sent meanwhile is lost.
    network["1"].take()
    network.campaign("3")

    assert [FOLLOWER, FOLLOWER, LEADER] == network.roles()


def test_a_candidate_blocked_by_stickiness_makes_the_stale_leader_step_down() -> None:
    """Liveness: a candidate whose vote requests are ignored replies to a stale heartbeat with its higher term. The
    leader steps down, and the candidate can then be elected (paper 5.1; TestFreeStuckCandidateWithCheckQuorum).
    """
    network = three_that_check(pre_vote=False)  # a pre-candidate would stay in its term
    network["2"].tick(ELECTION_TICKS)
    network.campaign("1")
    network.isolate("1")
    for term in (2, 3):
        network.campaign("3")
        assert [(FOLLOWER, 1), (CANDIDATE, term)] == network.states()[1:]

    network.recover()
    network.settle(Heartbeat(to="3", sender="1", term=1))
    assert [(FOLLOWER, 3), (CANDIDATE, 3)] == [network["1"].state, network["3"].state]

    network.campaign("3")
    assert LEADER is network["3"].raft.role


def test_a_non_voter_never_campaigns() -> None:
    """A node that is not in its own configuration does not campaign, but still follows a leader
    (TestNonPromotableVoterWithCheckQuorum).
    """
    # Upstream takes the node out of its own configuration by hand.
    peers = {"1": Peer("1", "12"), "2": Peer("2", "1")}
    network = Network(peers, checked=False)
    assert not elections.promotable(network["2"].raft)
    network["2"].tick(ELECTION_TICKS)

    network.campaign("1")

    assert [LEADER, FOLLOWER] == network.roles()
    assert "1" == network["2"].raft.leader


def test_without_pre_vote_a_follower_that_times_out_deposes_the_leader() -> None:
    """The follower's higher term reaches the leader in a heartbeat reply (TestDisruptiveFollower). This is the
    disruption that pre-vote prevents (thesis 9.6).
    """
    network = three_that_check(term=1, pre_vote=False)  # pre-vote prevents the disruption
    network.campaign("1")
    assert [(LEADER, 2), (FOLLOWER, 2), (FOLLOWER, 2)] == network.states()
    network["3"].raft.randomized_election_ticks = ELECTION_TICKS + 2
    for _ in range(ELECTION_TICKS + 2):
        network["3"].node.tick()
    network["3"].take()  # its requests are on their way
    assert [(LEADER, 2), (FOLLOWER, 2), (CANDIDATE, 3)] == network.states()

    network.settle(Heartbeat(to="3", sender="1", term=2))

    assert [(FOLLOWER, 3), (FOLLOWER, 2), (CANDIDATE, 3)] == network.states()


def test_a_new_voter_counts_as_active_until_the_next_quorum_check() -> None:
    """Liveness: a sole voter that adds a second one does not step down before the new voter has had time to respond
    (TestAddNodeCheckQuorum).
    """
    peer = Peer("1", "1")
    peer.lead()
    peer.tick(ELECTION_TICKS - 1)
    peer.node.propose_membership(MembershipChange((MemberChange(ChangeKind.ADD_VOTER, "2"),)))
    peer.take()
    assert voters(*"12").voters == peer.raft.membership.voters

    peer.tick()
    assert LEADER is peer.raft.role

    peer.tick(ELECTION_TICKS)
    assert FOLLOWER is peer.raft.role


@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize(
    ("elapsed", "transfer", "heard"),
    [
        pytest.param(0, False, False, id="a leader was just heard of"),
        pytest.param(ELECTION_TICKS - 1, False, False, id="a tick before the end"),
        pytest.param(ELECTION_TICKS, False, True, id="an election timeout ago"),
        pytest.param(0, True, True, id="the leader itself wants it"),
    ],
)
def test_a_follower_ignores_vote_requests_soon_after_hearing_from_the_leader(
    pre_vote: bool, elapsed: int, transfer: bool, heard: bool
) -> None:
    """Liveness: for an election timeout after hearing from the leader, a follower neither answers a vote request nor
    adopts its term, unless the request is part of a leadership transfer (thesis 4.2.3).
    """
    peer = Peer(term=1)
    peer.step(Heartbeat(to="1", sender="2", term=1))
    peer.raft.election_elapsed = elapsed

    sent = peer.step(
        RequestVote(to="1", sender="3", term=2, last_index=9, last_term=1, pre_vote=pre_vote, transfer=transfer)
    )

    assert ([RequestVoteResponse(to="3", sender="1", term=2, pre_vote=pre_vote)] if heard else []) == sent
    assert (2 if heard and not pre_vote else 1) == peer.raft.term


def test_a_leader_ignores_vote_requests_under_stickiness() -> None:
    """Liveness: a vote request with a higher term does not depose a leader that has a quorum (thesis 4.2.3)."""
    peer = Peer()
    peer.lead()

    assert [] == peer.step(RequestVote(to="1", sender="3", term=2, last_index=9, last_term=1))
    assert (LEADER, 1) == peer.state


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(to="1", sender="2", term=1),
        Heartbeat(to="1", sender="2", term=1),
        InstallSnapshot(to="1", sender="2", term=1, snapshot=SnapshotMetadata(9, 1, voters(*"123"))),
    ],
    ids=["an append", "a heartbeat", "a snapshot"],
)
@pytest.mark.parametrize(
    "config", [{}, {"pre_vote": False}, {"check_quorum": False}], ids=["shipped", "check-quorum", "pre-vote"]
)
def test_a_stale_leader_learns_the_newer_term(message: Message, config: dict[str, Any]) -> None:
    """Liveness: a node replies to a stale leader with its own term, so that the leader steps down (paper 5.1).
    Otherwise, that node could never follow the leader again.
    """
    peer = Peer(term=3, **config)

    assert [AppendEntriesResponse(to="2", sender="1", term=3)] == peer.step(message)

    leader = Peer("2", **config)
    leader.lead()
    leader.step(AppendEntriesResponse(to="2", sender="1", term=3))
    assert (FOLLOWER, 3) == leader.state


def test_a_bridge_partition_neither_deposes_the_leader_nor_blocks_the_next_election() -> None:
    """Liveness: a node that can reach everyone but the leader does not disrupt it (thesis 4.2.3, 9.6; openraft#2080).

    When the leader is then isolated, another one is elected within a few election timeouts.
    """
    network = net({}, {}, {}, {}, {})
    network.campaign("1")
    network.cut("1", "3")
    for _ in range(3 * ELECTION_TICKS):
        for peer in network:
            peer.node.tick()
        network.settle()
    assert (LEADER, 1) == network["1"].state
    assert {1} == {peer.raft.term for peer in network}

    network.isolate("1")
    for _ in range(4 * ELECTION_TICKS):
        for peer in network:
            peer.node.tick()
        network.settle()
    assert FOLLOWER is not network["1"].raft.role or network["1"].raft.leader == NO_NODE
    assert 1 == sum(peer.raft.role is LEADER for peer in network)


def test_append_responses_count_towards_the_quorum_check() -> None:
    """Liveness: an acknowledgement shows that a follower is reachable, just as a heartbeat response does
    (thesis 6.2).
    """
    peer = Peer(election_ticks=5)
    peer.lead()

    for _ in range(3):
        peer.step(AppendEntriesResponse(to="1", sender="2", term=1, index=1))
        sent = peer.tick(5)
        assert LEADER is peer.raft.role
        assert only(sent, Heartbeat)
