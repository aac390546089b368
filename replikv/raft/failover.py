"""An election without the timeout, when the process of the leader has ended.

Its kernel closes its connections and refuses new ones. The runtime reports that, and these rules follow:

1.  A voter with such a report forgets its leader. So it no longer ignores candidates (thesis 4.2.3). The next message
    of a leader undoes that.
2.  The first of these voters, by node id, asks for pre-votes at once. The next one does when it rejects that request,
    since its log is longer. Else each does after a few ticks, one after the other, so that the votes are not split.
3.  A request that came before the report, and was ignored, is answered with the report.
4.  All of this ends with the term, or after an election timeout. The ordinary timeout runs meanwhile.

A report is only a hint. Terms and votes stay as they are, and a pre-vote needs a majority without a leader. So a wrong
report deposes no leader that a majority hears. With ``read_lease`` the reports are ignored: a voter has promised the
leader an election timeout, and a closed connection does not prove that the leader serves no more reads.

Functions on a ``Raft``, called by core.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replikv.raft import elections
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import RequestVote
from replikv.raft.roles import Role

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def report_down(raft: Raft, node_id: str) -> None:
    """A new connection to the node has failed."""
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
    """This node has answered a request for a vote."""
    if raft.suspected_leader == NO_NODE or not request.pre_vote:
        return
    if raft.log.is_up_to_date(request.last_index, request.last_term):
        raft.suspected_ticks = 0  # that candidate gets its time
    elif _campaign_rank(raft, raft.id) == _campaign_rank(raft, request.sender) + 1:
        elections.campaign(raft)


def tick(raft: Raft) -> None:
    """Campaign if it is the turn of this node."""
    raft.ignored_request = None
    if raft.leader_contact_elapsed >= raft.config.election_ticks:
        raft.suspected_leader = NO_NODE
    if raft.suspected_leader != NO_NODE:
        raft.suspected_ticks += 1
        if raft.suspected_ticks == _campaign_rank(raft, raft.id) + 1:
            elections.campaign(raft)


def _campaign_rank(raft: Raft, node_id: str) -> int:
    """The number of voters that campaign before this one."""
    return len([voter for voter in raft.tracker.voters() if voter < node_id and voter != raft.suspected_leader])
