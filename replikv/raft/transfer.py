"""Leadership transfer (thesis 3.10): bring the successor up to date, then send it TimeoutNow, so that it campaigns.

The leader rejects proposals during the transfer, so that the successor can catch up. A transfer that takes longer than
an election timeout is cancelled, and the leader resumes normal operation.

These functions operate on a ``Raft`` instance in the leader role.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from replikv.raft import replication
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import TimeoutNow

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def begin(raft: Raft, to: str) -> bool:
    """Start a transfer to the node, replacing any other transfer. Return whether a transfer is now in progress.

    Does nothing if the node is not a voter. Passing the leader's own id just cancels the current transfer. Calling this
    again for the same node does not extend the timeout.
    """
    if to not in raft.tracker.membership.voters:
        return False
    if raft.transferee == to:
        return True
    raft.transferee = NO_NODE
    if to == raft.id:
        return False
    if raft.before_transfer is not None:
        raft.before_transfer()
    raft.election_elapsed = 0
    raft.transferee = to
    if not send_timeout_now(raft):
        replication.send_append(raft, to)
    return True


def send_timeout_now(raft: Raft) -> bool:
    """Tell the successor to campaign, if it has the whole log. Return whether the message was sent."""
    progress = raft.tracker.progress.get(raft.transferee)
    if progress is None or progress.match != raft.log.last_index():
        return False
    # The lease relies on the members' promise not to vote. Once TimeoutNow arrives, they may vote for the successor
    # despite that promise.
    raft.lease.disable()
    raft.send(TimeoutNow(to=raft.transferee))
    return True


def abort_unless_voter(raft: Raft) -> None:
    """Cancel the transfer if the successor is not a voter in the new configuration."""
    if raft.transferee not in raft.tracker.membership.voters:
        raft.transferee = NO_NODE


def successor(raft: Raft, unreachable: Collection[str] = ()) -> str:
    """Return the best voter to transfer leadership to, or NO_NODE if there is no other voter.

    Voters that have sent a message since the last quorum check are preferred (right after a check, there are none).
    Ties go to the voter that is missing the fewest entries, and then to the target of the current transfer. That voter
    may be campaigning already, and a second candidate would split the vote.
    """
    candidates = [
        (progress.recent_active, progress.match, node_id == raft.transferee, node_id)
        for node_id, progress in raft.tracker.progress.items()
        if node_id != raft.id and node_id in raft.tracker.membership.voters and node_id not in unreachable
    ]
    return max(candidates)[-1] if candidates else NO_NODE
