"""Checks for how a peer catches up, quiesces, holds leases, rejoins and shuts down."""

from replikv.cluster.lifecycle import Lifecycle
from replikv.errors import RemovedError
from replikv.peer.bootstrap.decisions import Decisions
from replikv.peer.bootstrap.disk_rollback import RollbackCheck
from replikv.peer.bootstrap.rejoining import Decision, Rejoin
from replikv.peer.driver import Driver
from replikv.peer.quiescence import Quiescence
from replikv.peer.requests.batching import BatchWindow
from replikv.peer.shutdown import ShutdownDeadline
from replikv.peer.supervisor import Supervisor
from replikv.raft.core import Raft
from replikv.raft.messages import Heartbeat, Message
from replikv.raft.roles import Role
from replikv.storage.meta import UNFINISHED_OUTDATED_NAME
from replikv.store.leases import Lease
from replikv.testing.simulator.lease_invariants import ManagedLease
from replikv.testing.simulator.oracle import ObservedNode, describe
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, host_of, node_of
from replikv.testing.simulator.world import violated
from replikv.transport.refusals import Removal

__all__ = ["LifecycleChecks"]


class LifecycleChecks(Checks):
    """The peer lifecycle checks for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        # The keys are the peers that are shutting down. A value is True if all other hosts were ready when that peer
        # began its shutdown.
        self._shutting_down: dict[ObservedNode, bool] = {}
        # For each process, the time when its application last received a response from the cluster. Each response
        # restarts the shutdown timeout. Responses that arrive after the peer has begun to stop are not counted.
        self._answered_at: dict[Process, float] = {}
        self._before(ShutdownDeadline, "answered", self._record_response)
        self._after(Lifecycle, "finish_jobs", self._check_jobs_finished)
        self._after(Decisions, "caught_up", self._check_caught_up)
        self._after(Quiescence, "sleep", self._check_quiescence)
        self._after(BatchWindow, "extend", self._count_wait)
        self._after(Lease, "__init__", self._record_lease)
        if self._options.lease_reads:
            self._after(Driver, "_step", lambda process, *step, **_: process.oracle.read_leases.stepped(process, *step))
            self._after(Raft, "send", lambda process, _, message, **__: process.oracle.read_leases.sending(message))
        self._before(Decisions, "_record", self._check_decision)
        self._after(RollbackCheck, "inspect", self._check_heartbeat_commit)
        self._after(Decisions, "on_disk_rollback", self._check_rollback)
        self._before(Supervisor, "_rejoin", self._check_rejoin)
        self._after(Supervisor, "_shut_down", self._check_shutdown)
        self._before(Supervisor, "_shut_down", self._record_shutdown_start)

    def _check_caught_up(self, process: Process, decisions: Decisions, **_: object) -> None:
        node = node_of(decisions._runtime.driver)
        if node.driver.applier.index < node.committed_before:
            violated(
                "accurate readiness",
                f"{process.name} counts as caught up, but is missing writes that were committed before it started",
            )

    def _check_quiescence(self, process: Process, quiescence: Quiescence, **_: object) -> None:
        """Check that a quiescent follower wakes up within an election timeout of its leader's last message."""
        silent_s = process.current_time() - quiescence.last_heartbeat_at
        self._world.counts["followers quiesced"] += silent_s > 0
        paused = process.stalled_until > self._world.now - silent_s - 1 or self._options.clock_jumps
        if silent_s > quiescence._settings.election_timeout_s and not paused:
            violated(
                "failures are noticed",
                f"{process.name} stayed quiescent for {silent_s:.1f} s without hearing from a leader",
            )

    def _count_wait(self, *_: object, result: bool) -> None:
        self._world.counts["waits for more commands"] += result

    def _record_lease(self, process: Process, lease: Lease, *_: object, **__: object) -> None:
        process.oracle.lease_invariants.record_holder(ManagedLease(process, lease))

    def _check_decision(self, process: Process, decisions: Decisions, decision: Decision) -> None:
        if decisions.decision is not None:
            return
        node, oracle = node_of(decisions._runtime.driver), process.oracle
        record = node.driver.admission.membership.members.get(node.node_id)
        newest = oracle.membership.members.get(node.node_id)
        # Delayed join requests can replace a new learner and add it again. It may be refused in between.
        added_again = record and newest and record.bound_index < newest.bound_index
        has_joined = record and record.incarnation == node.incarnation and not added_again
        needed = oracle.membership.is_voter(node.node_id) or has_joined
        if oracle.is_member(node) and needed and node.incarnation not in oracle.lost:
            violated(
                "membership stability",
                f"{node.node_id} is a member with intact data, but decided to give up its membership: {decision!r}",
            )
        lately_s = min(node.driver.settings.election_timeout_s, self._world.now - node.began_at)
        heard = oracle.leaderless_s(node) < lately_s and not self._options.clock_jumps
        if oracle.removed.get(node.node_id):
            self._world.counts["members that returned after being removed as unresponsive"] += 1
            forgotten = [each for each in decisions._runtime.refusals.values() if each.removal is Removal.FORGOTTEN]
            if isinstance(decision, RemovedError) and not any(str(each) in str(decision) for each in forgotten):
                violated(
                    "membership stability",
                    f"{node.node_id} was removed as unresponsive, but stopped instead of rejoining: {decision}",
                )
        elif node.node_id in oracle.removed and heard and record is None:
            self._world.counts["running members removed"] += 1
            if not isinstance(decision, RemovedError) and not decisions._removed_before:
                violated(
                    "removed members stay out",
                    f"{node.node_id} was removed on request, but decided to rejoin: {decision!r}",
                )

    def _check_heartbeat_commit(
        self, process: Process, check: RollbackCheck, message: Message, result: str | None
    ) -> None:
        """Check that a heartbeat does not commit entries from earlier terms.

        After a disk rollback, the follower may hold stale entries that the cluster has since overwritten.
        """
        raft = check._raft
        commits = type(message) is Heartbeat and message.term >= raft.term and message.commit > raft.log.committed
        if commits and result is None and raft.log.last_entry_id()[1] != message.term:
            violated(
                "old disks do not vote",
                f"{process.name} committed entries without checking that they match the leader's log",
            )

    def _check_rollback(
        self, process: Process, decisions: Decisions, message: Message, *_: object, **__: object
    ) -> None:
        node, sender = node_of(decisions._runtime.driver), process.oracle.nodes[message.sender]
        if node.driver.outdated:
            return
        self._world.counts["disk rollbacks repaired without rejoining"] += 1
        if node.raft.term <= message.term:
            violated(
                "old disks do not vote", f"{node.node_id} lost entries that the leader relies on, but kept its term"
            )
        if len(sender.raft.membership.voters) != 2 and len(process.oracle.membership.voters) != 2:
            violated("old disks do not vote", f"{node.node_id} detected a disk rollback, but kept participating")

    def _check_rejoin(self, process: Process, supervisor: Supervisor, rejoin: Rejoin) -> None:
        node = node_of(supervisor.driver)
        if rejoin.outdated and node.volume is not None:
            if not any(path.name in ("outdated", UNFINISHED_OUTDATED_NAME) for path in node.volume.disk.files()):
                if node.volume.disk.calls[-1] == ("create", UNFINISHED_OUTDATED_NAME):
                    return  # the disk has no room even for an empty file, so the peer is about to try again
                violated(
                    "old disks do not vote",
                    f"{process.name} did not mark its disk as outdated, so it would vote again after a restart",
                )
            node.volume.outdated_incarnation = node.incarnation

    def _is_steady(self, process: Process) -> bool:
        """Return whether the rest of the cluster, excluding this process, is healthy."""
        host = host_of(process)
        others = [other for other in host.site.hosts if other is not host and (other.enabled or other.deleted)]
        return self._options.undisturbed and len(others) >= 2 and all(other.ready for other in others)

    def _record_response(self, process: Process, leaving: ShutdownDeadline) -> None:
        if not leaving.peer_is_stopping:
            self._answered_at[process] = self._world.now

    def _check_jobs_finished(self, process: Process, lifecycle: Lifecycle, **_: object) -> None:
        """The jobs' grace periods are shorter than the shutdown timeout, so that bounds the wait for them, too."""
        if lifecycle.jobs.has_jobs:
            limit_s = lifecycle.settings.shutdown_timeout_s / (1 - self._options.drift) + 0.3
            if self._world.now > max(process.stopped_at, process.stalled_until) + limit_s:
                violated("graceful shutdown", f"{process.name} waited too long for its jobs")
            self._answered_at[process] = self._world.now

    def _record_shutdown_start(self, process: Process, supervisor: Supervisor) -> None:
        if supervisor.caught_up and process.stopping:
            self._shutting_down[node_of(supervisor.driver)] = self._is_steady(process)

    def _check_shutdown(self, process: Process, supervisor: Supervisor, **_: object) -> None:
        node, membership = node_of(supervisor.driver), process.oracle.membership
        # A worker stops its own peer and then the host's, and each has the full timeout.
        limit_s = len(process.nodes) * node.driver.settings.shutdown_timeout_s / (1 - self._options.drift) + 0.3
        since = max(process.stopped_at, process.stalled_until, self._answered_at.get(process, 0.0))
        if self._world.now > since + limit_s:
            violated("graceful shutdown", f"{process.name} took longer than shutdown_timeout_s to stop")
        if node not in self._shutting_down or not self._options.undisturbed:
            return
        self._world.counts["graceful shutdowns"] += 1
        if self._options.disposable and membership.is_voter(node.node_id) and membership.voters != {node.node_id}:
            violated("graceful shutdown", f"{node.node_id} stopped without giving up its vote: {describe(membership)}")
        if self._shutting_down[node] and self._is_steady(process):
            if node.raft.role is Role.LEADER:
                violated("graceful shutdown", f"{node.node_id} stopped without transferring leadership")
            if held := supervisor.lease_holders.running:
                violated("graceful shutdown", f"{node.node_id} stopped without releasing the leases {sorted(held)}")
