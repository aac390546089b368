"""RawNode: the interface between the core and its runtime.

Feed it input with ``step``, ``tick``, ``propose``, ``propose_membership``, ``transfer_leadership``, ``campaign`` and
``read_index``. Then call ``ready`` and handle everything in the result, because nothing is returned twice.

To handle a Ready:

1.  Send ``messages`` at any time. They do not depend on a write, so the leader's entries reach the followers while its
    own write is still in progress (thesis 10.2.1).
2.  Persist ``write`` after all earlier writes. Then apply it to the storage that the core reads from, and call
    ``persisted``, which returns the messages that can now be sent. A write that completes after its term or entries
    have been superseded has no effect.
3.  Apply ``committed`` in order, and call ``applied``. Pass membership entries to ``apply_membership``, in the same
    order. All of these entries are durable on this node, so the applied state is never ahead of the log.
4.  Serve ``reads`` once their index has been applied.
"""

import math
from collections import deque
from collections.abc import Collection
from random import Random
from typing import NamedTuple

from replikv.errors import InternalError
from replikv.raft import elections, failover, leader, reconfiguration, replication, transfer
from replikv.raft.core import Config, Raft
from replikv.raft.entries import NO_NODE, Entry, EntryKind, HardState
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.messages import Message
from replikv.raft.reads import ReadState
from replikv.raft.roles import Role
from replikv.raft.stable import StableStorage, Write

__all__ = ["RawNode", "Ready"]


class Ready(NamedTuple):
    """A batch of work from the core for the runtime to carry out."""

    messages: tuple[Message, ...]
    write: Write | None
    """The data to persist, or None if there is none and no message is waiting for a write."""
    committed: tuple[Entry, ...]
    reads: tuple[ReadState, ...]


