"""Lets the control socket inspect the map's records without decoding their values, which may be large.

All of these functions run in the cluster's event loop.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator

from replikv.errors import CompactedError
from replikv.machine.record import Record
from replikv.machine.reserved_keys import visible_parts
from replikv.store.arguments import check_count, check_text, range_of
from replikv.store.scans import Scan
from replikv.store.store import Store

__all__ = ["newest_changes", "records", "versions"]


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
