"""Membership changes in the log (thesis 4; changer.py computes the configurations).

A configuration takes effect when its entry is *applied*, as in etcd, rather than when it is appended, as in the thesis.
This is safe for three reasons:

- At most one change is in progress at a time.
- A node does not campaign while it has a committed but unapplied change.
- An entry that is proposed after a change was applied is sent with a commit index that covers the change. Every node
  that has the entry on disk therefore knows that the change is committed.

As a result, any two configurations in use at the same time are at most one change apart, and their majorities overlap.

These functions operate on a ``Raft`` instance.
"""

from typing import TYPE_CHECKING

from replikv.errors import InternalError
from replikv.raft import changer, reads, replication, transfer
from replikv.raft.entries import NO_NODE, Entry, EntryKind
from replikv.raft.errors import ChangePendingError, InvalidChangeError
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.roles import Role

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__ = ["membership_at"]


def membership_at(raft: Raft, index: int) -> Membership:
    """Return the membership that results from the log up to ``index``, including uncommitted entries."""
    membership = raft.membership
    low, high = max(raft.membership_index, raft.log.applied), min(index, raft.log.last_index())
    for entry in raft.log.slice(low + 1, high + 1) if low < high else ():
        if entry.kind == EntryKind.MEMBERSHIP:
            membership = changer.apply_change(membership, MembershipChange.decode(entry.data), entry.index)
    return membership


def check(raft: Raft, change: MembershipChange) -> None:
    """Raise ChangePendingError or InvalidChangeError if the leader cannot propose the change now."""
    pending = raft.pending_membership_index
    if pending > raft.log.applied:
        raise ChangePendingError(
            f"a membership change may be in progress: everything up to entry {pending} has to be applied first,"
            f" but the applied index is {raft.log.applied}",
            pending,
        )
    # Validate the change with a dry run. Applying it later gives the same result, because no entry between the applied
    # index and the new entry changes the membership.
    changer.apply_change(raft.tracker.membership, change, raft.log.last_index() + 1)


def apply(raft: Raft, entry: Entry) -> Membership:
    """Apply a committed membership entry and return the new configuration. Entries must be applied in log order."""
    before = raft.tracker.membership
    if entry.index <= raft.membership_index:
        return before  # a snapshot that covers this entry arrived while the entry was waiting to be applied
    if not before.voters:
        # A node that starts with an empty log needs either the initial configuration or a snapshot.
        raise InternalError(f"entry {entry.index} changes the membership, but the previous configuration is unknown")
    try:
        after = changer.apply_change(before, MembershipChange.decode(entry.data), entry.index)
    except InvalidChangeError as exc:
        raise InternalError(f"entry {entry.index} was committed, but cannot be applied: {exc}") from exc
    raft.membership_index = entry.index
    if raft.role is Role.LEADER:
        if raft.before_transfer is not None and not after.is_voter(raft.id):
            raft.before_transfer()
        for node_id in sorted(before.ids - after.ids - {raft.id}):
            replication.send_commit(raft, node_id)  # this final message informs the node of its removal
    # Start at the last entry rather than after it, so that a new member's first probe carries an entry (as in etcd).
    raft.tracker.switch(after, max(raft.log.last_index(), 1))
    if raft.role is not Role.LEADER:
        if raft.role is not Role.FOLLOWER and not after.is_voter(raft.id):
            raft.become_follower(raft.term, NO_NODE)
        return after
    if (after.voters, after.outgoing) != (before.voters, before.outgoing):
        raft.lease.revoke()
    transfer.abort_unless_voter(raft)
    if not after.is_voter(raft.id):
        _begin_step_down(raft)
    elif after.ids != before.ids or after.voters != before.voters or after.outgoing != before.outgoing:
        _on_members_changed(raft)
    return after


def _on_members_changed(raft: Raft) -> None:
    """Commit any entries that now have a quorum, and send entries to new members without waiting for a proposal."""
    if replication.maybe_commit(raft):
        replication.broadcast_append(raft)
    else:
        for node_id in raft.tracker.progress:
            if node_id != raft.id:
                replication.send_append(raft, node_id, empty=False)
    reads.quorum_changed(raft)


def _begin_step_down(raft: Raft) -> None:
    """Send the commit index and transfer leadership, because this leader is no longer a voter (thesis 4.2.2).

    The node remains leader, without counting itself in the quorum, until the successor campaigns or an election timeout
    elapses. If it stepped down immediately, it could be the only member that knows its removal is committed.
    """
    if replication.maybe_commit(raft) or raft.commit_unsent:
        replication.broadcast_append(raft)
    if raft.transferee != NO_NODE:
        return
    if not transfer.begin(raft, transfer.successor(raft)):
        raft.become_follower(raft.term, NO_NODE)


def maybe_leave_joint(raft: Raft) -> None:
    """Propose leaving the joint configuration, if ``auto_leave`` is set and no change or transfer is in progress.

    Every leader calls this after applying entries and on each heartbeat, because the leader that entered the joint
    configuration may have lost leadership, or a transfer may have blocked an earlier proposal (etcd#12136).
    """
    if (
        raft.tracker.membership.auto_leave
        and raft.role is Role.LEADER
        and raft.pending_membership_index <= raft.log.applied
        and raft.transferee == NO_NODE
    ):
        data = MembershipChange().encode()
        raft.pending_membership_index = replication.append(raft, data, EntryKind.MEMBERSHIP)
        replication.broadcast_append(raft)
