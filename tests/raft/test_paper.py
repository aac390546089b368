"""The rules of the Raft paper (extended version), section by section. Most cases come from etcd-io/raft's
raft_paper_test.
"""

from typing import Any

import pytest
from logs import terms
from network import FRESH, HOLE, Peer, accept, net, only

from replikv.raft.entries import NO_NODE, Entry
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, RequestVote, RequestVoteResponse
from replikv.raft.roles import Role

SOME = b"some data"


def vote(sender: str, *, term: int, granted: bool = True) -> RequestVoteResponse:
    """A voter's answer to node 1."""
    return RequestVoteResponse(to="1", sender=sender, term=term, reject=not granted)


# -- 5.1 Raft basics ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_a_node_that_sees_a_newer_term_becomes_a_follower(role: Role) -> None:
    """Safety: a node in any role adopts a higher term and reverts to follower (paper 5.1;
    TestFollowerUpdateTermFromMessage, TestCandidateUpdateTermFromMessage, TestLeaderUpdateTermFromMessage).
    """
    peer = Peer()
    if role is Role.FOLLOWER:
        peer.raft.become_follower(1, "2")
    else:
        peer.become_candidate()
    if role is Role.LEADER:
        peer.step(vote("2", term=1))
    assert (role, 1) == peer.state

    peer.step(AppendEntries(to="1", sender="2", term=2))

    assert (Role.FOLLOWER, 2, "2") == (*peer.state, peer.raft.leader)


@pytest.mark.parametrize(
    ("config", "replies"),
    [
        pytest.param({}, [AppendEntriesResponse(to="2", sender="1", term=2)], id="shipped"),
        # Without these options, etcd leaves it to vote requests to tell a stale leader the newer term.
        pytest.param({"pre_vote": False, "check_quorum": False}, [], id="plain"),
    ],
)
def test_a_request_with_a_stale_term_is_rejected(config: dict[str, Any], replies: list[AppendEntriesResponse]) -> None:
    """Safety: a request with a stale term changes neither the log nor the node's state (paper 5.1;
    TestRejectStaleTermMessage).
    """
    peer = Peer(term=2, **config)

    sent = peer.step(AppendEntries(to="1", sender="2", term=1, entries=tuple(terms(1))))

    assert replies == sent
    assert [] == peer.log
    assert (Role.FOLLOWER, 2, NO_NODE) == (*peer.state, peer.raft.leader)


# -- 5.2 Leader election -----------------------------------------------------------------------------------------------


def test_a_node_starts_as_a_follower() -> None:
    """When servers start up, they begin as followers (paper 5.2; TestStartAsFollower)."""
    assert (Role.FOLLOWER, 0) == Peer().state


def test_a_leader_sends_heartbeats() -> None:
    """Liveness: a leader maintains its authority by sending every follower periodic heartbeats, which carry no entries
    (paper 5.2; TestLeaderBcastBeat).
    """
    peer = Peer()
    peer.lead(acknowledged=False)
    for number in range(10):
        peer.node.propose(b"%d" % number)
    peer.take()

    sent = peer.tick()

    assert [Heartbeat(to=node_id, sender="1", term=1, commit=0) for node_id in "23"] == sent


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE])
def test_an_election_is_started_after_the_timeout(role: Role) -> None:
    """Liveness: a follower without a leader, or a candidate whose election is undecided, starts an election for the
    next term once it has won the pre-vote (paper 5.2; TestFollowerStartElection, TestCandidateStartNewElection).
    """
    peer = Peer()
    if role is Role.FOLLOWER:
        peer.raft.become_follower(1, "2")
    else:
        peer.raft.become_candidate()
    peer.take()

    peer.tick(19)
    sent = peer.win_pre_vote()

    assert (Role.CANDIDATE, 2) == peer.state
    assert "1" == peer.raft.vote
    assert {"1": True} == peer.raft.tracker.votes
    assert [RequestVote(to=node_id, sender="1", term=2) for node_id in "23"] == sent


