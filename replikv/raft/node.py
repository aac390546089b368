"""RawNode: the interface between the core and its runtime.

Input goes in by ``step``, ``tick``, ``propose``, ``propose_membership``, ``transfer_leadership``, ``campaign`` and
``read_index``. Then call ``ready`` and handle everything in its result: nothing is handed out twice.

How to handle a Ready:

1.  Send ``messages`` at any time. They do not depend on a write, so the leader's entries reach the followers while its
    own write is under way (thesis 10.2.1).
2.  Make ``write`` durable, after all earlier ones. Then apply it to the storage that the core reads, and call
    ``persisted``: it returns the messages that may be sent now. The late end of a write changes nothing if its term or
    its entries are replaced by then.
3.  Apply ``committed`` in order, and call ``applied``. Pass membership entries to ``apply_membership``, in the same
    order. All these entries are durable on this node, so the applied state is never ahead of its log.
4.  Serve ``reads`` once their index is applied.
"""

from __future__ import annotations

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
    """The work that the core hands out."""

    messages: tuple[Message, ...]
    write: Write | None
    """None if there is nothing to make durable, and no message waits for a write."""
    committed: tuple[Entry, ...]
    reads: tuple[ReadState, ...]


class RawNode:
    """One node of a Raft cluster, without any I/O."""

    def __init__(self, config: Config, storage: StableStorage, random: Random) -> None:
        self.raft = Raft(config, storage, random)
        # The hard state of the last write. The next write has the hard state only if it differs.
        self._hard_state: HardState = self.raft.hard_state
        # The writes under way, in order, each with the term and the end of the log when it was handed out.
        self._writes: deque[tuple[Write, int, tuple[int, int]]] = deque()
        # Whether to write the commit index even without other data. This is so after a membership change: a removed
        # member may end soon, and without the commit index a restarted node could still need its vote.
        self._commit_unsaved = False
        # The newest time that set_time was called with.
        self._last_time = -math.inf

    # -- input ---------------------------------------------------------------------------------------------------------

    def tick(self, *, idle: bool = False) -> None:
        """A tick has passed: one heartbeat interval. The leader of a ``idle`` cluster sends fewer heartbeats."""
        self.raft.idle = idle
        self.raft.tick()

    def step(self, message: Message) -> None:
        """Handle a message that has arrived."""
        self.raft.step(message)

    def campaign(self) -> None:
        """Begin an election without waiting for the election timeout."""
        elections.campaign(self.raft)

    def propose(self, data: bytes) -> int:
        """Append one entry; its index.

        Raises ProposalDroppedError if this node does not lead, or has too many uncommitted bytes.
        """
        raft = self.raft
        if raft.role is not Role.LEADER:
            raise ProposalDroppedError(f"{raft.id} is {raft.role}, not the leader")
        return leader.propose(raft, data, EntryKind.COMMANDS)

    def propose_membership(self, change: MembershipChange) -> int:
        """Append a membership change; its index.

        Raises ChangePendingError while another change may be under way, InvalidChangeError if the change is not valid
        for the configuration in force, and ProposalDroppedError as :meth:`propose`. After an error the log is
        unchanged.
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

        False: ``to`` is not another voter, or no leader is known. The transfer is cancelled after an election timeout.
        Until then the leader rejects proposals.
        """
        return self.raft.transfer_leadership(to)

    def successor(self, unreachable: Collection[str] = ()) -> str:
        """The best voter to transfer leadership to; NO_NODE if there is none, or if this node does not lead."""
        return transfer.successor(self.raft, unreachable) if self.raft.role is Role.LEADER else NO_NODE

    def set_time(self, now: float) -> None:
        """Set the time of the following input, in ticks of a monotonic clock. Only ``Config.read_lease`` needs it.

        The time is valid until the next ``ready``. Read the clock *after* that input has arrived, both reads of this
        node and messages. A read that arrived before ``now`` may be answered under a lease that is valid at ``now``,
        even if the process is stopped in between. Raises InternalError if the time goes back.
        """
        if now < self._last_time:
            raise InternalError(f"{self.raft.id}: the time went back from {self._last_time} to {now}")
        self.raft.now = self._last_time = now

    def read_index(self, context: int) -> bool:
        """Ask for a linearizable read position. Its ReadState has the same ``context``. False: no leader is known."""
        return self.raft.read_index(context)

    def commit_as_sole_voter(self) -> None:
        """On the only voter, before it leads: commit the durable log. Does nothing on other nodes."""
        self.raft.commit_as_sole_voter()

    def save_commit(self) -> None:
        """Let the next ``ready`` write the commit index, unless it is written already, for the next restart."""
        if self.raft.log.committed > self._hard_state.commit:
            self._commit_unsaved = True

    def send_commit(self) -> None:
        """Send the commit index to the followers now, unless entries have carried it already."""
        if self.raft.commit_unsent:
            replication.broadcast_append(self.raft)

    @property
    def snapshot_wanted(self) -> bool:
        """Whether a member needs a newer snapshot than the newest one: take one of the current state."""
        index = self.raft.snapshot_wanted_index
        return index > 0 and index > self.raft.log.snapshot().index

    def report_unreachable(self, node_id: str) -> None:
        """Messages to the node, or the connection to it, were lost."""
        if self.raft.role is Role.LEADER:
            replication.report_unreachable(self.raft, node_id)

    def report_down(self, node_id: str) -> None:
        """A new connection to the node has failed: its process may have ended (failover.py)."""
        failover.report_down(self.raft, node_id)

    def report_commit(self, index: int, term: int) -> None:
        """A peer of this cluster knows that the entry with this index and term is committed."""
        elections.report_commit(self.raft, index, term)

    def report_snapshot(self, node_id: str, *, failed: bool) -> None:
        """The snapshot of an InstallSnapshot was sent, or ``failed``."""
        if self.raft.role is Role.LEADER:
            replication.report_snapshot(self.raft, node_id, failed=failed)

    # -- output --------------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether :meth:`ready` has anything to hand out."""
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
        """Whether to write the hard state even without other data.

        A new commit index alone is worth no sync, except after save_commit: the leader tells it again after a restart.
        """
        raft, (term, vote, commit) = self.raft, self._hard_state
        return raft.term != term or raft.vote != vote or raft.commit_to_save > commit or self._commit_unsaved

    def ready(self) -> Ready:
        """Hand out all work that there is now. Its parts may be empty."""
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
        """The write is durable and in the storage that the core reads; the messages that may be sent now.

        Raises InternalError if an earlier write has not completed.
        """
        raft = self.raft
        if not self._writes or self._writes[0][0] is not write:
            raise InternalError(f"{raft.id}: writes must be completed one by one, in the order they were handed out")
        _, term, last_entry_id = self._writes.popleft()
        if write.snapshot is not None:
            raft.log.unstable.stable_snapshot_to(write.snapshot.index)
        # While the write of an entry is under way, another leader may replace the entry, and a third leader may restore
        # it. Then the end of the first write does not show what storage holds after the later ones (ABA). Within a term
        # this cannot happen. A newer term causes a write of its own, which covers the whole log at that time.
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
        """Apply a committed MEMBERSHIP entry; the new configuration."""
        self._commit_unsaved = True
        return reconfiguration.apply(self.raft, entry)

    def applied(self, entries: tuple[Entry, ...] | list[Entry]) -> None:
        """These entries are applied: the next ones, in order, of those that ``ready`` has handed out."""
        if entries:
            self.raft.applied_to(entries[-1].index)
            if self.raft.role is Role.LEADER:
                leader.reduce_uncommitted(self.raft, entries)

    def installed(self, index: int) -> None:
        """The state of the received snapshot at ``index`` has replaced the applied state."""
        self.raft.applied_to(index)
