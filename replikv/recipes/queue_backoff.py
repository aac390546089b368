"""Delays the retry of a failed item, by moving its claim to a lease that is never renewed.

Beyond ``leases_max``, an item shares another one's lease, and is retried with it. If there is none, the delay counts as
a key with a TTL. If that quota is full too, the item keeps its consumer's lease for up to ``visibility_s``.
"""

import contextlib
from typing import Final

from replikv import Claim, LeaseExpiredError, Put, QuotaExceededError, Store
from replikv.recipes.queue_items import PADDING
from replikv.store.lowlevel.leases import abandon
from replikv.store.lowlevel.writes import ttl_min_s

__all__ = ["delay_retry"]

DELAY_MAX_S: Final = 49 * 86_400
"""The longest TTL of a lease, in whole days."""

NEIGHBORS_MAX: Final = 32
"""How many claims on each side of an item are examined for a lease to share."""


async def delay_retry(store: Store, claim: Claim, deliveries: int, delay_s: float) -> None:
    """Keep a claimed item from all consumers for ``delay_s``. Do nothing if the claim has been lost.

    Invariant: a full quota changes the delay but never skips it. An outage that fails enough items to fill the quota
    would otherwise use up their deliveries within seconds.
    """
    delay_s = min(max(delay_s, ttl_min_s(store)), DELAY_MAX_S)
    revision = store.entry(claim.key).mod_revision

    async def attach(lease: int) -> None:
        await store.txn([claim.fence], [Put(claim.key, deliveries, lease)])

    with contextlib.suppress(QuotaExceededError):
        await attach(await store.grant_lease(delay_s))
        return
    if shared := _lease_to_share(store, claim.key):
        with contextlib.suppress(QuotaExceededError, LeaseExpiredError):
            await attach(shared)
            return
    with contextlib.suppress(QuotaExceededError):  # keys with a TTL have a quota of their own
        await store.replace(claim.key, deliveries, revision=revision, ttl_s=delay_s)
        return
    abandon(claim.lease)  # the last resort, because the next consumer may need this lease's place in the quota
    await attach(claim.lease.id)


def _lease_to_share(store: Store, key: str) -> int:
    """Return the lease of the nearby delayed item that is likely to wait the longest, or 0 if there is none."""
    prefix = f"{key.rpartition('/')[0]}/{PADDING}"
    nearby = [
        *store.entries(prefix, stop=key, reverse=True, limit=NEIGHBORS_MAX),
        *store.entries(prefix, start=key, limit=NEIGHBORS_MAX),
    ]
    delayed = [(entry.value, entry.lease or 0) for entry in nearby if type(entry.value) is int]
    return max(delayed, default=(0, 0))[1]
