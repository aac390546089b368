"""Distinguishes the keys of locks and other claims from the application's keys."""

import re
from typing import Final

from replikv.machine.record import unpack_record
from replikv.machine.replica import Replica
from replikv.machine.values import encode_value

__all__ = ["is_claim", "is_named_after", "named_lease", "survives_clear"]

_LEASE_ID: Final = re.compile("[0-9a-f]{16}")
_IN_RECIPE: Final = re.compile(r"(?<![A-Za-z])(locks|semaphores|barriers|elections)/[^/]+/[^/]+$")
_IN_QUEUE: Final = re.compile(r"queues/[^/]+/(items|claims|deliveries|dead|failures)/[0-9]{20}$")
_EMPTY: Final = encode_value("", 16)

DISTINCTIVE_ID_MIN: Final = 1 << 32
"""The lease ID from which a key is unlikely to end in that ID by chance."""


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
    return _has_replikv_form(replica, key, version, lease) or _has_etcd_form(key, lease)


def survives_clear(replica: Replica, key: str) -> bool:
    """Return whether a key is a claim, without knowing that its prefix belongs to a lock. Thread-safe.

    An etcd client can give its lock any name, but ``users/1`` with lease 1 has the same form by chance. That form
    therefore needs more evidence: a recipe's prefix, the empty value of an etcd lock, or a distinctive lease ID.
    """
    record = replica.keyspace.get(key)
    if record is None:
        return False
    value, _, _, version, lease = unpack_record(record)
    if _has_replikv_form(replica, key, version, lease):
        return not _IN_QUEUE.search(key)  # an item's number can equal a small lease ID
    if not _has_etcd_form(key, lease):
        return False
    if value == _EMPTY or _IN_RECIPE.search(key):
        return True
    # The gateway chooses its clients' IDs at random, so a sequential ID in decimal was written by the application.
    is_sequential = lease not in replica.map.leases.numbers
    return lease >= DISTINCTIVE_ID_MIN and not (is_sequential and key.endswith(f"/{lease}"))


def is_named_after(key: str, lease: int) -> bool:
    """Return whether a key has the name of a claim with this lease, which may have ended."""
    return key.endswith(f"{lease:016x}") or _has_etcd_form(key, lease)


def named_lease(key: str) -> int:
    """Return the lease ID at the end of a key that replikv named after a lease, or 0 for a key of any other form."""
    return int(key[-16:], 16) if _LEASE_ID.fullmatch(key[-16:]) else 0


def _has_replikv_form(replica: Replica, key: str, version: int, lease: int) -> bool:
    named = named_lease(key)
    return named in replica.map.leases.table and (named == lease or version > 1)


def _has_etcd_form(key: str, lease: int) -> bool:
    if not lease:
        return False
    signed = lease - (1 << 64) if lease >> 63 else lease
    return key.lower().endswith((f"/{signed:x}", f"/{signed}"))
