"""Heartbeats and their responses (paper 5.2, 5.3). Most cases come from etcd-io/raft's raft_test."""

import pytest
from logs import snapshot_at, terms
from network import Peer, accept, only

from replikv.raft.entries import NO_NODE
from replikv.raft.messages import AppendEntries, Heartbeat, HeartbeatResponse
from replikv.raft.roles import Role
from replikv.raft.stable import MemoryStorage


@pytest.mark.parametrize(("commit", "committed"), [(3, 3), (1, 2)])
def test_a_heartbeat_advances_the_commit_index(commit: int, committed: int) -> None:
    """Safety: a heartbeat can raise a follower's commit index, but never lowers it (paper 5.3, figure 2;
    TestHandleHeartbeat). The response echoes the read position.
    """
    peer = Peer("1", "12", log=terms(1, 2, 3), term=3, commit=2)

    sent = peer.step(Heartbeat(to="1", sender="2", term=3, commit=commit, read_position=7))

    assert committed == peer.raft.log.committed
    assert [HeartbeatResponse(to="2", sender="1", term=3, read_position=7)] == sent


def test_a_heartbeat_response_from_a_lagging_follower_triggers_an_append() -> None:
    """Liveness: the leader retries until the follower has acknowledged all entries (paper 5.3;
    TestHandleHeartbeatResp).
    """
    peer = Peer("1", "12", log=terms(1, 2, 3), term=3)
    peer.lead(acknowledged=False)
    answer = HeartbeatResponse(to="1", sender="2", term=4)

    assert [AppendEntries] == [type(message) for message in peer.step(answer)]
    [append] = only(peer.step(answer), AppendEntries)
    assert (3, 3) == (append.previous_index, append.previous_term)

    peer.step(accept(append))
    assert [] == peer.step(answer)


def test_the_commit_index_in_a_heartbeat_is_capped_at_the_match_index() -> None:
    """Safety: a follower must commit only entries that are known to match the leader's (paper, figure 2;
    TestBcastBeat).
    """
    storage = MemoryStorage()
    storage.install(snapshot_at(1000, 1, "1", "2", "3"))
    peer = Peer(storage=storage)
    peer.lead(acknowledged=False)
    for number in range(10):
        peer.node.propose(b"%d" % number)
    peer.take()
    for node_id, match in (("2", 5), ("3", peer.raft.log.last_index())):
        peer.raft.tracker.progress[node_id].match = match

    peer.beat()

    assert [
        Heartbeat(to="2", sender="1", term=1, commit=5),
        Heartbeat(to="3", sender="1", term=1, commit=1000),
    ] == peer.take()


@pytest.mark.parametrize(("role", "count"), [(Role.LEADER, 2), (Role.CANDIDATE, 0), (Role.FOLLOWER, 0)])
def test_only_a_leader_sends_heartbeats(role: Role, count: int) -> None:
    """A follower or candidate sends none when it ticks (paper 5.2; TestRecvMsgBeat)."""
    peer = Peer(log=terms(0, 1))
    if role is Role.FOLLOWER:
        peer.raft.become_follower(1, NO_NODE)
    else:
        peer.raft.become_candidate()
        if role is Role.LEADER:
            peer.raft.become_leader()
    peer.take()

    assert [Heartbeat] * count == [type(message) for message in peer.tick()]


def test_a_leader_sends_a_heartbeat_per_tick() -> None:
    """Liveness: periodic heartbeats keep followers from starting an election (paper 5.2)."""
    peer = Peer("1", "12")
    peer.lead()

    assert [1, 1, 1] == [len(peer.tick()) for _ in range(3)]
