"""Linearizable reads without a log entry: by ReadIndex, or under a lease (thesis 6.4, 6.4.1).

ReadIndex: the leader records its commit index when the read arrives. It answers when a majority has acknowledged a
heartbeat that was sent after that, because then it was still the leader. Each read has a position in the leader's
queue. A heartbeat carries the newest position, and its answer confirms all positions up to it. Positions never repeat
within a leadership, and the queue ends with the leadership. So an old acknowledgement confirms only older reads.

Lease: a member that answers a heartbeat votes for nobody for an election timeout after it received the heartbeat. So
once a majority has answered, no majority elects another leader until an election timeout after the heartbeat was
*sent*, and reads need no round. A lease counted from the answers would outlast these promises.

The lease assumes two things of clocks. Each member's clock runs evenly, to within a tenth, over an election timeout.
The leader's clock continues while its process is stopped (SIGSTOP) and while its machine sleeps. ReadIndex uses no
clock.

The functions take a ``Raft`` whose role is leader.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from replikv.raft import replication
from replikv.raft.messages import ReadIndexResponse
from replikv.raft.quorum import joint_committed_index

if TYPE_CHECKING:
    from replikv.raft.core import Raft

__all__ = ["CLOCK_DRIFT_MAX", "PendingRead", "ReadLease", "ReadQueue", "ReadState", "lease_ticks"]

CLOCK_DRIFT_MAX = 0.1
"""How much faster one member's clock may run than another's. Crystals are off by 0.0001; virtual machines by more."""

ROUNDS_MAX = 64
"""Rounds of heartbeats that wait to be confirmed. Older ones are forgotten, which only makes the lease shorter."""

POSTPONED_READS_MAX = 65_536
"""Reads that may wait for the leader's first commit. More are dropped; the asking peer repeats them."""


# -- the queue ---------------------------------------------------------------------------------------------------------


class ReadState(NamedTuple):
    """A read of this node is linearizable once everything up to ``index`` is applied here."""

    context: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls on a read state


class PendingRead(NamedTuple):
    """A read that waits for a majority's acknowledgement of ``position``."""

    position: int
    commit: int
    requester: str
    context: int


class ReadQueue:
    """The reads that a leader has not answered yet, of one leadership."""

    def __init__(self) -> None:
        # The position of the last read that was added, or of a round of heartbeats without one; heartbeats carry it.
        self.position = 0
        # Ascending positions, and so ascending commit indexes.
        self.pending: deque[PendingRead] = deque()
        # Reads that arrived before the leader had committed in its own term. Until then its commit index may be older
        # than what an earlier leader has acknowledged (thesis 6.4, step 1). (asker, context) in order of arrival.
        self.postponed: deque[tuple[str, int]] = deque()
        # Node id -> the highest position it acknowledged. Only grows.
        self.acknowledged: dict[str, int] = {}

    def add(self, commit: int, requester: str, context: int) -> int:
        """Queue a read at the commit index; its position."""
        self.position += 1
        self.pending.append(PendingRead(self.position, commit, requester, context))
        return self.position

    def acknowledge(self, node_id: str, position: int) -> None:
        """The node has answered a heartbeat that carried this position."""
        if position > self.acknowledged.get(node_id, 0):
            self.acknowledged[node_id] = position

    def confirmed(self, position: int) -> list[PendingRead]:
        """Remove and return the reads that a majority has confirmed, by answering up to ``position``."""
        ready = []
        while self.pending and self.pending[0].position <= position:
            ready.append(self.pending.popleft())
        return ready


# -- the lease ---------------------------------------------------------------------------------------------------------


def lease_ticks(election_ticks: int) -> float:
    """How long a lease lasts: a member counts its first tick at once, so an election timeout may be one tick short."""
    return (election_ticks - 1) * (1 - CLOCK_DRIFT_MAX)


