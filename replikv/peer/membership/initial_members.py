"""The initial members of a cluster bootstrapped with ``expect=``, which its members list in their hellos.

Their incarnations are recorded in the membership from the start, at index 0, and are hashed to form the cluster id.
"""

import hashlib
import json
from collections.abc import Iterable

from replikv.peer.membership.description import Description, InitialMember
from replikv.raft.membership import MemberRecord, Membership

__all__ = ["initial_cluster_id", "initial_membership", "pending_initial_members"]


def initial_membership(initial_members: Iterable[tuple[str, str, str]]) -> Membership:
    """Build the initial membership from each initial member's node id, address and incarnation."""
    records = {node_id: MemberRecord(address, incarnation) for node_id, address, incarnation in sorted(initial_members)}
    return Membership(voters=frozenset(records), members=records)


def initial_cluster_id(first: Membership) -> str:
    """Return the cluster id derived from the initial membership."""
    bound = sorted((node_id, record.incarnation) for node_id, record in first.members.items())
    return hashlib.sha256(json.dumps(bound).encode()).hexdigest()[:32]


def pending_initial_members(membership: Membership) -> tuple[InitialMember, ...]:
    """Return the initial members, or none once the membership has recorded the hello of each of them.

    A peer that receives this list must verify it against the cluster id.
    """
    initial_members = {name: one for name, one in membership.members.items() if one.incarnation and not one.bound_index}
    if not any(Description.of(record).is_blank for record in initial_members.values()):
        return ()
    return tuple(InitialMember(name, record.address, record.incarnation) for name, record in initial_members.items())
