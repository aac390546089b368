"""Planted bugs in the log, log replication and the commit index."""

from typing import Any

from replikv.peer.requests.proposals import Proposals
from replikv.raft import leader, progress, reads, replication
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE, EntryKind, SnapshotMetadata
from replikv.raft.log import RaftLog
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, HeartbeatResponse, Message
from replikv.raft.node import RawNode
from replikv.raft.progress import Progress, ProgressState
from replikv.raft.roles import Role
from replikv.raft.unstable import Unstable
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug()
@replaces(replication, "maybe_commit")
def commit_earlier_terms_by_counting(original: Original, raft: Raft) -> bool:
    """Bug: a leader commits entries from earlier terms once a majority has them (paper, figure 8; logcabin#44)."""
    index = raft.tracker.committed_index()
    if index <= raft.log.committed:
        return False
    raft.log.commit_to(index)
    return True


@bug(SMALL, depositions=2, transfers=2, clients=6, think_s=0.1, snapshot_log_entries=400, seeds=60)
@replaces(RaftLog, "maybe_append")
def skip_the_log_matching_check(
    original: Original, self: RaftLog, index: int, term: int, entries: Any, committed: int
) -> int | None:
    """Bug: a follower appends entries without checking the previous entry's term (5.3)."""
    if self.first_index() - 1 <= index <= self.last_index():
        term = self.term(index)
    return original(self, index, term, entries, committed)


@bug()
@replaces(RaftLog, "find_conflict")
def truncate_without_a_conflict(original: Original, self: RaftLog, entries: Any) -> int:
    """Bug: a delayed AppendEntries truncates the log even though there is no conflict (5.3; akka-raft#66)."""
    # Treat the first uncommitted entry as a conflict.
    return next((entry.index for entry in entries if entry.index > self.committed), 0)


@bug()
@replaces(RaftLog, "maybe_append")
def truncate_on_a_reordered_append(
    original: Original, self: RaftLog, index: int, term: int, entries: Any, committed: int
) -> int | None:
    """Bug: when AppendEntries messages are reordered, the older one truncates entries that the newer one added.

    See section 5.3 of the Raft paper.
    """
    last: int | None = original(self, index, term, entries, committed)
    if last is not None and entries and self.committed < last < self.last_index():
        self.append(entries[-1:])
    return last


@bug()
def append_after_step_down(patch: Patch) -> None:
    """Bug: a leader appends proposals after a short delay, even if it has lost leadership by then (camunda#5360)."""
    waiting: dict[Raft, list[tuple[bytes, EntryKind]]] = {}

    def replacement(raft: Raft, data: bytes, kind: EntryKind) -> int:
        if kind != EntryKind.COMMANDS:
            return original(raft, data, kind)
        waiting.setdefault(raft, []).append((data, kind))
        return raft.log.last_index() + 1

    def tick(self: RawNode, *, idle: bool = False) -> None:
        for data, kind in waiting.pop(self.raft, ()):
            replication.append(self.raft, data, kind)
        if self.raft.role is Role.LEADER:
            replication.broadcast_append(self.raft)
        tock(self, idle=idle)

    original = patch.set(leader, "propose", replacement)
    tock = patch.set(RawNode, "tick", tick)


@bug()
@replaces(Unstable, "truncate_and_append")
def write_nothing_twice(original: Original, self: Unstable, entries: Any) -> None:
    """Bug: if entries are overwritten while they are being written to disk, their replacements are never persisted.

    See ``offsetInProgress`` in etcd.
    """
    given = self.offset_in_progress
    original(self, entries)
    self.offset_in_progress = max(self.offset_in_progress, min(given, self.offset + len(self.entries)))