@pytest.mark.parametrize(
    ("size", "answers", "role"),
    [
        (1, "", Role.LEADER),
        (3, "2y 3y", Role.LEADER),
        (3, "2y", Role.LEADER),
        (5, "2y 3y 4y 5y", Role.LEADER),
        (5, "2y 3y 4y", Role.LEADER),
        (5, "2y 3y", Role.LEADER),
        (3, "2n 3n", Role.FOLLOWER),
        (5, "2n 3n 4n 5n", Role.FOLLOWER),
        (5, "2y 3n 4n 5n", Role.FOLLOWER),
        (3, "", Role.CANDIDATE),
        (5, "2y", Role.CANDIDATE),
        (5, "2n 3n", Role.CANDIDATE),
        (5, "", Role.CANDIDATE),
    ],
)
def test_a_majority_of_grants_or_refusals_decides_an_election(size: int, answers: str, role: Role) -> None:
    """Safety: a candidate becomes leader only with votes from a majority (paper 5.2; TestLeaderElectionInOneRoundRPC).
    It becomes a follower if a majority rejects it, and otherwise keeps waiting.
    """
    peer = Peer("1", "12345"[:size])
    peer.become_candidate()

    for answer in answers.split():
        peer.step(vote(answer[0], term=1, granted=answer[1] == "y"))

    assert (role, 1) == peer.state


@pytest.mark.parametrize(
    ("voted", "candidate", "reject"),
    [
        (NO_NODE, "2", False),
        (NO_NODE, "3", False),
        ("2", "2", False),
        ("3", "3", False),
        ("2", "3", True),
        ("3", "2", True),
    ],
)
def test_a_node_votes_for_at_most_one_candidate_per_term(voted: str, candidate: str, reject: bool) -> None:
    """Safety: a vote is binding for the whole term, even after a restart (paper 5.2; TestFollowerVote; a bug in
    PySyncObj).
    """
    peer = Peer(term=1, vote=voted)

    sent = peer.step(RequestVote(to="1", sender=candidate, term=1))

    assert [RequestVoteResponse(to=candidate, sender="1", term=1, reject=reject)] == sent
    assert (voted if reject else candidate) == peer.storage.hard_state.vote


@pytest.mark.parametrize("term", [1, 2])
def test_a_candidate_gives_way_to_a_leader(term: int) -> None:
    """Liveness: a candidate becomes a follower when it hears from a leader of the same or a higher term (paper 5.2;
    TestCandidateFallback).
    """
    peer = Peer()
    peer.become_candidate()

    peer.step(AppendEntries(to="1", sender="2", term=term))

    assert (Role.FOLLOWER, term, "2") == (*peer.state, peer.raft.leader)


def reset(peer: Peer, role: Role) -> None:
    """Enter the role again, which draws a new timeout."""
    if role is Role.FOLLOWER:
        peer.raft.become_follower(peer.raft.term + 1, "2")
    else:
        peer.raft.become_pre_candidate()
        peer.raft.become_candidate()
    peer.raft.messages_after_append.clear()


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE])
def test_election_timeouts_are_random(role: Role) -> None:
    """Liveness: timeouts are chosen at random from a fixed interval, and cover all of it (paper 5.2;
    TestFollowerElectionTimeoutRandomized, TestCandidateElectionTimeoutRandomized).
    """
    peer = Peer(election_ticks=10)
    timeouts = set()
    for _ in range(500):
        reset(peer, role)
        ticks = 0
        while not peer.raft.messages_after_append and ticks < 100:
            peer.raft.tick()
            ticks += 1
        timeouts.add(ticks)

    assert set(range(10, 20)) == timeouts


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE])
def test_election_timeouts_seldom_collide(role: Role) -> None:
    """Liveness: usually only one node times out first, so split votes are rare (paper 5.2;
    TestFollowersElectionTimeoutNonconflict, TestCandidatesElectionTimeoutNonconflict).
    """
    peers = [Peer(node_id, "12345", election_ticks=10) for node_id in "12345"]
    collisions = 0
    for _ in range(300):
        for peer in peers:
            reset(peer, role)
        for _ in range(20):
            if timed_out := sum(bool(peer.raft.messages_after_append) for peer in peers):
                break
            for peer in peers:
                peer.raft.tick()
        assert timed_out
        collisions += timed_out > 1

    assert collisions <= 0.3 * 300


# -- 5.3 Log replication -----------------------------------------------------------------------------------------------


def test_a_leader_appends_a_proposal_and_sends_it_before_its_own_sync() -> None:
    """Optimization: the leader writes an entry to its disk in parallel with replicating it (paper 5.3; thesis 10.2.1;
    TestLeaderStartReplication).
    """
    peer = Peer()
    peer.lead()
    peer.lazy = True

    peer.node.propose(SOME)
    sent = peer.take()

    entry = Entry(2, 1, SOME)
    assert (2, 1) == (peer.raft.log.last_index(), peer.raft.log.committed)
    assert [entry] == peer.raft.log.unstable.entries
    assert [
        AppendEntries(to=node_id, sender="1", term=1, previous_index=1, previous_term=1, entries=(entry,), commit=1)
        for node_id in "23"
    ] == sent


