"""Cluster membership: voters and learners, with their addresses and incarnations.

The log records membership changes, and each snapshot contains the full membership. The encoding is canonical JSON,
which is readable in a hex dump and can gain fields without a format change. Unknown member attributes are preserved.
Sources: thesis, chapter 4; joint consensus as in section 4.3.
"""

import dataclasses
import enum
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from replikv.errors import InternalError

__all__ = ["ChangeKind", "MemberChange", "MemberRecord", "Membership", "MembershipChange", "Transition"]


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """The replicated metadata for one member."""

    address: str
    """The address that other members connect to."""
    incarnation: str = ""
    """The random id of the data directory that this member uses. Empty until the leader has recorded one."""
    bound_index: int = 0
    """The index of the log entry that recorded the incarnation. A higher index means a newer incarnation."""
    attributes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Additional self-reported metadata, such as the member's zone and software version."""
    parsed: Any = dataclasses.field(default=None, init=False, repr=False, compare=False)
    """The result of :meth:`parse`, or None. It is kept because a leader needs it for every member at every tick."""

    def parse[T](self, parser: Callable[[Mapping[str, str]], T]) -> T:
        """Return ``parser(attributes)``, and keep the result in :attr:`parsed`."""
        object.__setattr__(self, "parsed", result := parser(self.attributes))
        return result


@dataclass(frozen=True, slots=True)
class Membership:
    """An immutable cluster configuration. Every change produces a new instance.

    Invariants: voters and learners are disjoint; ``learners_next`` is a subset of ``outgoing``; ``outgoing`` is empty
    unless the configuration is joint; each id in any set has a record.
    """

    voters: frozenset[str] = frozenset()
    outgoing: frozenset[str] = frozenset()
    """The voters of the previous configuration, while the configuration is joint."""
    learners: frozenset[str] = frozenset()
    learners_next: frozenset[str] = frozenset()
    """Outgoing voters that become learners when the cluster leaves the joint configuration."""
    auto_leave: bool = False
    """Whether the leader leaves the joint configuration automatically."""
    members: Mapping[str, MemberRecord] = dataclasses.field(default_factory=dict)
    # The cached result of encode(), which is written at the start of every segment and snapshot.
    _encoded: bytes | None = dataclasses.field(default=None, init=False, repr=False, compare=False)

    @property
    def joint(self) -> bool:
        """Whether decisions need a majority of the voters and of the outgoing voters (thesis 4.3)."""
        return bool(self.outgoing)

    @property
    def ids(self) -> frozenset[str]:
        """The ids of all members, that is, all nodes that receive the log."""
        return self.voters | self.outgoing | self.learners | self.learners_next

    def is_voter(self, node_id: str) -> bool:
        """Return whether the node is a voter, in either half of a joint configuration."""
        return node_id in self.voters or node_id in self.outgoing

    @classmethod
    def of_voters(cls, addresses: Mapping[str, str]) -> Membership:
        """Return a new cluster's initial configuration, in which every member votes. ``addresses`` is keyed by id."""
        records = {node_id: MemberRecord(address) for node_id, address in sorted(addresses.items())}
        return cls(voters=frozenset(records), members=records)

    def with_records(self, records: Mapping[str, MemberRecord]) -> Membership:
        """Return a copy of this configuration with the given member records replaced."""
        return dataclasses.replace(self, members=dict(sorted({**self.members, **records}.items())))

    def encode(self) -> bytes:
        """Encode as canonical JSON, so that equal memberships produce identical bytes."""
        if self._encoded is None:
            object.__setattr__(self, "_encoded", self._encode())
        assert self._encoded is not None
        return self._encoded

    def _encode(self) -> bytes:
        return _dumps(
            {
                "voters": sorted(self.voters),
                "outgoing": sorted(self.outgoing),
                "learners": sorted(self.learners),
                "learners_next": sorted(self.learners_next),
                "auto_leave": self.auto_leave,
                "members": {
                    node_id: {
                        "address": record.address,
                        "incarnation": record.incarnation,
                        "bound_index": record.bound_index,
                        "attributes": dict(record.attributes),
                    }
                    for node_id, record in self.members.items()
                },
            }
        )

    @classmethod
    def decode(cls, data: bytes) -> Membership:
        """Decode the output of :meth:`encode`."""
        fields = _loads(data)
        return cls(
            voters=frozenset(fields["voters"]),
            outgoing=frozenset(fields["outgoing"]),
            learners=frozenset(fields["learners"]),
            learners_next=frozenset(fields["learners_next"]),
            auto_leave=fields["auto_leave"],
            members={node_id: MemberRecord(**record) for node_id, record in fields["members"].items()},
        )