class ReadLease:
    """The lease of one leadership. Times are the runtime's, in ticks.

    A round of heartbeats is identified by its position in the leader's queue of reads: heartbeats carry it, and answers
    repeat it.
    """

    def __init__(self, election_ticks: int) -> None:
        self._ticks = lease_ticks(election_ticks)
        # (position, when sent) of the rounds not confirmed yet; both grow.
        self._rounds: deque[tuple[int, float]] = deque(maxlen=ROUNDS_MAX)
        self.expires = -math.inf
        """Until when no other leader can have been elected. Only :meth:`revoke` moves it back."""
        # Whether the leader has sent TimeoutNow: the promises of others do not bind that node, and the leader does not
        # know when it campaigns.
        self._disabled = False

    def sent(self, position: int, now: float) -> None:
        """A round of heartbeats is sent, not before ``now``."""
        self._rounds.append((position, now))

    def confirm(self, position: int) -> None:
        """A majority has answered the round at this position."""
        while self._rounds and self._rounds[0][0] <= position:
            _, sent = self._rounds.popleft()
            self.expires = max(self.expires, sent + self._ticks)

    def holds(self, now: float | None) -> bool:
        """Whether a read that arrived before ``now`` may be served; never when the time is not known."""
        return now is not None and now < self.expires and not self._disabled

    def revoke(self) -> None:
        """The voters have changed: the members that promised may no longer be a majority. New rounds count again."""
        self._rounds.clear()
        self.expires = -math.inf

    def disable(self) -> None:
        """There is no lease any more in this leadership."""
        self._disabled = True


# -- answering ---------------------------------------------------------------------------------------------------------


def add_read(raft: Raft, requester: str, context: int) -> None:
    """Answer a read under the lease. Without a lease, queue it and send a round of heartbeats."""
    if not replication.committed_in_own_term(raft):
        if len(raft.reads.postponed) < POSTPONED_READS_MAX:
            raft.reads.postponed.append((requester, context))
    elif raft.lease.holds(raft.now):
        _answer(raft, requester, context, raft.log.committed)
    else:
        position = raft.reads.add(raft.log.committed, requester, context)
        raft.reads.acknowledge(raft.id, position)
        replication.broadcast_heartbeat(raft)
        _answer_confirmed(raft)


def release_postponed(raft: Raft) -> None:
    """Begin the postponed reads, once an entry of the leader's own term is committed."""
    if not raft.reads.postponed or not replication.committed_in_own_term(raft):
        return
    position = 0
    while raft.reads.postponed:
        requester, context = raft.reads.postponed.popleft()
        position = raft.reads.add(raft.log.committed, requester, context)
    raft.reads.acknowledge(raft.id, position)
    replication.broadcast_heartbeat(raft)
    _answer_confirmed(raft)


def quorum_changed(raft: Raft) -> None:
    """The voters have changed: earlier answers may be a quorum now, and no further answer may arrive."""
    release_postponed(raft)
    _answer_confirmed(raft)


def acknowledge(raft: Raft, node_id: str, position: int) -> None:
    """The node has answered a heartbeat that carried this position, as a follower of this leader."""
    raft.reads.acknowledge(node_id, position)
    if raft.config.read_lease:
        raft.lease.confirm(_confirmed_position(raft))
    _answer_confirmed(raft)


def _confirmed_position(raft: Raft) -> int:
    membership, acknowledged = raft.tracker.membership, raft.reads.acknowledged
    return joint_committed_index(membership.voters, membership.outgoing, acknowledged)


def _answer_confirmed(raft: Raft) -> None:
    if raft.reads.pending:
        for read in raft.reads.confirmed(_confirmed_position(raft)):
            _answer(raft, read.requester, read.context, read.commit)


def _answer(raft: Raft, requester: str, context: int, index: int) -> None:
    if requester == raft.id:
        raft.read_states.append(ReadState(context, index))
    else:
        raft.send(ReadIndexResponse(to=requester, context=context, index=index))
