"""Tracks a peer's health over time for ``doctor()``: how long it has been stalled, lagging or disconnected."""

import math
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

import trio

from replikv.peer.bootstrap.quorum_recovery import QuorumRecovery
from replikv.peer.membership.announcements import backup_failures
from replikv.peer.membership.zones import CROWDED_S, crowded_zone_finding
from replikv.peer.monitoring.dns_listing import unlisted_members
from replikv.peer.monitoring.doctor import ELECTION_TIMEOUTS, RECENT_S, RECOVERY_NOTICE
from replikv.peer.monitoring.full_disks import full_voters
from replikv.peer.monitoring.observations import Contact, FollowerLag, Observations, SnapshotSending
from replikv.peer.monitoring.restores import restore_in, restore_notice
from replikv.peer.monitoring.unavailability import held_writes, unfinished_restore
from replikv.peer.runtime import Runtime
from replikv.process.logs import get_logger
from replikv.raft.membership import Membership
from replikv.raft.progress import Progress
from replikv.raft.roles import Role

__all__ = ["HealthTracker"]

AWAY_S = 10.0
"""Members disconnected for longer than this are checked only once per election timeout, as there may be hundreds."""

FORGET_S = 600.0
"""Once a recorded stall or clock jump is this old, a smaller one may replace it."""


@dataclass(slots=True)
class Peak:
    """The largest recent value and the time at which it was recorded."""

    size: float = 0.0
    at: float = -math.inf

    def record(self, size: float, now: float) -> None:
        if abs(size) >= abs(self.size) or now - self.at > FORGET_S:
            self.size, self.at = size, now