def test_a_leader_applies_a_committed_entry_and_sends_the_commit_index() -> None:
    """Liveness: once an entry is replicated, the leader applies it and tells the followers that it is committed (paper
    5.3; TestLeaderCommitEntry).
    """
    peer = Peer()
    peer.lead()
    peer.node.propose(SOME)

    sent = peer.step(*map(accept, only(peer.take(), AppendEntries)))

    assert 2 == peer.raft.log.committed
    assert Entry(2, 1, SOME) == peer.applied[-1]
    assert [("2", 2), ("3", 2)] == [(message.to, message.commit) for message in only(sent, AppendEntries)]


@pytest.mark.parametrize(
    ("size", "acceptors", "committed"),
    [
        (1, "", True),
        (3, "", False),
        (3, "2", True),
        (3, "23", True),
        (5, "", False),
        (5, "2", False),
        (5, "23", True),
        (5, "234", True),
        (5, "2345", True),
    ],
)
def test_a_majority_of_acknowledgements_commits_an_entry(size: int, acceptors: str, committed: bool) -> None:
    """Safety: an entry is committed only once it is on a majority of disks, counting the leader's (paper 5.3;
    TestLeaderAcknowledgeCommit).
    """
    peer = Peer("1", "12345"[:size])
    peer.lead()
    peer.node.propose(SOME)

    sent = only(peer.take(), AppendEntries)
    peer.step(*(accept(message) for message in sent if message.to in acceptors))

    assert committed == (peer.raft.log.committed == 2)


def test_the_leader_counts_itself_only_when_durable() -> None:
    """Safety: the leader's own copy of an entry counts towards the majority only after the sync, even in a single-node
    cluster (thesis 10.2.1; etcd#14370).
    """
    for members, answers in (("1", []), ("12", ["2"])):
        peer = Peer("1", members)
        peer.lead()
        peer.lazy = True
        peer.node.propose(SOME)
        peer.take()
        peer.step(*(AppendEntriesResponse(to="1", sender=sender, term=1, index=2) for sender in answers))
        assert 1 == peer.raft.log.committed

        peer.persist()
        assert 2 == peer.raft.log.committed


@pytest.mark.parametrize("log", [[], terms(2), terms(1, 2), terms(1)])
def test_committing_an_entry_commits_all_preceding_entries(log: list[Entry]) -> None:
    """Safety: this includes entries from earlier leaders, and all of them are applied in log order (paper 5.3;
    TestLeaderCommitPrecedingEntries).
    """
    peer = Peer(log=log, term=2)
    peer.lead(acknowledged=False)
    peer.node.propose(SOME)

    for node_id in "23":
        peer.step(AppendEntriesResponse(to="1", sender=node_id, term=3, index=len(log) + 2))

    assert [*log, Entry(len(log) + 1, 3), Entry(len(log) + 2, 3, SOME)] == peer.applied


@pytest.mark.parametrize(
    ("data", "commit"), [([b"d1"], 1), ([b"d1", b"d2"], 2), ([b"d2", b"d1"], 2), ([b"d1", b"d2"], 1)]
)
def test_a_follower_applies_what_the_leader_committed(data: list[bytes], commit: int) -> None:
    """Safety: a follower applies entries in log order, and only up to the leader's commit index (paper 5.3;
    TestFollowerCommitEntry).
    """
    peer = Peer()
    peer.raft.become_follower(1, "2")
    entries = tuple(Entry(index, 1, payload) for index, payload in enumerate(data, 1))

    peer.step(AppendEntries(to="1", sender="2", term=1, entries=entries, commit=commit))

    assert commit == peer.raft.log.committed
    assert list(entries[:commit]) == peer.applied


@pytest.mark.parametrize(
    ("previous", "index", "reject", "hint"),
    [
        ((0, 0), 1, False, (0, 0)),
        ((1, 1), 1, False, (0, 0)),
        ((2, 2), 2, False, (0, 0)),
        ((2, 1), 2, True, (1, 1)),
        ((3, 3), 3, True, (2, 2)),
    ],
)
def test_a_follower_checks_the_previous_entry(
    previous: tuple[int, int], index: int, reject: bool, hint: tuple[int, int]
) -> None:
    """Safety: a follower rejects an append if its log lacks the previous entry, and hints at where the logs may match
    (paper 5.3; TestFollowerCheckMsgApp). ``previous`` is (index, term).
    """
    peer = Peer(log=terms(1, 2), term=2, commit=1)
    peer.raft.become_follower(2, "2")

    sent = peer.step(AppendEntries(to="1", sender="2", term=2, previous_index=previous[0], previous_term=previous[1]))

    assert [
        AppendEntriesResponse(
            to="2", sender="1", term=2, index=index, reject=reject, hint_index=hint[0], hint_term=hint[1]
        )
    ] == sent


