"""Describes leases for display, without waiting long for the leader."""

import contextlib
from typing import Any, Final

import trio

from replikv.control.protocol import LEASES_MAX
from replikv.errors import ConfigurationError, ReplikvError
from replikv.store.lowlevel.runs import replicator_of
from replikv.store.store import Store

__all__ = ["describe_leases"]

LEADER_TIMEOUT_S: Final = 1.0
"""How long one call waits for the leader in total."""

BATCH_LEASES: Final = 100
"""The number of concurrent queries, which share one round trip."""


async def describe_leases(store: Store, ids: Any) -> list[dict[str, Any]]:
    """Implement the ``leases`` call."""
    if type(ids) is not list or len(ids) > LEASES_MAX or not all(type(one) is int and 0 < one < 2**64 for one in ids):
        raise ConfigurationError(f"ids must be a list of at most {LEASES_MAX} lease IDs")
    replicator = replicator_of(store)
    remaining_s: dict[int, float] = {}

    async def query(lease: int) -> None:
        with contextlib.suppress(ReplikvError):
            # Unlike ``time_to_live``, this takes one round trip and does not collect the lease's keys.
            _, _, left_ms = await replicator.query_lease(lease, renew=False)
            remaining_s[lease] = left_ms / 1000

    with trio.move_on_after(LEADER_TIMEOUT_S):
        for start in range(0, len(ids), BATCH_LEASES):
            async with trio.open_nursery() as nursery:
                for lease in ids[start : start + BATCH_LEASES]:
                    nursery.start_soon(query, lease)
    key_leases = replicator.replica.map.leases.key_leases
    return [{"id": lease, "remaining_s": remaining_s.get(lease), "key_lease": lease in key_leases} for lease in ids]
