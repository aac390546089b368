"""Decides which peers may connect, by cluster id, origin and incarnation, and builds the hello of this peer.

The cluster id follows from the arguments, so two clusters from one manifest have the same. Their *origins* differ. A
leader derives the origin from a random incarnation, and records it in the attributes of the members. Peers announce it
only once it is committed, so a cluster has one. A leader of a version without origins would overwrite these attributes,
so the origin is recorded when all voters know the attribute.

A new data directory gets a random incarnation, and the membership binds it to the node id. A peer whose incarnation is
not the bound one has lost its disk. It may have forgotten votes and acknowledged entries, so it must not vote again
under that id. Of two incarnations, the one bound at the higher log index is newer. So a peer that lags behind does not
reject a member that was removed and has joined again. A binding that is not applied yet may never be committed, so it
bars only peers that have no binding of their own.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from replikv.peer.membership.initial_members import encode_initial_members
from replikv.raft.entries import Entry
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.storage.base import Identity
from replikv.transport.base import Hello
from replikv.transport.refusals import FOR_SILENCE, FORGOTTEN, Refused, not_incarnation

__all__ = [
    "ANNOUNCEMENT_PREFIX",
    "BACKUP",
    "CATCHING_UP",
    "COMMANDS",
    "EMPTY",
    "EPHEMERAL",
    "GRANTED",
    "INITIAL_MEMBERS",
    "LEARNER",
    "LEASE",
    "MACHINE",
    "NAME",
    "ORIGIN",
    "PARTNER",
    "PREVIOUS_INCARNATION",
    "RECOVERED",
    "RECOVERS",
    "REJOINS",
    "REPLACES",
    "RUN",
    "SILENT",
    "STORAGE",
    "STRANDED",
    "VERSION",
    "VOLATILE",
    "ZONE",
    "Admission",
    "cluster_id_of",
    "is_durable",
    "is_permanent_learner",
    "name_mismatch_reason",
    "recorded_attributes",
]


LEARNER: Final = "learner"
"""The attribute of a member that must not be promoted: a permanent learner, unless the value starts with LEAVING."""
LEAVING: Final = "leaving:"
"""Followed by the member's RUN, marks a member that is shutting down. The mark is dropped when another run connects."""
RUN: Final = "run"
"""The attribute that tells apart the processes that use one ephemeral directory in turn. Not recorded."""
EPHEMERAL: Final = "ephemeral"
"""The attribute of a member that will not come back once its host is gone, whether or not it has a disk."""
RECOVERS: Final = "recovers"
"""The attribute with the seconds without a leader after which a member takes part in ``quorum_recovery.py``."""
STRANDED: Final = "stranded"
"""The attribute with the log position of a member that has been without a leader for that long. Not recorded."""
RECOVERED: Final = "recovered"
"""The attribute of a survivor of quorum recovery: the index at which the log restarted, and the Unix time."""
BACKUP: Final = "backup"
"""The attribute of a member that has a backup location."""
CATCHING_UP: Final = "catching-up"
"""The attribute of a peer that may lack acknowledged writes. Its workers ask for it. Not recorded."""
STORAGE: Final = "storage"
"""The attribute with the kind of a member's storage: ``VOLATILE``; missing for a disk."""
VOLATILE: Final = "memory"
ZONE: Final = "zone"
"""The attribute with the zone of a member (``settings.zone``)."""
LEASE: Final = "lease"
"""With ``settings.lease_reads``, the attribute that says how long a member grants no vote after it answers a leader:
its election timeout in ticks, and the length of a tick. Both matter, because the promise may be one tick short."""
ANNOUNCEMENT_PREFIX: Final = "says:"
"""What the names of the attributes begin with that a running member adds (``announcements.py``)."""
VERSION: Final = "version"
"""The attribute with the replikv version of a member."""
COMMANDS: Final = "commands"
"""The attribute with the highest version of replikv's commands that a member knows, in decimal."""
MACHINE: Final = "machine"
"""The attribute with the version of a member's StateMachine, in decimal; missing without one."""
EMPTY: Final = "empty"
"""The attribute of a peer that has never voted and has no log. It is not recorded, as the first election ends it."""
REPLACES: Final = "replaces"
"""The attribute of a joining peer that may replace the member with its node id, whose disk is lost. Not recorded."""
REJOINS: Final = "rejoins"
"""The attribute of a peer that is joining again, and still answers under its former incarnation. Not recorded.
Its value is the index and the term of the last entry that it knows as committed, or another word."""
PREVIOUS_INCARNATION: Final = "former"
"""The attribute of a request to join only a cluster that binds this earlier incarnation of the peer. Not recorded."""
NAME: Final = "cluster"
"""The attribute with ``settings.cluster_name``, if that is set. A start without a name keeps the recorded one."""
ORIGIN: Final = "origin"
"""The attribute with the origin of the cluster: empty until the peer knows it, and missing in earlier versions."""
PARTNER: Final = "partner"
"""The attribute of one of exactly two voters: the incarnation of the other (``disk_rollback.py``). Not recorded."""
INITIAL_MEMBERS: Final = "founders"
"""The attribute that tells processes with ``expect=`` that they are founders (``initial_members.py``). Not recorded."""
SILENT: Final = "silent"
"""The attribute of a removal that the leader has made because the member was silent."""
UNRECORDED: Final = frozenset(
    {CATCHING_UP, EMPTY, PREVIOUS_INCARNATION, INITIAL_MEMBERS, PARTNER, REJOINS, REPLACES, RUN, STRANDED}
)
"""The attributes that are not recorded."""
GRANTED: Final = frozenset({LEARNER, RECOVERED})
"""The attributes that the cluster sets, not the member."""

