"""Leader election (paper 5.2, 5.4.1; thesis 9.6). Most cases come from etcd-io/raft's raft_test."""

from typing import Any

import pytest
from logs import terms
from network import FRESH, HOLE, Peer, net, three

from replikv.raft import elections
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import AppendEntries, Heartbeat, Message, RequestVote, RequestVoteResponse
from replikv.raft.roles import Role

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER
WITH_AND_WITHOUT_PRE_VOTE = pytest.mark.parametrize("pre_vote", [False, True], ids=["plain", "pre-vote"])


def in_role(role: Role, *, term: int = 1, **config: Any) -> Peer:
    """Node 1 of three, in this role; nothing waits to be sent."""
    peer = Peer(**config)
    if role is FOLLOWER:
        peer.raft.become_follower(term, "3")
    elif role is PRE_CANDIDATE:
        peer.raft.become_follower(term, NO_NODE)
        peer.raft.become_pre_candidate()
    else:
        peer.raft.become_follower(term - 1, NO_NODE)
        peer.raft.become_candidate()
        if role is LEADER:
            peer.raft.become_leader()
    peer.take()
    return peer


def open_to_candidates(role: Role) -> Peer:
    """Return node 1 in this role, in a state in which it answers candidates of a newer term."""
    # With CheckQuorum, a leader never answers them (test_a_leader_ignores_vote_requests_under_stickiness).
    peer = in_role(role, check_quorum=False) if role is LEADER else in_role(role)
    peer.expire_leader_lease()
    return peer


@pytest.mark.parametrize(
    ("peers", "plain", "with_pre_vote"),
    [
        ([FRESH, FRESH, FRESH], (LEADER, 1), (LEADER, 1)),
        ([FRESH, FRESH, HOLE], (LEADER, 1), (LEADER, 1)),
        ([FRESH, HOLE, HOLE], (CANDIDATE, 1), (PRE_CANDIDATE, 0)),
        ([FRESH, HOLE, HOLE, FRESH], (CANDIDATE, 1), (PRE_CANDIDATE, 0)),
        ([FRESH, HOLE, HOLE, FRESH, FRESH], (LEADER, 1), (LEADER, 1)),
        (
            [
                FRESH,
                {"log": terms(1), "term": 1},
                {"log": terms(1), "term": 1},
                {"log": terms(1, 1), "term": 1},
                FRESH,
            ],
            (FOLLOWER, 1),
            (FOLLOWER, 1),
        ),
    ],
)
def test_a_majority_elects_a_leader(
    peers: list[dict[str, Any] | None], plain: tuple[Role, int], with_pre_vote: tuple[Role, int]
) -> None:
    """Safety: a candidate wins only with votes from a majority, and nodes with more up-to-date logs reject it (paper
    5.2, 5.4.1; TestLeaderElection, TestLeaderElectionPreVote).
    """
    for pre_vote, expected in ((False, plain), (True, with_pre_vote)):
        network = net(*peers, pre_vote=pre_vote)

        network.campaign("1")

        assert expected == network["1"].state


@WITH_AND_WITHOUT_PRE_VOTE
def test_each_node_can_be_elected_in_turn(pre_vote: bool) -> None:
    """Liveness: any node with an up-to-date log can win an election and replace the previous leader (paper 5.2;
    TestLeaderCycle, TestLeaderCyclePreVote).
    """
    network = three(pre_vote=pre_vote)

    for campaigner in "123":
        network.expire_leader_lease()
        network.campaign(campaigner)
        assert [LEADER if peer.id == campaigner else FOLLOWER for peer in network] == network.roles()


@WITH_AND_WITHOUT_PRE_VOTE
def test_a_leader_overwrites_an_uncommitted_entry_with_a_higher_term(pre_vote: bool) -> None:
    """Safety: a leader forces the followers' logs to match its own, even if a conflicting entry has a higher term
    (paper 5.3; TestLeaderElectionOverwriteNewerLogs).

    Node 3 was elected by nodes 4 and 5 in term 2, and its entry is only on its own disk.
    """
    network = net(
        {"log": terms(1), "term": 1},
        {"log": terms(1), "term": 1},
        {"log": terms(2), "term": 2},
        {"term": 2, "vote": "3"},
        {"term": 2, "vote": "3"},
        pre_vote=pre_vote,
    )

    network.campaign("1")
    assert (FOLLOWER, 2) == network["1"].state

    network.campaign("1")
    assert (LEADER, 3) == network["1"].state
    assert [[1, 3]] * 5 == [peer.terms for peer in network]


