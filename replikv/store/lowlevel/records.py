"""Reads the local replica's records without decoding their values, which may be large, and classifies keys and leases.

These functions run in the cluster's event loop, unless they are marked as thread-safe.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator

from replikv.errors import CompactedError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record
from replikv.machine.reserved_keys import visible_parts
from replikv.store import claim_keys
from replikv.store.arguments import check_count, check_text, range_of
from replikv.store.scans import Scan
from replikv.store.seqlock import read_consistent
from replikv.store.store import Store


def scope_of(store: Store) -> str:
    """Return the prefix that a scope adds to its keys. Thread-safe."""
    return store._prefix


def keyspace_of(store: Store) -> Keyspace:
    """Return the whole map's records, or raise ClusterClosedError. Installing a snapshot replaces this object."""
    return store._keyspace()


def scan_range(store: Store, start: str | None, stop: str | None, *, reverse: bool, revision: int | None) -> Scan:
    """Start a scan of a range in a scope. The keys that it yields include the scope's prefix."""
    return store._scan("", start, stop, reverse, None, revision)


def records(
    store: Store, prefix: str = "", start: str | None = None, *, internal: bool = True
) -> Iterator[tuple[str, Record]]:
    """Iterate over the keys and their records, beginning at ``start``.

    Without ``internal``, the internal keys are skipped, unless the range starts among them.
    """
    keys = range_of("", prefix, start, None)
    return Scan(store._replicator, [keys] if internal else visible_parts(keys), False, None, None).items()


def versions(store: Store, key: str, limit: int) -> list[Record]:
    """Return a key's most recent records, newest first, including tombstones. Old records are eventually compacted."""
    return store._keyspace().versions(check_text("key", key), check_count("limit", limit, 1))


def newest_changes(store: Store, limit: int) -> Iterator[tuple[str, Record]]:
    """Iterate over the map's most recent changes, newest first, while they are retained. The caller may await."""
    keyspace = store._keyspace()
    revisions = (next(keyspace.changes_since(before))[1] for before in reversed(range(keyspace.revision)))
    with contextlib.suppress(CompactedError):
        yield from itertools.islice((change[:2] for changes in revisions for change in reversed(changes)), limit)


def choose_key(store: Store, prefix: str, choose: Callable[[int], int]) -> str:
    """Return the key under a prefix whose index is ``choose(count)``, or the prefix if there is none. Thread-safe."""
    keys = KeyRange(prefix=store._prefix + prefix)

    def read(keyspace: Keyspace) -> str:
        count = keyspace.count(keys)
        return keyspace.key_at(keys, choose(count))[len(store._prefix) :] if count else prefix

    return read_consistent(store._replicator, read, lambda _: prefix)


def is_claim(store: Store, key: str) -> bool:
    """Return whether a key is named after a lease that still exists. Thread-safe."""
    return claim_keys.is_claim(store._replicator.replica, store._prefix + key)


def survives_clear(store: Store, key: str) -> bool:
    """Return whether clearing the map spares a key, as it does those of locks. Thread-safe."""
    return claim_keys.survives_clear(store._replicator.replica, store._prefix + key)


def is_key_lease(store: Store, lease: int) -> bool:
    """Return whether a write with ``ttl_s`` created this lease, at command version 5 or later. Thread-safe.

    A lease that has ended since the caller read its key counts too, because its kind is no longer known.
    """
    return store._is_key_lease(lease)


def may_be_ttl(store: Store, lease: int) -> bool:
    """Like :func:`is_key_lease`, but include TTLs from before version 5, which look like lazy leases with one key.

    A key on the lazy lease of a lock or leadership shares it with the claim.
    """
    return store._may_be_ttl(lease)
