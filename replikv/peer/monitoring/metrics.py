"""A peer's metrics as plain data.

Each component keeps its own counters, and updates them once per batch or fsync rather than once per command.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from replikv.machine.replica import Replica
from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.peer.monitoring.histograms import Distribution, Histogram
from replikv.peer.monitoring.status import Status
from replikv.peer.monitoring.unavailability import unreachable_voters
from replikv.raft.roles import Role
from replikv.storage.base import Storage

__all__ = ["Histogram", "Metrics", "metrics_of", "waiting_metrics"]


@dataclass(frozen=True, slots=True)
class Metrics:
    """A peer's metrics. Counters and histograms accumulate from startup, while sizes and indexes are current values."""

    node_id: str
    """This peer's node id."""
    leader: str | None
    """The current leader as far as this peer knows, or None."""
    term: int
    """The current Raft term."""
    commit_latency_s: Histogram
    """The latency of puts and other commands issued on this peer. This is sampled: only one batch of
    commands is timed at once, and the sample is the latency of its oldest command."""
    sync_s: Histogram
    """The latency of log writes, including fsync. Empty for an in-memory peer."""
    proposals: int
    """The number of commands from this peer's callers that were submitted to the leader."""
    failed_proposals: int
    """The number of commands that failed with UnavailableError or OutcomeUnknownError, whether submitted or not."""
    applied_commands: int
    """The number of commands that this replica has applied, regardless of which peer proposed them. Commands whose
    effects were loaded from a snapshot are not counted."""
    leader_changes: int
    """The number of terms in which this peer has seen a leader."""
    commit_index: int
    """The index of the last log entry that this peer knows to be committed."""
    applied_index: int
    """The index of the last entry applied to this peer's replica."""
    log_entries: int
    """The number of entries retained in the log."""
    log_bytes: int
    """The total size of the retained log entries. The files are larger, because they are preallocated."""
    snapshot_bytes: int
    """The size of the newest snapshot, or 0 if there is none."""
    state_bytes: int
    """The size of the map, as counted against ``Settings.state_bytes_max``."""
    history_bytes: int
    """The size of the map's retained history."""
    disk_free_bytes: int | None
    """The free space on the disk that holds ``data_dir``, or None without a data directory."""
    keys: int
    """The number of keys in the map."""
    sessions: int
    """The number of sessions in the replicated state. Each peer start adds one, until the oldest are evicted."""
    leases: int
    """The number of active leases."""
    watches: int
    """The number of open watches and subscriptions in this process."""
    voters: int
    """The number of voting members."""
    learners: int
    """The number of non-voting members."""
    unreachable_voters: int
    """The number of voters that this peer cannot reach."""
    lags: Mapping[str, int]
    """The number of log entries by which each other member is behind. Empty unless this peer is the leader."""
    failing_backups: int = 0
    """The number of members whose last continuous backup attempt failed."""
    failovers: int = 0
    """The number of elections that this peer has won after a leader failed or lost its quorum. Leadership transfers,
    as in a graceful shutdown, are not counted, and neither is the first leader after this peer starts."""
    zone_voters: Mapping[str, int] = field(default_factory=dict)
    """The number of voters in each ``Settings.zone``. Voters without a zone are left out."""


def waiting_metrics(status: Status, replica: Replica, *, watches: int, failed_proposals: int) -> Metrics:
    """Return the metrics of a worker that has yet to join. It has no log, and has neither sent nor applied anything."""
    voters = [member for member in status.members.values() if member.role == "voter"]
    return Metrics(
        node_id=status.node_id,
        leader=None,
        term=status.term,
        commit_latency_s=Distribution().histogram(),
        sync_s=Distribution().histogram(),
        proposals=0,
        failed_proposals=failed_proposals,
        applied_commands=0,
        leader_changes=0,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        log_entries=0,
        log_bytes=0,
        snapshot_bytes=0,
        state_bytes=replica.keyspace.state_bytes,
        history_bytes=replica.keyspace.history_bytes,
        disk_free_bytes=None,
        keys=len(replica.keyspace),
        sessions=len(replica.sessions.table),
        leases=len(replica.map.leases),
        watches=watches,
        voters=len(voters),
        zone_voters=dict(Counter(member.zone for member in voters if member.zone)),
        learners=len(status.members) - len(voters),
        unreachable_voters=sum(not member.reachable for member in voters),
        lags={},
    )


def metrics_of(storage: Storage, driver: Driver, *, watches: int, failing_backups: int) -> Metrics:
    """Return a peer's current metrics. This takes O(members) time."""
    raft, replica, proposals = driver.node.raft, driver.replica, driver.proposals
    image, membership = storage.image, driver.admission.membership
    last_index = raft.log.last_index()
    zones = (Description.of(membership.members[node_id]).zone for node_id in sorted(membership.voters))
    return Metrics(
        node_id=driver.node_id,
        leader=raft.leader or None,
        term=raft.term,
        commit_latency_s=proposals.latency.histogram(),
        sync_s=driver.persister.syncs.histogram(),
        proposals=proposals.sent,
        failed_proposals=proposals.failed,
        applied_commands=driver.applier.commands,
        leader_changes=driver.leader_changes,
        failovers=driver.failovers,
        commit_index=raft.log.committed,
        applied_index=driver.applier.index,
        log_entries=image.last_index() + 1 - image.first_index(),
        log_bytes=image.log_bytes,
        snapshot_bytes=storage.snapshot_bytes,
        state_bytes=replica.keyspace.state_bytes,
        history_bytes=replica.keyspace.history_bytes,
        disk_free_bytes=storage.free_bytes(),
        keys=len(replica.keyspace),
        sessions=len(replica.sessions.table),
        leases=len(replica.map.leases),
        watches=watches,
        failing_backups=failing_backups,
        voters=len(membership.voters),
        zone_voters=dict(Counter(filter(None, zones))),
        learners=len(membership.learners),
        unreachable_voters=len(unreachable_voters(driver)),
        lags={
            node_id: max(0, last_index - progress.match)
            for node_id, progress in raft.tracker.progress.items()
            if raft.role is Role.LEADER and node_id != driver.node_id
        },
    )
