"""The messages of a leader: entries, snapshots, heartbeats, the commit index (paper 5.3, 7; thesis 10.2).

Functions on a ``Raft`` whose role is leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replikv.errors import InternalError
from replikv.raft.entries import Entry, EntryKind, payload_bytes
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, InstallSnapshot
from replikv.raft.progress import Progress, ProgressState
from replikv.raft.stable import CompactedIndexError

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__ = ["idle_learner_ticks", "idle_voter_ticks"]

LEARNER_HEARTBEATS = 3
"""Heartbeats per election timeout to a learner that lacks entries. It counts as alive if it answers one of them."""


# -- the leader's log --------------------------------------------------------------------------------------------------


def append(raft: Raft, data: bytes, kind: EntryKind) -> int:
    """Append one entry to the leader's log; its index. The leader acknowledges it only when it is durable."""
    raft.uncommitted_bytes += len(data)
    index = raft.log.last_index() + 1
    raft.log.append([Entry(index, raft.term, data, kind)])
    raft.send(AppendEntriesResponse(to=raft.id, index=index))
    return index


def maybe_commit(raft: Raft) -> bool:
    """Commit the entries that a majority has on disk, if the last is of the current term (paper 5.4.2).

    A membership change is committed here only when the commit index is on this leader's disk; then
    ``Raft.commit_saved`` continues. The reason: a removed member ends as soon as it receives the commit index. A leader
    that lost the commit index in a power failure would then wait for votes of members that have ended.
    """
    log = raft.log
    index = raft.tracker.committed_index()
    pending = raft.pending_membership_index
    if log.committed < pending <= index and log.matches(index, raft.term):
        if raft.commit_to_save >= pending:
            return False  # the write is under way
        if log.changes_membership(log.committed + 1, index):
            raft.commit_to_save = index
            return False
    return log.maybe_commit(index, raft.term)


def committed_in_own_term(raft: Raft) -> bool:
    """Whether the commit index covers everything that earlier leaders have acknowledged (thesis 6.4)."""
    return raft.log.term(raft.log.committed) == raft.term


# -- sending -----------------------------------------------------------------------------------------------------------


def broadcast_append(raft: Raft) -> None:
    """Send each member the entries that it lacks, as far as its flow control allows."""
    raft.commit_unsent = False
    for node_id in raft.tracker.progress:
        if node_id != raft.id:
            send_append(raft, node_id)


def broadcast_heartbeat(raft: Raft) -> None:
    """Send a round of heartbeats to the voters. Their answers show that no other leader was elected."""
    if raft.config.read_lease and raft.now is not None:
        # The new position, without a read, distinguishes the answers to this round from earlier ones.
        raft.reads.position += 1
        raft.reads.acknowledge(raft.id, raft.reads.position)
        raft.lease.sent(raft.reads.position, raft.now)
    for node_id in raft.tracker.voters():
        if node_id != raft.id:
            send_heartbeat(raft, node_id)


def idle_voter_ticks(election_ticks: int) -> int:
    """The ticks between the heartbeats to the voters of a quiet cluster. An election timeout has at least five."""
    return 2 if election_ticks >= 10 else 1


def heartbeat_voters(raft: Raft) -> None:
    """Send the heartbeats of a tick to the voters. In a quiet cluster, they are most of the work of all peers."""
    throttled = raft.idle and not raft.config.read_lease
    if not throttled or raft.heartbeats % idle_voter_ticks(raft.config.election_ticks) == 0:
        broadcast_heartbeat(raft)


