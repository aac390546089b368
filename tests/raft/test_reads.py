"""Linearizable reads with ReadIndex (thesis 6.4). Many cases come from etcd-io/raft's raft_test and node_test.

Lease reads (etcd's ReadOnlyOptionLease) are in test_read_lease.py.
"""

import pytest
from logs import terms
from network import FRESH, Network, Peer, net, only, storage_with, three

from replikv.raft.core import READ_HOPS_MAX
from replikv.raft.entries import Entry
from replikv.raft.membership import Membership
from replikv.raft.messages import AppendEntries, Heartbeat, HeartbeatResponse, ReadIndex, ReadIndexResponse
from replikv.raft.quorum import committed_index
from replikv.raft.reads import ReadQueue, ReadState
from replikv.raft.roles import Role


def read_in_rounds(network: Network, requesters: str) -> None:
    """Ten proposals, then a read, for each requester: the index is the leader's commit index, told to the requester."""
    network.campaign("1")
    for number, requester in enumerate(requesters):
        for _ in range(10):
            network.propose("1", b"")
        network.read(requester, 100 + number)

        assert ReadState(100 + number, 11 + 10 * number) == network[requester].reads.pop()
        assert not any(peer.reads for peer in network)


def test_a_read_is_at_the_commit_index() -> None:
    """Safety: on any node, the read index covers everything that was committed when the read started (thesis 6.4;
    TestReadOnlyOptionSafe).
    """
    read_in_rounds(three(), "123123")


def test_a_learner_can_request_a_read_index() -> None:
    """A learner gets the index from the leader, like any follower (thesis 6.4; TestReadOnlyWithLearner)."""
    membership = Membership(voters=frozenset("1"), learners=frozenset("2"))

    read_in_rounds(Network({node_id: Peer(node_id, membership) for node_id in "12"}), "1212")


def test_a_single_voter_reads_at_once() -> None:
    """Optimization: a sole voter is a majority, so it needs no heartbeat round to confirm its leadership
    (thesis 6.4).
    """
    peer = Peer("1", "1")
    peer.lead()

    assert peer.node.read_index(7)

    assert [] == peer.take()
    assert [ReadState(7, 1)] == peer.reads


def test_a_new_leader_postpones_reads_until_it_commits_in_its_term() -> None:
    """Safety: until then, its commit index may be behind an earlier leader's (thesis 6.4; TestReadOnlyForNewLeader,
    etcd#7331).
    """
    compacted = [storage_with(terms(1, 1), term=1, commit=2, compacted=2) for _ in range(2)]
    network = Network(
        {
            "1": Peer("1", log=terms(1, 1), term=1, commit=1, applied=1),
            "2": Peer("2", storage=compacted[0]),
            "3": Peer("3", storage=compacted[1]),
        }
    )
    network.ignore(AppendEntries)
    network.campaign("1")
    assert Role.LEADER is network["1"].raft.role

    network.read("1", 7)
    assert [] == network["1"].reads

    network.recover()
    network["1"].node.tick()
    network.propose("1", b"")
    assert (4, 2) == (network["1"].raft.log.committed, network["1"].raft.log.last_term())
    assert [ReadState(7, 4)] == network["1"].reads

    network.read("1", 8)
    assert ReadState(8, 4) == network["1"].reads[-1]


def test_a_postponed_read_is_confirmed_by_a_majority_including_the_leader() -> None:
    """Liveness: the read succeeds while one of three nodes is unreachable (thesis 6.4)."""
    network = three()
    network.isolate("3")
    network.hold(AppendEntries)
    network.campaign("1")
    network.read("1", 7)
    assert [] == network["1"].reads

    network._held.clear()
    network.settle(*network.held)

    assert [ReadState(7, 1)] == network["1"].reads


def test_responses_to_earlier_heartbeats_do_not_confirm_a_new_read() -> None:
    """Safety: only a heartbeat sent after the read arrived proves that the leader has not been deposed (thesis 6.4;
    TestReadOnlyDuplicateRequest).
    """
    network = three()
    network.campaign("1")
    network.hold(HeartbeatResponse)
    network.read("2", 65)
    assert 2 == len(network.held)
    network.isolate("1")
    network.expire_leader_lease()
    network.campaign("2")
    network.propose("2", b"new")
    assert (Role.LEADER, 1) == network["1"].state
    network.read("1", 66)

    network.recover()
    network.settle(ReadIndex(to="1", sender="2", context=65), *network.held)

    assert [] == network["1"].reads
    # The first read was confirmed in time, whenever that is learnt: 1 led when the answers were given.
    assert ReadState(65, 1) in network["2"].reads


