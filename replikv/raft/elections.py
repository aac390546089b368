"""Elections: campaigns, votes, and when a node may campaign or vote (paper 5.2, 5.4.1; thesis 4.2.3, 9.6).

These functions operate on a ``Raft`` instance and are called from core.py.
"""

from typing import TYPE_CHECKING

from replikv.raft.entries import NO_NODE
from replikv.raft.messages import RequestVote, RequestVoteResponse
from replikv.raft.quorum import VoteResult
from replikv.raft.roles import Role

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def promotable(raft: Raft) -> bool:
    """Return whether the node may campaign: it must be a voter, with no received snapshot waiting to be persisted."""
    progress = raft.tracker.progress.get(raft.id)
    return (
        progress is not None and not progress.is_learner and raft.log.unstable.snapshot is None and not lacks_log(raft)
    )


def lacks_log(raft: Raft) -> bool:
    """Return whether the node must not campaign because its log is empty and a backup may still have to be restored.

    See ``Raft.awaits_log``.
    """
    return raft.awaits_log and raft.log.last_index() == 0


def campaign(raft: Raft, *, transfer: bool = False) -> None:
    """Start an election immediately.

    Does nothing on a leader or learner, or while a committed membership change is unapplied. With ``read_lease``, it
    also does nothing while a leader may hold a lease based on this node's replies.

    Set ``transfer`` if the leader requested the election (thesis 3.10), to skip the pre-vote and leader stickiness.
    """
    if raft.role is Role.LEADER or not promotable(raft) or unapplied_membership_change(raft):
        return
    if transfer:
        _request_votes(raft, transfer=True)
    elif not promised_not_to_vote(raft):
        _request_votes(raft, pre_vote=raft.config.pre_vote)


def unapplied_membership_change(raft: Raft) -> bool:
    """Return whether a membership change is committed but not yet applied.

    An election held in that state would count votes against an outdated configuration.
    """
    return raft.log.changes_membership(raft.log.applied + 1, raft.log.committed)


def in_leader_lease(raft: Raft) -> bool:
    """Return whether to ignore higher-term candidates because a leader was heard from recently (thesis 4.2.3)."""
    return (
        raft.config.check_quorum and raft.leader != NO_NODE and raft.election_elapsed < raft.config.election_ticks
    ) or promised_not_to_vote(raft)


def promised_not_to_vote(raft: Raft) -> bool:
    """Return whether a leader may hold a read lease based on this node's last reply (thesis 6.4.1).

    Unlike leader stickiness, this promise survives restarts and term changes. In both cases the node no longer has a
    known leader, but the leader it last replied to may still be using the lease.
    """
    return raft.config.read_lease and raft.leader_contact_elapsed < raft.config.election_ticks


def _request_votes(raft: Raft, *, pre_vote: bool = False, transfer: bool = False) -> None:
    if pre_vote:
        raft.become_pre_candidate()
    else:
        raft.become_candidate()
    term = raft.term + 1 if pre_vote else raft.term
    last_index, last_term = raft.log.last_entry_id()
    commit = raft.log.committed
    commit_term = raft.log.term(commit)
    for node_id in raft.tracker.voters():
        if node_id == raft.id:
            raft.send(RequestVoteResponse(to=raft.id, term=term, pre_vote=pre_vote))
        else:
            raft.send(
                RequestVote(
                    to=node_id,
                    term=term,
                    last_index=last_index,
                    last_term=last_term,
                    pre_vote=pre_vote,
                    transfer=transfer,
                    commit=commit,
                    commit_term=commit_term,
                )
            )


def handle_request(raft: Raft, message: RequestVote) -> None:
    """Respond to a vote or pre-vote request.

    Membership is deliberately not checked. The candidate may already be a member in a newer configuration, and a
    learner's vote counts if the candidate's configuration lists it as a voter (thesis 4.1).
    """
    if message.last_index == 0:
        raft.awaits_log = False
    # The node cannot vote if it has voted for another candidate in this term or already has a leader. A pre-vote for a
    # later term is not binding, so it may be granted to several candidates.
    can_vote = (
        raft.vote == message.sender
        or (raft.vote == NO_NODE and raft.leader == NO_NODE)
        or (message.pre_vote and message.term > raft.term)
    )
    if not message.transfer and promised_not_to_vote(raft) and raft.vote != message.sender:
        return
    granted = can_vote and raft.log.is_up_to_date(message.last_index, message.last_term)
    if not granted:
        _learn_commit(raft, message)
    elif not message.pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.sender
    raft.send(
        RequestVoteResponse(
            to=message.sender,
            term=message.term if granted else 0,
            reject=not granted,
            pre_vote=message.pre_vote,
            commit=raft.log.committed,
            commit_term=raft.log.term(raft.log.committed),
        )
    )


def _learn_commit(raft: Raft, message: RequestVote | RequestVoteResponse) -> bool:
    """Adopt a candidate's or voter's commit index if the log has that entry. Return whether the commit index advanced.

    When an entry removes or demotes members, those members may be the only ones that know it is committed. They do not
    campaign, and they may reject every candidate because their own logs are longer. Other removed members may have shut
    down. Vote messages therefore carry the commit index. It tells the remaining voters that the change is committed, so
    that they no longer need those members' votes. raft-rs calls this "commit by vote".
    """
    return raft.role is not Role.LEADER and raft.log.maybe_commit(message.commit, message.commit_term)


def report_commit(raft: Raft, index: int, term: int) -> None:
    """Adopt a commit index reported by a former member that no longer answers vote requests.

    See :func:`_learn_commit` for the reason.
    """
    if raft.role is not Role.LEADER and raft.log.maybe_commit(index, term) and raft.role is not Role.FOLLOWER:
        raft.become_follower(raft.term, NO_NODE)  # an unapplied change may alter the set of voters


def record_vote(raft: Raft, message: RequestVoteResponse) -> bool | None:
    """Count a vote and return whether the election is won, or None if it is undecided or the response is stale.

    After winning a pre-vote, the node campaigns immediately. After losing one, it becomes a follower.
    """
    if _learn_commit(raft, message) and unapplied_membership_change(raft):
        raft.become_follower(raft.term, NO_NODE)
        raft.election_elapsed = raft.randomized_election_ticks  # campaign again on the next tick
        return False
    if message.pre_vote is not (raft.role is Role.PRE_CANDIDATE):
        return None
    if message.pre_vote and not message.reject and message.term != raft.term + 1:
        return None  # a response to an earlier campaign
    raft.tracker.record_vote(message.sender, not message.reject)
    result = raft.tracker.tally()
    if result is VoteResult.PENDING:
        return None
    if result is VoteResult.LOST:
        # Keep the current term, even after a lost pre-vote. Any higher term was already adopted from the rejection.
        raft.become_follower(raft.term, NO_NODE)
        return False
    if raft.role is Role.PRE_CANDIDATE:
        _request_votes(raft)
        return None
    return True
