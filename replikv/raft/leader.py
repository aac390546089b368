"""Leader logic: checking the quorum, appending proposals and counting acknowledgements (paper 5.3, 5.4.2; thesis 6.2).

These functions operate on a ``Raft`` instance in the leader role. See replication.py for messages to followers,
reads.py for reads, and transfer.py for leadership transfer.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from replikv.errors import InternalError
from replikv.raft import reads, reconfiguration, replication, transfer
from replikv.raft.entries import NO_NODE, Entry, EntryKind
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.histories import DIVERGED_LOGS_ADVICE, two_leaders
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndex,
    ReadIndexResponse,
    TransferLeadership,
)
from replikv.raft.progress import Progress, ProgressState
from replikv.raft.reads import ReadState

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__: list[str] = []


def tick(raft: Raft) -> None:
    """Check the quorum once per election timeout, and send heartbeats."""
    if raft.election_elapsed >= raft.config.election_ticks:
        raft.election_elapsed = 0
        if not _still_leading(raft):
            raft.become_follower(raft.term, NO_NODE)
            return
        # A transfer that takes longer than an election timeout is cancelled (thesis 3.10).
        raft.transferee = NO_NODE
    replication.heartbeat_voters(raft)
    replication.heartbeat_learners(raft)
    reconfiguration.maybe_leave_joint(raft)
    if not raft.tracker.membership.is_voter(raft.id):
        # Resend on every tick: the successor ignores TimeoutNow until it has applied this membership change.
        transfer.send_timeout_now(raft)


def _still_leading(raft: Raft) -> bool:
    """Return whether this leader is a voter and has heard from a quorum in the last election timeout (thesis 6.2)."""
    if not raft.tracker.membership.is_voter(raft.id):
        return False
    if not raft.config.check_quorum:
        return True
    active = raft.tracker.quorum_active()
    for node_id, progress in raft.tracker.progress.items():
        progress.recent_active = node_id == raft.id
    return active


def step(raft: Raft, message: Message) -> None:
    """Handle a message that has the leader's term or no term."""
    if isinstance(message, AppendEntriesResponse):
        progress = raft.tracker.progress.get(message.sender)
        if progress is None:
            return  # not a member
        progress.recent_active = True
        if message.reject:
            _handle_reject(raft, progress, message)
        else:
            _handle_acknowledgement(raft, progress, message)
    elif isinstance(message, HeartbeatResponse):
        progress = raft.tracker.progress.get(message.sender)
        if progress is None:
            return
        progress.recent_active = True
        progress.paused = False
        if progress.match < raft.log.last_index() or progress.state is ProgressState.PROBE:
            replication.send_append(raft, message.sender, uncommitted=True)
        reads.acknowledge(raft, message.sender, message.read_position)
    elif isinstance(message, ReadIndex):
        reads.add_read(raft, message.sender, message.context)
    elif isinstance(message, ReadIndexResponse):
        raft.read_states.append(ReadState(message.context, message.index))
    elif isinstance(message, TransferLeadership):
        transfer.begin(raft, message.transferee)
    elif isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
        raise InternalError(two_leaders(raft.term, raft.id, message.sender))


# -- proposals ---------------------------------------------------------------------------------------------------------


def propose(raft: Raft, data: bytes, kind: EntryKind) -> int:
    """Append an entry, send it to the followers and return its index. Raises ProposalDroppedError if it is rejected.

    The limit on uncommitted bytes never blocks progress. An empty entry is always accepted, and so is an entry of any
    size when nothing is uncommitted.
    """
    if not raft.tracker.membership.is_voter(raft.id):
        raise ProposalDroppedError(f"{raft.id} is no longer a voter and is transferring leadership")
    if raft.transferee != NO_NODE:
        raise ProposalDroppedError(f"{raft.id} is transferring leadership to {raft.transferee}")
    uncommitted, limit = raft.uncommitted_bytes, raft.config.uncommitted_bytes_max
    if limit is not None and data and uncommitted > 0 and uncommitted + len(data) > limit:
        raise ProposalDroppedError(f"{uncommitted} bytes are uncommitted, and the limit is {limit}")
    index = replication.append(raft, data, kind)
    replication.broadcast_append(raft, lazy=raft.commit_unsent)
    return index


def reduce_uncommitted(raft: Raft, entries: Sequence[Entry]) -> None:
    """Subtract the size of newly applied entries from ``uncommitted_bytes``.

    Entries from before this leader's election are skipped, because they were never added to that total.
    """
    applied = sum([len(entry.data) for entry in entries if entry.index > raft.election_index])
    raft.uncommitted_bytes = max(0, raft.uncommitted_bytes - applied)


# -- responses ---------------------------------------------------------------------------------------------------------


def _handle_reject(raft: Raft, progress: Progress, message: AppendEntriesResponse) -> None:
    # The logs cannot match above hint_index, or wherever the leader's entry has a term above hint_term. By skipping
    # those entries, the leader needs at most one probe for each term in which the logs differ (paper, end of 5.3).
    next_probe = message.hint_index
    if message.hint_term > 0:
        next_probe, _ = raft.log.find_conflict_by_term(message.hint_index, message.hint_term)
    if progress.maybe_decrease_to(message.index, next_probe):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        replication.send_append(raft, message.sender)


def on_commit_advanced(raft: Raft) -> None:
    """Handle an advance of the commit index: start the postponed reads, and propagate the index to the followers."""
    reads.release_postponed(raft)
    raft.commit_unsent = True
    if not raft.config.piggyback_commit:
        replication.broadcast_append(raft)


def _handle_acknowledgement(raft: Raft, progress: Progress, message: AppendEntriesResponse) -> None:
    last_index = raft.log.last_index()
    if message.index > last_index:
        raise InternalError(
            f"{message.sender} acknowledged entry {message.index}, but the log of leader {raft.id} ends at"
            f" {last_index}: {DIVERGED_LOGS_ADVICE}"
        )
    was_paused = progress.is_paused()
    # A reply to a probe shows where the logs match, even if the index is already known.
    probe_matched = progress.match == message.index and progress.state is ProgressState.PROBE
    if not progress.maybe_update(message.index) and not probe_matched:
        return
    if progress.state is ProgressState.REPLICATE:
        progress.inflights.free_le(message.index)
    elif progress.state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= raft.log.first_index():
        # The follower was sent a snapshot, and has caught up to the start of the log through either that or entries.
        progress.become_probe()
        progress.become_replicate()
    # The slowest follower usually acknowledges entries that are already committed. That cannot advance the commit
    # index, so skip the quorum calculation.
    committed = message.index > raft.log.committed and replication.maybe_commit(raft)
    if committed:
        on_commit_advanced(raft)
    if message.sender == raft.id:
        return
    if was_paused and not committed:
        replication.send_append(raft, message.sender)
    while progress.next <= last_index and replication.send_append(raft, message.sender, empty=False):
        pass
    if message.sender == raft.transferee:
        transfer.send_timeout_now(raft)
