"""Leadership transfer (thesis 3.10). Many cases come from the TestLeaderTransfer tests in etcd-io/raft's raft_test.

Unless stated otherwise, there are three voters and node 1 is the leader. As in etcd, the tests finish by checking which
node leads and that no transfer is pending.
"""

from typing import Any

import pytest
from network import Network, Peer, accept, net, only, three, voters

from replikv.raft.core import ProposalDroppedError
from replikv.raft.entries import NO_NODE
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    HeartbeatResponse,
    InstallSnapshot,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
    TransferLeadership,
)
from replikv.raft.progress import ProgressState
from replikv.raft.roles import Role

FOLLOWER, CANDIDATE, LEADER = Role.FOLLOWER, Role.CANDIDATE, Role.LEADER
ELECTION_TICKS, HEARTBEAT_TICKS = 10, 1


def led_by_1(**config: Any) -> Network:
    """Three, and 1 leads."""
    network = three(**config)
    network.campaign("1")
    return network


def transfer(network: Network, to: str, *, at: str = "1") -> bool:
    """Ask a node to hand over, and settle."""
    taken = network[at].node.transfer_leadership(to)
    network.settle()
    return taken


def pending(to: str = "3") -> Network:
    """A transfer to an isolated node has begun."""
    network = led_by_1()
    network.isolate(to)
    assert transfer(network, to)
    assert to == network["1"].raft.transferee
    return network


def leads(network: Network, node_id: str) -> None:
    """The node leads, the others follow it, and no transfer is left."""
    assert [LEADER if peer.id == node_id else FOLLOWER for peer in network] == network.roles()
    assert {NO_NODE} == {peer.raft.transferee for peer in network}
    assert {node_id} == {peer.raft.leader for peer in network}


# -- success -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at", ["1", "2", "3"])
def test_a_transfer_to_an_up_to_date_node_is_immediate(at: str) -> None:
    """Liveness: an up-to-date successor is elected without waiting for a timeout, whether the request is made on the
    leader or on a follower (thesis 3.10; TestLeaderTransferToUpToDateNode,
    TestLeaderTransferToUpToDateNodeFromFollower).

    Between the two transfers, etcd's tests propose on node 1, which forwards to node 2. This core does not forward
    proposals.
    """
    network = led_by_1()

    assert transfer(network, "2", at=at)
    leads(network, "2")

    network.propose("2", b"")
    assert transfer(network, "1", at=at)
    leads(network, "1")


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_transfer_overrides_leader_stickiness(pre_vote: bool) -> None:
    """Liveness: the successor skips the pre-vote, and its vote requests carry a flag that bypasses leader stickiness
    (thesis 3.10, 4.2.3; TestLeaderTransferWithCheckQuorum).
    """
    network = led_by_1(pre_vote=pre_vote)
    for _ in range(3):
        network["1"].node.tick()
        network.settle()
    del network.sent[:]

    assert transfer(network, "2")

    leads(network, "2")
    assert [(False, True)] * 2 == [(message.pre_vote, message.transfer) for message in only(network.sent, RequestVote)]
    assert transfer(network, "1", at="2")
    leads(network, "1")


def test_a_slow_successor_catches_up_first() -> None:
    """Liveness: the leader brings the successor's log up to date before sending TimeoutNow, so that it can win (thesis
    3.10; TestLeaderTransferToSlowFollower).
    """
    network = led_by_1()
    network.isolate("3")
    network.propose("1", b"")
    network.recover()
    assert 1 == network["1"].raft.tracker.progress["3"].match
    del network.sent[:]

    assert transfer(network, "3")

    leads(network, "3")
    to_3 = [type(message) for message in network.sent if message.sender == "1" and message.to == "3"]
    assert to_3.index(AppendEntries) < to_3.index(TimeoutNow)


def test_a_successor_campaigns_after_its_snapshot() -> None:
    """Liveness: a successor that needs a snapshot campaigns once that snapshot is durable (thesis 3.10;
    TestLeaderTransferAfterSnapshot).
    """
    network = led_by_1()
    network.isolate("3")
    network.propose("1", b"")
    storage = network["1"].storage
    storage.record_snapshot(storage.snapshot()._replace(index=2, term=1, membership=voters(*"123")))
    storage.compact(2)
    network.recover()
    assert 1 == network["1"].raft.tracker.progress["3"].match

    network.hold(InstallSnapshot)
    transfer(network, "3")
    network.beat("1")
    # The first probe is refused, and then a snapshot is on its way.
    assert (LEADER, "3") == (network["1"].raft.role, network["1"].raft.transferee)
    assert ProgressState.SNAPSHOT is network["1"].raft.tracker.progress["3"].state
    network["3"].lazy = True
    network.settle(*network.held)
    assert LEADER is network["1"].raft.role  # taken, and not durable yet

    network["3"].lazy = False
    network.settle(*network["3"].persist())
    leads(network, "3")