@pytest.mark.parametrize("pre_vote", [False, True], ids=["vote", "pre-vote"])
@pytest.mark.parametrize(
    ("role", "index", "term", "voted", "refused"),
    [
        *((FOLLOWER, index, term, NO_NODE, True) for index in (0, 1) for term in (0, 1, 2)),
        *((FOLLOWER, index, 3, NO_NODE, False) for index in (0, 1, 2, 3)),
        *((FOLLOWER, index, term, NO_NODE, True) for index in (2, 3) for term in (0, 1)),
        *((FOLLOWER, index, 2, NO_NODE, False) for index in (2, 3)),
        (FOLLOWER, 3, 2, "2", False),
        (FOLLOWER, 3, 2, "1", True),
        (LEADER, 3, 3, "1", True),
        (PRE_CANDIDATE, 3, 3, "1", True),
        (CANDIDATE, 3, 3, "1", True),
    ],
)
def test_a_vote_is_refused_for_an_older_log_or_a_second_candidate(
    role: Role, index: int, term: int, voted: str, refused: bool, pre_vote: bool
) -> None:
    """Safety: a node rejects a candidate if its own log is more up-to-date, or if it has voted for another node (paper
    5.2, 5.4.1; TestRecvMsgVote, TestRecvMsgPreVote).

    The voter's log has the terms [2, 2], and the candidate's log ends at (index, term). Both nodes are in the higher of
    their last terms.
    """
    now = max(2, term)
    peer = Peer(log=terms(2, 2), term=now, vote=voted)
    peer.raft.role, peer.raft.leader = role, "1" if role is LEADER else NO_NODE

    sent = peer.step(RequestVote(to="1", sender="2", term=now, last_index=index, last_term=term, pre_vote=pre_vote))

    assert [RequestVoteResponse(to="2", sender="1", term=now, pre_vote=pre_vote, reject=refused)] == sent


@pytest.mark.parametrize("role", Role)
def test_any_role_grants_a_vote_in_a_newer_term(role: Role) -> None:
    """Liveness: a node in any role becomes a follower and votes for a candidate with a higher term and an up-to-date
    log (paper 5.1, 5.2; TestVoteFromAnyState), unless leader stickiness applies (thesis 4.2.3).
    """
    peer = open_to_candidates(role)

    sent = peer.step(RequestVote(to="1", sender="2", term=2, last_term=2, last_index=42))

    assert [RequestVoteResponse(to="2", sender="1", term=2)] == sent
    assert (FOLLOWER, 2, "2") == (*peer.state, peer.raft.vote)


@pytest.mark.parametrize("role", Role)
def test_any_role_grants_a_pre_vote(role: Role) -> None:
    """Liveness: a pre-vote is not binding, so granting one leaves the node's role, term, vote and leader unchanged
    (thesis 9.6; TestPreVoteFromAnyState). Leader stickiness does not apply here.
    """
    peer = open_to_candidates(role)
    before = (*peer.state, peer.raft.vote, peer.raft.leader)

    sent = peer.step(RequestVote(to="1", sender="2", term=2, last_term=2, last_index=42, pre_vote=True))

    assert [RequestVoteResponse(to="2", sender="1", term=2, pre_vote=True)] == sent
    assert before == (*peer.state, peer.raft.vote, peer.raft.leader)


def test_without_pre_vote_a_losing_candidate_deposes_the_leader() -> None:
    """Safety: a candidate with a shorter log loses the election (paper 5.4.1), but its higher term still makes the
    leader step down (paper 5.1; TestDuelingCandidates).
    """
    network = three(pre_vote=False, check_quorum=False)  # either option protects the leader from the vote request
    network.cut("1", "3")
    network.campaign("1")
    network.campaign("3")
    assert [LEADER, CANDIDATE] == [network["1"].raft.role, network["3"].raft.role]

    network.recover()
    network.campaign("3")

    assert [(FOLLOWER, 2, 1), (FOLLOWER, 2, 1), (FOLLOWER, 2, 0)] == [
        (*peer.state, peer.raft.log.last_index()) for peer in network
    ]


