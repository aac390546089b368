"""Pre-vote (thesis 9.6). Many cases come from etcd-io/raft's raft_test, and start with all nodes in term 1 as they do
there.
"""

import dataclasses

import pytest
from network import Network, Peer, net, three

from replikv.raft.messages import Heartbeat, RequestVote, RequestVoteResponse
from replikv.raft.roles import Role

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER


def three_in_term_1() -> Network:
    """Three voters in term 1."""
    return three(term=1)


def test_a_node_with_a_smaller_term_completes_an_election() -> None:
    """Liveness: a node that missed some terms while partitioned can still be part of the quorum that elects the next
    leader (thesis 9.6; TestNodeWithSmallerTermCanCompleteElection).
    """
    network = three_in_term_1()
    network.isolate("3")
    network.campaign("1")
    assert (LEADER, 2) == network["1"].state
    network.campaign("3")
    network["1"].node.transfer_leadership("2")
    network.settle()
    assert [(FOLLOWER, 3), (LEADER, 3), (PRE_CANDIDATE, 1)] == network.states()

    network.recover()
    network.isolate("2")
    network.expire_leader_lease()
    network.campaign("3")
    network.campaign("1")

    assert LEADER in {network["1"].raft.role, network["3"].raft.role}


def test_a_split_vote_is_resolved_by_the_next_election() -> None:
    """Liveness: two nodes that both win the pre-vote may split the vote, and the first to retry is elected (paper 5.2;
    TestPreVoteWithSplitVote).
    """
    network = three_in_term_1()
    network.campaign("1")
    network.isolate("1")
    network.campaign("2", "3")
    assert [(CANDIDATE, 3), (CANDIDATE, 3)] == network.states()[1:]

    network.campaign("2")

    assert [(LEADER, 4), (FOLLOWER, 4)] == network.states()[1:]


def test_a_stale_pre_vote_is_not_counted() -> None:
    """Liveness: a pre-vote that was granted for an earlier term does not let a pre-candidate increment its term (thesis
    9.6).
    """
    peer = Peer("1", term=1)
    peer.node.campaign()
    peer.take()
    peer.step(RequestVote(to="1", sender="3", term=2, last_index=9, last_term=9))
    peer.node.campaign()
    peer.take()
    assert (PRE_CANDIDATE, 2) == (peer.raft.role, peer.raft.term)

    peer.step(RequestVoteResponse(to="1", sender="2", term=2, pre_vote=True))

    assert (PRE_CANDIDATE, 2) == (peer.raft.role, peer.raft.term)
    peer.step(RequestVoteResponse(to="1", sender="2", term=3, pre_vote=True))
    assert (CANDIDATE, 3) == (peer.raft.role, peer.raft.term)


def test_a_pre_candidate_does_not_apply_leader_stickiness() -> None:
    """Liveness: a pre-candidate has given up on its leader, so it does not stop other nodes from being elected (thesis
    9.6; TestPreVoteWithCheckQuorum).
    """
    network = three_in_term_1()
    network.campaign("1")
    network.isolate("1")
    assert [LEADER, FOLLOWER, FOLLOWER] == network.roles()

    network.campaign("3")
    network.campaign("2")

    assert network["2"].raft.role is LEADER or network["3"].raft.role is FOLLOWER


def migrated(**config: bool) -> Network:
    """Node 3, without pre-vote, was cut off and has reached term 4 with a shorter log; now it has pre-vote too."""
    network = net({}, {}, {"pre_vote": False}, term=1, **config)
    network.campaign("1")
    network.isolate("3")
    network.propose("1", b"some data")
    network.campaign("3")
    network.campaign("3")
    assert [(LEADER, 2), (FOLLOWER, 2), (CANDIDATE, 4)] == network.states()
    raft = network["3"].raft
    raft.config = dataclasses.replace(raft.config, pre_vote=True)
    network.recover()
    return network


def test_a_cluster_that_is_migrating_to_pre_vote_completes_an_election() -> None:
    """Liveness: a node that reached a high term with a short log before it enabled pre-vote does not block elections
    forever (TestPreVoteMigrationCanCompleteElection).
    """
    network = migrated()
    network.isolate("1")
    network.expire_leader_lease()
    network.campaign("3")
    network.campaign("2")
    assert [FOLLOWER, PRE_CANDIDATE] == network.roles()[1:]

    network.campaign("3")
    network.campaign("2")

    assert network["2"].raft.role is LEADER or network["3"].raft.role is FOLLOWER


@pytest.mark.parametrize("check_quorum", [True, False], ids=["pre-votes ignored", "pre-votes rejected"])
def test_a_pre_candidate_with_a_higher_term_makes_the_stale_leader_step_down(check_quorum: bool) -> None:
    """Liveness: a node that can neither win a pre-vote nor follow the leader replies to a heartbeat with its higher
    term, which the leader adopts (paper 5.1; TestPreVoteMigrationWithFreeStuckPreCandidate).
    """
    network = migrated(check_quorum=check_quorum)
    for _ in range(2):
        network.campaign("3")
        assert [LEADER, FOLLOWER, PRE_CANDIDATE] == network.roles()

    network.settle(Heartbeat(to="3", sender="1", term=2))

    assert FOLLOWER is network["1"].raft.role
    assert network["1"].raft.term == network["3"].raft.term


def test_a_follower_that_rejoins_does_not_disrupt_the_leader() -> None:
    """Liveness: a node that returns from a partition cannot win the pre-vote, so no term changes (thesis 9.6;
    TestDisruptiveFollowerPreVote, etcd#9333).
    """
    network = three_in_term_1()
    network.campaign("1")
    network.isolate("3")
    for _ in range(3):
        network.propose("1", b"somedata")
    network.recover()

    network.campaign("3")
    assert [(LEADER, 2), (FOLLOWER, 2), (PRE_CANDIDATE, 2)] == network.states()

    network.settle(Heartbeat(to="3", sender="1", term=2))
    assert LEADER is network["1"].raft.role


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_pre_vote_of_an_older_term_is_answered(pre_vote: bool) -> None:
    """Liveness: the rejection carries the voter's term, so that the pre-candidate can catch up (paper 5.1). Ignoring
    the request could deadlock elections (canonical/raft#279).
    """
    peer = Peer(term=5, pre_vote=pre_vote)

    sent = peer.step(RequestVote(to="1", sender="2", term=3, last_index=9, last_term=3, pre_vote=True))

    assert [RequestVoteResponse(to="2", sender="1", term=5, reject=True, pre_vote=True)] == sent


def test_a_pre_candidate_adopts_the_newer_term_of_a_rejection() -> None:
    """Liveness: the node becomes a follower in the voter's term, from which it can campaign again (paper 5.1)."""
    peer = Peer(term=2)
    peer.node.campaign()
    peer.take()
    assert (PRE_CANDIDATE, 2) == peer.state

    peer.step(RequestVoteResponse(to="1", sender="2", term=5, reject=True, pre_vote=True))

    assert (FOLLOWER, 5) == peer.state


def test_repeated_pre_votes_change_neither_the_term_nor_the_vote() -> None:
    """Liveness: a partitioned node does not increment its term, either in memory or on disk (thesis 9.6)."""
    peer = Peer(term=2, vote="3")

    peer.tick(100)

    assert (PRE_CANDIDATE, 2, "3") == (*peer.state, peer.raft.vote)
    assert (2, "3") == peer.storage.hard_state[:2]