def idle_learner_ticks(election_ticks: int) -> int:
    """The ticks between the heartbeats to a learner that has the whole log. Less than an election timeout."""
    return max(1, election_ticks * 7 // 10)


def heartbeat_learners(raft: Raft) -> None:
    """Send heartbeats to learners, in turn, a few times per election timeout: learners start no election.

    A learner that is being probed receives every heartbeat, as a voter does: its answer triggers the next probe.
    Those with the whole log receive the fewest, and all at one tick, which wakes the leader least often.
    """
    stride = max(1, raft.config.election_ticks // LEARNER_HEARTBEATS)
    raft.heartbeats += 1
    all_due, last_index = (
        raft.heartbeats % idle_learner_ticks(raft.config.election_ticks) == 0,
        raft.log.last_index(),
    )
    for offset, (node_id, progress) in enumerate(raft.tracker.progress.items()):
        scheduled = progress.match < last_index and (raft.heartbeats + offset) % stride == 0
        due = all_due or scheduled or progress.state is not ProgressState.REPLICATE
        if due and node_id != raft.id and not raft.tracker.membership.is_voter(node_id):
            send_heartbeat(raft, node_id)


def send_heartbeat(raft: Raft, node_id: str) -> None:
    """Send one member a heartbeat. Its commit index is never above the index at which the logs are known to match."""
    commit = min(raft.tracker.progress[node_id].match, raft.log.committed)
    raft.send(Heartbeat(to=node_id, commit=commit, read_position=raft.reads.position))


def send_commit(raft: Raft, node_id: str) -> None:
    """Send one member the commit index, even if its flow control is paused."""
    if not send_append(raft, node_id):
        send_heartbeat(raft, node_id)


def send_append(raft: Raft, node_id: str, *, empty: bool = True) -> bool:
    """Send the node the entries that it lacks, or a snapshot; whether a message was sent.

    ``empty``: send a message also without entries, for the commit index or as a probe.
    """
    progress = raft.tracker.progress[node_id]
    if progress.is_paused():
        return False
    previous_index = progress.next - 1
    try:
        previous_term = raft.log.term(previous_index)
        # With a full window an empty message is still sent: it carries the commit index.
        full = progress.inflights.full()
        entries = [] if full else raft.log.entries(progress.next, raft.config.message_bytes_max)
    except CompactedIndexError:
        return _send_snapshot(raft, node_id, progress)
    if not entries and not empty:
        return False
    if entries and _too_large(raft, entries[0]):
        if raft.log.snapshot().index >= progress.next:
            return _send_snapshot(raft, node_id, progress)
        raft.snapshot_wanted_index = max(raft.snapshot_wanted_index, progress.next)
        return False
    raft.send(
        AppendEntries(
            to=node_id,
            previous_index=previous_index,
            previous_term=previous_term,
            entries=tuple(entries),
            commit=raft.log.committed,
        )
    )
    progress.sent_entries(len(entries), payload_bytes(entries))
    return True


def _too_large(raft: Raft, entry: Entry) -> bool:
    limit = raft.config.entry_bytes_max
    return limit is not None and len(entry.data) > limit and entry.index <= raft.log.applied


def _send_snapshot(raft: Raft, node_id: str, progress: Progress) -> bool:
    if not progress.recent_active:
        return False  # the node is not reachable
    snapshot = raft.log.snapshot()
    if snapshot.index == 0:
        raise InternalError(f"{node_id} needs entry {progress.next}, which is compacted without a snapshot")
    if node_id not in snapshot.membership.ids:
        # The snapshot is older than the node's membership, and the node would reject it. A new snapshot is needed.
        raft.snapshot_wanted_index = max(raft.membership_index, snapshot.index + 1)
        return False
    progress.become_snapshot(snapshot.index)
    raft.send(InstallSnapshot(to=node_id, snapshot=snapshot))
    return True


# -- reports of the transport ------------------------------------------------------------------------------------------


def report_unreachable(raft: Raft, node_id: str) -> None:
    """Messages to the node are being lost: probe its log again, one message at a time."""
    progress = raft.tracker.progress.get(node_id)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def report_snapshot(raft: Raft, node_id: str, *, failed: bool) -> None:
    """The node has received the snapshot, or ``failed`` to. The next heartbeat triggers a probe."""
    progress = raft.tracker.progress.get(node_id)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    if failed:
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.paused = True