def test_a_transfer_to_another_node_replaces_the_pending_one() -> None:
    """From etcd's TestLeaderTransferSecondTransferToAnotherNode."""
    network = pending()

    assert transfer(network, "2")

    leads_of_two = [network[node_id].raft.role for node_id in "12"]
    assert [FOLLOWER, LEADER] == leads_of_two
    assert NO_NODE == network["1"].raft.transferee


# -- nothing to do -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("to", ["1", "4"], ids=["itself", "nobody"])
@pytest.mark.parametrize("at", ["1", "2"])
def test_a_transfer_to_the_leader_or_a_non_member_does_nothing(to: str, at: str) -> None:
    """From etcd's TestLeaderTransferToSelf and TestLeaderTransferToNonExistingNode."""
    network = led_by_1()

    assert (at != "1") == transfer(network, to, at=at)

    leads(network, "1")


def test_a_transfer_to_a_learner_does_nothing() -> None:
    """A learner cannot be elected (raft-rs: TestLeaderTransferToLearner)."""
    membership = Membership(voters=frozenset("12"), learners=frozenset("3"))
    network = Network({node_id: Peer(node_id, membership) for node_id in "123"})
    network.campaign("1")

    assert not transfer(network, "3")

    leads(network, "1")


def test_a_transfer_request_without_a_leader_is_dropped() -> None:
    """Neither a follower without a leader nor a node that is campaigning forwards it."""
    peer = Peer()
    assert not peer.node.transfer_leadership("2")
    peer.become_candidate()
    assert not peer.node.transfer_leadership("2")

    assert [] == peer.step(TransferLeadership(to="1", sender="3", term=1, transferee="2"))


def test_a_transfer_request_with_a_stale_term_is_ignored() -> None:
    """The request was meant for an earlier leader (paper 5.1)."""
    network = led_by_1()
    network.expire_leader_lease()
    network.campaign("2")

    network.settle(TransferLeadership(to="2", sender="3", term=1, transferee="3"))

    leads(network, "2")


# -- how it ends without success ---------------------------------------------------------------------------------------


def test_a_transfer_is_abandoned_after_an_election_timeout() -> None:
    """Liveness: the leader aborts a transfer that does not complete in time, and remains leader (thesis 3.10;
    TestLeaderTransferTimeout).
    """
    network = pending()
    for _ in range(HEARTBEAT_TICKS):
        network["1"].node.tick()
    assert "3" == network["1"].raft.transferee

    for _ in range(ELECTION_TICKS - HEARTBEAT_TICKS):
        network["1"].node.tick()

    assert (LEADER, NO_NODE) == (network["1"].raft.role, network["1"].raft.transferee)


def test_a_transfer_gets_a_whole_election_timeout() -> None:
    """Liveness: the timeout runs from the start of the transfer (thesis 3.10), rather than from the last
    quorum check.
    """
    network = three()
    network.campaign("1")
    network.isolate("3")
    for _ in range(ELECTION_TICKS - 1):
        network["1"].node.tick()
    transfer(network, "3")

    for _ in range(ELECTION_TICKS - 1):
        network["1"].node.tick()
        assert "3" == network["1"].raft.transferee

    network["1"].node.tick()
    assert NO_NODE == network["1"].raft.transferee


def test_repeating_a_transfer_request_does_not_extend_its_timeout() -> None:
    """Liveness: repeated requests cannot block proposals indefinitely (TestLeaderTransferSecondTransferToSameNode)."""
    network = pending()
    for _ in range(HEARTBEAT_TICKS):
        network["1"].node.tick()
    assert transfer(network, "3")

    for _ in range(ELECTION_TICKS - HEARTBEAT_TICKS):
        network["1"].node.tick()

    assert (LEADER, NO_NODE) == (network["1"].raft.role, network["1"].raft.transferee)


def test_proposals_are_refused_during_a_transfer() -> None:
    """Liveness: the leader stops accepting proposals so that the successor can catch up, and resumes if the transfer is
    aborted (thesis 3.10; TestLeaderTransferIgnoreProposal).
    """
    network = pending()
    change = MembershipChange((MemberChange(ChangeKind.REMOVE, "2"),))

    with pytest.raises(ProposalDroppedError, match="transferring leadership to 3"):
        network["1"].node.propose(b"")
    with pytest.raises(ProposalDroppedError, match="transferring leadership to 3"):
        network["1"].node.propose_membership(change)

    assert 1 == network["1"].raft.tracker.progress["1"].match
    for _ in range(ELECTION_TICKS):
        network["1"].node.tick()
    network.propose("1", b"")
    assert 2 == network["1"].raft.log.committed


def test_a_newer_term_cancels_a_transfer() -> None:
    """A different node is elected while the transfer is pending (TestLeaderTransferReceiveHigherTermVote)."""
    network = pending()
    network.recover()
    network.cut("1", "3")  # 2 needs the vote of 3, because the leader ignores candidates
    network.expire_leader_lease()

    network.campaign("2")

    assert [FOLLOWER, LEADER] == network.roles()[:2]
    assert ("2", NO_NODE) == (network["1"].raft.leader, network["1"].raft.transferee)


