"""Checks that a snapshot is a true copy of a replica, at moments when real snapshots are rarely taken."""

from __future__ import annotations

from collections.abc import Iterator

from replikv.machine.keyspace import Keyspace
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.testing.simulator.world import violated

__all__ = ["SnapshotInvariants"]


class SnapshotInvariants:
    """Keeps one snapshot unread while its replica moves on, as a slow disk would."""

    def __init__(self) -> None:
        self._held: tuple[Replica, Keyspace, list[bytes], Iterator[bytes]] | None = None
        self._ending: set[int] = set()

    def sample(self, replica: Replica) -> None:
        """Read the snapshot that was begun at the last call, and begin another."""
        if self._held is not None:
            source, keyspace, expected, late = self._held
            if source.keyspace is keyspace and list(late) != expected:
                violated("equal snapshots", "a snapshot has changes that were applied after it began")
        self._held = replica, replica.keyspace, list(replica.snapshot()), replica.snapshot()

    def applied(self, replica: Replica) -> None:
        """Restore a copy when a large lease is half revoked: the next leader has to finish that."""
        leases = replica.map.leases
        if leases.ending - self._ending:
            self._ending |= leases.ending
            restored = Replica(OpaqueMachine())
            restored.restore(replica.snapshot())
            copy = restored.map.leases
            if (copy.table, copy.ending, copy.numbers) != (leases.table, leases.ending, leases.numbers):
                violated(
                    "equal snapshots", f"a snapshot changes the leases {leases.table}, of which {leases.ending} end"
                )
