"""Probes that check how a peer would answer hellos that it must refuse, and hellos that it must admit.

Real hellos rarely arrive at the critical moment, such as between a restart and the first commit. Admission decisions
have no side effects, so the simulator probes them at every start and after every membership change instead.
"""

import copy
import dataclasses
import sys
from typing import Final

from replikv.peer.membership.admission import Admission
from replikv.peer.membership.description import Description
from replikv.raft.entries import EntryKind
from replikv.raft.membership import MembershipChange
from replikv.raft.stable import MemoryStorage
from replikv.testing.simulator.world import violated
from replikv.transport.base import Hello
from replikv.transport.refusals import Refusal, Refused, Removal

__all__ = ["changes_after", "check_refusals", "foreign_hello"]

_EMPTY: Final = Description(is_empty=True, origin="").for_hello()
_WITHOUT_ORIGIN: Final = Description(origin="").for_hello()


def foreign_hello(admission: Admission, node_id: str, incarnation: str) -> Hello:
    """Return a hello that appears to come from another cluster with the same startup arguments as this one."""
    return dataclasses.replace(
        admission.hello(), node_id=node_id, incarnation=incarnation, attributes=Description(origin="other").for_hello()
    )


def changes_after(log: MemoryStorage, index: int) -> list[MembershipChange]:
    """Return the membership changes in ``log`` after ``index``."""
    entries = log.entries(max(index + 1, log.first_index()), log.last_index() + 1)
    return [MembershipChange.decode(entry.data) for entry in entries if entry.kind == EntryKind.MEMBERSHIP]


def check_refusals(admission: Admission, log: MemoryStorage) -> None:
    """Check that the peer would refuse a wiped member, another cluster's member, a clone and a removed member."""
    own, members = admission.hello(), admission.membership.members

    def expect(invariant: str, code: Refused, hello: Hello) -> Refusal | None:
        if (refusal := admission._refusal(hello)) is None or refusal.code is not code:
            answer = refusal or "an admission"
            violated(invariant, f"{own.node_id} would answer {hello} with {answer} instead of {code}")
        return refusal

    bound = {node_id for node_id, record in members.items() if record.incarnation}
    for change in changes_after(log, admission.applied_index):
        bound.update(one.node_id for one in change.changes if one.incarnation)
    for node_id in sorted(bound & members.keys() - {own.node_id}):
        empty = Hello(cluster_id=own.cluster_id, node_id=node_id, incarnation="new", attributes=_EMPTY)
        expect("lost disks do not vote", Refused.INCARNATION, empty)
        other = foreign_hello(admission, node_id, members[node_id].incarnation)
        expect("cluster isolation", Refused.CLUSTER, dataclasses.replace(other, cluster_id="other"))
        if admission.origin:
            expect("cluster isolation", Refused.CLUSTER, other)
    _check_admissions(admission, bound - members.keys())
    _check_first_hellos(admission)
    expect("copies end", Refused.NODE_ID, own)
    removed_member = dataclasses.replace(
        own, node_id="forgotten", incarnation="old", bound_index=admission.applied_index
    )
    refusal = expect("removed members stay out", Refused.REMOVED, removed_member) if admission.applied_index else None
    if refusal is not None and refusal.removal is Removal.SILENT:
        violated(
            "removed members stay out", f"{own.node_id} would let a peer rejoin without knowing why it was removed"
        )


def _check_admissions(admission: Admission, pending: set[str]) -> None:
    """Check that the peer would admit members, including those that joined or rejoined after its last log entry."""
    own, later = admission.hello(), sys.maxsize
    attributes = Description(origin=admission.origin or "unknown here").for_hello()
    callers = {(node_id, "later", later) for node_id in (*admission.membership.ids, *pending, "newcomer")}
    for node_id, record in admission.membership.members.items():
        if record.incarnation and (record.bound_index or admission.known_incarnation(node_id) == record.incarnation):
            callers.add((node_id, record.incarnation, record.bound_index))
    for node_id, incarnation, index in sorted(callers):
        hello = dataclasses.replace(
            own, node_id=node_id, incarnation=incarnation, bound_index=index, attributes=attributes
        )
        if node_id == own.node_id:
            continue
        scratch = _copy(admission)
        if (reason := scratch.admit(hello)) is not None or not scratch.accepts_data_from(node_id):
            violated(
                "members are admitted",
                f"{own.node_id} would refuse {node_id}, whose incarnation was recorded at index {index}: {reason}",
            )
        earlier = dataclasses.replace(hello, incarnation="earlier", bound_index=min(index, admission.applied_index))
        if index < later and not (scratch.replaces(earlier) and scratch._refusal(earlier)):
            violated("lost disks do not vote", f"{own.node_id} would admit an earlier incarnation of {node_id}")
        unaware = dataclasses.replace(hello, attributes=_WITHOUT_ORIGIN)
        first_time = node_id in admission.membership.ids and admission._bound(node_id) is None
        if admission.origin and not first_time and (admission.other_cluster(unaware) is None) != (index < later):
            violated(
                "cluster isolation",
                f"{own.node_id} would misjudge a hello without an origin from {node_id}, whose incarnation was recorded"
                f" at index {index}",
            )


def _check_first_hellos(admission: Admission) -> None:
    """Check that once the peer has admitted one incarnation of a member, it refuses any other.

    This applies to members whose incarnation has not been recorded in the membership yet.
    """
    own = admission.hello()
    for node_id in sorted(admission.membership.ids - {own.node_id}):
        if not (admission.known_incarnation(node_id) or admission.is_empty()):
            scratch, hello = (
                _copy(admission),
                dataclasses.replace(own, node_id=node_id, bound_index=0, attributes=_WITHOUT_ORIGIN),
            )
            first, second = (scratch.admit(dataclasses.replace(hello, incarnation=one)) for one in "ab")
            if first is not None or second is None:
                violated(
                    "lost disks do not vote",
                    f"{own.node_id} should admit only the first of two incarnations of {node_id}, but its"
                    f" refusals would be {first} and {second}",
                )


def _copy(admission: Admission) -> Admission:
    scratch = copy.copy(admission)
    scratch._claimed, scratch._hellos = dict(admission._claimed), dict(admission._hellos)
    scratch._described = dict(admission._described)
    return scratch
