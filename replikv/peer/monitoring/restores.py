"""Tells every member that the cluster was restored from a backup that may not have the latest writes."""

import re
from datetime import timedelta
from typing import NamedTuple, Self

from replikv.peer.membership.attributes import RECOVERED
from replikv.raft.membership import Membership

__all__ = ["RestoreMark"]


class RestoreMark(NamedTuple):
    """A record of a restore, which the restoring member keeps in its ``RECOVERED`` attribute.

    Leaders preserve that attribute, and do not mistake this form of it for a quorum recovery.
    """

    unix_time: int
    age_s: int
    """The age of the backup when it was restored."""
    is_final: bool
    is_shared: bool

    def encode(self) -> str:
        """Return the attribute's value."""
        return f"backup {self.unix_time} {self.age_s} {self.is_final:d} {self.is_shared:d}"

    @classmethod
    def find(cls, membership: Membership) -> Self | None:
        """Return the mark in the membership, if any."""
        for record in membership.members.values():
            value = record.attributes.get(RECOVERED)
            if value and (match := re.fullmatch(r"backup ([0-9]{1,12}) ([0-9]{1,12}) ([01]) ([01])", value)):
                return cls(int(match[1]), int(match[2]), match[3] == "1", match[4] == "1")
        return None

    @property
    def notice(self) -> str:
        """The warning for the operator, or an empty string if nothing can have been lost."""
        doubts = []
        if not self.is_final:
            doubts.append(
                "it is not the final backup of a graceful shutdown, so later writes may be lost, jobs may run again and"
                " counters may repeat"
            )
        if self.is_shared:
            doubts.append(
                "the location's latest backup is from a cluster with a different cluster_name, so check that this is"
                " the right data, and give each cluster its own location"
            )
        return f"the backup was {_duration(self.age_s)} old: {'; '.join(doubts)}" if doubts else ""


def _duration(seconds: int) -> str:
    return f"{seconds} s" if seconds < 600 else str(timedelta(seconds=seconds))
