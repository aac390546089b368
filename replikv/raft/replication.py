"""The messages that a leader sends: entries, snapshots, heartbeats and the commit index (paper 5.3, 7; thesis 10.2).

The commit index travels with the next entries. If there are none, it is sent in a message that followers do not
acknowledge. An acknowledgement that a catch-up or a promotion depends on is never delayed.

A follower normally receives an entry as soon as it is appended, acknowledges it, and later receives the commit index.
A *lazy learner* (``Config.lazy_learner``) needs one message instead of these three. It receives entries together with
the commit index that covers them, and acknowledges them once per tick, or when it receives a message without entries.
No quorum depends on a learner, so only the timing of messages differs, and the two sides need not agree on who is lazy.
A learner with a disk should not be lazy, because its write would follow the voters' writes instead of overlapping them.

These functions operate on a ``Raft`` instance in the leader role.
"""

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
"""The number of heartbeats sent to a lagging learner per election timeout.

The learner counts as alive if it responds to at least one of them.
"""


# -- the leader's log --------------------------------------------------------------------------------------------------


def append(raft: Raft, data: bytes, kind: EntryKind) -> int:
    """Append an entry to the leader's log and return its index. The leader acknowledges it only once it is durable."""
    raft.uncommitted_bytes += len(data)
    index = raft.log.last_index() + 1
    raft.log.append([Entry(index, raft.term, data, kind)])
    raft.send(AppendEntriesResponse(to=raft.id, index=index))
    return index


def maybe_commit(raft: Raft) -> bool:
    """Commit the entries that a majority has persisted, if the last one is from the current term (paper 5.4.2).

    A membership change is not committed until the new commit index is on the leader's disk, at which point
    ``Raft.commit_saved`` finishes the job. This is because a removed member shuts down as soon as it receives the
    commit index. A leader that lost that index in a power failure would then wait for votes from members that are gone.
    """
    log = raft.log
    index = raft.tracker.committed_index()
    pending = raft.pending_membership_index
    if log.committed < pending <= index and log.matches(index, raft.term):
        if raft.commit_to_save >= pending:
            return False  # the write is already in progress
        if log.changes_membership(log.committed + 1, index):
            raft.commit_to_save = index
            return False
    return log.maybe_commit(index, raft.term)


def committed_in_own_term(raft: Raft) -> bool:
    """Return whether the commit index covers everything that earlier leaders acknowledged (thesis 6.4)."""
    return raft.log.term(raft.log.committed) == raft.term


# -- sending -----------------------------------------------------------------------------------------------------------


def broadcast_append(raft: Raft, *, lazy: bool = True) -> None:
    """Send each member the entries that it is missing, as far as flow control allows.

    Pass ``lazy=False`` to skip the lazy learners, if nothing was committed since the last broadcast.
    """
    raft.commit_unsent = False
    members = raft.tracker.progress
    for is_lazy in [False, True] if lazy else [False]:  # the next commit needs the voters
        for node_id, progress in members.items():
            if progress.is_lazy == is_lazy and node_id != raft.id:
                send_update(raft, node_id)


def broadcast_commit(raft: Raft, first: str) -> None:
    """Send each member the new commit index. ``first`` is a member with a caller that is waiting for it."""
    raft.commit_unsent = False
    members = raft.tracker.progress
    for node_id in sorted(members, key=lambda node_id: (node_id != first, not members[node_id].is_lazy)):
        if node_id != raft.id:
            send_update(raft, node_id)


def send_update(raft: Raft, node_id: str) -> bool:
    """Like :func:`send_append`, but send a lazy learner all committed entries, even if that takes several messages."""
    progress, sent = raft.tracker.progress[node_id], send_append(raft, node_id)
    while progress.is_lazy and progress.next <= raft.log.committed and send_append(raft, node_id, empty=False):
        pass
    return sent


def broadcast_heartbeat(raft: Raft) -> None:
    """Send a round of heartbeats to the voters. Their responses prove that no other leader has been elected."""
    if raft.config.read_lease and raft.now is not None:
        # Advance the read queue's position even without a read, to tell this round's responses from earlier ones.
        raft.reads.position += 1
        raft.reads.acknowledge(raft.id, raft.reads.position)
        raft.lease.sent(raft.reads.position, raft.now)
    for node_id in raft.tracker.voters():
        if node_id != raft.id:
            send_heartbeat(raft, node_id)


def idle_voter_ticks(election_ticks: int) -> int:
    """Return the heartbeat interval, in ticks, for voters in an idle cluster.

    The interval is lengthened only if voters still receive at least five heartbeats per election timeout.
    """
    return 2 if election_ticks >= 10 else 1


def heartbeat_voters(raft: Raft) -> None:
    """Send this tick's heartbeats to the voters.

    An idle cluster sends fewer heartbeats, because they account for most of its load.
    """
    throttled = raft.idle and not raft.config.read_lease
    if not throttled or raft.heartbeats % idle_voter_ticks(raft.config.election_ticks) == 0:
        broadcast_heartbeat(raft)


