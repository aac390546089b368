"""Cleanup of orphaned leases: those that this peer still held when it last exited.

Leases that were recorded in the data directory by a member of an earlier cluster are never revoked.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.peer.leases.blocks import PEER_CHOSEN_IDS
from replikv.peer.replicator import Replicator
from replikv.process.logs import get_logger
from replikv.store.leases import until_answered
from replikv.store.store import Store

__all__ = ["revoke_orphaned_leases"]

CONCURRENT_REVOKES_MAX: Final = 64
"""The maximum number of leases that are revoked concurrently."""


@trio.lowlevel.enable_ki_protection
async def revoke_orphaned_leases(
    store: Store, replicator: Replicator, recorded: Callable[[], Awaitable[Sequence[int]]]
) -> None:
    """Revoke orphaned leases as soon as the cluster responds, to release their locks ahead of expiry."""
    try:
        await until_answered(replicator.barrier)  # brings the lease table up to date
    except ClusterClosedError:
        return
    leases = await recorded()
    granted = replicator.replica.map.leases
    # If a recorded ID that the cluster assigned now belongs to a lease that was granted with an explicit ``id=``, that
    # is a different lease and must not be revoked.
    left = [one for one in leases if one in granted.table and (one in PEER_CHOSEN_IDS or one not in granted.numbers)]
    limiter = trio.CapacityLimiter(CONCURRENT_REVOKES_MAX)

    @trio.lowlevel.enable_ki_protection
    async def revoke(lease: int) -> None:
        async with limiter:
            with contextlib.suppress(ClusterClosedError):
                await until_answered(partial(store.revoke_lease, lease))

    async with trio.open_nursery() as nursery:
        for lease in left:
            nursery.start_soon(revoke, lease)
    for lease in set(leases).difference(left):
        replicator.lease_revoked(lease)
    if left:
        get_logger("leases").info("leases of the former process revoked", count=len(left))
