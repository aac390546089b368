"""Reports a peer's status, metrics, readiness and problems to the application."""

import contextlib
import dataclasses
from collections.abc import Sequence

import trio

from replikv.errors import ClusterClosedError, UnavailableError
from replikv.peer.access import PeerState
from replikv.peer.membership.announcements import backup_failures
from replikv.peer.membership.readiness import unready_reason
from replikv.peer.monitoring.doctor import worker_notices
from replikv.peer.monitoring.metrics import Metrics, metrics_of, waiting_metrics
from replikv.peer.monitoring.status import Status, status_of
from replikv.peer.monitoring.unavailability import unreachable_voters
from replikv.peer.supervisor import Supervisor
from replikv.process.callers import check_may_wait, may_wait
from replikv.process.logs import get_logger
from replikv.process.stopping import check_not_stopped
from replikv.raft.roles import Role

__all__ = ["Monitor"]


class Monitor:
    """A view of a peer. Everything except :meth:`start_waiting` and :meth:`wait_ready` works from any thread."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._access = supervisor.access
        self._settings = supervisor.config.settings
        self._log = get_logger("peer", node=supervisor.node_id)
        self.copied: Status | None = None
        """The status to report while the peer is ``WAITING``, as of the moment that it copied its host's replica."""
        self._copied_at = 0.0

    def start_waiting(self, copied: Status) -> None:
        """Put the peer in the ``WAITING`` state, now that it has copied its host's replica and status."""
        self.copied, self._copied_at = copied, trio.current_time()
        self._access.enter(PeerState.WAITING)

    @property
    def is_leader(self) -> bool:
        """Whether this peer believes that it is the leader. A newer leader may already have been elected."""
        if self._access.thread is not None:
            self._access.thread.check_process()
        return self._access.is_open and self._supervisor.driver.node.raft.role is Role.LEADER

    @property
    def ready(self) -> bool:
        """Implement :meth:`Cluster.ready`, except for its check that the event loop is responsive."""
        if (
            not self._access.is_open
            or not self._supervisor.caught_up
            or self._supervisor.is_leaving
            or self._supervisor.shutdown_deadline.peer_is_stopping
        ):
            return False
        return not self._why_unready(())

    async def wait_ready(self) -> None:
        """Implement :meth:`Cluster.wait_ready`."""
        self._access.check_open()
        self._access.check_thread()
        if not may_wait():
            await self._supervisor.wait_leader()  # fails at once if there is none
        warn_at, logged = trio.current_time() + self._settings.request_timeout_s, ""
        while True:
            with contextlib.suppress(UnavailableError):
                await self._supervisor.barrier()
                reason = self._why_unready(unreachable_voters(self._supervisor.driver))
                if not reason:
                    if logged:
                        self._log.warning("ready")
                    return
                if reason != logged and trio.current_time() >= warn_at:
                    self._log.warning("waiting to be ready", reason=reason)
                    logged = reason
            check_may_wait()
            check_not_stopped()
            await trio.sleep(self._settings.heartbeat_interval_s / 2)

    def _why_unready(self, missing: Sequence[str]) -> str:
        membership, host = self._supervisor.runtime.admission.membership, self._supervisor.config.host
        of_host = "" if host is None else host.unready_reason(membership, self._settings)
        return of_host or unready_reason(self._supervisor.node_id, membership, missing, self._settings)

    def status(self) -> Status:
        """Implement :meth:`Cluster.status`."""
        self._access.check_open()

        def read() -> Status:
            if (copied := self.copied) is not None and self._access.is_waiting:
                waited_s = trio.current_time() - self._copied_at
                return dataclasses.replace(copied, leader_for_s=copied.leader_for_s + waited_s)
            runtime, health = self._supervisor.runtime, self._supervisor.health
            leader_for_s = 0.0 if health is None else health.leader_for_s
            backup, certificate = self._supervisor.backup, self._supervisor.certificate
            return status_of(runtime.identity, runtime.driver, backup, certificate, leader_for_s=leader_for_s)

        return self._access.call(read, self._settings.election_timeout_s)

    def metrics(self, *, watches: int) -> Metrics:
        """Implement :meth:`Cluster.metrics`."""
        self._access.check_open()

        def read() -> Metrics:
            if self.copied is not None and self._access.is_waiting:
                failed = self._supervisor.proposals.failed
                return waiting_metrics(self.copied, self._supervisor.replica, watches=watches, failed_proposals=failed)
            storage, runtime = self._supervisor.storage, self._supervisor.runtime
            return metrics_of(storage, runtime.driver, watches=watches, failing_backups=len(backup_failures(runtime)))

        return self._access.call(read, self._settings.election_timeout_s)

    def doctor(self) -> list[str]:
        """Implement :meth:`Cluster.doctor`."""
        try:
            return self._access.call(self._supervisor.diagnose, self._settings.election_timeout_s)
        except UnavailableError as exc:
            return [str(exc)]

    def notices(self) -> list[str]:
        """Return this peer's notices. Some are missing while its event loop is blocked, as :meth:`doctor` reports."""
        return self._supervisor.transport_notices() + self._worker_notices()

    def _worker_notices(self) -> list[str]:
        thread, timeout_s = self._access.thread, self._settings.election_timeout_s

        def read() -> list[str]:
            health = self._supervisor.health
            return [] if health is None else worker_notices(health.observations())

        if self._supervisor.config.host is not None and thread is not None and thread.is_responsive(timeout_s / 2):
            with contextlib.suppress(UnavailableError, ClusterClosedError):
                return thread.call(read, timeout_s)
        return []