@pytest.mark.parametrize(
    ("check_quorum", "loser"), [(False, FOLLOWER), (True, PRE_CANDIDATE)], ids=["rejected", "ignored"]
)
def test_a_losing_pre_candidate_does_not_unseat_the_leader(check_quorum: bool, loser: Role) -> None:
    """Liveness: a node that loses the pre-vote does not increment its term, so it does not disrupt the leader (thesis
    9.6; TestDuelingPreCandidates, etcd#9333).
    """
    network = three(check_quorum=check_quorum)
    network.cut("1", "3")
    network.campaign("1")
    network.campaign("3")
    assert [LEADER, FOLLOWER] == [network["1"].raft.role, network["3"].raft.role]

    network.recover()
    network.campaign("3")

    assert [(LEADER, 1, 1), (FOLLOWER, 1, 1), (loser, 1, 0)] == [
        (*peer.state, peer.raft.log.last_index()) for peer in network
    ]


def test_a_partitioned_candidate_follows_the_winner_and_catches_up() -> None:
    """Liveness: a candidate becomes a follower when it hears from the leader of its term (paper 5.2;
    TestCandidateConcede).
    """
    network = three()
    network.isolate("1")
    network["1"].become_candidate()
    network.campaign("3")
    network.recover()

    network.beat("3")
    network.propose("3", b"force follower")
    network.beat("3")

    assert (FOLLOWER, 1) == network["1"].state
    for peer in network:
        assert ([1, 1], 2, [b"force follower"]) == (peer.terms, peer.raft.log.committed, peer.payloads)


@WITH_AND_WITHOUT_PRE_VOTE
def test_a_single_node_elects_itself(pre_vote: bool) -> None:
    """Liveness: a sole voter's own vote is a majority (paper 5.2; TestSingleNodeCandidate,
    TestSingleNodePreCandidate).
    """
    network = net(FRESH, pre_vote=pre_vote)

    network.campaign("1")

    assert (LEADER, 1) == network["1"].state


def test_a_single_node_leads_only_when_its_vote_is_durable() -> None:
    """Safety: a vote counts only once it is on disk, even in a single-node cluster (paper, figure 2; etcd#14370)."""
    peer = Peer("1", "1")
    peer.lazy = True
    peer.node.campaign()
    peer.take()
    peer.persist()  # releases its own pre-vote
    peer.take()
    assert (CANDIDATE, 1) == peer.state

    peer.persist()
    assert (LEADER, 1) == peer.state


@WITH_AND_WITHOUT_PRE_VOTE
def test_a_leader_does_not_campaign(pre_vote: bool) -> None:
    """A request to campaign leaves its role and term unchanged (TestCampaignWhileLeader,
    TestPreCampaignWhileLeader).
    """
    network = net(FRESH, pre_vote=pre_vote)
    network.campaign("1")

    network.campaign("1")

    assert (LEADER, 1) == network["1"].state


@pytest.mark.parametrize("kind", [Heartbeat, AppendEntries])
def test_a_candidate_follows_the_leader_of_its_term(kind: type[Message]) -> None:
    """Liveness: a heartbeat or append from the leader of a candidate's term ends the campaign (paper 5.2;
    TestCandidateResetTermMsgApp, TestCandidateResetTermMsgHeartbeat).

    The candidate is partitioned, and campaigns until it is in the same term that the others reached without it.
    """
    network = three()
    network.campaign("1")
    network.isolate("3")
    for leader, successor in ("12", "21"):
        network[leader].node.transfer_leadership(successor)
        network.settle()
    assert [(LEADER, 3), (FOLLOWER, 3), (FOLLOWER, 1)] == network.states()
    for _ in range(2):
        network["3"].become_candidate()
    assert (CANDIDATE, 3) == network["3"].state

    network.recover()
    network.settle(kind(to="3", sender="1", term=3))

    assert ((FOLLOWER, 3), "1") == (network["3"].state, network["3"].raft.leader)


@WITH_AND_WITHOUT_PRE_VOTE
def test_a_self_vote_after_a_lost_election_is_ignored(pre_vote: bool) -> None:
    """Safety: a node's own vote is not counted if the node heard from a leader while the vote was being written
    (TestCandidateSelfVoteAfterLostElection and its pre-vote variant).
    """
    peer = Peer(pre_vote=pre_vote)
    peer.lazy = True
    peer.node.campaign()
    peer.take()
    peer.step(Heartbeat(to="1", sender="2", term=peer.raft.term))
    assert FOLLOWER is peer.raft.role

    peer.persist()
    peer.take()

    assert (FOLLOWER, {}) == (peer.raft.role, peer.raft.tracker.votes)


