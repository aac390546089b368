"""Tells every member that the cluster was restored from a backup that may not have the latest writes."""

from datetime import timedelta

from replikv.peer.membership.description import Description, RestoreMark
from replikv.raft.membership import Membership

__all__ = ["restore_in", "restore_notice"]


def restore_in(membership: Membership) -> RestoreMark | None:
    """Return the mark that the member which restored the backup has in its record, if any."""
    return next(filter(None, (Description.of(record).restore for record in membership.members.values())), None)


def restore_notice(mark: RestoreMark) -> str:
    """Return the warning for the operator, or an empty string if nothing can have been lost."""
    doubts = []
    if not mark.is_final:
        doubts.append(
            "it is not the final backup of a graceful shutdown, so later writes may be lost, jobs may run again and"
            " counters may repeat"
        )
    if mark.is_shared:
        doubts.append(
            "the location's latest backup is from a cluster with a different cluster_name, so check that this is"
            " the right data, and give each cluster its own location"
        )
    return f"the backup was {_duration(mark.age_s)} old: {'; '.join(doubts)}" if doubts else ""


def _duration(seconds: int) -> str:
    return f"{seconds} s" if seconds < 600 else str(timedelta(seconds=seconds))
