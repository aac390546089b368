"""Reads the time that a key has left.

The replica knows a key's lease, but only the leader knows that lease's deadline. The leader is therefore asked about
the lease that this replica shows, and a read barrier then reveals whether that was the right lease to ask about.
"""

from typing import NamedTuple

import trio

from replikv.errors import UnavailableError
from replikv.machine.record import lease_of
from replikv.peer.replicator import Replicator

__all__ = ["time_left_s"]


class _Grant(NamedTuple):
    """Identifies a lease. An ID can be granted again, but a serial number cannot."""

    id: int
    number: int


async def time_left_s(replicator: Replicator, key: str) -> float | None:
    """Implement :meth:`Store.ttl` for a full key."""
    replicator.check_thread()
    timeout_s = replicator.settings.request_timeout_s
    with trio.move_on_after(timeout_s):
        grant, is_fresh = _grant_of(replicator, key), False
        while True:
            left_s = await _ask_leader(replicator, grant) if grant else 0.0
            await replicator.barrier()
            if (current := _grant_of(replicator, key)) is None:
                return None
            # Any lease that the key had during this call will do. Insisting on the latest one would never finish for a
            # key that is constantly rewritten with a new TTL.
            if current == grant or (is_fresh and grant and _is_alive(replicator, grant)):
                return left_s
            grant, is_fresh = current, True
    raise UnavailableError(
        f"could not read the key's TTL within {timeout_s} s: the cluster is slow or unavailable, or the key's leases"
        " keep being revoked; it is safe to try again"
    )


async def _ask_leader(replicator: Replicator, grant: _Grant) -> float:
    """Return the seconds that a lease has left, or 0 as soon as this replica sees it end.

    The leader drops a query about a lease that it is revoking, and a retry would take an election timeout.
    """
    scope = trio.CancelScope()

    def cancel_if_ended() -> None:
        if not _is_alive(replicator, grant):
            scope.cancel()

    left_ms = 0
    replicator.add_listener(cancel_if_ended)
    try:
        with scope:
            _, _, left_ms = await replicator.query_lease(grant.id, renew=False)
    finally:
        replicator.remove_listener(cancel_if_ended)
    return left_ms / 1000


def _grant_of(replicator: Replicator, key: str) -> _Grant | None:
    record = replicator.replica.keyspace.get(key)
    if record is None or not (lease := lease_of(record)):
        return None
    return _Grant(lease, replicator.replica.map.leases.number_of(lease))


def _is_alive(replicator: Replicator, grant: _Grant) -> bool:
    return replicator.replica.map.leases.ttl_ms_of(grant.number) > 0
