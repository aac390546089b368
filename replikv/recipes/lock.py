"""A distributed lock."""

from typing import Any

from replikv import Store
from replikv.recipes.acquiring import Acquirable
from replikv.recipes.names import recipe_prefix
from replikv.store.lowlevel.lines import any_contenders, check_not_held, counting, line_of

__all__ = ["Lock"]


class Lock(Acquirable):
    """A fair distributed lock with fencing tokens.

    ::

        lock = Lock(store, "reports")
        async with lock as held:
            ...
            await store.txn([held.fence], [Put("report", "done")])

    Tasks acquire the lock in the order in which the cluster received their requests, whether they run in one process or
    in several. Two tasks that share a ``Lock`` object exclude each other just as two processes do. A process that dies
    or is partitioned from the cluster loses the lock, or its position in the queue, after ``ttl_s`` (slightly later if
    the leader changes during that time).

    If the lock's lease cannot be renewed, the body is cancelled before anyone else can acquire the lock, and the block
    raises LeaseExpiredError. This guarantee depends on the process's clock and scheduling: a process that was paused
    may briefly keep running the body after it has lost the lock. To rule out late writes, add ``held.fence`` to your
    transactions, or send ``held.token`` along with writes to external systems, which must reject any token lower than
    the highest they have seen.

    The lock is released however the block exits, even on cancellation. If the cluster is unreachable, the lock's key
    expires with its lease. An exception raised in the body propagates unchanged.

    If the call is cancelled while it is still acquiring the lock, it waits at most 0.25 seconds longer. Its claim is
    revoked in the background as soon as the cluster responds. The same applies to a leadership or a queue item.

    Args:
        store: The map, or a scope of it. The lock's keys are stored under ``locks/NAME/``.
        name: The name that identifies the lock across processes. Must not contain a slash.
        ttl_s: How many seconds the cluster waits before releasing the lock of a holder that has died. A shorter TTL
            gives faster failover, but makes it more likely that a brief network outage causes the lock to be lost.
        owner: Plain data that describes the holder to other processes. See :meth:`owners`.

    Raises:
        LeaseExpiredError: The lock, or the position in its queue, was lost.
        UnavailableError, OutcomeUnknownError: The cluster did not respond in time. The lock is not held.
        QuotaExceededError: There are too many leases.
        RuntimeError: This task already holds the lock, through this object or another one.
        ClusterClosedError: The cluster is not running.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        super().__init__(store, recipe_prefix(store, "locks", name), 1, ttl_s, owner)

    def locked(self) -> bool:
        """Return whether the lock is held, according to the local replica. The answer can change at any moment."""
        return bool(any_contenders(self._holders.contenders, 1))

    async def wait_released(self) -> None:
        """Wait until the current holder and all current waiters have released the lock, without acquiring it.

        By the time this returns, someone who joined the queue later may hold the lock. A cancelled call has no side
        effects. Raises RuntimeError if this task holds the lock.
        """
        await self._store.barrier()
        contenders, token = self._holders.contenders, self._store.revision + 1
        with line_of(contenders) as line:
            if line.nearest(token, 1, counting(contenders)):
                check_not_held(contenders, token)
            while ahead := line.nearest(token, 1, counting(contenders)):
                await contenders.wait_gone(ahead)
