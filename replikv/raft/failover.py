"""Fast failover: elect a new leader without waiting for the election timeout when the leader's process has exited.

The kernel on the leader's host closes its connections and refuses new ones. The runtime reports this to the core, which
then applies these rules:

1.  A voter that receives such a report forgets its leader, and so stops ignoring candidates (thesis 4.2.3). The next
    message from a leader reverts this.
2.  The remaining voter with the lowest node id requests pre-votes immediately. If the next voter rejects that request
    because its own log is longer, it requests pre-votes itself. Otherwise the voters campaign one after another,
    staggered over a few ticks to avoid a split vote.
3.  A request that was ignored because it arrived before the report is answered when the report arrives.
4.  These rules stop applying when the term changes, or after an election timeout. The regular election timer keeps
    running throughout.

A report is only a hint. It does not change terms or votes, and a pre-vote succeeds only if a majority has no leader, so
a false report cannot depose a leader that still reaches a majority. With ``read_lease``, reports are ignored: each
voter has promised not to vote for an election timeout, and a closed connection does not prove that the leader has
stopped serving reads.

These functions operate on a ``Raft`` instance and are called from core.py.
"""

from typing import TYPE_CHECKING

from replikv.raft import elections
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import RequestVote
from replikv.raft.roles import Role

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def report_down(raft: Raft, node_id: str) -> None:
    """Handle a failed attempt to connect to the node."""
    if raft.role is not Role.FOLLOWER or node_id != raft.leader or not elections.promotable(raft):
        return
    if raft.config.read_lease or not raft.config.pre_vote:
        return
    raft.leader, raft.suspected_leader, raft.suspected_ticks = NO_NODE, node_id, 0
    request, raft.ignored_request = raft.ignored_request, None
    if _campaign_rank(raft, raft.id) == 0:
        elections.campaign(raft)
    elif request is not None:
        raft.step(request)


def on_vote_answered(raft: Raft, request: RequestVote) -> None:
    """Update the failover state after this node has responded to a vote request."""
    if raft.suspected_leader == NO_NODE or not request.pre_vote:
        return
    if raft.log.is_up_to_date(request.last_index, request.last_term):
        raft.suspected_ticks = 0  # give that candidate time to win
    elif _campaign_rank(raft, raft.id) == _campaign_rank(raft, request.sender) + 1:
        elections.campaign(raft)


def tick(raft: Raft) -> None:
    """Campaign if the leader is suspected to be down and this node is next in line."""
    raft.ignored_request = None
    if raft.leader_contact_elapsed >= raft.config.election_ticks:
        raft.suspected_leader = NO_NODE
    if raft.suspected_leader != NO_NODE:
        raft.suspected_ticks += 1
        if raft.suspected_ticks == _campaign_rank(raft, raft.id) + 1:
            elections.campaign(raft)


def _campaign_rank(raft: Raft, node_id: str) -> int:
    """Return the number of voters that are ahead of ``node_id`` in the order in which they campaign."""
    return len([voter for voter in raft.tracker.voters() if voter < node_id and voter != raft.suspected_leader])