def test_a_late_self_pre_vote_is_ignored() -> None:
    """Safety: if the other nodes decide the pre-vote first, the node's own pre-vote does not count as a vote in the
    election that follows (TestCandidateDeliversPreCandidateSelfVoteAfterBecomingCandidate).
    """
    peer = Peer()
    peer.lazy = True
    peer.node.campaign()
    peer.take()
    for sender in "23":
        peer.step(RequestVoteResponse(to="1", sender=sender, term=1, pre_vote=True))
    assert (CANDIDATE, 1) == peer.state

    peer.persist(1)
    assert (CANDIDATE, {}) == (peer.raft.role, peer.raft.tracker.votes)
    peer.step(RequestVoteResponse(to="1", sender="2", term=1))
    assert CANDIDATE is peer.raft.role

    peer.persist()
    assert LEADER is peer.raft.role


def test_a_self_acknowledgement_of_an_old_term_is_ignored() -> None:
    """Safety: a write that completes after the leader was deposed commits nothing
    (TestLeaderMsgAppSelfAckAfterTermChange).
    """
    peer = in_role(LEADER)
    peer.lazy = True
    peer.node.propose(b"some data")
    peer.take()
    peer.step(Heartbeat(to="1", sender="2", term=2))

    peer.persist()
    peer.take()

    assert (FOLLOWER, 2) == peer.state
    assert 0 == peer.raft.log.committed


def test_a_stale_vote_is_not_counted() -> None:
    """Safety: a candidate counts only votes from its current term (paper 5.2; little-raft#44)."""
    peer = Peer()
    peer.become_candidate()
    peer.become_candidate()

    peer.step(RequestVoteResponse(to="1", sender="2", term=1))
    assert (CANDIDATE, 2) == peer.state

    peer.step(RequestVoteResponse(to="1", sender="2", term=2))
    assert (LEADER, 2) == peer.state


def test_a_late_pre_vote_is_not_counted_as_a_vote() -> None:
    """Safety: a granted pre-vote carries the term of the election that follows, but is not a vote in it
    (thesis 9.6).
    """
    peer = Peer("1", "12345")
    peer.node.campaign()
    peer.take()
    for voter in "2345":
        peer.step(RequestVoteResponse(to="1", sender=voter, term=1, pre_vote=True))
    assert (CANDIDATE, 1) == peer.state

    for voter in "23":
        peer.step(RequestVoteResponse(to="1", sender=voter, term=1))
    assert (LEADER, 1) == peer.state


def test_a_late_pre_vote_refusal_does_not_count_against_the_vote() -> None:
    """Liveness: a node that rejected the pre-vote, for example because it still had a leader, may yet grant
    the vote.
    """
    peer = Peer()
    peer.node.campaign()
    peer.take()
    peer.step(RequestVoteResponse(to="1", sender="2", term=1, pre_vote=True))
    assert (CANDIDATE, 1) == peer.state

    for voter in "23":
        peer.step(RequestVoteResponse(to="1", sender=voter, term=1, reject=True, pre_vote=True))
    peer.step(RequestVoteResponse(to="1", sender="3", term=1))

    assert (LEADER, 1) == peer.state


def test_a_late_vote_is_not_counted_as_a_pre_vote() -> None:
    """Liveness: a vote from an earlier election does not show that the node would win the next one, so it does not let
    a pre-candidate increment its term (thesis 9.6).
    """
    peer = Peer("1", "12345")
    peer.raft.become_candidate()
    peer.take()
    peer.node.campaign()
    peer.take()
    assert (PRE_CANDIDATE, 1) == peer.state

    for voter in "234":
        peer.step(RequestVoteResponse(to="1", sender=voter, term=1))

    assert (PRE_CANDIDATE, 1) == peer.state


@pytest.mark.parametrize(
    "message",
    [
        RequestVote(to="1", sender="2", term=1, last_index=1, last_term=1),
        AppendEntries(to="1", sender="2", term=1),
        Heartbeat(to="1", sender="2", term=1),
    ],
    ids=["a vote", "an append", "a heartbeat"],
)
def test_granting_a_vote_or_hearing_from_the_leader_resets_the_election_timer(message: Message) -> None:
    """Liveness: a follower does not campaign while it hears from a current leader or grants votes (paper 5.2, figure
    2).
    """
    peer = Peer(term=1, election_ticks=10)
    peer.tick(9)

    peer.step(message)

    assert [] == peer.tick(9)


@pytest.mark.parametrize(
    "message",
    [
        RequestVote(to="1", sender="2", term=3, last_index=1, last_term=1, pre_vote=True),
        AppendEntries(to="1", sender="2", term=1),
        Heartbeat(to="1", sender="2", term=1),
    ],
    ids=["a pre-vote", "an append of an older term", "a heartbeat of an older term"],
)
def test_a_pre_vote_or_a_stale_leader_does_not_reset_the_election_timer(message: Message) -> None:
    """Liveness: neither a pre-candidate nor a deposed leader stops other nodes from campaigning (paper 5.2; thesis 9.6;
    openraft#2080).
    """
    peer = Peer(term=2, election_ticks=10)
    peer.tick(9)

    assert peer.step(message)  # it is answered

    assert 9 == peer.raft.election_elapsed


