"""The attributes that describe a member in its hello and in the membership, and what follows from them.

Their names and values are stored and sent, so they never change.
"""

import enum
from collections.abc import Mapping
from typing import Final

from replikv.transport.base import ORIGIN
from replikv.transport.tls import HOST_CERTIFICATE

__all__ = [
    "ANNOUNCEMENT_PREFIX",
    "BACKUP",
    "CATCHING_UP",
    "COMMANDS",
    "COPIES",
    "EMPTY",
    "EPHEMERAL",
    "GRANTED",
    "HOLDS_LEASE",
    "INITIAL_MEMBERS",
    "LEARNER",
    "LEASE",
    "LEAVING",
    "MACHINE",
    "MARKS",
    "NAME",
    "ORIGIN",
    "PARTNER",
    "PREVIOUS_INCARNATION",
    "RECOVERED",
    "RECOVERS",
    "REJOINS",
    "REPLACES",
    "REPLAYS",
    "RESTORING",
    "RUN",
    "SILENT",
    "SPREADS",
    "STORAGE",
    "STRANDED",
    "SUCCEEDS",
    "VERSION",
    "VOLATILE",
    "WORKER_OF",
    "ZONE",
    "MemberKind",
    "has_reported",
    "is_permanent_learner",
    "kind_of",
    "recorded_attributes",
]

LEARNER: Final = "learner"
"""The attribute that blocks promotion. The member is a permanent learner unless the value starts with ``LEAVING``."""
LEAVING: Final = "leaving:"
"""The prefix of the ``LEARNER`` value for a member that is shutting down. The member's ``RUN`` attribute follows the
prefix, so that the marker can be dropped when the member's next process connects."""
RUN: Final = "run"
"""The attribute that distinguishes successive processes using one ephemeral directory. Not stored in the membership."""
EPHEMERAL: Final = "ephemeral"
"""The attribute that marks a member as ephemeral: it is lost for good when its host goes away, even with a disk."""
COPIES: Final = "copies"
"""The attribute that holds how many pods must store a write, on a member with ``expect`` above 1 (``copies.py``)."""
RECOVERS: Final = "recovers"
"""The attribute that holds how many seconds a member waits without a leader before taking part in quorum recovery."""
STRANDED: Final = "stranded"
"""The attribute that holds the log position of a member that is ready for quorum recovery. Sent in hellos only."""
HOLDS_LEASE: Final = "no"
"""The ``STRANDED`` value of a worker that may still rely on a lease, which a quorum recovery would revoke."""
RECOVERED: Final = "recovered"
"""The attribute that marks a quorum recovery survivor. It holds the index where the log restarted and the Unix time."""
SUCCEEDS: Final = "succeeds"
"""The attribute that holds a joining peer's previous incarnation, which the peer may replace. Without ``REPLACES``,
that incarnation never voted. With it, the incarnation was a member's, and its data is outdated."""
RESTORING: Final = "restoring"
"""The attribute that holds the number of initial voters, on the member that has restored a backup for them. The cluster
accepts no writes until it is removed (see ``restoring.py``)."""
BACKUP: Final = "backup"
"""The attribute that marks a member as having a backup location."""
CATCHING_UP: Final = "catching-up"
"""The attribute that indicates that a peer may still be missing acknowledged writes. The peer's workers poll this
attribute. Sent in hellos only."""
STORAGE: Final = "storage"
"""The attribute that holds a member's storage type: ``VOLATILE`` for memory, and absent for a disk."""
VOLATILE: Final = "memory"
ZONE: Final = "zone"
"""The attribute that holds a member's zone (``settings.zone``)."""
SPREADS: Final = "spreads"
"""The attribute that accompanies ``ZONE``. Only a leader of 0.7.0 reads it, and withholds no votes without it."""
MARKS: Final = "marks"
"""The attribute of a member that marks the leases of its service registrations, which 0.7.0 does not (see
``services/drains.py``)."""
LEASE: Final = "lease"
"""The attribute that holds a member's vote lease, which is how long it refuses to vote after responding to a leader.
Present only if ``settings.lease_reads`` is on. The value includes both the election timeout in ticks and the tick
length, because the actual duration may be one tick shorter than the timeout."""
ANNOUNCEMENT_PREFIX: Final = "says:"
"""The name prefix of attributes that a member adds at run time (see ``announcements.py``)."""
VERSION: Final = "version"
"""The attribute that holds a member's replikv version (see ``releases.py``)."""
COMMANDS: Final = "commands"
"""The attribute that holds the highest replikv command version that a member supports, in decimal."""
MACHINE: Final = "machine"
"""The attribute that holds a member's StateMachine version in decimal. Absent if the member has no StateMachine."""
EMPTY: Final = "empty"
"""The attribute that marks a peer that has never voted and has no log. It is not stored in the membership, because it
stops being true at the first election."""
REPLACES: Final = "replaces"
"""The attribute that lets a joining peer replace a member that has the same node id and lost its disk. Not stored in
the membership."""
REJOINS: Final = "rejoins"
"""The attribute that marks a rejoining peer that still responds under its previous incarnation. Sent in hellos only.
Its value is the index and term of the last entry that the peer knows to be committed, or a placeholder."""
PREVIOUS_INCARNATION: Final = "former"
"""The attribute that holds a rejoining peer's previous incarnation. The join request is then valid only in a cluster
whose membership records that incarnation. Not stored in the membership."""
NAME: Final = "cluster"
"""The attribute that holds ``settings.cluster_name``, if set. Restarting without a name keeps the recorded name."""
PARTNER: Final = "partner"
"""The attribute that each voter in a two-voter cluster uses to report the other voter's incarnation (see
``disk_rollback.py``). Sent in hellos only."""
INITIAL_MEMBERS: Final = "founders"
"""The attribute that lists the initial members for ``expect=`` (see ``initial_members.py``). Sent in hellos only."""
WORKER_OF: Final = "worker-of"
"""The attribute with which a joining worker asks the peer with this node id for a snapshot by reference (see
``snapshots/references.py``). Sent only in the hello of that call."""
REPLAYS: Final = "replays"
"""Sent with ``WORKER_OF`` by a worker that will apply a reference's commands to its own StateMachine."""
SILENT: Final = "silent"
"""The attribute that is set on a removal if the leader removed the member for being unreachable."""
UNRECORDED: Final = frozenset(
    {CATCHING_UP, EMPTY, PREVIOUS_INCARNATION, INITIAL_MEMBERS, PARTNER, REJOINS, REPLACES, RUN, STRANDED, SUCCEEDS}
    | {HOST_CERTIFICATE}
)
"""The attributes that are never stored in the membership."""
GRANTED: Final = frozenset({LEARNER, RECOVERED, RESTORING})
"""The attributes that are set by the cluster rather than by the member."""


