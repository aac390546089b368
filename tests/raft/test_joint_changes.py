"""Joint consensus: changing several voters at once, through a configuration that needs both majorities (thesis 4.3)."""

import itertools

import pytest
from changes import change, everybody
from network import Network, Peer, three

from replikv.raft.entries import EntryKind
from replikv.raft.membership import Membership, MembershipChange, Transition
from replikv.raft.messages import (
    AppendEntriesResponse,
    RequestVoteResponse,
    TimeoutNow,
)
from replikv.raft.roles import Role

FOLLOWER, CANDIDATE, LEADER = Role.FOLLOWER, Role.CANDIDATE, Role.LEADER


def test_a_joint_configuration_is_left_automatically() -> None:
    """Liveness: the leader proposes the new configuration as soon as it has applied the joint one (thesis 4.3;
    TestRawNodeJointAutoLeave).
    """
    network = Network({node_id: Peer(node_id, "123") for node_id in "12345"})
    network.campaign("1")
    network["1"].node.propose_membership(change("v4 v5 r3"))
    network.settle()

    assert {frozenset("1245")} == everybody(network)
    assert not any(peer.raft.membership.joint for peer in network)
    assert [b"", change("v4 v5 r3").encode(), MembershipChange().encode()] == [
        entry.data for entry in network["1"].applied
    ]


def test_an_explicit_joint_configuration_lasts_until_an_empty_change() -> None:
    """From the explicit cases of etcd's TestRawNodeProposeAndConfChange."""
    network = three()
    network.campaign("1")
    network["1"].node.propose_membership(change("r3", Transition.JOINT_EXPLICIT))
    network.settle()
    for _ in range(3):
        network.beat("1")
    assert [True] * 3 == [peer.raft.membership.joint for peer in network]

    network["1"].node.propose_membership(MembershipChange())
    network.settle()
    assert [False] * 3 == [peer.raft.membership.joint for peer in network]


def test_elections_and_commits_need_both_halves_of_a_joint_configuration() -> None:
    """Safety: agreement requires separate majorities of the old and new voters (thesis 4.3)."""
    peer = Peer("1", Membership(voters=frozenset("123"), outgoing=frozenset("145")))
    peer.become_candidate()
    for sender in "23":
        peer.step(RequestVoteResponse(to="1", sender=sender, term=1))
    assert CANDIDATE is peer.raft.role
    peer.step(RequestVoteResponse(to="1", sender="4", term=1))
    assert LEADER is peer.raft.role

    peer.take()
    for sender in "23":
        peer.step(AppendEntriesResponse(to="1", sender=sender, term=1, index=1))
    assert 0 == peer.raft.log.committed
    peer.step(AppendEntriesResponse(to="1", sender="5", term=1, index=1))
    assert 1 == peer.raft.log.committed


def test_a_new_leader_leaves_the_joint_configuration() -> None:
    """Liveness: the change completes even if the leader that started it is replaced first (thesis 4.3; etcd#12136)."""
    network = three()
    network.campaign("1")
    network.hold(TimeoutNow)
    network["1"].node.propose_membership(change("l2", Transition.JOINT_IMPLICIT))
    assert network["1"].node.transfer_leadership("3")
    network.settle()
    # All have applied the entry into it, and the transfer has kept the leader from leaving it.
    assert [True] * 3 == [peer.raft.membership.joint for peer in network]

    network.settle(*network.held)

    assert [False] * 3 == [peer.raft.membership.joint for peer in network]
    assert {frozenset("13")} == everybody(network)
    assert {frozenset("2")} == {peer.raft.membership.learners for peer in network}
    assert LEADER is network["3"].raft.role


def test_a_joint_configuration_is_left_after_a_leadership_transfer_fails() -> None:
    """Liveness: the leader retries on each tick, because it may never have another entry to apply."""
    network = three()
    network.campaign("1")
    network.ignore(TimeoutNow)
    network["1"].node.propose_membership(change("l3", Transition.JOINT_IMPLICIT))
    assert network["1"].node.transfer_leadership("2")
    network.settle()
    assert network["1"].raft.membership.joint

    for _ in range(11):
        network["1"].node.tick()
        network.settle()

    assert not network["1"].raft.membership.joint


def test_leaving_a_joint_configuration_ignores_the_uncommitted_limit() -> None:
    """Liveness: the limit on uncommitted bytes must not keep the cluster in a joint configuration."""
    peer = Peer("1", "1", uncommitted_bytes_max=1)
    peer.lead()
    peer.node.propose_membership(change("l2", Transition.JOINT_IMPLICIT))
    peer.take()

    assert (False, 3) == (peer.raft.membership.joint, peer.raft.log.committed)


@pytest.mark.parametrize("lost", ["1", "2", "4"], ids=["the leader", "an old voter", "a new voter"])
@pytest.mark.parametrize("stage", ["appended", "joint"])
def test_replacing_all_three_voters_survives_the_loss_of_one_node(stage: str, lost: str) -> None:
    """Safety and liveness: the change completes and no committed entry is lost, whether the leader, an old voter or a
    new voter fails midway (thesis 4.3).
    """
    network = Network({node_id: Peer(node_id, "123") for node_id in "123456"})
    network.campaign("1")
    network.propose("1", b"before")
    if stage == "appended":
        network.ignore(AppendEntriesResponse)
    else:
        for new in "456":
            network.isolate(new)
    network["1"].node.propose_membership(change("v4 v5 v6 r1 r2 r3"))
    network.settle()
    assert (stage == "joint") is network["1"].raft.membership.joint

    network.recover()
    network.isolate(lost)
    for _ in range(80):
        for peer in network:
            network.settle(*peer.tick())

    members = [network[node_id] for node_id in "456" if node_id != lost]
    assert {frozenset("456")} == {peer.raft.membership.voters for peer in members}
    assert not any(peer.raft.membership.joint for peer in members)
    [leader] = [peer for peer in members if peer.raft.role is LEADER]
    network.propose(leader.id, b"after")
    assert [[b"before", b"after"]] * len(members) == [commands(peer) for peer in members]


def commands(peer: Peer) -> list[bytes]:
    """What the state machine got, without the empty entries and the changes of the members."""
    return [entry.data for entry in peer.applied if entry.kind == EntryKind.COMMANDS and entry.data]


@pytest.mark.parametrize(("pre_vote", "stuck_as"), [(False, CANDIDATE), (True, Role.PRE_CANDIDATE)])
def test_neither_half_of_a_joint_configuration_elects_a_leader_alone(pre_vote: bool, stuck_as: Role) -> None:
    """Safety: the old and new voters cannot make decisions independently of each other (thesis 4.3)."""
    network = Network({node_id: Peer(node_id, "123", pre_vote=pre_vote) for node_id in "12345"})
    network.campaign("1")
    network["1"].node.propose_membership(change("v4 v5 r2 r3", Transition.JOINT_EXPLICIT))
    network.settle()
    assert {(frozenset("145"), frozenset("123"))} == {
        (peer.raft.membership.voters, peer.raft.membership.outgoing) for peer in network
    }

    network.isolate("1")
    for old, new in itertools.product("23", "45"):
        network.cut(old, new)
    network.expire_leader_lease()
    network.campaign("2")
    network.campaign("4")

    assert [LEADER, stuck_as, FOLLOWER, stuck_as, FOLLOWER] == network.roles()
