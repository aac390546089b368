"""A lock among the tasks of all processes."""

from __future__ import annotations

from typing import Any

from replikv import Store
from replikv.recipes.acquiring import Acquirable
from replikv.recipes.names import recipe_prefix

__all__ = ["Lock"]


class Lock(Acquirable):
    """A fair lock among all processes of the cluster, with fencing tokens.

    ::

        lock = Lock(store, "reports")
        async with lock as held:
            ...
            await store.txn([held.fence], [Put("report", "done")])

    Tasks get the lock in the order in which the cluster received their requests, whether they run in one process or in
    several. A process that dies or is cut off loses the lock, or its place in line, after ``ttl_s``; a little later if
    the leader changes meanwhile.

    If the lock cannot be kept, the body is cancelled before another task can get the lock, and the block raises
    LeaseExpiredError. This depends on the clock and the scheduling of this process: after a process was stopped, its
    body may run on for a moment although the lock is lost. To exclude late writes, add ``held.fence`` to transactions,
    or send ``held.token`` with writes to other systems, which must refuse a token below the greatest that they have
    seen.

    When the block ends or is cancelled, in any way, its key is deleted. If the cluster cannot be reached, the key
    vanishes with its lease. An exception of the body leaves the block unchanged. Two tasks with the same ``Lock``
    object exclude each other, as two processes do.

    Raises, besides the exceptions of the body: LeaseExpiredError if the lock or the place in line was lost;
    UnavailableError or OutcomeUnknownError (the lock is not held then); QuotaExceededError if there are too many
    leases; RuntimeError if this task holds the lock already; ClusterClosedError.

    Args:
        store: the map; its keys are below ``locks/NAME/`` in it.
        name: the name of the lock, the same in every process. No slash.
        ttl_s: how long the cluster waits for a holder that has died. With a shorter time the next task gets the lock
            sooner, but short network failures cost more locks.
        owner: plain data that describes the holder to other processes: see :meth:`owners`.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        super().__init__(store, recipe_prefix(store, "locks", name), 1, ttl_s, owner)

    def locked(self) -> bool:
        """Whether the lock is held, as far as this process's replica knows. It may change at once."""
        return bool(self.owners())

    async def wait_released(self) -> None:
        """Wait, without taking the lock, until all present holders and waiting tasks have released it.

        Later tasks may hold it by then. Cancelling leaves nothing behind.
        """
        await self._store.barrier()
        waiting_for = self._holders.contenders.all()
        newest = waiting_for[-1].create_revision if waiting_for else 0
        while ahead := [entry for entry in self._holders.contenders.all() if entry.create_revision <= newest]:
            await self._holders.contenders.wait_gone([ahead[-1].key])
