"""The first members of a cluster that was founded with ``expect=``, and how a hello names them.

Their incarnations are bound from the beginning, at index 0, and the cluster id is a hash of these.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable

from replikv.raft.membership import MemberRecord, Membership

__all__ = ["decode_initial_members", "encode_initial_members", "initial_cluster_id", "initial_membership"]


def initial_membership(initial_members: Iterable[tuple[str, str, str]]) -> Membership:
    """The first membership, from the node id, address and incarnation of each founder."""
    records = {node_id: MemberRecord(address, incarnation) for node_id, address, incarnation in sorted(initial_members)}
    return Membership(voters=frozenset(records), members=records)


def initial_cluster_id(first: Membership) -> str:
    """The cluster id."""
    bound = sorted((node_id, record.incarnation) for node_id, record in first.members.items())
    return hashlib.sha256(json.dumps(bound).encode()).hexdigest()[:32]


def encode_initial_members(membership: Membership) -> str:
    """The founders among the members, while the hello of one is not recorded; otherwise empty."""
    initial_members = {name: one for name, one in membership.members.items() if one.incarnation and not one.bound_index}
    if all(record.attributes for record in initial_members.values()):
        return ""
    return "\n".join(f"{name}\t{record.address}\t{record.incarnation}" for name, record in initial_members.items())


def decode_initial_members(text: str) -> Membership:
    """The reverse of :func:`encode_initial_members`. Invalid lines are left out, so compare the cluster id."""
    lines = (line.split("\t") for line in text.split("\n"))
    return initial_membership((words[0], words[1], words[2]) for words in lines if len(words) == 3)
