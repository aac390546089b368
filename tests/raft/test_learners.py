"""Learners: members that receive the log but do not count towards a majority (thesis 4.2.1).

Many cases come from etcd-io/raft's raft_test.
"""

from typing import Any

import pytest
from changes import change, everybody
from network import Network, Peer, accept, only

from replikv.raft.membership import Membership
from replikv.raft.messages import Heartbeat, HeartbeatResponse, RequestVote, RequestVoteResponse, TimeoutNow
from replikv.raft.roles import Role

FOLLOWER, CANDIDATE, LEADER = Role.FOLLOWER, Role.CANDIDATE, Role.LEADER


def one_and_a_learner(**config: Any) -> Network:
    """Voter 1 and learner 2."""
    membership = Membership(voters=frozenset("1"), learners=frozenset("2"))
    return Network({node_id: Peer(node_id, membership, **config) for node_id in "12"})


def test_a_learner_never_campaigns() -> None:
    """A non-voting member stays a follower however long it goes without a leader (thesis 4.2.1;
    TestLearnerElectionTimeout).
    """
    network = one_and_a_learner()

    network["2"].tick(50)

    assert (FOLLOWER, 0) == network["2"].state


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_learner_does_not_campaign_when_asked_to(pre_vote: bool) -> None:
    """It ignores both a call to ``campaign`` and a TimeoutNow from the leader (TestLearnerCampaign)."""
    network = one_and_a_learner(pre_vote=pre_vote)
    network.campaign("2")
    assert FOLLOWER is network["2"].raft.role
    network.campaign("1")
    assert (LEADER, "1") == (network["1"].raft.role, network["2"].raft.leader)

    network.settle(TimeoutNow(to="2", sender="1", term=1))

    assert FOLLOWER is network["2"].raft.role


def test_a_promoted_learner_can_be_elected() -> None:
    """Liveness: once its promotion is applied, a learner is an ordinary voter (thesis 4.2.1; TestLearnerPromotion)."""
    network = one_and_a_learner()
    network.campaign("1")
    assert [LEADER, FOLLOWER] == network.roles()

    network["1"].node.propose_membership(change("v2"))
    network.settle()
    network.beat("1")
    assert {frozenset("12")} == everybody(network)
    network["1"].tick(20)  # its heartbeats are lost, so it steps down and is free to vote
    network.settle(*network["2"].tick(20))

    assert [FOLLOWER, LEADER] == network.roles()


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_learner_can_vote(pre_vote: bool) -> None:
    """Liveness: a node votes without consulting its own configuration, because the candidate's may already list it as a
    voter (thesis 4.1; TestLearnerCanVote).
    """
    peer = Peer("2", Membership(voters=frozenset("1"), learners=frozenset("2")))

    sent = peer.step(RequestVote(to="2", sender="1", term=2, last_term=11, last_index=11, pre_vote=pre_vote))

    assert [RequestVoteResponse(to="1", sender="2", term=2, pre_vote=pre_vote)] == sent


def test_a_non_member_can_vote() -> None:
    """Liveness: a node may not know yet that it was added, and its vote may be needed for a majority (thesis 4.1)."""
    peer = Peer("4", "")

    sent = peer.step(RequestVote(to="4", sender="1", term=2, last_term=1, last_index=1))

    assert [RequestVoteResponse(to="1", sender="4", term=2)] == sent


def test_votes_from_learners_and_non_members_are_not_counted() -> None:
    """Safety: a candidate counts only the voters in its own configuration (thesis 4.1, 4.2.1; akka-raft#49)."""
    peer = Peer("1", Membership(voters=frozenset("123"), learners=frozenset("4")))
    peer.become_candidate()

    for sender in "459":
        peer.step(RequestVoteResponse(to="1", sender=sender, term=1))
    assert CANDIDATE is peer.raft.role

    peer.step(RequestVoteResponse(to="1", sender="2", term=1))
    assert LEADER is peer.raft.role


def test_a_learner_receives_the_log_but_is_not_needed_for_a_commit() -> None:
    """Liveness: an unreachable learner does not delay commits (thesis 4.2.1; TestLearnerLogReplication)."""
    network = one_and_a_learner()
    network.campaign("1")
    network.propose("1", b"somedata")
    assert [2, 2] == [peer.raft.log.committed for peer in network]
    assert 2 == network["1"].raft.tracker.progress["2"].match

    network.isolate("2")
    network.propose("1", b"more")
    assert [3, 2] == [peer.raft.log.committed for peer in network]


def leader_of_a_learner(**config: Any) -> Peer:
    """Voter 1 leads 2 and 3, and the learner 4; all have all."""
    leader = Peer("1", Membership(voters=frozenset("123"), learners=frozenset("4")), **config)
    leader.lead()
    return leader


def test_a_read_sends_heartbeats_only_to_voters() -> None:
    """Optimization: a learner's response cannot confirm that no other leader has been elected."""
    leader = leader_of_a_learner()

    leader.read(7)

    assert ["2", "3"] == [message.to for message in only(leader.take(), Heartbeat)]


def test_a_learner_is_sent_fewer_heartbeats_than_a_voter() -> None:
    """Optimization: a voter gets one on every tick. A learner gets one every seven ticks, or at least three per
    election timeout while it lags.
    """
    leader = leader_of_a_learner(election_ticks=10)

    def tick() -> list[str]:
        leader.step(HeartbeatResponse(to="1", sender="2", term=1))  # keeps the leader's quorum
        return [message.to for message in only(leader.tick(), Heartbeat)]

    heard = [tick() for _ in range(40)]

    assert all("2" in ids and "3" in ids for ids in heard)
    for start in range(30):
        assert 1 == sum("4" in ids for ids in heard[start : start + 7])
    leader.node.propose(b"lost")
    assert 3 <= sum(tick().count("4") for _ in range(10)) <= 5


def test_a_learner_that_is_being_probed_is_sent_every_heartbeat() -> None:
    """Each response triggers a probe, so lost entries are resent as promptly as they would be to a voter."""
    leader = leader_of_a_learner()
    leader.node.report_unreachable("4")

    assert all("4" in [message.to for message in only(leader.tick(), Heartbeat)] for _ in range(9))


def test_a_promoted_learner_can_confirm_a_pending_read() -> None:
    """Liveness: the learner was not sent a heartbeat when the read arrived, but the next heartbeat covers the read."""
    leader = Peer("1", Membership(voters=frozenset("12"), learners=frozenset("3")))
    leader.lead()
    leader.read(7)
    leader.take()
    leader.node.propose_membership(change("v3"))
    append = [message for message in leader.take() if message.to == "2"][-1]
    leader.step(accept(append))
    assert frozenset("123") == leader.raft.membership.voters
    assert [] == leader.reads

    [asked] = [message for message in only(leader.tick(), Heartbeat) if message.to == "3"]
    leader.step(HeartbeatResponse(to="1", sender="3", term=asked.term, read_position=asked.read_position))

    assert [7] == [read.context for read in leader.reads]
