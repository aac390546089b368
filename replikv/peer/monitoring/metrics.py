"""What a peer counts and measures, as plain data.

Each part of the peer has its own counters, and changes them once per batch or sync, not per command.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from types import MappingProxyType

from replikv.peer.driver import Driver
from replikv.peer.monitoring.histograms import Histogram
from replikv.peer.monitoring.unavailability import unreachable_voters
from replikv.raft.roles import Role
from replikv.storage.base import Storage

__all__ = ["Histogram", "Metrics", "metrics_of"]


@dataclasses.dataclass(frozen=True, slots=True)
class Metrics:
    """What a peer has counted and measured since it was started. Sizes and indexes are those of this moment."""

    node_id: str
    """The name of this peer."""
    leader: str | None
    """The leader that this peer knows."""
    term: int
    """The term of Raft."""
    commit_latency_s: Histogram
    """The time from a call on this peer, such as a put, until it had its result. Measured for the oldest command of a
    batch, and for one batch at a time."""
    sync_s: Histogram
    """The time of a write to the log on disk, with its sync. Empty for a peer in memory."""
    proposals: int
    """The commands of this peer's callers that were handed to the leader."""
    failed_proposals: int
    """Those and other commands whose callers got UnavailableError or OutcomeUnknownError."""
    applied_commands: int
    """The commands of all peers that this replica has applied, without those that came with a snapshot."""
    leader_changes: int
    """The terms in which this peer has seen a leader."""
    commit_index: int
    """The last entry of the log that this peer knows to be committed."""
    applied_index: int
    """The last entry that its replica has applied."""
    log_entries: int
    """The entries that are kept in the log."""
    log_bytes: int
    """Their size. The files are larger, because they are allocated in advance."""
    snapshot_bytes: int
    """The size of the newest snapshot; 0 without one."""
    state_bytes: int
    """The size of the map, as ``Settings.state_bytes_max`` limits it."""
    history_bytes: int
    """The size of the kept history of the map."""
    disk_free_bytes: int | None
    """The free space on the disk of ``data_dir``; None without one."""
    keys: int
    """The keys of the map."""
    sessions: int
    """The sessions in the replicated state: one for each start of a peer, until the oldest are dropped."""
    leases: int
    """The leases that are granted."""
    watches: int
    """The open watches and subscriptions of this process."""
    voters: int
    """The members that vote."""
    learners: int
    """The members that do not vote."""
    unreachable_voters: int
    """The voters that this peer cannot reach."""
    lags: Mapping[str, int]
    """On the leader, how many entries of the log each other member lacks; empty on all other peers."""
    failing_backups: int = 0
    """The members whose last attempt at a continuous backup failed."""


def metrics_of(storage: Storage, driver: Driver, *, watches: int, failing_backups: int) -> Metrics:
    """The metrics of a peer at this moment. O(members)."""
    raft, replica, proposals = driver.node.raft, driver.replica, driver.proposals
    image, membership = storage.image, driver.admission.membership
    last_index = raft.log.last_index()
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
        learners=len(membership.learners),
        unreachable_voters=len(unreachable_voters(driver)),
        lags=MappingProxyType(
            {
                node_id: max(0, last_index - progress.match)
                for node_id, progress in raft.tracker.progress.items()
                if raft.role is Role.LEADER and node_id != driver.node_id
            }
        ),
    )
