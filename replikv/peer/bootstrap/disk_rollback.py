"""Notices that the disk of this peer went back in time: it lacks entries that the peer has acknowledged.

The commit index in a heartbeat is never above what this peer has acknowledged to that leader in that term. An
acknowledgement follows the sync, and no entry of a leader is replaced within its term. So a sound log matches that of
the leader up to this index, however messages are delayed, repeated or reordered. If it does not, the disk has lost
writes. No alarm is false.

Such a peer may have forgotten votes and acknowledgements of any term, as one that has lost its whole disk. It is
treated alike:

1.  It handles no further message of Raft, and notes that on its disk for later starts.
2.  It joins again as a learner with a new incarnation. A majority of the voters commits that change without this peer.
    That majority shares a member with each majority that this peer was part of, and that member has forgotten nothing.
    So the leader has every committed entry. And no candidate can still win with a forgotten vote: it lacks the change,
    so this majority rejects it.
3.  It receives a snapshot, and becomes a voter as any learner does.

One of two voters cannot do that, since there is no majority without it. It need not: the other voter was part of every
majority, so it has all committed entries, and its vote alone prevents two leaders in a term. It confirms in its hello
that there are two voters (``PARTNER``), because the membership on the outdated disk proves nothing.

``docs/recovery.md`` says what cannot be noticed.
"""

from __future__ import annotations

from replikv.raft.core import TERMS_AHEAD_MAX, Raft
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, Message
from replikv.raft.roles import Role

__all__ = ["RollbackCheck"]


class RollbackCheck:
    """Compares messages with the log, before the core handles them."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # The newest (term, index) that this peer has acknowledged, according to heartbeats.
        self._acknowledged = (0, 0)

    def inspect(self, message: Message) -> str | None:
        """The evidence of a setback, if the message has any. Takes out a commit index that cannot be checked."""
        raft, log = self._raft, self._raft.log
        if type(message) is AppendEntries:
            term, index = self._acknowledged
            known = log.committed < message.previous_index <= index and term == message.term == raft.term
            if known and not log.matches(message.previous_index, message.previous_term):
                return f"it has acknowledged another entry {message.previous_index} than its log has"
        elif type(message) is AppendEntriesResponse:
            leads = raft.role is Role.LEADER and message.term == raft.term and message.sender in raft.tracker.progress
            if leads and not message.reject and message.index > log.last_index():
                return f"it has sent entry {message.index} to {message.sender}, but its log ends at {log.last_index()}"
        elif type(message) is Heartbeat and 0 <= message.term - raft.term <= TERMS_AHEAD_MAX:
            last_index, last_term = log.last_entry_id()
            if message.commit > last_index:
                return f"it has acknowledged entry {message.commit}, but its log ends at {last_index}"
            self._acknowledged = max(self._acknowledged, (message.term, message.commit))
            if last_term != message.term:
                # An outdated log may end in entries that were replaced since, which must not be applied. A sound one
                # still lacks entries of this leader, and receives the commit index with them.
                message.commit = 0
        return None