@pytest.mark.parametrize(
    ("previous", "entries", "log", "unstable"),
    [
        ((2, 2), terms(3, at=3), terms(1, 2, 3), terms(3, at=3)),
        ((1, 1), terms(3, 4, at=2), terms(1, 3, 4), terms(3, 4, at=2)),
        ((0, 0), terms(1), terms(1, 2), []),
        ((0, 0), terms(3), terms(3), terms(3)),
    ],
)
def test_a_follower_deletes_conflicting_entries(
    previous: tuple[int, int], entries: list[Entry], log: list[Entry], unstable: list[Entry]
) -> None:
    """Safety: a follower deletes a conflicting entry and all that follow it, and nothing else (paper 5.3;
    TestFollowerAppendEntries, akka-raft#66).
    """
    peer = Peer(log=terms(1, 2), term=2)
    peer.raft.become_follower(2, "2")
    peer.lazy = True

    peer.step(
        AppendEntries(
            to="1", sender="2", term=4, previous_index=previous[0], previous_term=previous[1], entries=tuple(entries)
        )
    )

    assert (log, unstable) == (peer.log, peer.raft.log.unstable.entries)


@pytest.mark.parametrize(
    "follower",
    [
        pytest.param(terms(1, 1, 1, 4, 4, 5, 5, 6, 6), id="a"),
        pytest.param(terms(1, 1, 1, 4), id="b"),
        pytest.param(terms(1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6), id="c"),
        pytest.param(terms(1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7), id="d"),
        pytest.param(terms(1, 1, 1, 4, 4, 4, 4), id="e"),
        pytest.param(terms(1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3), id="f"),
    ],
)
def test_follower_logs_converge_to_the_leader(follower: list[Entry]) -> None:
    """Safety and liveness: a follower with missing or extra entries ends up with the leader's log (paper 5.3, figure 7;
    TestLeaderSyncFollowerLog).

    The third node does not run; the test injects its vote.
    """
    leader_log = terms(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    network = net(
        {"log": leader_log, "term": 8, "commit": len(leader_log)},
        {"log": follower, "term": 7},
        HOLE,
    )
    network.settle(*network["1"].become_candidate())
    network.settle(vote("3", term=9))
    assert (Role.LEADER, 9) == network["1"].state

    network.propose("1", b"")

    assert [*leader_log, Entry(11, 9), Entry(12, 9)] == network["1"].log == network["2"].log
    assert 12 == network["1"].raft.log.committed == network["2"].raft.log.committed
    assert network["1"].applied == network["2"].applied


# -- 5.4 Safety --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("log", "term"), [(terms(1), 2), (terms(1, 2), 3)])
def test_a_vote_request_has_the_last_index_and_term(log: list[Entry], term: int) -> None:
    """Safety: voters need both values to check that the candidate's log is up-to-date (paper 5.4.1;
    TestVoteRequest).
    """
    peer = Peer()
    peer.step(AppendEntries(to="1", sender="2", term=term - 1, entries=tuple(log)))

    peer.tick(19)
    sent = peer.win_pre_vote()

    assert [
        RequestVote(to=node_id, sender="1", term=term, last_index=len(log), last_term=log[-1].term) for node_id in "23"
    ] == sent


@pytest.mark.parametrize(
    ("log", "last_term", "last_index", "reject"),
    [
        (terms(1), 1, 1, False),
        (terms(1), 1, 2, False),
        (terms(1, 1), 1, 1, True),
        (terms(1), 2, 1, False),
        (terms(1), 2, 2, False),
        (terms(1, 1), 2, 1, False),
        (terms(2), 1, 1, True),
        (terms(2), 1, 2, True),
        (terms(2, 2), 1, 1, True),
    ],
)
def test_a_voter_refuses_an_older_log(log: list[Entry], last_term: int, last_index: int, reject: bool) -> None:
    """Safety: a voter denies its vote if its own log is more up-to-date than the candidate's (paper 5.4.1;
    TestVoter).
    """
    peer = Peer("1", "12", log=log)

    sent = peer.step(RequestVote(to="1", sender="2", term=3, last_index=last_index, last_term=last_term))

    assert [RequestVoteResponse(to="2", sender="1", term=3, reject=reject)] == sent


@pytest.mark.parametrize(("index", "committed"), [(1, 0), (2, 0), (3, 3)])
def test_only_entries_of_the_current_term_are_committed_by_counting(index: int, committed: int) -> None:
    """Safety: an entry from an older term is committed only indirectly, by committing one from the leader's own term
    (paper 5.4.2, figure 8; TestLeaderOnlyCommitsLogFromCurrentTerm, logcabin#44).
    """
    peer = Peer("1", "12", log=terms(1, 2), term=2)
    peer.lead(acknowledged=False)
    peer.node.propose(b"")
    peer.take()

    peer.step(AppendEntriesResponse(to="1", sender="2", term=3, index=index))

    assert committed == peer.raft.log.committed


def test_a_vote_is_durable_before_it_is_sent() -> None:
    """Safety: a node persists its term and vote before responding, so it cannot vote twice after a restart (paper,
    figure 2; a bug in PySyncObj).
    """
    peer = Peer()
    peer.lazy = True

    assert [] == peer.step(RequestVote(to="1", sender="2", term=1))
    assert [RequestVoteResponse(to="2", sender="1", term=1)] == peer.persist()

    restarted = Peer(storage=peer.storage)
    assert [RequestVoteResponse(to="3", sender="1", term=1, reject=True)] == restarted.step(
        RequestVote(to="1", sender="3", term=1)
    )


def test_a_vote_is_persisted_even_if_the_term_is_unchanged() -> None:
    """Safety: every vote must be on disk (paper, figure 2). Here the term was already saved when an earlier candidate
    was rejected.
    """
    peer = Peer(log=terms(1, 1), term=1)
    refused = peer.step(RequestVote(to="1", sender="3", term=2, last_index=1, last_term=1))
    assert [True] == [message.reject for message in only(refused, RequestVoteResponse)]
    assert (2, "") == peer.storage.hard_state[:2]

    peer.step(RequestVote(to="1", sender="2", term=2, last_index=2, last_term=1))

    assert (2, "2") == peer.storage.hard_state[:2]


def test_entries_are_durable_before_they_are_acknowledged() -> None:
    """Safety: a follower persists entries before it acknowledges them (paper, figure 2; thesis 3.8)."""
    peer = Peer()
    peer.lazy = True
    message = AppendEntries(to="1", sender="2", term=1, entries=tuple(terms(1, 1)), commit=2)

    assert [] == peer.step(message)
    assert [] == peer.applied
    assert [accept(message)] == peer.persist()
    assert terms(1, 1) == peer.storage.entries(1, 3)
    peer.take()
    assert terms(1, 1) == peer.applied


def test_a_late_sync_of_replaced_entries_does_not_mark_them_durable() -> None:
    """Safety: a write that was superseded twice must not make the newest entries look durable (the ABA problem).

    Entry 1 has term 1, then term 2, then term 1 again, all before the first sync completes. Storage has yet to be
    overwritten with the entry from term 2.
    """
    peer = Peer()
    peer.lazy = True
    first, second = tuple(terms(1)), tuple(terms(2))
    for term, entries in ((1, first), (2, second), (3, first)):
        peer.step(AppendEntries(to="1", sender="2", term=term, entries=entries))

    peer.persist(1)
    assert 0 == peer.raft.log.stable_index()

    peer.persist()
    assert (1, terms(1)) == (peer.raft.log.stable_index(), peer.storage.entries(1, 2))


def test_entries_written_in_an_older_term_become_stable_with_the_next_write() -> None:
    """Liveness: a sync that completes after a term change is ignored, but the new term's write covers the
    same entries.
    """
    peer = Peer()
    peer.lazy = True
    peer.step(AppendEntries(to="1", sender="2", term=1, entries=tuple(terms(1, 1)), commit=2))
    peer.expire_leader_lease()
    peer.step(RequestVote(to="1", sender="3", term=2, last_index=2, last_term=1))

    peer.persist()
    peer.take()

    assert 2 == peer.raft.log.stable_index()
    assert terms(1, 1) == peer.applied


def test_a_new_cluster_elects_a_leader_and_applies_the_same_entries() -> None:
    """An end-to-end check of leader election and log replication (paper 5.2, 5.3)."""
    network = net(FRESH, FRESH, FRESH)
    network.campaign("1")
    network.propose("1", SOME)

    assert [[Entry(1, 1), Entry(2, 1, SOME)]] * 3 == [peer.applied for peer in network]
