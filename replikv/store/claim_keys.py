"""Distinguishes the keys of locks and other claims from the application's keys."""

from __future__ import annotations

import re
from typing import Final

from replikv.machine.record import unpack_record
from replikv.machine.replica import Replica

__all__ = ["is_claim"]

_LEASE_ID: Final = re.compile("[0-9a-f]{16}")


def is_claim(replica: Replica, key: str) -> bool:
    """Return whether a key is named after a lease that still exists. Thread-safe.

    Every release of replikv creates a claim's key with a lease, and ends it with the lease ID as 16 hex digits. Such a
    key counts even if it was overwritten without its lease, because the holder is about to attach it again. etcd
    clients use the signed ID of the key's lease as the last segment, in hex or decimal.
    """
    record = replica.keyspace.get(key)
    if record is None:
        return False
    _, _, _, version, lease = unpack_record(record)
    if _LEASE_ID.fullmatch(key[-16:]):
        named = int(key[-16:], 16)
        if named in replica.map.leases.table and (named == lease or version > 1):
            return True
    if not lease:
        return False
    signed = lease - (1 << 64) if lease >> 63 else lease
    return key.lower().endswith((f"/{signed:x}", f"/{signed}"))