@pytest.mark.parametrize("pre_vote", [False, True])
def test_a_node_with_a_leader_grants_no_vote_in_that_term(pre_vote: bool) -> None:
    """As in etcd, the node rejects both votes and pre-votes for that term, even if it has not voted in it."""
    peer = Peer(term=2)
    peer.step(Heartbeat(to="1", sender="2", term=2))

    sent = peer.step(RequestVote(to="1", sender="3", term=2, last_index=9, last_term=2, pre_vote=pre_vote))

    assert [RequestVoteResponse(to="3", sender="1", term=2, reject=True, pre_vote=pre_vote)] == sent
    assert NO_NODE == peer.raft.vote


def test_refusing_a_vote_does_not_reset_the_election_timer() -> None:
    """Liveness: only granting a vote resets the timer, so a candidate that cannot win does not delay one that can
    (paper 5.2, figure 2).
    """
    peer = Peer(log=terms(1, 1), term=1, vote="3")
    peer.raft.election_elapsed = 9

    peer.step(RequestVote(to="1", sender="2", term=1))

    assert 9 == peer.raft.election_elapsed


def test_a_candidate_that_steps_down_keeps_its_vote_for_the_term() -> None:
    """Safety: a node votes at most once per term, and a former candidate has voted for itself (paper 5.2;
    akka-raft#56).
    """
    peer = Peer()
    peer.become_candidate()
    peer.step(AppendEntries(to="1", sender="2", term=1))
    assert (FOLLOWER, 1, "1") == (*peer.state, peer.raft.vote)

    sent = peer.step(RequestVote(to="1", sender="3", term=1, last_index=9, last_term=9))

    assert [RequestVoteResponse(to="3", sender="1", term=1, reject=True)] == sent


@pytest.mark.parametrize(
    ("elapsed", "probability", "exactly"),
    [(5, 0.0, True), (10, 0.1, False), (13, 0.4, False), (15, 0.6, False), (18, 0.9, False), (20, 1.0, True)],
)
def test_the_election_timeout_is_drawn_uniformly(elapsed: int, probability: float, exactly: bool) -> None:
    """Liveness: randomized timeouts make split votes rare (paper 5.2; TestPastElectionTimeout). The range is
    [election_ticks, 2 * election_ticks - 1].
    """
    peer = Peer("1", "1", election_ticks=10)
    draws = 4_000
    past = 0
    for _ in range(draws):
        peer.raft.become_follower(0, NO_NODE)
        peer.raft.election_elapsed = elapsed
        past += peer.raft.election_elapsed >= peer.raft.randomized_election_ticks

    assert probability == (past / draws if exactly else round(past / draws, 1))


@pytest.mark.parametrize("role", Role)
def test_every_role_steps_down_for_a_newer_term(role: Role) -> None:
    """Safety: a node that sees a higher term adopts it and becomes a follower (paper 5.1; TestAllServerStepdown). A
    vote request, if leader stickiness lets it through, leaves the leader unknown, whereas an append identifies it.
    """
    last_index = 1 if role is LEADER else 0
    peer = open_to_candidates(role)
    peer.step(RequestVote(to="1", sender="2", term=3, last_term=3))
    assert (FOLLOWER, 3, NO_NODE) == (*peer.state, peer.raft.leader)
    assert last_index == peer.raft.log.last_index()

    # Upstream's append claims a previous term of 3 at index 0, which no log has: here it fits the origin.
    peer.step(AppendEntries(to="1", sender="2", term=3))
    assert (FOLLOWER, 3, "2") == (*peer.state, peer.raft.leader)
    assert last_index == peer.raft.log.last_index()


@pytest.mark.parametrize(
    ("node_id", "voters", "promotable"), [("1", "1", True), ("1", "123", True), ("1", "", False), ("1", "23", False)]
)
def test_only_members_campaign(node_id: str, voters: str, promotable: bool) -> None:
    """A node that is not in its own configuration stays a follower after the election timeout (TestPromotable)."""
    peer = Peer(node_id, voters)
    assert promotable == elections.promotable(peer.raft)

    peer.tick(20)

    assert promotable == (peer.raft.role is not FOLLOWER)
