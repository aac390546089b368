"""Lease reads (thesis 6.4.1): the leader skips the heartbeat round while a majority has promised not to vote.

The lease is an optimization, and most of these tests check that it never allows a stale read.
"""

from typing import Any

import pytest
from network import Network, Peer, accept, only, three

from replikv.errors import ConfigurationError, InternalError
from replikv.raft.core import Config
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.raft.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatResponse,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from replikv.raft.reads import ROUNDS_MAX, ReadLease, ReadState, lease_ticks
from replikv.raft.roles import Role

ELECTION_TICKS = 10
LEASE = lease_ticks(ELECTION_TICKS)


def under_lease(members: str = "123", **config: Any) -> Peer:
    """A leader of term 1 that has committed its no-op, and whose round of heartbeats of time 0 is not answered yet."""
    peer = Peer("1", members, read_lease=True, **config)
    peer.raft.leader_contact_elapsed = ELECTION_TICKS
    peer.lead()
    peer.node.set_time(0.0)
    peer.beat()
    return peer


def answer(peer: Peer, sender: str = "2") -> None:
    """A follower answers the newest round."""
    peer.step(HeartbeatResponse(to="1", sender=sender, term=1, read_position=peer.raft.reads.position))


def read_at(peer: Peer, now: float, context: int = 7) -> list[ReadState]:
    """Read at a time; what can be served at once."""
    del peer.reads[:]
    peer.node.set_time(now)
    peer.node.read_index(context)
    peer.take()
    return list(peer.reads)


def three_under_lease() -> Network:
    """Three with leases; 1 leads, and has a lease from time 0 on."""
    network = three(read_lease=True)
    for peer in network:
        peer.raft.leader_contact_elapsed = ELECTION_TICKS
    network.campaign("1")
    network["1"].node.set_time(0.0)
    network["1"].beat()
    network.settle()
    return network


# -- rounds of reads ---------------------------------------------------------------------------------------------------


def test_a_read_under_a_lease_is_at_the_commit_index() -> None:
    """Optimization: under a lease, a read from any node gets the leader's commit index without a heartbeat round
    (thesis 6.4.1; TestReadOnlyOptionLease).
    """
    network = three_under_lease()
    for number, asker in enumerate("123123"):
        for _ in range(10):
            network.propose("1", b"")
        del network.sent[:]
        network["1"].node.set_time(LEASE / 2)
        assert network[asker].node.read_index(100 + number)
        if asker == "1":
            network.settle()
        else:
            [asked] = network[asker].take()
            [answered] = network["1"].step(asked)
            assert ReadIndexResponse(to=asker, sender="1", context=100 + number, index=11 + 10 * number) == answered
            network.settle(answered)

        assert ReadState(100 + number, 11 + 10 * number) == network[asker].reads.pop()
        assert [] == only(network.sent, Heartbeat)


def test_the_lease_needs_check_quorum() -> None:
    """Safety: the lease relies on leader stickiness to keep followers from voting for another node (thesis 4.2.3,
    6.4.1).
    """
    with pytest.raises(ConfigurationError, match="check_quorum"):
        Config(node_id="1", read_lease=True)


# -- how long it lasts -------------------------------------------------------------------------------------------------


def test_the_lease_is_shorter_than_the_election_timeout() -> None:
    """Safety: the lease allows for clock drift (thesis 6.4.1). A follower's ten ticks may last only nine, because the
    first can come immediately, and its clock may be 10% fast.
    """
    assert lease_ticks(10) == pytest.approx(8.1)


def test_the_lease_counts_from_when_the_heartbeat_was_sent() -> None:
    """Safety: a follower's promise not to vote starts when it receives the heartbeat, however late its response arrives
    (thesis 6.4.1).
    """
    peer = under_lease()
    peer.take()
    peer.node.set_time(5.0)
    answer(peer)

    assert [ReadState(7, 1)] == read_at(peer, LEASE - 0.1)
    assert [] == read_at(peer, LEASE)


def test_a_response_that_arrives_after_the_lease_duration_grants_no_lease() -> None:
    """Safety: a leader that was suspended between a heartbeat and its responses does not start the lease when it
    resumes (thesis 6.4.1).
    """
    peer = under_lease()
    peer.take()

    peer.node.set_time(100.0)
    answer(peer)

    assert [] == read_at(peer, 100.0)


def test_a_paused_leader_confirms_reads_with_a_quorum() -> None:
    """Safety: ticks stop while a process is suspended, but the lease still expires, so the read falls back to ReadIndex
    (thesis 6.4.1; tikv#964).
    """
    peer = under_lease()
    answer(peer)
    assert [ReadState(7, 1)] == read_at(peer, 1.0)

    peer.node.set_time(60.0)
    peer.node.read_index(8)
    sent = only(peer.take(), Heartbeat)

    assert 2 == len(sent)
    assert 1 == len(peer.reads)


