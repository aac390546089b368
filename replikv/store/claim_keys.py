"""Distinguishes the keys of locks and other claims from the application's keys."""

from __future__ import annotations

import re
from typing import Final

from replikv.machine.record import lease_of
from replikv.machine.replica import Replica

__all__ = ["is_claim"]

_LEASE_ID: Final = re.compile("[0-9a-f]{16}")


def is_claim(replica: Replica, key: str) -> bool:
    """Return whether a key is named after a lease that still exists. Thread-safe.

    Every release of replikv ends a claim's key with the lease ID as 16 hex digits. Such a key counts even if it was
    overwritten without its lease, because the holder is about to attach it again. etcd clients use the signed ID of the
    key's lease as the last segment, in hex or decimal.
    """
    if _LEASE_ID.fullmatch(key[-16:]) and int(key[-16:], 16) in replica.map.leases.table:
        return True
    record = replica.keyspace.get(key)
    if record is None or not (lease := lease_of(record)):
        return False
    signed = lease - (1 << 64) if lease >> 63 else lease
    return key.lower().endswith((f"/{signed:x}", f"/{signed}"))