class MemberKind(enum.Enum):
    """What a member's data survives. Each value is the pair of :attr:`is_volatile` and :attr:`is_ephemeral`."""

    DURABLE = False, False
    """A member with a data directory, on a host that is expected to come back."""
    EPHEMERAL = False, True
    """A member whose data directory survives a restart of its process, but not the deletion of its pod."""
    VOLATILE = True, False
    """An in-memory member, such as a worker. It may come back under the same node id, but without its data."""
    VOLATILE_EPHEMERAL = True, True
    """An in-memory member in a pod."""

    @property
    def is_volatile(self) -> bool:
        """Whether the member keeps its data in memory."""
        return self.value[0]

    @property
    def is_ephemeral(self) -> bool:
        """Whether silence from the member is more likely to mean a deleted pod than a restart."""
        return self.value[1]

    @property
    def is_durable(self) -> bool:
        """Whether the member is expected to come back with its data after it stops."""
        return self is MemberKind.DURABLE


def kind_of(attributes: Mapping[str, str]) -> MemberKind:
    """Return the kind of a member with these attributes. A member that has not reported any counts as durable."""
    if attributes.get(STORAGE) == VOLATILE:
        return MemberKind.VOLATILE_EPHEMERAL if EPHEMERAL in attributes else MemberKind.VOLATILE
    return MemberKind.EPHEMERAL if EPHEMERAL in attributes else MemberKind.DURABLE


def has_reported(attributes: Mapping[str, str]) -> bool:
    """Return whether any of the attributes came from the member itself. None do until it first connects."""
    return not GRANTED.issuperset(attributes)


def is_permanent_learner(attributes: Mapping[str, str]) -> bool:
    """Return whether a member with these attributes remains a learner across restarts."""
    return not attributes.get(LEARNER, LEAVING).startswith(LEAVING)


def recorded_attributes(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the subset of the attributes that is stored in the membership."""
    return {name: value for name, value in attributes.items() if name not in UNRECORDED}
