"""The initial members of a cluster bootstrapped with ``expect=``, and their encoding in a hello.

Their incarnations are recorded in the membership from the start, at index 0, and are hashed to form the cluster id.
"""

import hashlib
import json
from collections.abc import Iterable

from replikv.raft.membership import MemberRecord, Membership

__all__ = ["decode_initial_members", "encode_initial_members", "initial_cluster_id", "initial_membership"]


def initial_membership(initial_members: Iterable[tuple[str, str, str]]) -> Membership:
    """Build the initial membership from each initial member's node id, address and incarnation."""
    records = {node_id: MemberRecord(address, incarnation) for node_id, address, incarnation in sorted(initial_members)}
    return Membership(voters=frozenset(records), members=records)


def initial_cluster_id(first: Membership) -> str:
    """Return the cluster id derived from the initial membership."""
    bound = sorted((node_id, record.incarnation) for node_id, record in first.members.items())
    return hashlib.sha256(json.dumps(bound).encode()).hexdigest()[:32]


def encode_initial_members(membership: Membership) -> str:
    """Encode the initial members as a string.

    The string is empty once the membership has recorded the attributes from every initial member's hello.
    """
    initial_members = {name: one for name, one in membership.members.items() if one.incarnation and not one.bound_index}
    if all(record.attributes for record in initial_members.values()):
        return ""
    return "\n".join(f"{name}\t{record.address}\t{record.incarnation}" for name, record in initial_members.items())


def decode_initial_members(text: str) -> Membership:
    """Decode the output of :func:`encode_initial_members`.

    Invalid lines are skipped, so the caller must verify the result against the cluster id.
    """
    lines = (line.split("\t") for line in text.split("\n"))
    return initial_membership((words[0], words[1], words[2]) for words in lines if len(words) == 3)
