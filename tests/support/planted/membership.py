"""Planted bugs in membership changes, joint configurations and learners."""

import dataclasses

from replikv.raft import changer, leader, progress, reconfiguration
from replikv.raft.core import Raft
from replikv.raft.entries import HardState
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.progress import Tracker
from replikv.raft.quorum import committed_index, vote_result
from replikv.raft.stable import MemoryStorage
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug(seeds=100)
def count_one_majority_in_a_joint_change(patch: Patch) -> None:
    """Bug: in a joint configuration, commits do not require a majority of the outgoing voters (thesis 4.3)."""
    patch.set(progress, "joint_committed_index", lambda voters, outgoing, match: committed_index(voters, match))


@bug(SMALL, peers=5, clients=0, changes=3, transfers=8, loss=0.1, heartbeat_s=0.1, seeds=60)
def forget_the_outgoing_voters_in_elections(patch: Patch) -> None:
    """Bug: in a joint configuration, elections do not require a majority of the outgoing voters (thesis 4.3)."""
    patch.set(progress, "joint_vote_result", lambda voters, outgoing, votes: vote_result(voters, votes))


@bug(seeds=30, changes=1, spares=2, crashes=0.5, snapshot_log_entries=8, peers=5, bit_flips=0)
@replaces(MemoryStorage, "initial_state")
def forget_the_outgoing_voters_at_restart(original: Original, self: MemoryStorage) -> tuple[HardState, Membership]:
    """Bug: a peer forgets the outgoing voters when it restarts from a snapshot taken in a joint configuration."""
    hard_state, membership = original(self)
    if not membership.joint:
        return hard_state, membership
    left = membership.outgoing - membership.voters
    members = {one: record for one, record in membership.members.items() if one not in left}
    return hard_state, dataclasses.replace(
        membership, outgoing=frozenset(), learners_next=frozenset(), auto_leave=False, members=members
    )


@bug()
@replaces(progress.Tracker, "committed_index")
def let_a_learners_ack_count(original: Original, self: progress.Tracker) -> int:
    """Bug: acknowledgements from learners count toward the majority."""
    matches = sorted((one.match for one in self.progress.values()), reverse=True)
    return matches[len(self.membership.voters) // 2] if matches else 0


@bug()
def let_a_second_change_in(patch: Patch) -> None:
    """Bug: a leader accepts a membership change before the previous one has been applied (thesis 4.1)."""
    patch.set(reconfiguration, "check", lambda raft, change: None)


@bug()
@replaces(Raft, "become_leader")
def change_before_the_first_commit_of_the_term(original: Original, self: Raft) -> None:
    """Bug: a new leader accepts a membership change while its log may still hold an earlier, unapplied change.

    This is a known Raft pitfall (raft-dev, 2015; copycat#23).
    """
    original(self)
    self.pending_membership_index = 0


@bug()
@replaces(changer, "apply_change")
def change_several_voters_at_once(
    original: Original, membership: Membership, change: MembershipChange, index: int
) -> Membership:
    """Bug: several voters are changed in one step, without a joint configuration (thesis 4.3)."""
    if membership.joint or not change.changes or change.only_updates:
        return original(membership, change, index)
    after = changer._MutableMembership(membership)
    after.apply(change.changes)
    return after.membership(membership, change.changes, index)


@bug()
@replaces(reconfiguration, "maybe_leave_joint")
def leave_a_joint_configuration_at_once_or_never(original: Original, raft: Raft) -> None:
    """Bug: a leader tries to leave a joint configuration only once, right after entering it.

    If a leadership transfer blocks that attempt, the leader never tries again (etcd#12136).
    """
    if raft.membership_index == raft.log.applied:
        original(raft)


@bug()
@replaces(Tracker, "switch")
def keep_counting_who_was_removed(original: Original, self: Tracker, membership: Membership, next_index: int) -> None:
    """Bug: removed voters still count toward the majority (thesis 4.2)."""
    removed = self.membership.voters - membership.ids
    membership = membership.with_records({node_id: self.membership.members[node_id] for node_id in removed})
    original(self, dataclasses.replace(membership, voters=membership.voters | removed), next_index)


@bug()
def lead_on_after_removal(patch: Patch) -> None:
    """Bug: a removed leader neither transfers leadership nor steps down (thesis 4.2.2)."""
    patch.set(reconfiguration, "_begin_step_down", lambda raft: None)
    patch.set(leader, "_still_leading", lambda raft: True)
