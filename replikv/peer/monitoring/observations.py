"""The facts about a peer that ``health.py`` collects and ``doctor.py`` turns into findings."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from replikv.peer.membership.description import MemberKind
from replikv.transport.refusals import Refusal

__all__ = ["Contact", "Divergence", "FollowerLag", "Observations", "SnapshotSending"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    """This peer's view of its connection to another member."""

    node_id: str
    silent_s: float = 0.0
    """The time since the member last connected or sent a frame. Infinite if it has done neither since this peer
    started."""
    connected: bool = True
    """Whether the outgoing connection to the member is up."""
    away_s: float = math.inf
    """The time since the connection was lost."""
    kind: MemberKind = MemberKind.DURABLE
    address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotSending:
    """A snapshot that is being sent to a follower."""

    since_s: float
    bytes_sent: int
    stalled_s: float
    """The time since data was last sent, or since the transfer started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowerLag:
    """The leader's view of a follower's replication progress."""

    node_id: str
    lag_entries: int = 0
    """The leader's last index minus the follower's match index."""
    stalled_s: float = 0.0
    """The time since the match index last advanced, or since the follower fell behind."""
    snapshot: SnapshotSending | None = None
    snapshot_failure: str = ""
    """Why snapshot transfers to the follower keep failing, or an empty string."""
    breaks: int = 0
    """The number of times the follower has disconnected since its match index last advanced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Divergence:
    """Another member whose replica was found to differ from this peer's."""

    node_id: str
    position: int
    own: str
    other: str
    """The digests of this peer's replica (``own``) and of the member's replica (``other``) at ``position``."""
    outvoted: bool
    """Whether a majority of the voters agrees with this peer's digest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observations:
    """A point-in-time view of a peer's health. The defaults describe a healthy peer."""

    node_id: str
    role: str
    """The Raft role, as in :class:`~replikv.peer.monitoring.status.Status`."""
    election_timeout_s: float
    leader: str | None
    leader_since_s: float
    """The time since ``leader`` last changed. If ``leader`` is None, this is how long there has been no leader."""

    address: str = ""
    is_worker: bool = False
    """Whether this is a worker's in-memory replica, as opposed to its host's peer."""
    has_directory: bool = True

    bootstrap_diagnosis: str | None = None
    """A message that describes which members this peer is waiting for. It is only set until the cluster has been
    bootstrapped, and may be empty."""

    # -- the membership ------------------------------------------------------------------------------------------------
    voters: Collection[str]
    outgoing: Collection[str] = ()
    """The voters of the old configuration during joint consensus."""
    membership_change_s: float = 0.0
    """How long the current membership change has been in progress, including joint consensus, or 0 if there is none."""
    crowded_zone: str = ""
    """The finding about a zone that has held half of the votes for a while, or an empty string."""
    recovers_after_s: float = math.inf
    """The time without a leader after which quorum recovery starts, or infinity if it never does."""
    recovery_obstacle: str = ""
    recovered_ago_s: float = math.inf
    restored_ago_s: float = math.inf
    restore_notice: str = ""
    """What may be wrong with the backup that the cluster was restored from, or an empty string."""
    unfinished_restore: str = ""
    """The finding for a restore that has not reached enough members for the cluster to accept writes, if any."""
    held_writes: str = ""
    """The finding for writes that are waiting for a second pod, if any."""
    unlisted: Collection[str] = ()
    """The ephemeral members, possibly including this peer, that the DNS name in their ``join=`` does not list."""
    listed_non_members: Collection[str] = ()
    """The nodes in this peer's ``members=`` that were removed, or have not joined yet."""

    # -- other members -------------------------------------------------------------------------------------------------
    contacts: Collection[Contact] = ()
    """The connection state of every other member."""
    restart_s: float = 0.0
    """How long a member may be disconnected before it is reported, to allow for a planned restart."""
    followers: Collection[FollowerLag] = ()
    """The replication progress of every other member. Only set on the leader."""
    refused_by: Mapping[str, Refusal] = field(default_factory=dict)
    """Members that reject this peer, by node id."""
    refused: Mapping[str, Refusal] = field(default_factory=dict)
    """Members that this peer rejects, by node id."""
    certificate_is_rejected: bool = False
    """Whether this peer knows that its own certificate makes new connections fail."""

    backup_failures: Mapping[str, str] = field(default_factory=dict)
    """Maps each member whose continuous backup is failing, including this peer, to the reason."""

    divergences: Collection[Divergence] = ()
    blocked_by: Mapping[str, str] = field(default_factory=dict)
    """The members that block an upgrade to a newer command version, each with the reason. Only versions that this peer
    supports are considered."""
    smaller_limits: Mapping[str, str] = field(default_factory=dict)
    """The members whose size limits are lower than those of the others, each with a description of what it refuses."""

    # -- the map -------------------------------------------------------------------------------------------------------
    state_bytes: int = 0
    state_bytes_max: int = 1 << 62
    keys: int = 0
    keys_max: int = 1 << 62
    """The key limit. Like ``state_bytes_max``, this is the cluster-wide value that all replicas enforce."""
    key_leases: int = 0
    other_leases: int = 0
    leases_max: int = 1 << 62
    """The limit on the leases of keys with a TTL, and separately on all other leases."""

    # -- this process --------------------------------------------------------------------------------------------------
    unapplied_entries: int = 0
    """The number of committed entries that this peer has not applied yet."""
    unapplied_s: float = 0.0
    """How long this peer has had a backlog of unapplied entries without ever clearing it."""
    stall_s: float = 0.0
    """The duration of the longest recent event loop stall."""
    stall_ago_s: float = math.inf
    clock_jump_s: float = 0.0
    """How far the wall clock jumped relative to the monotonic clock. Negative if it was set back."""
    clock_jump_ago_s: float = math.inf
    lease_reads: bool = False
    proposals_in_flight: int = 0
    proposals_max: int = 0
    """The value of ``Settings.proposals_max``, or 0 if unknown."""

    # -- the local disk ------------------------------------------------------------------------------------------------
    disk_full: bool = False
    """Whether a write is blocked waiting for disk space."""
    full_voters: tuple[str, ...] = ()
    """The other voters that report a full disk."""
    no_descriptor: str = ""
    """The error message if a write is blocked because no file descriptor is available. Otherwise empty."""
    disk_waits_s: float = 0.0
    """How long writes have been pending without any of them completing."""
    disk_free_bytes: int | None = None
    """The free disk space, or None if it is unknown or the peer has no disk."""
    disk_needed_bytes: int = 0
    """The disk space needed for two more log segments and the next snapshot."""
    snapshot_failure: str = ""
    """Why this peer's last snapshot failed. Cleared once a snapshot succeeds."""
    machine_failure: str = ""
    """Like ``snapshot_failure``, if the application's StateMachine is the cause."""
    receiving_failure: str = ""
    """Why this peer could not store the snapshot that it needs, or an empty string."""
