"""Leadership transfer (thesis 3.10): bring the successor up to date, then send it TimeoutNow, so that it campaigns.

Meanwhile the leader rejects proposals, so that the successor can catch up. A transfer that takes longer than an
election timeout is cancelled, and the leader continues.

Functions on a ``Raft`` whose role is leader.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from replikv.raft import replication
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import TimeoutNow

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def begin(raft: Raft, to: str) -> bool:
    """Begin a transfer to the node, in place of any other; whether a transfer is under way now.

    Does nothing if the node is no voter. The leader's own id only cancels a transfer. A second call for the same node
    does not extend the time.
    """
    if to not in raft.tracker.membership.voters:
        return False
    if raft.transferee == to:
        return True
    raft.transferee = NO_NODE
    if to == raft.id:
        return False
    raft.election_elapsed = 0
    raft.transferee = to
    if not send_timeout_now(raft):
        replication.send_append(raft, to)
    return True


def send_timeout_now(raft: Raft) -> bool:
    """Ask the successor to campaign, if it has the whole log; whether the message was sent."""
    progress = raft.tracker.progress.get(raft.transferee)
    if progress is None or progress.match != raft.log.last_index():
        return False
    # The votes for the successor break the promises behind the lease, as soon as this message arrives.
    raft.lease.disable()
    raft.send(TimeoutNow(to=raft.transferee))
    return True


def abort_unless_voter(raft: Raft) -> None:
    """Cancel the transfer if the successor is no voter in the new configuration."""
    if raft.transferee not in raft.tracker.membership.voters:
        raft.transferee = NO_NODE


def successor(raft: Raft, unreachable: Collection[str] = ()) -> str:
    """The best voter to transfer leadership to; NO_NODE when there is no other voter.

    First come voters that have sent a message since the last check of the quorum (right after the check there are
    none), then those that lack the fewest entries.
    """
    candidates = [
        (progress.recent_active, progress.match, node_id)
        for node_id, progress in raft.tracker.progress.items()
        if node_id != raft.id and node_id in raft.tracker.membership.voters and node_id not in unreachable
    ]
    return max(candidates)[2] if candidates else NO_NODE