def idle_learner_ticks(election_ticks: int) -> int:
    """Return the heartbeat interval, in ticks, for an up-to-date learner. It is shorter than an election timeout."""
    return max(1, election_ticks * 7 // 10)


def heartbeat_learners(raft: Raft) -> None:
    """Send staggered heartbeats to learners. A few per election timeout suffice, since learners never start elections.

    A learner that is being probed receives every heartbeat, like a voter, because its response triggers the next probe.
    Up-to-date learners receive the fewest heartbeats, all on the same tick, to minimize wakeups on the leader.
    """
    stride = max(1, raft.config.election_ticks // LEARNER_HEARTBEATS)
    raft.heartbeats += 1
    all_due = raft.heartbeats % idle_learner_ticks(raft.config.election_ticks) == 0
    last_index = raft.log.last_index()
    overdue_index, previous_index = raft.recent_last_indexes  # a lazy learner may take a tick to acknowledge
    raft.recent_last_indexes = previous_index, last_index
    for offset, (node_id, progress) in enumerate(raft.tracker.progress.items()):
        lagging = progress.match < (overdue_index if progress.is_lazy else last_index)
        scheduled = lagging and (raft.heartbeats + offset) % stride == 0
        due = all_due or scheduled or progress.state is not ProgressState.REPLICATE
        if due and node_id != raft.id and not raft.tracker.membership.is_voter(node_id):
            send_heartbeat(raft, node_id)


def send_heartbeat(raft: Raft, node_id: str) -> None:
    """Send a heartbeat to one member, with the commit index capped at the member's match index."""
    commit = min(raft.tracker.progress[node_id].match, raft.log.committed)
    raft.send(Heartbeat(to=node_id, commit=commit, read_position=raft.reads.position))


def send_commit(raft: Raft, node_id: str) -> None:
    """Send the commit index to one member, even if flow control has paused replication to it."""
    if not send_update(raft, node_id):
        send_heartbeat(raft, node_id)


def send_append(raft: Raft, node_id: str, *, empty: bool = True, uncommitted: bool = False) -> bool:
    """Send the node its missing entries, or a snapshot. Return whether a message was sent.

    If ``empty`` is true, send a message even if there are no entries, to carry the commit index or act as a probe.
    If ``uncommitted`` is true, even a lazy learner is sent uncommitted entries, so that it does not appear to lag while
    nothing can be committed.
    """
    progress = raft.tracker.progress[node_id]
    if progress.is_paused():
        return False
    log, previous_index = raft.log, progress.next - 1
    committed_only = progress.is_lazy and not uncommitted and progress.state is ProgressState.REPLICATE
    last_index = log.committed if committed_only else log.last_index()
    try:
        previous_term = log.term(previous_index)
        # If the window is full, still send an empty message to carry the commit index.
        nothing = previous_index >= last_index or progress.inflights.full()
        entries = [] if nothing else log.slice(progress.next, last_index + 1, raft.config.message_bytes_max)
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
    if progress.paused and progress.is_lazy and entries and entries[-1].index == log.committed:
        # Replication now waits for the acknowledgement, so ask for it.
        last = entries[-1]
        raft.send(AppendEntries(to=node_id, previous_index=last.index, previous_term=last.term, commit=log.committed))
    return True


def _too_large(raft: Raft, entry: Entry) -> bool:
    limit = raft.config.entry_bytes_max
    return limit is not None and len(entry.data) > limit and entry.index <= raft.log.applied


def _send_snapshot(raft: Raft, node_id: str, progress: Progress) -> bool:
    if not progress.recent_active:
        return False  # the node is not reachable
    snapshot = raft.log.snapshot()
    if snapshot.index == 0:
        raise InternalError(f"{node_id} needs entry {progress.next}, which was compacted without a snapshot")
    if node_id not in snapshot.membership.ids:
        # The snapshot was taken before the node joined, so the node would reject it. Request a new snapshot.
        raft.snapshot_wanted_index = max(raft.membership_index, snapshot.index + 1)
        return False
    progress.become_snapshot(snapshot.index)
    raft.send(InstallSnapshot(to=node_id, snapshot=snapshot))
    return True


# -- reports from the transport ----------------------------------------------------------------------------------------


def report_unreachable(raft: Raft, node_id: str) -> None:
    """Go back to probing the node, one message at a time, because messages to it are being lost."""
    progress = raft.tracker.progress.get(node_id)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def report_snapshot(raft: Raft, node_id: str, *, failed: bool) -> None:
    """Record the outcome of sending a snapshot to the node. The next heartbeat triggers a probe."""
    progress = raft.tracker.progress.get(node_id)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    if failed:
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.paused = True
