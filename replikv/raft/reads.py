"""Linearizable reads that bypass the log, using either ReadIndex or a leader lease (thesis 6.4, 6.4.1).

A new leader responds to reads only after committing an entry in its own term.

ReadIndex: the leader records its commit index when the read arrives. It responds once a majority has acknowledged a
heartbeat sent after that point, which proves that it was still the leader. Each read has a position in the leader's
queue. A heartbeat carries the latest position, and the response confirms all positions up to that one. Positions are
never reused within a term, and the queue is discarded when the leader steps down, so an old acknowledgement can confirm
only older reads.

Lease: a member that responds to a heartbeat does not vote for an election timeout after receiving it. Once a majority
has responded, no other leader can be elected until an election timeout after the heartbeat was *sent*, so reads need no
heartbeat round. A lease measured from the arrival of the responses would outlast the members' promises.

The lease makes two assumptions about clocks: each member's clock drifts by at most 10% over an election timeout, and
the leader's clock keeps running while its process is stopped (SIGSTOP) or its host is suspended. ReadIndex does not
rely on clocks.

These functions operate on a ``Raft`` instance in the leader role.
"""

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
"""The maximum relative drift between two members' clocks. Quartz clocks drift by about 0.0001, and VM clocks more."""

ROUNDS_MAX = 64
"""The maximum number of unconfirmed heartbeat rounds to track. Dropping older rounds only shortens the lease."""

POSTPONED_READS_MAX = 65_536
"""The maximum number of reads waiting for the leader's first commit. Excess reads are dropped, and peers retry them."""


# -- the queue ---------------------------------------------------------------------------------------------------------


class ReadState(NamedTuple):
    """A local read, which is linearizable once this node has applied everything up to ``index``."""

    context: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls on a read state


class PendingRead(NamedTuple):
    """A read that is waiting for a majority to acknowledge a heartbeat with this ``position`` in the read queue."""

    position: int
    commit: int
    requester: str
    context: int


class ReadQueue:
    """The reads that the leader has not answered yet. Each term has its own queue."""

    def __init__(self) -> None:
        # A counter that increases with each read, and with each heartbeat round sent only to renew the lease.
        # Heartbeats carry this value.
        self.position = 0
        # Ordered by position, and therefore also by commit index.
        self.pending: deque[PendingRead] = deque()
        # The (requester, context) of reads that arrived before the leader committed an entry in its term, oldest first.
        # Until then, its commit index may be behind what an earlier leader acknowledged (thesis 6.4, step 1).
        self.postponed: deque[tuple[str, int]] = deque()
        # Maps each node id to the highest queue position that the node has acknowledged. Values never decrease.
        self.acknowledged: dict[str, int] = {}

    def add(self, commit: int, requester: str, context: int) -> int:
        """Queue a read, to be served at the given commit index, and return its position in the queue."""
        self.position += 1
        self.pending.append(PendingRead(self.position, commit, requester, context))
        return self.position

    def acknowledge(self, node_id: str, position: int) -> None:
        """Record that the node responded to a heartbeat that carried the given read queue position."""
        if position > self.acknowledged.get(node_id, 0):
            self.acknowledged[node_id] = position

    def confirmed(self, position: int) -> list[PendingRead]:
        """Remove and return the reads that a majority has confirmed, which are those up to queue ``position``."""
        ready = []
        while self.pending and self.pending[0].position <= position:
            ready.append(self.pending.popleft())
        return ready


# -- the lease ---------------------------------------------------------------------------------------------------------


def lease_ticks(election_ticks: int) -> float:
    """Return the duration of the read lease, in ticks.

    One tick is subtracted because a member may tick right after a heartbeat arrives, which shortens its election
    timeout by almost a tick. The remainder is reduced to allow for clock drift.
    """
    return (election_ticks - 1) * (1 - CLOCK_DRIFT_MAX)


class ReadLease:
    """A leader's read lease for one term. Times are in ticks of the runtime's clock.

    A heartbeat round is identified by its position in the leader's read queue, which heartbeats carry and responses
    echo.
    """

    def __init__(self, election_ticks: int) -> None:
        self._ticks = lease_ticks(election_ticks)
        # The (position, send time) of each unconfirmed round, in ascending order of both.
        self._rounds: deque[tuple[int, float]] = deque(maxlen=ROUNDS_MAX)
        self.expires = -math.inf
        """The time until which no other leader can be elected. Only :meth:`revoke` moves it backwards."""
        # Whether the leader has sent TimeoutNow. Members vote for its recipient even if they have promised not to vote,
        # and the leader cannot tell when that election will start.
        self._disabled = False

    def sent(self, position: int, now: float) -> None:
        """Record that a round of heartbeats is being sent. ``now`` must not be later than the actual send time."""
        self._rounds.append((position, now))

    def confirm(self, position: int) -> None:
        """Extend the lease, now that a majority has responded to the heartbeat round identified by ``position``."""
        while self._rounds and self._rounds[0][0] <= position:
            _, sent = self._rounds.popleft()
            self.expires = max(self.expires, sent + self._ticks)

    def holds(self, now: float | None) -> bool:
        """Return whether a read that arrived before ``now`` may be served. Always False if the time is unknown."""
        return now is not None and now < self.expires and not self._disabled

    def revoke(self) -> None:
        """Revoke the lease until a majority responds to a new heartbeat round.

        This is needed when the voters change, because the members that responded earlier may no longer be a majority.
        """
        self._rounds.clear()
        self.expires = -math.inf

    def disable(self) -> None:
        """Disable the lease for the rest of this term."""
        self._disabled = True


# -- answering ---------------------------------------------------------------------------------------------------------


def add_read(raft: Raft, requester: str, context: int) -> None:
    """Serve a read under the lease or, if there is no lease, queue the read and send a round of heartbeats."""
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
    """Start the postponed reads once an entry from the leader's own term is committed."""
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
    """Recheck the pending reads after the set of voters has changed.

    The heartbeat responses already received may now form a quorum, and no further response may arrive to trigger a
    check.
    """
    release_postponed(raft)
    _answer_confirmed(raft)


def acknowledge(raft: Raft, node_id: str, position: int) -> None:
    """Handle a follower's heartbeat response. ``position`` is the read queue position that this leader had sent."""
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