class HealthTracker:
    """Samples the health of a peer's runtime once per tick."""

    def __init__(self, runtime: Runtime, doctor: Callable[[], list[str]], recovery: QuorumRecovery | None) -> None:
        self._runtime = runtime
        self._recovery = recovery
        # The index and time of the last observed quorum recovery.
        self._recovered = 0, -math.inf
        # The warning about the backup that the cluster was restored from, and the time of the restore.
        self._restored = "", -math.inf
        self._searched: Membership | None = None
        self._doctor = doctor
        now = trio.current_time()
        self._settled_at = now
        self._applied_at = now
        # Maps each follower to its match index and a timestamp. The timestamp is refreshed whenever the index advances,
        # and while the follower is caught up or disconnected.
        self._matches: dict[str, tuple[int, float]] = {}
        # Maps each member to whether its link is up (or not needed), and the time at which that last changed.
        self._links: dict[str, tuple[bool, float]] = {}
        self._crowded_since = math.inf
        self._stall = Peak()
        self._jump = Peak()
        self._offset_s = wall_offset_s()
        # The time at which the leader was lost. None until a warning about the loss has been logged.
        self._logged_loss_at: float | None = None
        self._log = get_logger("peer", node=runtime.identity.node_id)
        self._record_recovery(now)

    @property
    def leader_for_s(self) -> float:
        """How long the current leader has been known, or how long there has been no leader."""
        return self._runtime.driver.leader_contact.named_for_s

    def tick(self) -> None:
        """Take a sample. Called about once per heartbeat interval."""
        now = trio.current_time()
        runtime, driver = self._runtime, self._runtime.driver
        raft = driver.node.raft
        self._stall.record(max(0.0, now - runtime.tick_due), now)
        offset_s = wall_offset_s()
        self._jump.record(offset_s - self._offset_s, now)
        self._offset_s = offset_s
        driver.leader_contact.sample_named_leader()
        self._log_leader(now)
        self._record_recovery(now)
        self._check_links(raft.tracker.membership.ids, now)
        if driver.ticks % runtime.settings.election_ticks == 0:
            crowded = crowded_zone_finding(raft.membership, runtime.settings.voters_max)
            self._crowded_since = min(self._crowded_since, now) if crowded else math.inf
        if not raft.tracker.membership.joint and raft.pending_membership_index <= raft.log.applied:
            self._settled_at = now
        if driver.applier.index >= raft.log.committed:
            self._applied_at = now
        if raft.role is Role.LEADER:
            self._track_followers(raft.tracker.progress, raft.log.last_index(), now)
        else:
            self._matches.clear()
            runtime.disconnects.clear()
            runtime.sender.failures.clear()

    def _log_leader(self, now: float) -> None:
        """Log a warning with the cause if the cluster stays without a leader for longer than an election takes.

        Log again once there is a leader.
        """
        driver, since = self._runtime.driver, self._logged_loss_at
        leader, contact = driver.node.raft.leader, driver.leader_contact
        grace_s = ELECTION_TIMEOUTS * self._runtime.settings.election_timeout_s
        if not leader and since is None and contact.named_for_s >= grace_s:
            self._logged_loss_at = contact.named_since
            self._log.warning("waiting for a leader", reason="; ".join(self._doctor()))
        elif leader and since is not None:
            self._logged_loss_at = None
            self._log.warning("leader found", leader=leader, waited_s=round(now - since, 1))

    def _record_recovery(self, now: float) -> None:
        index, unix_time = self._runtime.admission.recovery
        if index > self._recovered[0]:
            ago_s = max(0.0, time.time() - unix_time)
            self._recovered = index, now - ago_s
            if ago_s <= RECENT_S:
                self._log.warning("quorum recovered", reason=RECOVERY_NOTICE)
        if (membership := self._runtime.admission.membership) is not self._searched and not self._restored[0]:
            self._searched = membership
            if (mark := restore_in(membership)) and (notice := restore_notice(mark)):
                ago_s = max(0.0, time.time() - mark.unix_time)
                self._restored = notice, now - ago_s
                if ago_s <= RECENT_S:
                    self._log.warning("restored backup may be out of date", reason=notice)

    def _bootstrap_diagnosis(self) -> str | None:
        runtime, bootstrap = self._runtime, self._runtime.bootstrap
        if bootstrap is not None and runtime.awaits_restore:
            return bootstrap.restore_diagnosis()
        return bootstrap.diagnosis() if bootstrap is not None and runtime.driver.bootstrapping else None

    def _check_links(self, node_ids: Collection[str], now: float) -> None:
        address_book, links = self._runtime.address_book, self._links
        for node_id in links.keys() - node_ids:
            del links[node_id]
        all_due = self._runtime.driver.ticks % self._runtime.settings.election_ticks == 0
        for node_id in node_ids:
            if not all_due and node_id in links and not links[node_id][0] and links[node_id][1] < now - AWAY_S:
                continue
            up = node_id not in address_book.dialed or address_book.connected(node_id)
            if node_id not in links or links[node_id][0] is not up:
                links[node_id] = up, now

    def _track_followers(self, members: dict[str, Progress], last_index: int, now: float) -> None:
        for node_id in self._matches.keys() - members.keys():
            del self._matches[node_id]
        breaks, failures = self._runtime.disconnects, self._runtime.sender.failures
        for node_id in {*breaks, *failures}:
            now_at = members[node_id].match if node_id in members else last_index
            if now_at >= last_index or now_at != self._matches.get(node_id, (-1, now))[0]:
                breaks.pop(node_id, None)
                failures.pop(node_id, None)
        for node_id, progress in members.items():
            match, _ = self._matches.get(node_id, (-1, now))
            up, _ = self._links.get(node_id, (True, now))
            if not up or progress.match != match or progress.match >= last_index:
                self._matches[node_id] = progress.match, now

    def observations(self) -> Observations:
        """Return the current observations."""
        runtime, driver = self._runtime, self._runtime.driver
        raft, settings, now = driver.node.raft, runtime.settings, trio.current_time()
        membership = raft.tracker.membership
        own = runtime.identity.node_id
        # The disk needs room for two log segments and the next snapshot.
        free, needed = runtime.storage.free_bytes(), 2 * settings.wal_segment_bytes + driver.snapshots.taker.last_bytes
        # A stall may have just ended, in which case no tick has recorded it yet.
        self._stall.record(max(0.0, now - runtime.tick_due), now)
        self._record_recovery(now)
        was_crowded = now - self._crowded_since >= CROWDED_S
        leases = driver.replica.map.leases
        return Observations(
            node_id=own,
            address=runtime.identity.address,
            is_worker=runtime.is_worker,
            has_directory=not runtime.admission.own_kind.is_volatile,
            recovers_after_s=runtime.admission.recovers_after_s(),
            recovery_obstacle="" if self._recovery is None else self._recovery.obstacle,
            recovered_ago_s=now - self._recovered[1],
            restored_ago_s=now - self._restored[1],
            restore_notice=self._restored[0],
            unfinished_restore=unfinished_restore(driver),
            held_writes=held_writes(driver),
            crowded_zone=crowded_zone_finding(membership, settings.voters_max) if was_crowded else "",
            unlisted=unlisted_members(runtime),
            listed_non_members=runtime.decisions.listed_non_members(),
            backup_failures=backup_failures(runtime),
            role=str(raft.role),
            election_timeout_s=settings.election_timeout_s,
            leader=raft.leader or None,
            bootstrap_diagnosis=self._bootstrap_diagnosis(),
            leader_since_s=self.leader_for_s,
            voters=membership.voters,
            outgoing=membership.outgoing,
            membership_change_s=now - self._settled_at if membership.joint else 0.0,
            contacts=[self._contact(node_id) for node_id in sorted(membership.ids - {own})],
            restart_s=settings.voter_replace_after_s,
            followers=self._followers(raft.log.last_index(), now) if raft.role is Role.LEADER else (),
            divergences=list(driver.divergence_check.divergences.values()),
            blocked_by=driver.settings_keeper.blocking_members(),
            smaller_limits=driver.sizes.differing(),
            state_bytes=driver.replica.keyspace.state_bytes,
            state_bytes_max=driver.replica.cluster_settings.limits.state_bytes,
            keys=len(driver.replica.keyspace),
            keys_max=driver.replica.cluster_settings.limits.keys,
            key_leases=len(leases.key_leases) - len(leases.spare),
            other_leases=len(leases) - len(leases.key_leases),
            leases_max=driver.replica.cluster_settings.limits.leases,
            refused_by={
                node_id: refusal
                for node_id, refusal in runtime.refusals.items()
                if node_id in runtime.address_book.dialed
            },
            refused=runtime.rejections(),
            unapplied_entries=max(0, raft.log.committed - driver.applier.index),
            unapplied_s=now - self._applied_at,
            stall_s=self._stall.size,
            stall_ago_s=now - self._stall.at,
            clock_jump_s=self._jump.size,
            clock_jump_ago_s=now - self._jump.at,
            lease_reads=settings.lease_reads,
            proposals_in_flight=driver.proposals.in_flight,
            proposals_max=settings.proposals_max,
            disk_full=driver.persister.full,
            full_voters=tuple(full_voters(driver)),
            no_descriptor=driver.persister.no_descriptor,
            disk_waits_s=driver.write_pending_ticks * settings.heartbeat_interval_s,
            disk_free_bytes=free,
            disk_needed_bytes=needed,
            snapshot_failure="" if driver.snapshots.machine_failure else str(driver.snapshots.taker.failure or ""),
            machine_failure=str(driver.snapshots.machine_failure or ""),
            receiving_failure=runtime.receiver.failure_at(raft.log.committed),
        )

    def _contact(self, node_id: str) -> Contact:
        runtime = self._runtime
        last_contact = runtime.driver.voter_manager.last_contact.get(node_id)
        connected = runtime.address_book.connected(node_id)
        now = trio.current_time()
        known, since = self._links.get(node_id, (connected, now))
        link_s = now - since if known is connected else 0.0  # 0 if the link state changed since the last tick
        silent_s = (
            math.inf
            if last_contact is None
            else (runtime.driver.ticks - last_contact) * runtime.settings.heartbeat_interval_s
        )
        record = runtime.admission.membership.members.get(node_id)
        return Contact(
            node_id=node_id,
            address="" if record is None else record.address,
            # Do not count the time before the member connected, because no frame could have arrived then.
            silent_s=min(silent_s, link_s) if connected else silent_s,
            connected=connected,
            away_s=0.0 if connected else link_s,
            kind=runtime.admission.description_of(node_id).kind,
        )

    def _followers(self, last_index: int, now: float) -> list[FollowerLag]:
        runtime = self._runtime
        followers = []
        for node_id, progress in runtime.driver.node.raft.tracker.progress.items():
            if node_id == runtime.identity.node_id:
                continue
            transfer = runtime.sender.sending.get(node_id)
            failure = runtime.sender.failures.get(node_id)
            sending = None
            if transfer is not None:
                sending = SnapshotSending(
                    since_s=now - transfer.since,
                    bytes_sent=transfer.moved_bytes,
                    stalled_s=0.0 if transfer.waiting else now - transfer.moved_at,
                )
            _, moved_at = self._matches.get(node_id, (0, now))
            followers.append(
                FollowerLag(
                    node_id=node_id,
                    lag_entries=max(0, last_index - progress.match),
                    stalled_s=now - moved_at,
                    snapshot=sending,
                    snapshot_failure=failure.reason if failure is not None and failure.repeated else "",
                    breaks=runtime.disconnects[node_id],
                )
            )
        return followers


def wall_offset_s() -> float:
    """Return the wall clock time minus the monotonic time. This is constant unless the wall clock is adjusted."""
    return time.time() - time.monotonic()
