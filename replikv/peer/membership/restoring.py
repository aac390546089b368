"""Gives a cluster that was restored from a backup its initial voters before it accepts any write.

One member restores the backup, and starts as the only voter (``bootstrap/seeding.py``, ``offline/restore.py``).
The others cannot vote from the start, because a majority of them could elect one of themselves and discard the restored
state. A write at that stage would be on a single disk, so the member accepts no commands while its record has
``restoring_voters``.

Once a majority of the intended voters has the data, the leader promotes all of them at once, and then clears that
field. The cluster is then in the same state as after any bootstrap, even if some members are slow or down.
"""

import dataclasses
from collections.abc import Collection

from replikv.peer.membership.description import Description
from replikv.raft.membership import ChangeKind, MemberChange, Membership
from replikv.settings import Settings

__all__ = ["awaited_learners", "is_restoring_file", "plan_restore", "restorer", "restoring_voters"]


def restoring_voters(initial: Membership, settings: Settings) -> int | None:
    """Return ``Description.restoring_voters`` for the member that restores a backup for this initial membership."""
    return len(initial.voters) if min(len(initial.voters), settings.voters_max) > 1 else None


def restorer(membership: Membership) -> str:
    """Return the voter that has restored a backup, or an empty string if the cluster accepts writes."""
    members = membership.members
    return min(
        (each for each in membership.voters if Description.of(members[each]).restoring_voters is not None), default=""
    )


def is_restoring_file(membership: Membership) -> bool:
    """Return whether the :func:`restorer` has its state from ``replikv restore``, and not from a backup location.

    Linearizable reads then wait too, because the other members may be running with an earlier restore of that file.
    """
    if not (node_id := restorer(membership)):
        return False
    recorded = Description.of(membership.members[node_id])
    return recorded.restore is None and recorded.recovery is None


def awaited_learners(membership: Membership) -> list[str]:
    """Return the members that may still become the first voters besides the :func:`restorer`."""
    if len(membership.voters) > 1 or not restorer(membership):
        return []
    return sorted(
        each for each in membership.learners if not Description.of(membership.members[each]).is_permanent_learner
    )


def plan_restore(
    membership: Membership,
    promotions: tuple[MemberChange, ...],
    *,
    caught_up: Collection[str],
    promotable: Collection[str],
    voters_max: int,
) -> tuple[MemberChange, ...]:
    """Return the next change for a membership that has a :func:`restorer`, if one is due.

    ``promotions`` is what the leader would normally propose. It leaves out the learners that lag, and also those
    whose votes would exceed ``voters_max`` or crowd a zone.
    """
    node_id, awaited = restorer(membership), awaited_learners(membership)
    recorded = Description.of(membership.members[node_id])
    initial = min(recorded.restoring_voters or 0, 1 + len(awaited))
    wanted = min(initial, voters_max)
    if wanted <= 1:
        attributes = dataclasses.replace(recorded, restoring_voters=None).encode()
        return (MemberChange(ChangeKind.UPDATE, node_id, attributes=attributes),)
    if 1 + len(promotions) >= wanted:
        return promotions
    # An empty member still has the initial membership, so the empty members must not be a majority of that either.
    lagging = [each for each in awaited if each not in caught_up or each not in promotable]
    if 2 * len(lagging) >= initial:
        return ()
    seats = min(wanted - 1 - len(promotions), len(promotions))  # those with the data remain a majority of the voters
    return (
        promotions + tuple(MemberChange(ChangeKind.ADD_VOTER, each) for each in lagging if each in promotable)[:seats]
    )