@bug()
@replaces(progress, "joint_committed_index")
def count_half_as_a_majority(original: Original, voters: Any, outgoing: Any, match: Any) -> int:
    """Bug: the commit quorum is one voter short of a majority (openraft#1802)."""
    acknowledged = sorted((match.get(voter, 0) for voter in voters), reverse=True)
    return int(acknowledged[max(len(acknowledged) // 2 - 1, 0)])


@bug()
@replaces(replication, "append")
def acknowledge_alone_before_the_sync(original: Original, raft: Raft, data: bytes, kind: EntryKind) -> int:
    """Bug: a single-node cluster commits entries before they are durable (etcd#14370)."""
    index: int = original(raft, data, kind)
    if raft.membership.voters == {raft.id} and not raft.membership.outgoing:
        raft.tracker.progress[raft.id].maybe_update(index)
        replication.maybe_commit(raft)
    return index


@bug()
@replaces(replication, "broadcast_heartbeat")
def commit_beyond_what_matches(original: Original, raft: Raft) -> None:
    """Bug: a heartbeat carries a commit index above the follower's match index (figure 2; etcd's bcastHeartbeat)."""
    original(raft)
    for message in raft.messages:
        if isinstance(message, Heartbeat):
            message.commit = raft.log.committed


@bug()
@replaces(RaftLog, "commit_to")
def let_the_commit_index_go_back(original: Original, self: RaftLog, index: int) -> None:
    """Bug: a follower accepts a lower commit index (PySyncObj#166)."""
    self.committed = max(min(index, self.last_index()), self.applying)


@bug()
@replaces(Progress, "maybe_update")
def let_match_go_back(original: Original, self: Progress, index: int) -> bool:
    """Bug: a delayed acknowledgement lowers the match index (PySyncObj#167)."""
    if index < self.match:
        self.match = index
    return bool(original(self, index))


@bug()
@replaces(leader, "_handle_reject")
def take_a_rejection_for_an_acknowledgement(
    original: Original, raft: Raft, known: Progress, message: AppendEntriesResponse
) -> None:
    """Bug: a leader treats a rejection as an acknowledgement (5.3)."""
    leader._handle_acknowledgement(raft, known, message)


@bug()
@replaces(leader, "step")
def send_again_for_proposals_only(original: Original, raft: Raft, message: Message) -> None:
    """Bug: a leader does not resend a lost probe when it receives a heartbeat response (etcd#13951)."""
    known = raft.tracker.progress.get(message.sender)
    if isinstance(message, HeartbeatResponse) and known is not None:
        known.recent_active = True
        reads.acknowledge(raft, message.sender, message.read_position)
    else:
        original(raft, message)


@bug()
@replaces(Progress, "maybe_decrease_to")
def probe_the_same_place_again(original: Original, self: Progress, rejected: int, hint: int) -> bool:
    """Bug: a leader repeats the same probe after a rejection, so a follower with a conflict never catches up (5.3)."""
    self.paused = self.state is ProgressState.PROBE
    return False


@bug()
@replaces(replication, "_send_snapshot")
def send_what_is_left_of_a_purged_log(original: Original, raft: Raft, node_id: str, known: Progress) -> bool:
    """Bug: when a follower needs compacted entries, the leader sends the remaining log, not a snapshot (openraft)."""
    first = raft.log.first_index()
    known.next = first
    raft.send(
        AppendEntries(
            to=node_id,
            previous_index=first - 1,
            previous_term=raft.log.term(first - 1),
            entries=tuple(raft.log.entries(first, raft.config.message_bytes_max)),
            commit=raft.log.committed,
        )
    )
    known.paused = True
    return True


@bug()
@replaces(Raft, "restore")
def take_an_older_snapshot(original: Original, self: Raft, snapshot: SnapshotMetadata) -> bool:
    """Bug: a follower replaces its log with a snapshot even though the log is ahead of the snapshot (section 7)."""
    if self.role is not Role.FOLLOWER or self.id not in snapshot.membership.ids:
        return False
    self.log.committed = min(self.log.committed, snapshot.index)
    self.log.restore(snapshot)
    self.membership_index = snapshot.index
    self.tracker.switch(snapshot.membership, self.log.last_index())
    return True


@bug()
@replaces(RaftLog, "max_appliable_index")
def apply_before_it_is_durable(original: Original, self: RaftLog) -> int:
    """Bug: committed entries are applied before they are on this node's disk (thesis 10.2.1)."""
    return self.applying if self.unstable.snapshot else self.committed


@bug()
def drop_proposals_in_a_transfer(patch: Patch) -> None:
    """Bug: a leader silently drops proposals during a leadership transfer, and they never time out (etcd#8975)."""

    def replacement(raft: Raft, data: bytes, kind: EntryKind) -> int:
        if raft.transferee != NO_NODE:
            return raft.log.last_index()
        return original(raft, data, kind)

    original = patch.set(leader, "propose", replacement)
    patch.set(Proposals, "retry_overdue", lambda self, before_ticks: None)
    patch.set(Proposals, "expire", lambda self, now, not_applied, why: None)
