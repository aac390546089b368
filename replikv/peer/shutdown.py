"""The final steps of a graceful shutdown, and the deadline that they share.

A final backup is marked as complete only if the peer can prove that it has every acknowledged write. A silent voter may
be partitioned and still committing, so the proof rests on *stop notices*: a voter that is about to exit stops taking
part in consensus, and then tells the others where its log ends. If this peer and the voters whose logs end no later
than its own intersect every quorum, its log has every committed entry (paper 5.4.1), and nothing more can be committed
until one of them restarts. A restarted peer withdraws the mark (``snapshots/continuous.py``).
"""

import math
from collections.abc import Awaitable, Callable

import trio

from replikv.errors import ReplikvError
from replikv.machine.envelope import CommandKind, unpack_commands
from replikv.peer.membership.description import LogEnd
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE, Entry, EntryKind

__all__ = ["Departure", "ShutdownDeadline"]


class Departure:
    """The shutdown steps that run after the data directory is released, so that they do not delay a successor."""

    def __init__(
        self, runtime: Runtime, backup: ContinuousBackup | None, *, leader: str, last_copy: bool, taken_over: bool
    ) -> None:
        """``leader`` is the id of the last known leader at the time the shutdown started.

        ``taken_over`` means that this process took the peer over from another worker.
        """
        self._node_id = runtime.identity.node_id
        self._runtime = runtime
        self._backup = backup
        self._leaders = {leader, runtime.driver.node.raft.leader}
        self._last_copy = last_copy
        self._taken_over = taken_over
        self.stop_notice: LogEnd | None = None
        """The stop notice for this peer's hellos, or None while it takes part in consensus."""
        self.holds_last_copy = last_copy and runtime.replica.keyspace.revision > 0
        """Whether the data now exists only in this peer's ephemeral storage."""

    async def notify_voters(self, deadline: float) -> None:
        """Stop taking part in consensus and send the stop notice, if this is a voter with a backup location."""
        runtime, raft = self._runtime, self._runtime.driver.node.raft
        if self._backup is None or not runtime.running or not raft.membership.is_voter(raft.id):
            return
        runtime.driver.withdrawn = True
        self.stop_notice = LogEnd(raft.log.last_term(), raft.log.last_index())
        with trio.move_on_at(min(deadline, trio.current_time() + runtime.settings.election_timeout_s / 4)):
            async with trio.open_nursery() as nursery:
                for node_id in filter(runtime.address_book.connected, sorted(raft.membership.voters - {raft.id})):
                    nursery.start_soon(runtime.greet, node_id)

    async def back_up(self, is_taken_over: Callable[[], Awaitable[bool]]) -> None:
        """Write a final backup, if there is a backup location. Failures are logged. The peer must have stopped.

        ``is_taken_over`` returns whether another worker is now running this peer.
        """
        if (backup := self._backup) is not None:
            ContinuousBackup.finishing.add(backup)
            try:
                await self._back_up(backup, is_taken_over)
            finally:
                ContinuousBackup.finishing.discard(backup)

    async def _back_up(self, backup: ContinuousBackup, is_taken_over: Callable[[], Awaitable[bool]]) -> None:
        driver, raft = self._runtime.driver, self._runtime.driver.node.raft
        follows = raft.leader not in (NO_NODE, self._node_id)
        # A peer that has led during its shutdown may be the only one to know that a write is committed.
        has_only_followed = follows and self._leaders.isdisjoint({NO_NODE, self._node_id})
        if backup.is_large and not self._last_copy and (has_only_followed or not raft.membership.is_voter(raft.id)):
            return  # the cluster keeps running, so leave the upload to the other members
        try:
            await self._apply_committed()
        except ReplikvError as exc:
            get_logger("backup", location=backup.location.name).error("backup failed", reason=str(exc), at="shutdown")
            return
        is_final = not follows and self._has_every_write()
        has_resumed = is_taken_over if raft.membership.voters == {raft.id} else None  # a successor needs nobody else
        # Workers stop one after another, so one may take over the peer of a cluster that has already stopped.
        keeps_mark = self._taken_over and not driver.leader_contact.has_known_leader
        if await backup.finish(is_final=is_final, keeps_mark=keeps_mark, has_resumed=has_resumed):
            self.holds_last_copy = False

    async def _apply_committed(self) -> None:
        """Apply all committed entries, including those that the others committed while this peer's disk was hung."""
        runtime, log, applier = self._runtime, self._runtime.driver.node.raft.log, self._runtime.driver.applier
        if log.unstable.snapshot is None and log.applying < log.committed:
            applier.add(log.slice(log.applying + 1, log.committed + 1))
        while applier.behind:
            applier.apply(trio.current_time() + runtime.settings.apply_slice_s, trio.current_time)
            await trio.lowlevel.checkpoint()

    def _has_every_write(self) -> bool:
        """Return whether the replica is certain to have every write that was acknowledged, on any peer."""
        driver, raft, log = self._runtime.driver, self._runtime.driver.node.raft, self._runtime.driver.node.raft.log
        voters = raft.membership.voters
        may_have_more = [node_id for node_id in voters - {raft.id} if not self._has_stopped_behind(node_id)]
        if 2 * len(may_have_more) > len(voters) or driver.outdated or driver.applier.index < log.committed:
            return False
        # Another peer may know of later commits, except that only the leader of a term commits that term's entries.
        last = raft.election_index if driver.leader_contact.led_in_term == log.last_term() else log.last_index()
        return last <= log.committed or not any(map(_may_be_write, log.slice(log.committed + 1, last + 1)))

    def _has_stopped_behind(self, node_id: str) -> bool:
        """Return whether the voter has sent a stop notice, and its log ends no later than this peer's."""
        log, end = self._runtime.driver.node.raft.log, self._runtime.admission.description_of(node_id).stopped_at
        return end is not None and end <= LogEnd(log.last_term(), log.last_index())

    def warn(self) -> None:
        """Log that the data may be lost. A process cannot tell whether its pod is being deleted."""
        advice = "the last backup failed" if self._backup else "set backup= or REPLIKV_BACKUP to keep it"
        reason = f"no other running member has the data, so it will be lost if this pod is being deleted; {advice}"
        get_logger("peer", node=self._node_id).warning("the last copy of the data is stopping", reason=reason)


def _may_be_write(entry: Entry) -> bool:
    """Return whether the entry has more than a leader's own records. After a membership change, anything may follow."""
    if entry.kind == EntryKind.MEMBERSHIP:
        return True
    return bool(entry.data) and any(command[1] != CommandKind.CLUSTER for command in unpack_commands(entry.data))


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
