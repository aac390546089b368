"""Judges how the votes are spread over zones. The leader acts on this in ``voters.py``.

Votes are *spread* if every zone holds fewer than half of them, so that a majority survives the loss of any one zone.
That takes at least three zones. A member without a zone is treated as being in a zone of its own.
"""

import collections
from collections.abc import Collection, Iterable
from typing import Final

from replikv.peer.membership.description import Description
from replikv.raft.membership import Membership

__all__ = ["CROWDED_S", "Zone", "crowded_zone_finding", "is_spare", "is_spread", "zone_key"]

ZONES_MIN: Final = 3
"""The number of zones, and of voters, that a cluster needs to survive the loss of any one zone."""

CROWDED_S: Final = 60.0
"""How long :func:`crowded_zone_finding` must persist before ``doctor()`` reports it. During a rollout, it holds
whenever the only member of a zone has been replaced and its successor is still catching up."""

Zone = tuple[str, str]


def zone_key(node_id: str, zone: str) -> Zone:
    """Return a key for a member's zone. A member without a zone gets a key that matches no other member's."""
    return (zone, "") if zone else ("", node_id)


def is_spread(votes: Collection[Zone]) -> bool:
    """Return whether every zone holds fewer than half of the votes, given the zone of each voter."""
    return 2 * max(collections.Counter(votes).values(), default=0) < len(votes)


def is_spare(membership: Membership, node_id: str) -> bool:
    """Return whether the leader withholds a vote from this learner, because its zone would then hold half of them."""
    votes = _zones(membership, membership.voters)
    return is_spread(votes) and not is_spread(votes + _zones(membership, [node_id]))


def crowded_zone_finding(membership: Membership, voters_max: int) -> str:
    """Return a finding if a zone holds half of the votes or more although that is avoidable, or else an empty string.

    It is unavoidable, and therefore not reported, with fewer than three zones or if ``voters_max`` is below three.
    """
    votes = _zones(membership, membership.voters)
    if voters_max < ZONES_MIN or not votes or is_spread(votes):
        return ""
    eligible = [node_id for node_id in membership.learners if Description.of(membership.members[node_id]).may_vote]
    (zone, _), count = max(sorted(collections.Counter(votes).items()), key=lambda item: (item[1], bool(item[0][0])))
    if not zone or len({*votes, *_zones(membership, eligible)}) < ZONES_MIN:
        return ""
    return (
        f"zone {zone!r} holds {count} of {len(votes)} votes, so losing it would stop all writes; the leader spreads the"
        " votes once the members in other zones are running and caught up: start them, or remove those that will"
        " not return"
    )


def _zones(membership: Membership, node_ids: Iterable[str]) -> list[Zone]:
    return [zone_key(node_id, Description.of(membership.members[node_id]).zone) for node_id in node_ids]