REMOVED_MAX: Final = 1024
"""The number of removals whose cause is remembered. An earlier member knows by its own clock that it was away."""

OTHERS_MAX: Final = 64
"""The number of hellos kept of nodes that our log does not contain yet. It is larger than the number of members."""


def cluster_id_of(node_ids: Iterable[str], cluster_name: str) -> str:
    """The cluster id, which all founding members compute alike without communication."""
    digest = hashlib.sha256()
    for part in ("replikv cluster", cluster_name, *sorted(node_ids)):
        data = part.encode()
        digest.update(len(data).to_bytes(4) + data)
    return digest.hexdigest()[:32]


def name_mismatch_reason(node_id: str, name: str, theirs: str) -> str:
    """Why a peer with this ``cluster_name`` must not join a cluster with another."""
    return (
        f"{Refused.CLUSTER}: {node_id!r} has cluster_name={name!r}, but the cluster that it asks has"
        f" cluster_name={theirs!r}: check join= and Settings.cluster_name"
    )


def _origin_in(membership: Membership) -> str:
    return max((record.attributes.get(ORIGIN, "") for record in membership.members.values()), default="")


class RecoveryMark(NamedTuple):
    """The value of ``RECOVERED``."""

    log_index: int = 0
    unix_time: int = 0


def _recovery_in(membership: Membership) -> RecoveryMark:
    values = (record.attributes.get(RECOVERED, "") for record in membership.members.values())
    matches = (re.fullmatch(r"([0-9]{1,19}) ([0-9]{1,19})", value) for value in values if value)
    return max((RecoveryMark(int(match[1]), int(match[2])) for match in matches if match), default=RecoveryMark())


def is_durable(attributes: Mapping[str, str]) -> bool:
    """Whether a member with these attributes is expected to come back with its data after it stops."""
    return EPHEMERAL not in attributes and attributes.get(STORAGE) != VOLATILE


def is_permanent_learner(attributes: Mapping[str, str]) -> bool:
    """Whether a member with these attributes stays a learner in its later runs, too."""
    return not attributes.get(LEARNER, LEAVING).startswith(LEAVING)


def recorded_attributes(attributes: Mapping[str, str]) -> dict[str, str]:
    """The attributes that the membership records."""
    return {name: value for name, value in attributes.items() if name not in UNRECORDED}


