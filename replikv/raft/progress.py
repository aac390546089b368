"""Tracking of each member's replication progress on a leader, and of the votes received by a candidate."""

import collections
import enum
from collections.abc import Callable
from dataclasses import dataclass

from replikv.errors import InternalError
from replikv.raft.membership import MemberRecord, Membership
from replikv.raft.quorum import VoteResult, joint_committed_index, joint_vote_result

__all__ = ["Inflights", "Progress", "ProgressState", "Tracker"]


class ProgressState(enum.Enum):
    """How entries are sent to a member."""

    PROBE = "probe"
    """It is not known where the logs match. Send one message, then wait for its response or a heartbeat response."""
    REPLICATE = "replicate"
    """The logs match. Pipeline messages without waiting for responses, up to the window size (thesis 10.2.2)."""
    SNAPSHOT = "snapshot"
    """A snapshot is being sent. Send no entries until the transfer completes or fails."""


class Inflights:
    """The sliding window of AppendEntries messages that have been sent but not yet acknowledged.

    The window is full once it holds ``size`` messages or ``bytes_max`` bytes (None means no limit). The last message
    may overshoot the byte limit. Invariant: the indexes in the window are in ascending order.
    """

    __slots__ = ("_bytes_max", "_size", "_window", "bytes")

    def __init__(self, size: int, bytes_max: int | None) -> None:
        self._size = size
        self._bytes_max = bytes_max
        # The (last entry index, size in bytes) of each message, oldest first.
        self._window: collections.deque[tuple[int, int]] = collections.deque()
        # The total size of the messages in the window.
        self.bytes = 0

    @property
    def count(self) -> int:
        """The number of messages in the window."""
        return len(self._window)

    def add(self, index: int, size: int) -> None:
        """Record a sent message of ``size`` bytes that ends at ``index``. Raises InternalError if already full."""
        if self.full():
            raise InternalError(f"cannot send entry {index}: the window is full with {self.count} messages")
        self._window.append((index, size))
        self.bytes += size

    def free_le(self, index: int) -> None:
        """Remove the messages that are covered by an acknowledgement of ``index``."""
        while self._window and self._window[0][0] <= index:
            self.bytes -= self._window.popleft()[1]

    def full(self) -> bool:
        """Return whether the window has no room for another message."""
        return len(self._window) >= self._size or (self._bytes_max is not None and self.bytes >= self._bytes_max)

    def reset(self) -> None:
        """Empty the window."""
        self._window.clear()
        self.bytes = 0


