"""Elections: campaigns, votes, and when a node may campaign or vote (paper 5.2, 5.4.1; thesis 4.2.3, 9.6).

Functions on a ``Raft``, called by core.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replikv.raft.entries import NO_NODE
from replikv.raft.messages import RequestVote, RequestVoteResponse
from replikv.raft.quorum import VoteResult
from replikv.raft.roles import Role

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def promotable(raft: Raft) -> bool:
    """Whether the node may campaign: it is a voter, and no received snapshot waits for the disk."""
    progress = raft.tracker.progress.get(raft.id)
    return (
        progress is not None and not progress.is_learner and raft.log.unstable.snapshot is None and not lacks_log(raft)
    )


def lacks_log(raft: Raft) -> bool:
    """Whether the node must not campaign because its log is empty: see ``Raft.awaits_log``."""
    return raft.awaits_log and raft.log.last_index() == 0


def campaign(raft: Raft, *, transfer: bool = False) -> None:
    """Begin an election now.

    Does nothing on a leader, on a learner, or while a committed membership change is not applied. With ``read_lease``,
    also does nothing while a leader may hold a lease that depends on this node's answers.

    ``transfer``: the leader has asked for it (thesis 3.10). Skips the pre-vote and overrides leader stickiness.
    """
    if raft.role is Role.LEADER or not promotable(raft) or unapplied_membership_change(raft):
        return
    if transfer:
        _request_votes(raft, transfer=True)
    elif not promised_not_to_vote(raft):
        _request_votes(raft, pre_vote=raft.config.pre_vote)


def unapplied_membership_change(raft: Raft) -> bool:
    """Whether a committed membership change is not applied yet: the node would count votes by an old configuration."""
    return raft.log.changes_membership(raft.log.applied + 1, raft.log.committed)


def in_leader_lease(raft: Raft) -> bool:
    """Whether to ignore candidates of newer terms, because a leader sent a message lately (thesis 4.2.3)."""
    return (
        raft.config.check_quorum and raft.leader != NO_NODE and raft.election_elapsed < raft.config.election_ticks
    ) or promised_not_to_vote(raft)


def promised_not_to_vote(raft: Raft) -> bool:
    """Whether a leader may hold a read lease that depends on this node's last answer (thesis 6.4.1).

    Unlike leader stickiness, the promise lasts beyond a restart and beyond a newer term. After both, this node knows no
    leader, but the leader that it answered may still use the lease.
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
    """Answer a request for a vote or a pre-vote.

    Membership does not matter here. The candidate may already be a member in a newer configuration, and the vote of a
    learner counts for a candidate that knows it as a voter (thesis 4.2.2).
    """
    if message.last_index == 0:
        raft.awaits_log = False
    # A vote for another candidate of this term stays, and so does a known leader. A pre-vote of a later term is no
    # promise: the node may grant it to several candidates.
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
    """Take over the commit index of a candidate or a voter, if this log has that entry; whether it is higher.

    An entry may remove or demote members that alone know that it is committed. They do not campaign, and they may
    reject all candidates, because their logs are longer. Other members that it removed may have ended. The remaining
    voters learn here that the change is committed, so they stop counting those votes. (raft-rs: "commit by vote".)
    """
    return raft.role is not Role.LEADER and raft.log.maybe_commit(message.commit, message.commit_term)


def report_commit(raft: Raft, index: int, term: int) -> None:
    """As :func:`_learn_commit`, from a former member that answers no requests for votes any more."""
    if raft.role is not Role.LEADER and raft.log.maybe_commit(index, term) and raft.role is not Role.FOLLOWER:
        raft.become_follower(raft.term, NO_NODE)  # a change that is not applied may have other voters


def record_vote(raft: Raft, message: RequestVoteResponse) -> bool | None:
    """Count a vote: whether the election is won; None while it is undecided, or for an answer to an earlier campaign.

    After a won pre-vote the node campaigns at once. After a lost one it becomes a follower.
    """
    if _learn_commit(raft, message) and unapplied_membership_change(raft):
        raft.become_follower(raft.term, NO_NODE)
        raft.election_elapsed = raft.randomized_election_ticks  # campaigns again with the next tick
        return False
    if message.pre_vote is not (raft.role is Role.PRE_CANDIDATE):
        return None
    if message.pre_vote and not message.reject and message.term != raft.term + 1:
        return None  # an answer to an earlier campaign
    raft.tracker.record_vote(message.sender, not message.reject)
    result = raft.tracker.tally()
    if result is VoteResult.PENDING:
        return None
    if result is VoteResult.LOST:
        # The term stays, also after a lost pre-vote: a voter with a higher term has sent it with the rejection.
        raft.become_follower(raft.term, NO_NODE)
        return False
    if raft.role is Role.PRE_CANDIDATE:
        _request_votes(raft)
        return None
    return True
