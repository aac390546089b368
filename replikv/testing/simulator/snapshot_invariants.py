"""Checks that snapshots are faithful copies of a replica.

The checks take their own snapshots, so they also cover states in which a peer would rarely take one.
"""

from collections.abc import Iterator

from replikv.machine.keyspace import Keyspace
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.testing.simulator.world import violated

__all__ = ["SnapshotInvariants"]


class SnapshotInvariants:
    """Checks that take a snapshot and read it later, after the replica has changed, as happens with a slow disk."""

    def __init__(self) -> None:
        self._held: tuple[Replica, Keyspace, list[bytes], Iterator[bytes]] | None = None
        self._ending: set[int] = set()
        self._clock_ms = 0

    def sample(self, replica: Replica) -> None:
        """Read and verify the snapshot that the previous call started, and start a new one."""
        if self._held is not None:
            source, keyspace, expected, late = self._held
            if source.keyspace is keyspace and list(late) != expected:
                violated("equal snapshots", "a snapshot includes changes that were applied after it was taken")
        self._held = replica, replica.keyspace, list(replica.snapshot()), replica.snapshot()

    def applied(self, replica: Replica) -> None:
        """Check that a snapshot preserves what the next leader needs after a partial revocation or a checkpoint."""
        leases = replica.map.leases
        if leases.ending - self._ending or leases.clock_ms > self._clock_ms:
            self._ending |= leases.ending
            self._clock_ms = max(self._clock_ms, leases.clock_ms)
            restored = Replica(OpaqueMachine())
            restored.restore(replica.snapshot())
            for name in ("table", "ending", "numbers", "key_leases", "spare", "clock_ms", "deadlines_ms"):
                before, after = getattr(leases, name), getattr(restored.map.leases, name)
                if before != after:
                    violated("equal snapshots", f"restoring a snapshot changed Leases.{name} from {before} to {after}")
