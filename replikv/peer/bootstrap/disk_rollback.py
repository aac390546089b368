"""Detects a disk rollback, in which this peer's disk has lost entries that the peer acknowledged.

The commit index in a heartbeat never exceeds the index that this peer acknowledged to that leader in that term. Entries
are acknowledged only after fsync, and a leader never replaces its own entries within its term. An intact log therefore
matches the leader's log up to that index, no matter how messages are delayed, duplicated or reordered. If it does not,
the disk has lost writes. The check has no false positives.

Such a peer may have forgotten votes and acknowledgements from any term, just like a peer that lost its whole disk, and
it is treated the same way:

1.  It stops handling Raft messages, and records the rollback on disk so that this also holds after a restart.
2.  It rejoins as a learner with a new incarnation. A majority of the voters commits that change without this peer. That
    majority overlaps every majority that this peer was part of, in a member that has forgotten nothing, so the leader
    has every committed entry. No candidate can still win with a forgotten vote either: its log lacks the change, so
    this majority rejects it.
3.  It receives a snapshot, and is promoted like any other learner.

This is impossible in a cluster with two voters, because there is no majority without the peer. It is also unnecessary:
the other voter was part of every majority, so it has all committed entries, and its vote alone prevents two leaders in
one term. The other voter confirms in its hello that there are exactly two voters (``partner``), because the membership
on the rolled-back disk cannot be trusted.

``docs/disks.md`` describes the rollbacks that cannot be detected.
"""

from replikv.raft.core import TERMS_AHEAD_MAX, Raft
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, Message
from replikv.raft.roles import Role

__all__ = ["RollbackCheck"]


class RollbackCheck:
    """Checks incoming messages against the log before the Raft core handles them."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # The newest (term, index) that this peer has acknowledged, according to heartbeats.
        self._acknowledged = (0, 0)

    def inspect(self, message: Message) -> str | None:
        """Return a description of the disk rollback that this message proves, or None if it proves none.

        If a heartbeat's commit index cannot be verified against the log, it is reset to 0 in the message.
        """
        raft, log = self._raft, self._raft.log
        if type(message) is AppendEntries:
            term, index = self._acknowledged
            known = log.committed < message.previous_index <= index and term == message.term == raft.term
            if known and not log.matches(message.previous_index, message.previous_term):
                return f"it acknowledged an entry {message.previous_index} that differs from the one in its log"
        elif type(message) is AppendEntriesResponse:
            leads = raft.role is Role.LEADER and message.term == raft.term and message.sender in raft.tracker.progress
            if leads and not message.reject and message.index > log.last_index():
                return f"it sent entry {message.index} to {message.sender}, but its log ends at {log.last_index()}"
        elif type(message) is Heartbeat and 0 <= message.term - raft.term <= TERMS_AHEAD_MAX:
            last_index, last_term = log.last_entry_id()
            if message.commit > last_index:
                return f"it acknowledged entry {message.commit}, but its log ends at {last_index}"
            self._acknowledged = max(self._acknowledged, (message.term, message.commit))
            if last_term != message.term:
                # Ignore the commit index. If the log was rolled back, its last entries may have been replaced since,
                # and must not be applied. If the log is intact, it is only missing entries from this leader, and the
                # commit index will arrive along with them.
                message.commit = 0
        return None
