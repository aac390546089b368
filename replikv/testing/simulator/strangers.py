"""Asks a peer what it would say to callers that must be refused.

Such a caller rarely arrives at the moment that matters, such as between a restart and the first commit. The decision
has no side effects, so it is checked at every start and after every membership change instead.
"""

from __future__ import annotations

import dataclasses

from replikv.peer.membership.admission import EMPTY, FOR_SILENCE, ORIGIN, Admission, Refused
from replikv.raft.entries import EntryKind
from replikv.raft.membership import MembershipChange
from replikv.raft.stable import MemoryStorage
from replikv.testing.simulator.world import broken
from replikv.transport.base import Hello

__all__ = ["check_refusals", "foreigner"]


def foreigner(admission: Admission, node_id: str, incarnation: str) -> Hello:
    """Return the hello of a member of another cluster that was started with the same arguments."""
    return dataclasses.replace(
        admission.hello(), node_id=node_id, incarnation=incarnation, attributes={ORIGIN: "other"}
    )


def check_refusals(admission: Admission, log: MemoryStorage) -> None:
    """Check the answers to an emptied member, a member of another cluster, a clone, and a former member."""
    own, members = admission.hello(), admission.membership.members

    def expect(invariant: str, word: Refused, hello: Hello) -> str:
        if not (reason := admission._refusal(hello) or "").startswith(word):
            broken(invariant, f"{own.node_id} would answer {hello} with {reason or 'an admission'}, not with {word}")
        return reason

    bound = {node_id for node_id, record in members.items() if record.incarnation}
    for entry in log.entries(max(admission.applied_index + 1, log.first_index()), log.last_index() + 1):
        if entry.kind == EntryKind.MEMBERSHIP:
            bound.update(one.node_id for one in MembershipChange.decode(entry.data).changes if one.incarnation)
    for node_id in sorted(bound & members.keys() - {own.node_id}):
        empty = Hello(
            cluster_id=own.cluster_id, node_id=node_id, incarnation="new", attributes={EMPTY: "yes", ORIGIN: ""}
        )
        expect("lost disks do not vote", Refused.INCARNATION, empty)
        other = foreigner(admission, node_id, members[node_id].incarnation)
        expect("one origin", Refused.CLUSTER, dataclasses.replace(other, cluster_id="other"))
        if admission.origin:
            expect("one origin", Refused.CLUSTER, other)
    expect("copies end", Refused.NODE_ID, own)
    former = dataclasses.replace(own, node_id="forgotten", incarnation="old", bound_index=admission.applied_index)
    if admission.applied_index and FOR_SILENCE in expect("removed members stay out", Refused.REMOVED, former):
        broken("removed members stay out", f"{own.node_id} invites a peer back without knowing why it was removed")
