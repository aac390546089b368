"""Planted bugs in linearizable reads, using either ReadIndex or a read lease."""

import math

from replikv.peer.driver import Driver
from replikv.raft import reads, replication
from replikv.raft.core import Raft
from replikv.raft.reads import ReadLease
from replikv.raft.roles import Role
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces


@bug()
def answer_reads_before_the_first_commit(patch: Patch) -> None:
    """Bug: a new leader serves reads before it has committed an entry from its own term.

    See thesis 6.4 (step 1) and etcd#7331.
    """
    patch.set(replication, "committed_in_own_term", lambda raft: True)


@bug()
def answer_reads_without_asking(patch: Patch) -> None:
    """Bug: a leader serves reads without a round of heartbeats, even after it has been deposed (thesis 6.4)."""
    patch.set(
        reads, "add_read", lambda raft, requester, context: reads._answer(raft, requester, context, raft.log.committed)
    )


@bug()
@replaces(Raft, "read_index")
def answer_reads_at_the_index_of_their_answer(original: Original, self: Raft, context: int) -> bool:
    """Bug: a follower serves reads at its own commit index, without consulting the leader (thesis 6.4)."""
    if self.role is Role.LEADER:
        reads.add_read(self, self.id, context)
    else:
        reads._answer(self, self.id, context, self.log.committed)
    return True


@bug()
@replaces(reads, "acknowledge")
def confirm_reads_by_old_heartbeats(original: Original, raft: Raft, node_id: str, position: int) -> None:
    """Bug: a response to an old heartbeat confirms reads that were requested later.

    See etcd's TestReadOnlyDuplicateRequest.
    """
    original(raft, node_id, raft.reads.position)


@bug()
@replaces(reads, "_confirmed_position")
def confirm_reads_by_one_answer(original: Original, raft: Raft) -> int:
    """Bug: reads are confirmed by a single heartbeat response instead of a majority (thesis 6.4, step 3)."""
    return max((position for node, position in raft.reads.acknowledged.items() if node != raft.id), default=0)


@bug()
def keep_the_lease_of_a_deposed_leader(patch: Patch) -> None:
    """Bug: the read lease never times out, so a deposed leader serves reads until it learns of a newer term.

    See thesis 6.4.1 and tikv#964.
    """
    patch.set(ReadLease, "holds", lambda self, now: now is not None and self.expires > -math.inf)


@bug(SMALL, stalls=1, chaos_s=20, lease_reads=True, heartbeat_s=0.1, reads=1, clients=6, think_s=0.05, seeds=40)
def look_at_the_clock_of_leases_once_per_tick(patch: Patch) -> None:
    """Bug: after a pause, a leader checks its read lease against a clock reading from before the pause.

    See thesis 6.4.1.
    """
    known: dict[Driver, float] = {}

    def replacement(self: Driver, *, on_arrival: bool = False) -> None:
        clock = self._clock
        if self._ticks_due or self not in known:
            known[self] = clock.now()
        with Patch() as inner:
            inner.set(clock, "now", lambda: known[self])
            original(self, on_arrival=on_arrival)

    original = patch.set(Driver, "_iterate", replacement)