def test_the_lease_is_not_used_unless_the_time_was_set_since_the_last_ready() -> None:
    """Safety: if the runtime forgets to call ``set_time``, reads fall back to ReadIndex instead of trusting an old
    time.
    """
    peer = under_lease()
    answer(peer)
    assert [ReadState(7, 1)] == read_at(peer, 1.0)

    peer.node.read_index(8)
    peer.take()

    assert 1 == len(peer.reads)


def test_a_clock_that_goes_back_is_refused() -> None:
    """Safety: a lease requires a monotonic clock."""
    peer = Peer()
    peer.node.set_time(2.0)

    with pytest.raises(InternalError, match="went back"):
        peer.node.set_time(1.0)


def test_a_lease_needs_responses_from_a_majority_including_the_leader() -> None:
    """Safety: a majority must acknowledge the heartbeat (thesis 6.4.1). That takes one follower in a cluster of three,
    and two in a cluster of five.
    """
    three_of_them, five = under_lease("123"), under_lease("12345")
    answer(three_of_them)
    answer(five)
    assert ([ReadState(7, 1)], []) == (read_at(three_of_them, 1.0), read_at(five, 1.0))

    peer = under_lease("12345")
    answer(peer, "2")
    answer(peer, "3")
    assert [ReadState(7, 1)] == read_at(peer, 1.0)


def test_a_response_extends_the_lease_only_from_its_own_heartbeat_round() -> None:
    """Safety: a response echoes the round that it belongs to, so a late one is not credited to a newer heartbeat
    (thesis 6.4.1).
    """
    peer = under_lease()
    first = peer.raft.reads.position
    peer.take()
    peer.node.set_time(6.0)
    peer.beat()
    peer.take()

    peer.step(HeartbeatResponse(to="1", sender="2", term=1, read_position=first))
    assert LEASE == peer.raft.lease.expires

    answer(peer)
    assert 6.0 + LEASE == peer.raft.lease.expires


def test_regular_heartbeats_renew_the_lease() -> None:
    """Optimization: the lease holds continuously as long as a majority responds to heartbeats (thesis 6.4.1)."""
    peer = under_lease()
    answer(peer)
    for now in range(1, 50):
        peer.node.set_time(float(now))
        peer.tick()
        answer(peer)
        assert [ReadState(7, 1)] == read_at(peer, now + 0.5)


# -- what ends it ------------------------------------------------------------------------------------------------------


def test_a_new_leader_serves_no_lease_reads_before_its_first_commit() -> None:
    """Safety: a leader postpones reads until it has committed an entry in its own term (thesis 6.4)."""
    peer = Peer("1", "123", read_lease=True)
    peer.raft.leader_contact_elapsed = ELECTION_TICKS
    peer.lead(acknowledged=False)
    peer.node.set_time(0.0)
    peer.beat()
    answer(peer)

    assert [] == read_at(peer, 1.0)
    assert 1 == len(peer.raft.reads.postponed)


def test_a_transfer_disables_the_lease_for_the_rest_of_the_term() -> None:
    """Safety: followers vote for the successor despite their promise (thesis 6.4.1). Its request may arrive at any
    time, even after the transfer has been cancelled.
    """
    peer = under_lease()
    answer(peer)
    peer.take()
    assert peer.node.transfer_leadership("2")
    assert only(peer.take(), TimeoutNow)
    for now in range(1, 2 * ELECTION_TICKS):
        peer.node.set_time(float(now))
        peer.tick()
        answer(peer)
    assert (Role.LEADER, "") == (peer.raft.role, peer.raft.transferee)

    assert [] == read_at(peer, 2.0 * ELECTION_TICKS)


def test_a_reelected_leader_starts_with_a_fresh_lease() -> None:
    """Neither a transfer nor unanswered heartbeat rounds from its earlier term affect the new lease, which starts with
    the first confirmed round.
    """
    peer = under_lease()
    answer(peer)
    peer.node.transfer_leadership("2")
    peer.take()
    for now in range(1, 4):  # rounds that nobody answers, at positions that the new leadership has yet to reach
        peer.node.set_time(float(now))
        peer.beat()
    peer.step(RequestVote(to="1", sender="2", term=2, transfer=True, last_index=1, last_term=1))
    assert Role.FOLLOWER is peer.raft.role
    peer.lead()
    assert [] == read_at(peer, 4.0)

    peer.node.set_time(5.0)
    peer.beat()
    peer.step(HeartbeatResponse(to="1", sender="2", term=3, read_position=peer.raft.reads.position))

    assert [ReadState(7, 2)] == read_at(peer, 5.0 + LEASE / 2)