class RawNode:
    """One node of a Raft cluster, without any I/O."""

    def __init__(self, config: Config, storage: StableStorage, random: Random) -> None:
        self.raft = Raft(config, storage, random)
        # The last hard state written. The next write includes the hard state only if it has changed.
        self._hard_state: HardState = self.raft.hard_state
        # The in-flight writes, in order, each with the term and last entry id at the time it was issued.
        self._writes: deque[tuple[Write, int, tuple[int, int]]] = deque()
        # Whether to write the commit index even if there is no other data. Set after a membership change, because a
        # removed member may soon shut down. If this node then restarted without knowing that the removal is committed,
        # it could still need that member's vote.
        self._commit_unsaved = False
        # The latest time passed to set_time.
        self._last_time = -math.inf

    # -- input ---------------------------------------------------------------------------------------------------------

    def tick(self, *, idle: bool = False) -> None:
        """Advance the clock by one tick (one heartbeat interval). If ``idle``, a leader sends fewer heartbeats."""
        self.raft.idle = idle
        self.raft.tick()

    def step(self, message: Message) -> None:
        """Handle an incoming message."""
        self.raft.step(message)

    def campaign(self) -> None:
        """Start an election without waiting for the election timeout."""
        elections.campaign(self.raft)

    def propose(self, data: bytes) -> int:
        """Append an entry and return its index.

        Raises ProposalDroppedError if this node is not the leader, or has too many uncommitted bytes.
        """
        raft = self.raft
        if raft.role is not Role.LEADER:
            raise ProposalDroppedError(f"{raft.id} is {raft.role}, not the leader")
        return leader.propose(raft, data, EntryKind.COMMANDS)

    def propose_membership(self, change: MembershipChange) -> int:
        """Append a membership change and return its index.

        Raises ChangePendingError if another change may be in progress, InvalidChangeError if the change is not valid
        for the current configuration, and ProposalDroppedError in the same cases as :meth:`propose`. On error, the log
        is left unchanged.
        """
        raft = self.raft
        if raft.role is not Role.LEADER:
            raise ProposalDroppedError(f"{raft.id} is {raft.role}, not the leader")
        reconfiguration.check(raft, change)
        index = leader.propose(raft, change.encode(), EntryKind.MEMBERSHIP)
        raft.pending_membership_index = index
        return index

    def transfer_leadership(self, to: str) -> bool:
        """Transfer leadership to ``to``, or ask the leader to do so.

        Returns False if ``to`` is not another voter, or if no leader is known. The leader rejects proposals during the
        transfer, and cancels the transfer after an election timeout.
        """
        return self.raft.transfer_leadership(to)

    def successor(self, unreachable: Collection[str] = ()) -> str:
        """Return the best voter to transfer leadership to.

        Return NO_NODE if there is no such voter, or if this node is not the leader.
        """
        return transfer.successor(self.raft, unreachable) if self.raft.role is Role.LEADER else NO_NODE

    def set_time(self, now: float) -> None:
        """Set the time for subsequent input, in ticks of a monotonic clock. Only needed with ``Config.read_lease``.

        The time is valid until the next call to ``ready``. Read the clock *after* the input has arrived, whether it is
        a local read or a message. A read that arrived before ``now`` may be served under a lease that is valid at
        ``now``, even if the process is suspended in between. Raises InternalError if the time goes backwards.
        """
        if now < self._last_time:
            raise InternalError(f"{self.raft.id}: the time went back from {self._last_time} to {now}")
        self.raft.now = self._last_time = now

    def read_index(self, context: int) -> bool:
        """Request a linearizable read index, as a ReadState with ``context``. Return False if no leader is known."""
        return self.raft.read_index(context)

    def commit_as_sole_voter(self) -> None:
        """If this node is the only voter, commit its durable entries without waiting for an election."""
        self.raft.commit_as_sole_voter()

    def save_commit(self) -> None:
        """Make the next ``ready`` persist the commit index, if it is unsaved, so that it survives a restart."""
        if self.raft.log.committed > self._hard_state.commit:
            self._commit_unsaved = True

    def send_commit(self, first: str = NO_NODE) -> None:
        """Send the commit index to the followers now, beginning with ``first``, unless it was sent with entries."""
        if self.raft.commit_unsent:
            replication.broadcast_commit(self.raft, first)

    @property
    def snapshot_wanted(self) -> bool:
        """Whether the runtime should take a new snapshot, because the latest one is too old for some member."""
        index = self.raft.snapshot_wanted_index
        return index > 0 and index > self.raft.log.snapshot().index

    def report_unreachable(self, node_id: str) -> None:
        """Report that the connection to the node, or messages sent to it, were lost."""
        if self.raft.role is Role.LEADER:
            replication.report_unreachable(self.raft, node_id)

    def report_down(self, node_id: str) -> None:
        """Report a failed attempt to connect to the node, whose process may have exited (see failover.py)."""
        failover.report_down(self.raft, node_id)

    def report_commit(self, index: int, term: int) -> None:
        """Tell the core that another peer in this cluster reports the entry at (index, term) as committed."""
        elections.report_commit(self.raft, index, term)

    def report_snapshot(self, node_id: str, *, failed: bool) -> None:
        """Report whether sending the snapshot data for an InstallSnapshot message succeeded or failed."""
        if self.raft.role is Role.LEADER:
            replication.report_snapshot(self.raft, node_id, failed=failed)

    # -- output --------------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Return whether :meth:`ready` would return any work."""
        raft = self.raft
        return bool(
            raft.messages
            or raft.messages_after_append
            or raft.read_states
            or self._hard_state_due()
            or raft.log.unstable.has_next()
            or raft.log.has_next_committed_entries()
        )

    def _hard_state_due(self) -> bool:
        """Return whether the hard state must be written even if there is no other data.

        Unless save_commit was called, a new commit index alone is not worth an fsync, because the leader resends it
        after a restart.
        """
        raft, (term, vote, commit) = self.raft, self._hard_state
        return raft.term != term or raft.vote != vote or raft.commit_to_save > commit or self._commit_unsaved

    def ready(self) -> Ready:
        """Return all pending work. Any field of the result may be empty."""
        raft = self.raft
        raft.now = None
        messages, raft.messages = tuple(raft.messages), []
        reads, raft.read_states = tuple(raft.read_states), []
        write = self._take_write()
        return Ready(messages, write, tuple(raft.log.take_committed_entries()), reads)

    def _take_write(self) -> Write | None:
        raft = self.raft
        entries, snapshot = raft.log.unstable.take_next()
        responses, raft.messages_after_append = tuple(raft.messages_after_append), []
        hard_state = raft.hard_state if entries or snapshot or self._hard_state_due() else self._hard_state
        self._commit_unsaved = False
        changed = hard_state != self._hard_state
        if not (changed or entries or snapshot or responses):
            return None
        self._hard_state = hard_state
        write = Write(hard_state if changed else None, entries, snapshot, responses)
        self._writes.append((write, raft.term, raft.log.last_entry_id()))
        return write

    def persisted(self, write: Write) -> list[Message]:
        """Report that the write is durable and visible in the core's storage. Return the messages that can now be sent.

        Raises InternalError if an earlier write has not completed.
        """
        raft = self.raft
        if not self._writes or self._writes[0][0] is not write:
            raise InternalError(f"{raft.id}: writes must be completed one by one, in the order they were issued")
        _, term, last_entry_id = self._writes.popleft()
        if write.snapshot is not None:
            raft.log.unstable.stable_snapshot_to(write.snapshot.index)
        # While an entry is being written, a second leader may replace it and a third may restore it. Completion of the
        # first write then says nothing about what storage will hold after the later writes (the ABA problem). This
        # cannot happen within a term. A newer term triggers its own write, which covers the whole log at that point.
        if term == raft.term:
            raft.log.unstable.stable_to(*last_entry_id)
        if write.hard_state is not None and write.hard_state.commit >= raft.commit_to_save:
            raft.commit_saved(raft.commit_to_save)
        outgoing: list[Message] = []
        for response in write.responses:
            if response.to == raft.id:
                raft.step(response)
            else:
                outgoing.append(response)
        return outgoing

    def apply_membership(self, entry: Entry) -> Membership:
        """Apply a committed MEMBERSHIP entry and return the new configuration."""
        self._commit_unsaved = True
        return reconfiguration.apply(self.raft, entry)

    def applied(self, entries: tuple[Entry, ...] | list[Entry]) -> None:
        """Report that these entries were applied. They must be the next ones that ``ready`` returned, in order."""
        if entries:
            self.raft.applied_to(entries[-1].index)
            if self.raft.role is Role.LEADER:
                leader.reduce_uncommitted(self.raft, entries)

    def installed(self, index: int) -> None:
        """Report that the state machine has been restored from the received snapshot at ``index``."""
        self.raft.applied_to(index)