def test_a_transfer_to_the_leader_cancels_a_pending_one() -> None:
    """From etcd's TestLeaderTransferBack."""
    network = pending()

    assert not transfer(network, "1")

    assert (LEADER, NO_NODE) == (network["1"].raft.role, network["1"].raft.transferee)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param([MemberChange(ChangeKind.REMOVE, "3")], id="removed"),
        pytest.param([MemberChange(ChangeKind.ADD_LEARNER, "3")], id="demoted"),
        pytest.param(
            [MemberChange(ChangeKind.ADD_LEARNER, "3"), MemberChange(ChangeKind.ADD_VOTER, "4")],
            id="demoted, in a joint configuration that is left then",
        ),
    ],
)
def test_a_transfer_is_cancelled_if_the_successor_is_removed_or_demoted(changes: list[MemberChange]) -> None:
    """Liveness: the leader stops waiting for a node that cannot be elected (TestLeaderTransferRemoveNode,
    TestLeaderTransferDemoteNode).

    The change is proposed before the transfer starts, because the leader refuses proposals during a transfer.
    """
    network = led_by_1()
    network.ignore(AppendEntriesResponse)
    network["1"].node.propose_membership(MembershipChange(tuple(changes)))
    assert transfer(network, "3")
    assert "3" == network["1"].raft.transferee

    network.recover()
    network.ignore(TimeoutNow)
    for _ in range(3):
        for peer in network:  # a follower repeats a lost acknowledgement only after its own next tick
            peer.node.tick()
        network.settle()

    assert (LEADER, NO_NODE) == (network["1"].raft.role, network["1"].raft.transferee)
    membership = network["1"].raft.membership
    assert (False, False) == ("3" in membership.voters, membership.joint)


def test_a_non_member_ignores_timeout_now() -> None:
    """It also ignores votes that it did not request (TestTransferNonMember)."""
    peer = Peer("1", "234")

    peer.step(TimeoutNow(to="1", sender="2", term=1))
    peer.step(RequestVoteResponse(to="1", sender="2", term=1), RequestVoteResponse(to="1", sender="3", term=1))

    assert FOLLOWER is peer.raft.role


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_candidate_or_pre_candidate_ignores_timeout_now(pre_vote: bool) -> None:
    """A candidate is already campaigning, and a pre-candidate has given up on the leader."""
    peer = Peer(pre_vote=pre_vote, term=1)
    peer.node.campaign()
    peer.take()
    before = peer.state

    peer.step(TimeoutNow(to="1", sender="2", term=peer.raft.term))

    assert before == peer.state


# -- whom to hand over to ----------------------------------------------------------------------------------------------


def test_the_most_up_to_date_voter_is_the_successor() -> None:
    """Optimization: recently active voters are preferred, then the highest match index. Ties are broken
    deterministically.
    """
    network = net({}, {}, {}, {}, {})
    network.campaign("1")
    leader = network["1"]
    assert "5" == leader.node.successor()

    network.isolate("5")
    network.propose("1", b"")
    assert "4" == leader.node.successor()

    leader.raft.tracker.progress["4"].recent_active = False
    assert "3" == leader.node.successor()
    assert NO_NODE == network["2"].node.successor()


def test_a_second_transfer_keeps_a_successor_that_was_told_to_campaign():
    """Liveness: a second candidate could split the vote. This case arises when a leader that has demoted itself starts
    one transfer, and its shutdown starts another.
    """
    network = led_by_1()
    node = network["1"].node
    assert node.transfer_leadership("2")
    assert node.transfer_leadership(node.successor())

    assert ["2"] == [message.to for message in only(network["1"].take(), TimeoutNow)]
    assert "3" == node.successor(unreachable=["2"])


def test_a_single_voter_has_no_successor() -> None:
    """A learner cannot be a successor."""
    peer = Peer("1", Membership(voters=frozenset("1"), learners=frozenset("2")))
    peer.lead()
    peer.step(HeartbeatResponse(to="1", sender="2", term=1))

    assert NO_NODE == peer.node.successor()


def test_timeout_now_is_sent_when_the_successor_acknowledges_the_last_entry() -> None:
    """Liveness: the leader waits until the successor has its whole log (thesis 3.10). Another follower's
    acknowledgement does not trigger the message.
    """
    peer = Peer()
    peer.lead()
    peer.node.propose(b"x")
    appends = {message.to: message for message in only(peer.take(), AppendEntries)}
    assert peer.node.transfer_leadership("3")
    assert not only(peer.take(), TimeoutNow)

    assert not only(peer.step(accept(appends["2"])), TimeoutNow)
    assert [TimeoutNow(to="3", sender="1", term=1)] == only(peer.step(accept(appends["3"])), TimeoutNow)