def test_a_change_of_the_voters_revokes_the_lease() -> None:
    """Safety: the nodes that promised not to vote may not be a majority of the new voters. The next confirmed round
    restores the lease.
    """
    peer = under_lease()
    answer(peer)
    peer.node.set_time(1.0)
    peer.node.propose_membership(MembershipChange((MemberChange(ChangeKind.ADD_VOTER, "4"),)))
    [append] = [message for message in only(peer.take(), AppendEntries) if message.to == "2"]
    peer.step(accept(append))
    assert 4 == len(peer.raft.membership.voters)
    assert [] == read_at(peer, 2.0)

    for sender in "23":
        answer(peer, sender)
    assert [ReadState(7, 2)] == read_at(peer, 3.0)


# -- the promise behind it ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_restarted_node_ignores_vote_requests_for_an_election_timeout(pre_vote: bool) -> None:
    """Safety: the node may have responded to a heartbeat just before it restarted, so a leader's lease may depend on
    it.
    """
    peer = Peer(term=1, read_lease=True)
    request = RequestVote(to="1", sender="3", term=2, last_index=9, last_term=1, pre_vote=pre_vote)
    peer.raft.randomized_election_ticks = 2 * ELECTION_TICKS
    peer.tick(ELECTION_TICKS - 1)
    assert [] == peer.step(request)

    peer.tick()

    assert [RequestVoteResponse(to="3", sender="1", term=2, pre_vote=pre_vote)] == peer.step(request)


def test_the_promise_not_to_vote_survives_a_term_change() -> None:
    """Safety: a node that adopts a higher term forgets its leader, but that leader may still hold a lease."""
    peer = Peer(term=1, read_lease=True)
    peer.tick(ELECTION_TICKS - 1)
    peer.step(Heartbeat(to="1", sender="2", term=1, read_position=4))
    peer.step(RequestVoteResponse(to="1", sender="3", term=2, reject=True))
    assert (Role.FOLLOWER, 2, "") == (*peer.state, peer.raft.leader)

    assert [] == peer.step(RequestVote(to="1", sender="3", term=2, last_index=9, last_term=1))
    assert [] == peer.step(RequestVote(to="1", sender="3", term=3, last_index=9, last_term=1, pre_vote=True))


def test_a_node_that_promised_not_to_vote_campaigns_only_for_a_transfer() -> None:
    """Safety: the promise behind the lease also covers the node's vote for itself, unless the leader sends
    TimeoutNow.
    """
    peer = Peer(term=1, read_lease=True)
    peer.step(Heartbeat(to="1", sender="2", term=1))

    peer.node.campaign()
    assert (Role.FOLLOWER, 1) == peer.state

    peer.step(TimeoutNow(to="1", sender="2", term=1))
    assert (Role.CANDIDATE, 2) == peer.state


def test_no_leader_is_elected_while_a_lease_lasts() -> None:
    """Safety: a partitioned leader's lease expires before another leader can be elected, even with clock drift (thesis
    6.4.1).
    """
    network = three_under_lease()
    network.isolate("1")
    ticks = 0
    while network["2"].raft.role is not Role.LEADER and network["3"].raft.role is not Role.LEADER:
        ticks += 1
        for node_id in "23":
            network[node_id].node.tick()
        network.settle()

    # The members' clocks may be a tenth fast, and their first tick may come at once.
    assert (ticks - 1) * 0.9 >= LEASE
    assert [] == read_at(network["1"], (ticks - 1) * 0.9)


def test_a_forwarded_read_is_answered_immediately_under_the_lease() -> None:
    """Optimization: the leader's lease also serves the reads of followers (thesis 6.4, 6.4.1)."""
    peer = under_lease()
    answer(peer)
    peer.node.set_time(1.0)

    assert [ReadIndexResponse(to="3", sender="1", context=5, index=1)] == peer.step(
        ReadIndex(to="1", sender="3", context=5)
    )


def test_the_number_of_unconfirmed_heartbeat_rounds_is_bounded() -> None:
    """The oldest rounds are dropped first, which can only shorten the lease."""
    lease = ReadLease(ELECTION_TICKS)
    for position in range(1, 10 * ROUNDS_MAX):
        lease.sent(position, float(position))

    lease.confirm(9 * ROUNDS_MAX - 1)
    assert not lease.holds(0.0)
    lease.confirm(10 * ROUNDS_MAX)
    assert 10 * ROUNDS_MAX - 1 + LEASE == lease.expires