@dataclass(slots=True)
class Progress:
    """The leader's view of one member's log."""

    inflights: Inflights
    """The unacknowledged messages while the state is REPLICATE; empty otherwise."""
    match: int = 0
    """The highest index known to be durably replicated on the member. Never decreases within a term."""
    next: int = 1
    """The next index to send, always above ``match``. In the REPLICATE state, the entries in between are in flight."""
    state: ProgressState = ProgressState.PROBE
    pending_snapshot: int = 0
    """The index of the snapshot that is being sent while the state is SNAPSHOT, 0 otherwise."""
    recent_active: bool = False
    """Whether the member has sent a message since the last quorum check."""
    paused: bool = False
    """Whether sending is paused until a response arrives, because a probe is outstanding or the window is full."""
    is_learner: bool = False
    is_lazy: bool = False
    """Whether the member is a lazy learner (see replication.py)."""

    def become_probe(self) -> None:
        """Switch to PROBE to find where the logs match. If a snapshot was sent, start probing just after its index."""
        # report_snapshot clears pending_snapshot first if the snapshot has failed.
        pending_snapshot = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._reset(ProgressState.PROBE)
        self.next = max(self.match, pending_snapshot) + 1

    def become_replicate(self) -> None:
        """Switch to REPLICATE, now that the logs are known to agree up to ``match``."""
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Switch to SNAPSHOT after sending a snapshot at ``index``."""
        self._reset(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1

    def sent_entries(self, count: int, size: int) -> None:
        """Record that an AppendEntries was sent with ``count`` entries (possibly 0), totalling ``size`` bytes.

        Raises InternalError if a snapshot is being sent, or if the window was already full.
        """
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full()
        elif self.state is ProgressState.PROBE:
            self.paused = self.paused or count > 0
        else:
            raise InternalError("cannot send entries to a member that is waiting for a snapshot")

    def maybe_update(self, index: int) -> bool:
        """Record an acknowledgement of ``index`` and return whether ``match`` advanced. Stale ones are ignored."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def maybe_decrease_to(self, rejected: int, hint: int) -> bool:
        """Handle a rejected AppendEntries, and return whether ``next`` was updated.

        ``rejected`` is the index at which the logs do not match, and ``hint`` is an index at which they might.

        A rejection that contradicts more recent information is stale, and is ignored.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            return True
        if rejected != self.next - 1:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.paused = False
        return True

    def is_paused(self) -> bool:
        """Return whether sending entries must wait for a response or for a snapshot transfer to finish."""
        return self.paused or self.state is ProgressState.SNAPSHOT

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = 0
        self.inflights.reset()


class Tracker:
    """Per-member state for the current configuration: replication progress on a leader, and votes on a candidate."""

    def __init__(
        self,
        membership: Membership,
        *,
        inflight_messages_max: int,
        inflight_bytes_max: int | None = None,
        lazy_learner: Callable[[MemberRecord], bool] | None = None,
    ) -> None:
        self._lazy_learner = lazy_learner
        self._inflight_messages_max = inflight_messages_max
        self._inflight_bytes_max = inflight_bytes_max
        self.membership = Membership()
        # One item for each id in membership.ids, in sorted order so that simulator runs are reproducible.
        self.progress: dict[str, Progress] = {}
        # Maps each node id to whether it granted its vote in the current election. Only votes from voters count.
        self.votes: dict[str, bool] = {}
        self.switch(membership, 1)

    # -- members -------------------------------------------------------------------------------------------------------

    def voters(self) -> list[str]:
        """Return the sorted ids of the voters in both halves of the configuration."""
        return sorted(self.membership.voters | self.membership.outgoing)

    def new_progress(self, node_id: str, last_index: int) -> Progress:
        """Return the progress for a member that has not responded yet. Probing starts just past ``last_index``."""
        return Progress(
            Inflights(self._inflight_messages_max, self._inflight_bytes_max),
            next=last_index + 1,
            is_learner=node_id in self.membership.learners,
            is_lazy=self.is_lazy(node_id),
        )

    def is_lazy(self, node_id: str) -> bool:
        """Return whether the node is a lazy learner (see replication.py). A voter never is."""
        membership, lazy = self.membership, self._lazy_learner
        return lazy is not None and node_id in membership.learners and lazy(membership.members[node_id])

    def switch(self, membership: Membership, next_index: int) -> None:
        """Switch to a new membership. Existing members keep their progress, and new ones start at ``next_index``.

        A new member counts as active until the next quorum check, because it has had no time to respond. A member whose
        incarnation changed is treated as new, because it lacks the entries that its previous incarnation acknowledged.
        """
        for node_id, record in self.membership.members.items():
            later = membership.members.get(node_id)
            if record.incarnation and later is not None and later.incarnation != record.incarnation:
                self.progress.pop(node_id, None)
        self.membership = membership
        known, self.progress = self.progress, {}
        for node_id in sorted(membership.ids):
            progress = known.get(node_id)
            if progress is None:
                progress = self.new_progress(node_id, next_index - 1)
                progress.recent_active = True
            progress.is_learner = node_id in membership.learners
            progress.is_lazy = self.is_lazy(node_id)
            self.progress[node_id] = progress

    # -- acknowledgements ----------------------------------------------------------------------------------------------

    def committed_index(self) -> int:
        """Return the highest index acknowledged by a quorum."""
        membership = self.membership
        match = {node_id: progress.match for node_id, progress in self.progress.items()}
        return joint_committed_index(membership.voters, membership.outgoing, match)

    def quorum_active(self) -> bool:
        """Return whether a quorum has sent messages since ``recent_active`` was last cleared (thesis 6.2)."""
        active = {node_id: progress.recent_active for node_id, progress in self.progress.items()}
        return self._result_of(active) is VoteResult.WON

    # -- votes ---------------------------------------------------------------------------------------------------------

    def reset_votes(self) -> None:
        """Clear all votes for a new election."""
        self.votes = {}

    def record_vote(self, node_id: str, granted: bool) -> None:
        """Record a vote. Only the first vote from each node counts."""
        self.votes.setdefault(node_id, granted)

    def tally(self) -> VoteResult:
        """Return the result of the election so far."""
        return self._result_of(self.votes)

    def _result_of(self, votes: dict[str, bool]) -> VoteResult:
        return joint_vote_result(self.membership.voters, self.membership.outgoing, votes)