def test_confirmed_reads_are_removed_from_the_queue() -> None:
    """From etcd's TestRaftFreesReadOnlyMem."""
    peer = Peer("1", "12")
    peer.lead()

    [heartbeat] = only(peer.step(ReadIndex(to="1", sender="2", context=7)), Heartbeat)
    assert 1 == len(peer.raft.reads.pending)

    sent = peer.step(HeartbeatResponse(to="1", sender="2", term=1, read_position=heartbeat.read_position))
    assert [ReadIndexResponse(to="2", sender="1", context=7, index=1)] == sent
    assert not peer.raft.reads.pending


def test_a_former_leader_forwards_reads_to_the_new_leader() -> None:
    """Liveness: a read request carries no term and keeps its original sender, so it survives a change of leader
    (TestNodeReadIndexToOldLeader).
    """
    network = three()
    network.campaign("1")
    asked = []
    for node_id in "23":
        assert network[node_id].node.read_index(int(node_id))
        asked += network[node_id].take()
    assert [("1", "2", 0), ("1", "3", 0)] == [(message.to, message.sender, message.term) for message in asked]
    network.expire_leader_lease()
    network.campaign("3")

    passed_on = network["1"].step(*asked)

    assert [("3", "2", 0), ("3", "3", 0)] == [(message.to, message.sender, message.term) for message in passed_on]
    network.settle(*passed_on)
    assert [ReadState(2, 2)] == network["2"].reads
    assert [ReadState(3, 2)] == network["3"].reads


def test_without_a_leader_a_read_is_refused() -> None:
    """``read_index`` returns False, and reads forwarded by other nodes are dropped."""
    peer = Peer()

    assert not peer.node.read_index(7)
    assert [] == peer.step(ReadIndex(to="1", sender="2", context=7))


def test_a_read_is_forwarded_a_limited_number_of_times() -> None:
    """Two nodes that each believe the other to be the leader do not forward a read forever."""
    network = net(FRESH, FRESH, FRESH)
    network["1"].raft.become_follower(1, "2")
    network["2"].raft.become_follower(1, "1")

    network.settle(ReadIndex(to="1", sender="3", context=7))

    assert READ_HOPS_MAX == len(only(network.sent, ReadIndex))


def test_a_leader_that_steps_down_discards_its_read_queue() -> None:
    """Safety: acknowledgements from an earlier term must not confirm reads if the node becomes leader again."""
    peer = Peer("1", "12")
    peer.lead()
    peer.step(ReadIndex(to="1", sender="2", context=7))

    peer.step(AppendEntries(to="1", sender="2", term=2, previous_index=1, previous_term=1, entries=(Entry(2, 2),)))

    assert (0, 0, {}) == (len(peer.raft.reads.pending), peer.raft.reads.position, peer.raft.reads.acknowledged)


@pytest.mark.parametrize(
    ("acknowledged", "confirmed"),
    [({"b": 0}, []), ({"b": 1}, ["x"]), ({"b": 2}, ["x", "y"]), ({"b": 2, "c": 1}, ["x", "y"])],
)
def test_confirming_a_position_releases_all_reads_up_to_it_once(
    acknowledged: dict[str, int], confirmed: list[str]
) -> None:
    """Optimization: one heartbeat round confirms all earlier reads (thesis 6.4). The voters are a, b and c, and a is
    the leader.
    """
    queue = ReadQueue()
    for requester in "xyz":
        queue.acknowledge("a", queue.add(10, requester, 0))
    for node_id, position in acknowledged.items():
        queue.acknowledge(node_id, position)
        queue.acknowledge(node_id, 0)

    position = committed_index("abc", queue.acknowledged)

    assert confirmed == [read.requester for read in queue.confirmed(position)]
    assert [] == queue.confirmed(position)
