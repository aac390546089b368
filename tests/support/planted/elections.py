"""Planted bugs in elections: terms, votes, campaigns and their persistent state."""

from typing import Any

from replikv.raft import elections, leader, progress
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE, HardState
from replikv.raft.log import RaftLog
from replikv.raft.membership import Membership
from replikv.raft.messages import AppendEntries, Heartbeat, Message, RequestVote, RequestVoteResponse
from replikv.raft.node import RawNode
from replikv.raft.progress import Tracker
from replikv.raft.quorum import VoteResult
from replikv.raft.roles import Role
from replikv.raft.stable import MemoryStorage
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug()
@replaces(Raft, "send")
def acknowledge_before_sync(original: Original, self: Raft, message: Message) -> None:
    """Bug: votes and acknowledgements are sent before the corresponding write is durable (figure 2; PySyncObj)."""
    original(self, message)
    for waiting in [waiting for waiting in self.messages_after_append if waiting.to != self.id]:
        self.messages_after_append.remove(waiting)
        self.messages.append(waiting)


@bug()
@replaces(elections, "handle_request")
def vote_twice(original: Original, raft: Raft, message: RequestVote) -> None:
    """Bug: a node forgets its vote when another candidate requests one, so it votes twice (5.2; akka-raft#56)."""
    if not message.pre_vote:
        raft.vote = raft.leader = NO_NODE
    original(raft, message)


@bug()
@replaces(MemoryStorage, "initial_state")
def forget_the_vote_at_restart(original: Original, self: MemoryStorage) -> tuple[HardState, Membership]:
    """Bug: after a restart, a node remembers its term but not its vote (PySyncObj)."""
    hard_state, membership = original(self)
    return hard_state._replace(vote=NO_NODE), membership


@bug()
@replaces(Raft, "_enter")
def forget_the_vote_at_step_down(original: Original, self: Raft, role: Role, term: int) -> None:
    """Bug: a candidate that becomes a follower in the same term votes again (akka-raft#56)."""
    lost = self.role is Role.CANDIDATE and role is Role.FOLLOWER and term == self.term
    original(self, role, term)
    if lost:
        self.vote = NO_NODE


@bug()
@replaces(RawNode, "_hard_state_due")
def save_no_term(original: Original, self: RawNode) -> bool:
    """Bug: the term and vote are not persisted until the next entries are written."""
    return self._commit_unsaved or self.raft.commit_to_save > self._hard_state.commit


@bug()
@replaces(progress, "joint_vote_result")
def elect_by_one_vote(original: Original, voters: Any, outgoing: Any, votes: Any) -> VoteResult:
    """Bug: a candidate wins the election with a single vote (5.2)."""
    return VoteResult.WON if any(votes.get(voter) for voter in voters) else VoteResult.PENDING


@bug()
def vote_for_any_log(patch: Patch) -> None:
    """Bug: nodes vote for candidates whose log is not up to date (5.4.1)."""
    patch.set(RaftLog, "is_up_to_date", lambda self, index, term: True)


@bug(SMALL, peers=5, clients=0, heartbeat_s=0.05, loss=0.1, duplication=0.8, late=0.5, transfers=8, seeds=60)
@replaces(Raft, "_handle_term")
def count_a_stale_vote(original: Original, self: Raft, message: Message) -> bool:
    """Bug: a vote from an earlier term is counted in the current term (little-raft#44)."""
    if isinstance(message, RequestVoteResponse) and 0 < message.term < self.term and not message.pre_vote:
        return True
    return original(self, message)


@bug(peers=5, spares=0, heartbeat_s=0.05, election_heartbeats=5, loss=0.3, duplication=0.5, late=0.3, depositions=0.5)
@replaces(elections, "record_vote")
def count_a_stale_pre_vote(original: Original, raft: Raft, message: RequestVoteResponse) -> bool | None:
    """Bug: a pre-vote from an earlier campaign is counted in the next campaign (etcd)."""
    if message.pre_vote and not message.reject and raft.role is Role.PRE_CANDIDATE:
        message.term = raft.term + 1
    return original(raft, message)


@bug()
def count_the_votes_of_learners(patch: Patch) -> None:
    """Bug: candidates also request votes from learners, and count them (akka-raft#49)."""
    patch.set(Tracker, "voters", lambda self: sorted(self.membership.ids))

    def replacement(self: Tracker, votes: dict[str, bool]) -> VoteResult:
        majority = len(self.membership.voters) // 2 + 1
        if sum(votes.values()) >= majority:
            return VoteResult.WON
        return VoteResult.LOST if len(votes) >= len(self.membership.ids) else VoteResult.PENDING

    patch.set(Tracker, "_result_of", replacement)


@bug()
@replaces(Raft, "_handle_term")
def let_the_term_go_back(original: Original, self: Raft, message: Message) -> bool:
    """Bug: a node follows a leader from an earlier term (nebula#2405)."""
    if isinstance(message, AppendEntries | Heartbeat) and message.term < self.term:
        self.term, self.vote = message.term, NO_NODE
        self.leader = NO_NODE
        return self.role is not Role.LEADER
    return original(self, message)


@bug()
def let_learners_campaign(patch: Patch) -> None:
    """Bug: learners start elections as if they were voters (thesis 4.2.1)."""
    patch.set(elections, "promotable", lambda raft: raft.id in raft.tracker.progress)


@bug()
@replaces(elections, "_request_votes")
def campaign_without_asking_first(
    original: Original, raft: Raft, *, pre_vote: bool = False, transfer: bool = False
) -> None:
    """Bug: an isolated node skips pre-vote, and its higher term later deposes a healthy leader.

    See thesis 9.6 and etcd#9333.
    """
    original(raft, transfer=transfer)


@bug()
def lead_on_without_a_quorum(patch: Patch) -> None:
    """Bug: a leader does not step down when it stops hearing from a quorum (thesis 6.2)."""
    patch.set(leader, "_still_leading", lambda raft: raft.tracker.membership.is_voter(raft.id))


@bug(SMALL, loss=0.5, transfers=10, chaos_s=6, heartbeat_s=0.05, election_heartbeats=10, clients=1, think_s=3, seeds=30)
@replaces(Raft, "_handle_term")
def ignore_leaders_of_older_terms(original: Original, self: Raft, message: Message) -> bool:
    """Bug: nodes ignore messages from an earlier term instead of replying with their own term.

    A stale leader therefore never steps down, and the nodes in the newer term have no leader (canonical/raft#279).
    """
    return self._handle_newer_term(message) if message.term > self.term else message.term == self.term