class ChangeKind(enum.StrEnum):
    """The kind of change made to a member."""

    ADD_VOTER = "add-voter"
    ADD_LEARNER = "add-learner"
    REMOVE = "remove"
    UPDATE = "update"
    """Change only the member's record: its address, incarnation or attributes."""


class Transition(enum.StrEnum):
    """How a change takes effect (etcd's ConfChangeV2)."""

    AUTO = "auto"
    """Use a simple change if at most one voter changes. Otherwise, behave like JOINT_IMPLICIT."""
    JOINT_IMPLICIT = "joint-implicit"
    """A joint configuration that the leader leaves automatically."""
    JOINT_EXPLICIT = "joint-explicit"
    """A joint configuration that stays in effect until an empty change is applied."""


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A change to one member. Fields that are None leave the member's record unchanged."""

    kind: ChangeKind
    node_id: str
    address: str | None = None
    incarnation: str | None = None
    attributes: Mapping[str, str] | None = None

    def recorded(self, record: MemberRecord, index: int) -> MemberRecord:
        """Return the member's record with this change applied. ``index`` is the change's log index."""
        if self.address is not None:
            record = dataclasses.replace(record, address=self.address)
        if self.incarnation is not None and self.incarnation != record.incarnation:
            record = dataclasses.replace(record, incarnation=self.incarnation, bound_index=index)
        if self.attributes is not None:
            record = dataclasses.replace(record, attributes=dict(sorted(self.attributes.items())))
        return record


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The payload of a MEMBERSHIP entry. An empty change exits the joint configuration."""

    changes: tuple[MemberChange, ...] = ()
    transition: Transition = Transition.AUTO

    @property
    def only_updates(self) -> bool:
        """Whether the change only updates member records. Voters and learners stay the same, so quorums do too."""
        return bool(self.changes) and all(change.kind is ChangeKind.UPDATE for change in self.changes)

    def encode(self) -> bytes:
        """Encode as canonical JSON."""
        changes = [
            {name: value for name, value in dataclasses.asdict(change).items() if value is not None}
            for change in self.changes
        ]
        return _dumps({"transition": self.transition, "changes": changes})

    @classmethod
    def decode(cls, data: bytes) -> MembershipChange:
        """Decode the output of :meth:`encode`."""
        fields = _loads(data)
        return cls(
            tuple(MemberChange(**{**change, "kind": ChangeKind(change["kind"])}) for change in fields["changes"]),
            Transition(fields["transition"]),
        )

    def updated(self, membership: Membership, index: int) -> Membership:
        """Return ``membership`` with this entry's UPDATE changes applied. ``index`` is the entry's log index.

        Updates to members that have been removed are ignored.
        """
        records: dict[str, MemberRecord] = {}
        for change in self.changes:
            record = records.get(change.node_id, membership.members.get(change.node_id))
            if change.kind is ChangeKind.UPDATE and record is not None:
                records[change.node_id] = change.recorded(record, index)
        return membership.with_records(records)


def _dumps(fields: Mapping[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _loads(data: bytes) -> dict[str, Any]:
    fields = json.loads(data)
    if not isinstance(fields, dict):
        raise InternalError(f"a membership record must be a JSON object, not {data[:64]!r}")
    return fields
