"""Lets the control socket inspect the map's records without decoding their values, which may be large.

All of these functions run in the cluster's event loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from replikv.machine.record import Record
from replikv.store.arguments import check_count, check_text, range_of
from replikv.store.scans import Scan
from replikv.store.store import Store

__all__ = ["newest_changes", "records", "versions"]

REVISIONS_MAX: Final = 2000
"""How many revisions are searched for changes that are not skipped. That takes a few milliseconds."""


def records(store: Store, prefix: str = "", start: str | None = None) -> Iterator[tuple[str, Record]]:
    """Iterate over the keys and their records, beginning at ``start``, including the internal keys."""
    return Scan(store._replicator, [range_of("", prefix, start, None)], False, None, None).items()


def versions(store: Store, key: str, limit: int) -> list[Record]:
    """Return a key's most recent records, newest first, including tombstones. Old records are eventually compacted."""
    return store._keyspace().versions(check_text("key", key), check_count("limit", limit, 1))


def newest_changes(store: Store, limit: int, skip: str = "") -> list[tuple[str, Record]]:
    """Return the map's most recent retained changes, newest first, except for keys that start with ``skip``."""
    check_count("limit", limit, 1)
    keyspace = store._keyspace()
    found: list[tuple[str, Record]] = []
    for revision in range(keyspace.revision - 1, keyspace.floor - 1, -1)[: max(limit, REVISIONS_MAX)]:
        _, changes = next(keyspace.changes_since(revision))
        found += [(key, record) for key, record, _ in reversed(changes[-limit:]) if not (skip and key.startswith(skip))]
        if len(found) >= limit:
            break
    return found[:limit]