class Admission:
    """The hello of this peer, and the decision about the hellos of others."""

    def __init__(
        self,
        identity: Identity,
        membership: Membership,
        applied_index: int = 0,
        attributes: Mapping[str, str] | None = None,
        *,
        waits_for_all: bool = False,
    ) -> None:
        """``waits_for_all``: an empty peer of this cluster casts no vote before that is safe (``bootstrap.py``)."""
        self._waits_for_all = waits_for_all
        self._identity = identity
        self._attributes = dict(attributes or {})
        self._membership = membership
        self.origin = _origin_in(membership)
        """The origin of the cluster; empty while this peer does not know it."""
        self.recovery = _recovery_in(membership)
        """The last quorum recovery that a current member has survived; zeros if there is none."""
        self.changes = 0
        """Grows whenever the members or their attributes may have changed."""
        self.vote_leases_match = True
        """Whether all admitted peers have the vote lease of this peer (``LEASE``). Every acknowledgement follows a
        hello, so a peer that counts for a lease is among them."""
        self.is_empty: Callable[[], bool] = lambda: False
        """Whether this peer has never voted and has no log."""
        self.applied_index = applied_index
        """The log index up to which the membership is known."""
        # The same at the start, if this node was a member then. A node that was added by name is a member before its
        # incarnation is bound.
        self._member_as_of = applied_index if identity.node_id in membership.members else 0
        # Node id -> its last hello. A member with a new address is dialed there at once, and the leader records it.
        self._hellos: dict[str, Hello] = {}
        # Node id -> (log index at which the incarnation is bound, incarnation), from its last hello since this peer
        # started. The index is 0 for an incarnation that is not bound yet. It counts as well: a peer that loses its
        # disk before that must not return with another incarnation.
        self._claimed: dict[str, tuple[int, str]] = {identity.node_id: (0, identity.incarnation)}
        # Node id -> (log index, incarnation) of the last binding in the log, committed or not. After a restart,
        # elections take place before the log is applied, and a peer that has lost its disk must not vote in them.
        # Applied bindings count in the membership only, because the member may have been removed since.
        self._logged: dict[str, tuple[int, str]] = {}
        # The index of the last entry in the log that may change the voters.
        self._voters_change_at = 0
        # Node id -> whether it was removed for silence, if its last change in the log is a removal; the oldest first.
        self._removed: dict[str, bool] = {}

    @property
    def membership(self) -> Membership:
        """The membership that was applied last."""
        return self._membership

    @membership.setter
    def membership(self, membership: Membership) -> None:
        for node_id in self._membership.ids - membership.ids - {self._identity.node_id}:
            # The hello of the removed member says nothing about the next peer with that id.
            self._claimed.pop(node_id, None)
            self._hellos.pop(node_id, None)
        self._membership = membership
        self.changes += 1
        self.origin = _origin_in(membership) or self.origin
        self.recovery = _recovery_in(membership)
        for node_id in self._logged.keys() - membership.ids:
            if self._logged[node_id][0] <= self.applied_index:
                del self._logged[node_id]

    def record_entry(self, entry: Entry) -> None:
        """Take the bindings and removals of a MEMBERSHIP entry in the log."""
        for change in MembershipChange.decode(entry.data).changes:
            if change.incarnation is not None:
                self._logged[change.node_id] = (entry.index, change.incarnation)
            of_voter = change.kind is not ChangeKind.UPDATE and self.membership.is_voter(change.node_id)
            if of_voter or change.kind is ChangeKind.ADD_VOTER:
                self._voters_change_at = max(self._voters_change_at, entry.index)
            self._removed.pop(change.node_id, None)
            if change.kind is ChangeKind.REMOVE:
                self._removed[change.node_id] = SILENT in (change.attributes or {})
                if len(self._removed) > REMOVED_MAX:
                    del self._removed[next(iter(self._removed))]

    def removed_for_silence(self, node_id: str) -> bool:
        """Whether this peer remembers that a leader has removed the node, and no operator."""
        return self._removed.get(node_id, False)

    def accepts_data_from(self, node_id: str) -> bool:
        """Whether to take data from a peer that was admitted: it would still be admitted.

        A peer without an origin takes that of the first sender. So it never has data of two clusters, even if both
        have admitted it.
        """
        hello = self._hellos.get(node_id)
        if self.is_superseded(node_id):
            return False
        if hello is None or not (theirs := hello.attributes.get(ORIGIN)):
            return True
        self.origin = self.origin or theirs
        return theirs == self.origin

    def is_superseded(self, node_id: str) -> bool:
        """Whether a peer that was admitted would be rejected now, as the log binds another incarnation."""
        if (claimed := self._claimed.get(node_id)) is None:
            return False
        bound = self._binding_against(node_id, claimed[0])
        return bound is not None and claimed[1] != bound[1] and claimed[0] <= bound[0]

    def _applied(self, node_id: str) -> tuple[int, str] | None:
        """(log index, incarnation) of a node's binding in the applied membership."""
        record = self.membership.members.get(node_id)
        return (record.bound_index, record.incarnation) if record is not None and record.incarnation else None

    def _binding_against(self, node_id: str, bound_index: int) -> tuple[int, str] | None:
        """The binding that a peer is checked against, if it claims to be bound at this index."""
        return self._applied(node_id) or (None if bound_index else self._bound(node_id))

    def _bound(self, node_id: str) -> tuple[int, str] | None:
        """(log index, incarnation) of the newest known binding of a node, committed or not."""
        applied = self._applied(node_id)
        logged = self._logged.get(node_id)
        if logged is not None and logged[0] <= self.applied_index:
            logged = None
        return max(applied, logged) if applied and logged else applied or logged

    def hello(self) -> Hello:
        """The hello of this peer."""
        record = self.membership.members.get(self._identity.node_id)
        bound = record is not None and record.incarnation == self._identity.incarnation
        attributes = dict(self._attributes)
        if self.origin:
            attributes[ORIGIN] = self.origin
        if self.is_empty():
            attributes[EMPTY] = "yes"
        if partner := self._partner():
            attributes[PARTNER] = partner
        if initial_members := encode_initial_members(self.membership):
            attributes[INITIAL_MEMBERS] = initial_members
        return Hello(
            cluster_id=self._identity.cluster_id,
            node_id=self._identity.node_id,
            incarnation=self._identity.incarnation,
            bound_index=record.bound_index if bound and record is not None else self._member_as_of,
            address=self._identity.address,
            attributes=attributes,
        )

    def _partner(self) -> str:
        membership = self.membership
        others = membership.voters - {self._identity.node_id}
        changing = membership.joint or self._voters_change_at > self.applied_index
        if changing or len(others) != 1 or others == membership.voters:
            return ""
        return membership.members[min(others)].incarnation

    def hello_of(self, node_id: str) -> Hello | None:
        """The hello with which the node was admitted last."""
        return self._hellos.get(node_id)

    def names(self) -> set[str]:
        """The ``cluster_name`` of the members: none, one, or several while it is being changed."""
        recorded = [record.attributes for record in self.membership.members.values()]
        return {attributes[NAME] for attributes in (self._attributes, *recorded) if NAME in attributes}

    def replaces(self, hello: Hello) -> bool:
        """Whether the incarnation differs from the one that was admitted last under this node id."""
        claimed = self._claimed.get(hello.node_id)
        return claimed is not None and claimed[1] != hello.incarnation

    def admit(self, hello: Hello) -> str | None:
        """Admit the peer and remember its hello: None. Or reject it: the reason."""
        reason = self._refusal(hello)
        if reason is None:
            self._claimed[hello.node_id] = (hello.bound_index, hello.incarnation)
            self._hellos[hello.node_id] = hello
            self.changes += 1
            self._forget_others()
            own = self._attributes.get(LEASE)
            self.vote_leases_match = all(known.attributes.get(LEASE) == own for known in self._hellos.values())
        return reason

    def _forget_others(self) -> None:
        """Keep a bounded number of hellos of nodes that are not members: anybody can invent node ids."""
        others = [node_id for node_id in self._hellos if node_id not in self.membership.ids]
        for node_id in others[: max(0, len(others) - OTHERS_MAX)]:
            del self._hellos[node_id]
            del self._claimed[node_id]

    def attributes_of(self, node_id: str) -> Mapping[str, str]:
        """The attributes of a member: from its last hello, or else from the membership."""
        hello = self._hellos.get(node_id)
        if hello is not None:
            return hello.attributes
        record = self.membership.members.get(node_id)
        return record.attributes if record is not None else {}

    def set_announcements(self, announcements: Iterable[str]) -> None:
        """Have these words, and no others, in each hello from now on."""
        fixed = {name: value for name, value in self._attributes.items() if not name.startswith(ANNOUNCEMENT_PREFIX)}
        self._attributes = fixed | {ANNOUNCEMENT_PREFIX + announcement: "yes" for announcement in announcements}

    def announce_shutdown(self) -> None:
        """Mark this peer as leaving in every hello from now on, so that no leader promotes it."""
        self._attributes[LEARNER] = LEAVING + self._attributes.get(RUN, "")
        self.changes += 1

    def is_promotable(self, node_id: str) -> bool:
        """Whether the member may be given a vote: it is neither a permanent learner nor shutting down."""
        claimed = self._attributes if node_id == self._identity.node_id else self.attributes_of(node_id)
        record = self.membership.members.get(node_id)
        return record is not None and LEARNER not in record.attributes and LEARNER not in claimed

    def durable_members(self) -> list[str]:
        """The members that are known to be durable. A founder that has never connected has no attributes yet."""
        members = self.membership.members.items()
        return [
            name for name, record in members if record.attributes.keys() - GRANTED and is_durable(record.attributes)
        ]

    def recovers_after_s(self) -> float:
        """The shortest time without a leader after which this cluster may recover its quorum; infinite if never."""
        known = (self._attributes, *(record.attributes for record in self.membership.members.values()))
        times_s = [float(text) for each in known if re.fullmatch(r"[0-9]+\.[0-9]+", text := each.get(RECOVERS, ""))]
        return min(times_s) if times_s and not self.durable_members() else math.inf

    def known_incarnation(self, node_id: str) -> str:
        """The incarnation of the node: the bound one, or else that of its last hello; empty if neither is known."""
        bound = self._bound(node_id)
        return bound[1] if bound is not None else self._claimed.get(node_id, (0, ""))[1]

    def recognizes(self, hello: Hello) -> bool:
        """Whether the peer surely belongs to this cluster: it has our origin.

        While one of the two does not know its origin, an incarnation that our log binds is proof enough.
        """
        if hello.cluster_id != self._identity.cluster_id:
            return False
        if self.origin and (origin := hello.attributes.get(ORIGIN)):
            return origin == self.origin
        bindings = filter(None, (self._applied(hello.node_id), self._bound(hello.node_id)))
        return any(incarnation == hello.incarnation for _, incarnation in bindings)

    def other_cluster(self, hello: Hello) -> str | None:
        """Why the peer counts as one of another cluster; None if it belongs to this one, or may."""
        node_id, own = hello.node_id, self._identity
        if not hello.cluster_id and EMPTY in hello.attributes:
            return f"{Refused.REJOINING}: {node_id!r} has no cluster yet"
        if hello.cluster_id != own.cluster_id:
            theirs, ours = (f" ({of[NAME]!r})" if NAME in of else "" for of in (hello.attributes, self._attributes))
            return (
                f"{Refused.CLUSTER}: {node_id!r} belongs to cluster {hello.cluster_id}{theirs}, {own.node_id!r} to"
                f" {own.cluster_id}{ours}: check members= and Settings.cluster_name, and whose addresses these are"
            )
        if self.recognizes(hello):
            return None
        if self.origin and (origin := hello.attributes.get(ORIGIN)):
            return (
                f"{Refused.CLUSTER}: {node_id!r} at {hello.address} and {own.node_id!r} at {own.address} belong to two"
                f" clusters that were founded with the same arguments (origins {origin[:8]} and {self.origin[:8]}):"
                " check whose addresses these are"
            )
        if self._has_foreign_binding(hello):
            return (
                f"{Refused.CLUSTER}: {node_id!r} at {hello.address} has data that {own.node_id!r} does not know as that"
                " of a member: check whose address this is; if it is a member that runs an earlier replikv, upgrade it"
            )
        return None

    def _has_foreign_binding(self, hello: Hello) -> bool:
        """Whether a peer that is not recognized claims a binding that seems to be from the log of another cluster.

        Even without origins, two bound peers of two clusters never admit each other: each would have to be bound after
        all that the other has applied, which includes its own binding.
        """
        bound = self._bound(hello.node_id)
        if bound is None and hello.node_id in self.membership.ids:
            return False  # a member that comes for the first time
        if hello.bound_index > self.applied_index:
            return bool(self.origin)  # a later member would have received the origin with its first snapshot
        if bound is None or not hello.bound_index:
            return False
        # An earlier version would end at any other refusal, also in another cluster.
        would_end = hello.attributes.keys().isdisjoint((ORIGIN, REJOINS))
        return hello.bound_index > bound[0] or (bool(self.origin) and would_end)

    def _refusal(self, hello: Hello) -> str | None:
        node_id, own = hello.node_id, self._identity
        if (reason := self.other_cluster(hello)) is not None:
            return reason
        if node_id == own.node_id:
            if hello.incarnation == own.incarnation:
                return (
                    f"{Refused.NODE_ID}: {node_id!r} reached itself, or a process that runs on a copy of its data_dir:"
                    " check members= for a wrong address, and stop the copy"
                )
            return f"{Refused.NODE_ID}: another process runs as {node_id!r} in this cluster: give each its own node id"
        if node_id not in self.membership.ids and hello.bound_index <= self.applied_index:
            return self._non_member_reason(hello)
        # The incarnation that is bound at the higher index is the newer one.
        # Before the bootstrap, a member that comes back empty has lost nothing, and must not be locked out.
        claimed = None if self._waits_for_all and self.is_empty() else self._claimed.get(node_id)
        index, known = self._binding_against(node_id, hello.bound_index) or claimed or (0, hello.incarnation)
        if hello.bound_index > index:
            known = hello.incarnation
        if hello.incarnation != known:
            return (
                f"{Refused.INCARNATION}: {node_id!r} is known with another data directory than the one it comes with"
                f" (incarnation {known[:8]}, {not_incarnation(hello.incarnation)}): what it voted and acknowledged"
                f" is lost, so it must not vote again; bring its disk back, or remove {node_id!r} and let it join again"
            )
        return None

    def _non_member_reason(self, hello: Hello) -> str:
        fact = f"{hello.node_id!r} is no member of this cluster as of entry {self.applied_index}"
        volatile = hello.attributes.get(STORAGE) == VOLATILE
        # If the cause is forgotten, a new process in memory may join: it has no clock that tells how long it was away.
        # So may a member that a quorum recovery has left out.
        left_out = hello.bound_index < self.recovery.log_index
        silent = self._removed.get(hello.node_id, left_out or (volatile and not hello.bound_index))
        if silent and volatile and ORIGIN not in hello.attributes:
            # A peer in memory of an earlier version joins again only after this refusal.
            refused = not_incarnation(hello.incarnation)
            return f"{Refused.INCARNATION}: {fact}: it may join with a new incarnation, {refused}"
        if silent:
            return f"{Refused.REMOVED}: {fact}: {FOR_SILENCE}, and may join again"
        if EMPTY not in hello.attributes and hello.node_id not in self._removed:
            fact += f" ({FORGOTTEN})"
        return f"{Refused.REMOVED}: {fact}: it may join again, with an empty data_dir and join="

    def moved(self) -> list[Hello]:
        """The hellos of the members whose address differs from the one in the membership."""
        members = self.membership.members
        return [
            hello
            for node_id, hello in self._hellos.items()
            if node_id in members and hello.address not in ("", members[node_id].address)
        ]

    def unrecorded(self) -> MembershipChange | None:
        """The change that records the hellos of the members: incarnations that are not bound yet, new addresses and new
        attributes. None when everything is recorded.
        """
        changes = []
        origin = self.origin or self._first_origin()
        for node_id, record in self.membership.members.items():
            if node_id == self._identity.node_id:
                hello = self.hello()
            elif node_id in self._hellos:
                hello = self._hellos[node_id]
            else:
                continue
            known = record.incarnation or self._claimed[node_id][1]
            if hello.incarnation != known:
                continue
            granted = {name: value for name, value in record.attributes.items() if name in GRANTED}
            if not is_permanent_learner(granted) and granted.get(LEARNER) != LEAVING + hello.attributes.get(RUN, ""):
                granted.pop(LEARNER, None)  # the mark of an earlier run
            attributes = {**recorded_attributes(hello.attributes), **granted}
            if ORIGIN in attributes:
                attributes[ORIGIN] = origin
            if NAME in record.attributes:
                attributes.setdefault(NAME, record.attributes[NAME])
            # Until its first record, each peer has the address that its own arguments gave this member.
            unrecorded = hello.address != record.address or bool(attributes and not record.attributes)
            change = MemberChange(
                ChangeKind.UPDATE,
                node_id,
                address=hello.address if hello.address and unrecorded else None,
                incarnation=None if record.incarnation else known,
                attributes=attributes if attributes != dict(record.attributes) else None,
            )
            if (change.address, change.incarnation, change.attributes) != (None, None, None):
                changes.append(change)
        return MembershipChange(tuple(changes)) if changes else None

    def _first_origin(self) -> str:
        """The origin for a cluster without one; empty while a voter runs an earlier version.

        It follows from the oldest incarnation, so all leaders of an existing cluster propose the same.
        """
        for node_id in self.membership.voters - {self._identity.node_id}:
            attributes = self.attributes_of(node_id)
            if attributes.keys() - GRANTED and ORIGIN not in attributes:
                return ""
        bound = [(each.bound_index, each.incarnation) for each in self.membership.members.values() if each.incarnation]
        _, oldest = min(bound, default=(0, self._identity.incarnation))
        return hashlib.sha256(f"replikv origin {oldest}".encode()).hexdigest()[:32]
