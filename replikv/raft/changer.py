"""Membership changes: simple changes, joint consensus and learners (thesis 4.1, 4.3).

These are pure functions. Two rules prevent the old and new configurations from reaching independent majorities:

1.  A simple change adds, removes, promotes or demotes at most one voter, so that any two majorities overlap.
2.  A larger change goes through a joint configuration, in which a majority of the new voters and a majority of the
    outgoing voters must agree. A demoted voter remains an outgoing voter until the cluster leaves the joint
    configuration (``learners_next``), so that no node is both a voter and a learner. Leaving is a separate change.

The semantics follow etcd's confchange package, with one difference: ``Transition.AUTO`` uses a simple change whenever
rule 1 allows it, whereas etcd decides based on the number of changes.
"""

import dataclasses
from collections.abc import Collection, Iterable

from replikv.raft.entries import NO_NODE
from replikv.raft.errors import InvalidChangeError
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership, MembershipChange, Transition

__all__ = ["apply_change", "enter_joint", "leave_joint", "simple"]


def apply_change(membership: Membership, change: MembershipChange, index: int) -> Membership:
    """Return the membership that results from applying the change in the entry at ``index``.

    Raises InvalidChangeError, with the reason, if the change cannot be applied to this membership.
    """
    if change.only_updates:
        return change.updated(membership, index)
    if not change.changes:
        return leave_joint(membership)
    auto_leave = change.transition is not Transition.JOINT_EXPLICIT
    if change.transition is not Transition.AUTO or _voters_changed(membership, change.changes) > 1:
        return enter_joint(membership, change.changes, auto_leave=auto_leave, index=index)
    return simple(membership, change.changes, index=index)


def simple(membership: Membership, changes: Collection[MemberChange], *, index: int = 0) -> Membership:
    """Apply the changes in a single step, without joint consensus. At most one voter may change."""
    if membership.joint:
        raise InvalidChangeError("the configuration is joint: leave it before the next change")
    after = _MutableMembership(membership)
    after.apply(changes)
    if len(after.voters ^ membership.voters) > 1:
        raise InvalidChangeError(
            f"more than one voter changes ({_format_ids(after.voters ^ membership.voters)}),"
            " which requires a joint configuration"
        )
    return after.membership(membership, changes, index)


def enter_joint(
    membership: Membership, changes: Collection[MemberChange], *, auto_leave: bool, index: int = 0
) -> Membership:
    """Enter a joint configuration. The current voters become the outgoing set, and the changes produce the new set."""
    if membership.joint:
        raise InvalidChangeError("the configuration is already joint: leave it before the next change")
    if not membership.voters:
        raise InvalidChangeError("a configuration without voters cannot become joint")
    after = _MutableMembership(membership)
    after.outgoing = set(membership.voters)
    after.apply(changes)
    after.auto_leave = auto_leave
    return after.membership(membership, changes, index)


def leave_joint(membership: Membership) -> Membership:
    """Leave the joint configuration. Outgoing voters are removed or become learners."""
    if not membership.joint:
        raise InvalidChangeError(
            "the change is empty, but the configuration is not joint, so there is nothing to leave"
        )
    after = _MutableMembership(membership)
    after.learners |= after.learners_next
    after.learners_next = set()
    after.outgoing = set()
    after.auto_leave = False
    return after.membership(membership, (), 0)


class _MutableMembership:
    """A mutable copy of a membership's node sets, used while applying changes."""

    def __init__(self, membership: Membership) -> None:
        self.voters = set(membership.voters)
        self.outgoing = set(membership.outgoing)
        self.learners = set(membership.learners)
        self.learners_next = set(membership.learners_next)
        self.auto_leave = membership.auto_leave

    def apply(self, changes: Iterable[MemberChange]) -> None:
        """Apply the changes in order, ignoring changes without a node id and removals of unknown nodes."""
        for change in changes:
            if change.node_id == NO_NODE:
                continue
            match change.kind:
                case ChangeKind.ADD_VOTER:
                    self._drop(change.node_id)
                    self.voters.add(change.node_id)
                case ChangeKind.ADD_LEARNER:
                    self._drop(change.node_id)
                    # An outgoing voter becomes a learner only after it stops voting, so that no node is both.
                    (self.learners_next if change.node_id in self.outgoing else self.learners).add(change.node_id)
                case ChangeKind.REMOVE:
                    self._drop(change.node_id)
                case ChangeKind.UPDATE:
                    pass
        if not self.voters:
            raise InvalidChangeError("the change removes all voters: a cluster needs at least one")

    def _drop(self, node_id: str) -> None:
        self.voters.discard(node_id)
        self.learners.discard(node_id)
        self.learners_next.discard(node_id)

    def membership(self, before: Membership, changes: Iterable[MemberChange], index: int) -> Membership:
        """Build a Membership from these sets, with a record for each member. ``index`` is the change's log index."""
        after = Membership(
            voters=frozenset(self.voters),
            outgoing=frozenset(self.outgoing),
            learners=frozenset(self.learners),
            learners_next=frozenset(self.learners_next),
            auto_leave=self.auto_leave,
        )
        members = {node_id: before.members.get(node_id, MemberRecord("")) for node_id in after.ids}
        for change in changes:
            record = members.get(change.node_id)
            if record is not None and change.kind is not ChangeKind.REMOVE:
                members[change.node_id] = change.recorded(record, index)
        return dataclasses.replace(after, members=dict(sorted(members.items())))


def _voters_changed(membership: Membership, changes: Iterable[MemberChange]) -> int:
    after = _MutableMembership(membership)
    after.apply(changes)
    return len(after.voters ^ membership.voters)


def _format_ids(node_ids: Iterable[str]) -> str:
    return ", ".join(sorted(node_ids))
