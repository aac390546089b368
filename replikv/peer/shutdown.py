"""The final steps of a graceful shutdown, and the deadline that they share."""

from __future__ import annotations

import math

import trio

from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE

__all__ = ["Departure", "ShutdownDeadline"]


class Departure:
    """The shutdown steps that run after the data directory is released, so that they do not delay a successor."""

    def __init__(self, runtime: Runtime, backup: ContinuousBackup | None, *, leader: str, last_copy: bool) -> None:
        """``leader`` is the id of the last known leader at the time the shutdown started."""
        self._node_id = node_id = runtime.identity.node_id
        self._backup = backup
        # Durable voters lose their leader when they stop one after another. Ephemeral voters only do so in a crash.
        self._has_every_write = leader != NO_NODE or runtime.admission.own_kind.is_durable
        # The last voter to stop has every committed write. If voters are not demoted on shutdown, it is the last leader
        # that has every committed write.
        votes = runtime.admission.membership.is_voter(node_id)
        follows = {leader, runtime.driver.node.raft.leader}.isdisjoint({NO_NODE, node_id})
        self._cluster_continues = not last_copy and (follows or not votes)
        self.holds_last_copy = last_copy and runtime.replica.keyspace.revision > 0
        """Whether the data now exists only in this peer's ephemeral storage."""

    async def back_up(self) -> None:
        """Write a final backup, if there is a backup location. Failures are logged."""
        backup = self._backup
        if backup and await backup.finish(
            cluster_continues=self._cluster_continues, has_every_write=self._has_every_write
        ):
            self.holds_last_copy = False

    def warn(self) -> None:
        """Log that the data may be lost. A process cannot tell whether its pod is being deleted."""
        advice = "the last backup failed" if self._backup else "set backup= or REPLIKV_BACKUP to keep it"
        reason = f"no other running member has the data, so it will be lost if this pod is being deleted; {advice}"
        get_logger("peer", node=self._node_id).warning("the last copy of the data is stopping", reason=reason)


class ShutdownDeadline:
    """A deadline shared by all shutdown steps: releasing leases, transferring leadership and flushing writes.

    A program may hold several leases and exit their context managers one after another. If the cluster is unreachable,
    each would wait for ``shutdown_timeout_s``. Instead, the first step that waits sets the deadline, and later steps
    share it until the cluster responds. The deadline has to be inferred this way because a shutdown is not announced:
    an exception such as KeyboardInterrupt simply unwinds the stack.
    """

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._deadline = -math.inf
        self._final = False

    @property
    def peer_is_stopping(self) -> bool:
        """Whether the whole peer is shutting down, rather than just releasing a lease."""
        return self._final

    def deadline(self) -> float:
        """Return the deadline, on trio's clock, for a step that starts now. It may already have passed."""
        now = trio.current_time()
        # If the deadline passed this long ago, the program must have kept running, so this step gets a new deadline.
        if not self._final and now > self._deadline + self.limit_s:
            self._deadline = now + self.limit_s
        return self._deadline

    def answered(self) -> None:
        """Record a response from the cluster. The next step gets the full timeout, unless the peer is stopping."""
        if not self._final:
            self._deadline = -math.inf

    def begin_peer_shutdown(self) -> float:
        """Fix the deadline for the peer's shutdown and return it. Later responses no longer extend it."""
        deadline = self.deadline()
        self._final = True
        return deadline
