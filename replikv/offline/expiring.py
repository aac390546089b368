"""Chooses the leased keys that an export with TTLs includes.

The replicated state does not say whether a process is renewing a lease. When in doubt, a key is included: it then
outlives its process by one TTL, as it does after a restore, whereas an omitted key is lost.
"""

import re
from typing import Final

from replikv.machine.leases import ID_MAX, Leases
from replikv.machine.record import lease_of
from replikv.machine.replica import Replica
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.store.claim_keys import DISTINCTIVE_ID_MIN, survives_clear

__all__ = ["expiring_keys"]

RENEWED_TTL_MS_MAX: Final = 60_000
"""An explicitly granted lease with a TTL up to this is presumed to be renewed by a process."""

_QUEUE_CONSUMER: Final = re.compile(r"queues/[^/]+/(claims|waiting/[^/]+)/[0-9]{20}\Z")
_REGISTRATION: Final = re.compile(r"(?<![A-Za-z])services/[^/]+/.")


def expiring_keys(replica: Replica) -> dict[str, int]:
    """Return the milliseconds left for each key that has a TTL and does not belong to a process."""
    leases = replica.map.leases
    if not leases:
        return {}
    leased = {key: lease for key, record in replica.keyspace.scan() if (lease := lease_of(record))}
    locks = {key for key, lease in leased.items() if _is_lock(replica, key, lease)}
    # A key can end in a small lease ID by chance, which must not cost the lease its other keys.
    sessions = {leased[key] for key in locks if leased[key] >= DISTINCTIVE_ID_MIN}
    return {
        key: left_ms
        for key, lease in leased.items()
        if not (key in locks or lease in sessions or _is_held(leases, key, lease))
        if (left_ms := _left_ms(leases, lease)) > 0
    }


def _is_lock(replica: Replica, key: str, lease: int) -> bool:
    names_own_lease = lease > ID_MAX or key.lower().endswith((f"{lease:x}", str(lease)))
    return names_own_lease and survives_clear(replica, key)


def _is_held(leases: Leases, key: str, lease: int) -> bool:
    if key.startswith(RESERVED_PREFIX) or _QUEUE_CONSUMER.search(key):
        return True
    if lease in leases.key_leases:
        return False
    return leases.table[lease] <= RENEWED_TTL_MS_MAX or RESERVED_PREFIX in key or bool(_REGISTRATION.search(key))


def _left_ms(leases: Leases, lease: int) -> int:
    """Return the time left as of the last checkpoint, which is never less than the true time."""
    ttl_ms = leases.table.get(lease, 0)
    deadline_ms = leases.deadlines_ms.get(leases.number_of(lease))
    return ttl_ms if deadline_ms is None else min(ttl_ms, deadline_ms - leases.clock_ms)
