"""The last steps of a peer that shuts down gracefully, and the time that it may spend on them."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import trio

from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE

if TYPE_CHECKING:
    from replikv.peer.runtime import Runtime
    from replikv.peer.snapshots.continuous import ContinuousBackup

__all__ = ["Departure", "ShutdownDeadline"]


class Departure:
    """What remains to be done once a peer has released its directory, so that no successor has to wait for it."""

    def __init__(self, runtime: Runtime, backup: ContinuousBackup | None, *, leader: str, last_copy: bool) -> None:
        """``leader`` is the one that the peer knew when it began to shut down."""
        self._node_id = node_id = runtime.identity.node_id
        self._backup = backup
        self._had_leader = leader != NO_NODE
        # The last voter has every committed write. Where voters keep their votes, the last leader has.
        votes = runtime.admission.membership.is_voter(node_id)
        follows = {leader, runtime.driver.node.raft.leader}.isdisjoint({NO_NODE, node_id})
        self._cluster_continues = not last_copy and (follows or not votes)
        self.holds_last_copy = last_copy and runtime.replica.keyspace.revision > 0
        """Whether the data now exists only in this peer's ephemeral storage."""

    async def back_up(self) -> None:
        """Write the last backup, if there is a backup location. Failures are logged."""
        backup = self._backup
        if backup and await backup.finish(cluster_continues=self._cluster_continues, had_leader=self._had_leader):
            self.holds_last_copy = False

    def warn(self) -> None:
        """Log that the data may be lost. A process cannot tell whether its pod is being deleted."""
        advice = "the last backup failed" if self._backup else "set backup= or REPLIKV_BACKUP to keep it"
        reason = f"no other running member has the data, so it is lost if this pod is being deleted: {advice}"
        get_logger("peer", node=self._node_id).warning("the last copy of the data is stopping", reason=reason)


class ShutdownDeadline:
    """One deadline for all steps of a stop: the ends of blocks that hold leases, the handover, the last writes.

    A program may hold several leases, and leaves their blocks one after the other. If the cluster does not answer, each
    block would wait for ``shutdown_timeout_s``. So the first step that waits sets the deadline, and later steps share
    it until the cluster answers one of them. The program does not announce that it stops: an exception that passes
    through the blocks, such as Ctrl-C, comes without notice.
    """

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._deadline = -math.inf
        self._final = False

    @property
    def peer_is_stopping(self) -> bool:
        """Whether the peer itself ends."""
        return self._final

    def deadline(self) -> float:
        """The time on trio's clock until which a step that begins now may wait. May be in the past."""
        now = trio.current_time()
        # A step that begins so much later belongs to another stop: the program has continued in between.
        if not self._final and now > self._deadline + self.limit_s:
            self._deadline = now + self.limit_s
        return self._deadline

    def answered(self) -> None:
        """The cluster has answered a step: the next one has the full time again, unless the peer itself ends."""
        if not self._final:
            self._deadline = -math.inf

    def begin_peer_shutdown(self) -> float:
        """The peer ends: from now on the deadline is fixed, also if the cluster answers. Returns it."""
        deadline = self.deadline()
        self._final = True
        return deadline
