"""The reads of an etcd transaction, which are served from the local replica after the transaction has been applied.

The result of a replicated command is limited to 2 MiB and about a thousand keys, because every replica caches it. The
gateway therefore replicates only a transaction's comparisons and writes. All writes share one revision, and a key
changes at most once in it, so each operation sees the previous revision overlaid with the changes of the operations
before it.

Range operations and ``prev_kv`` fail if they cover more than 64 MiB, or if the peer is so far behind that the revision
has already been compacted. The client can then fetch the keys with a separate ``Range`` request.
"""

import heapq
import itertools
from collections.abc import Iterator

from replikv.etcd.keys import KeyRange
from replikv.machine import ranges
from replikv.machine.keyspace import SCAN_KEYS_MAX, SCAN_KEYS_MIN, Keyspace, Pin
from replikv.machine.record import Record, is_live
from replikv.store.arguments import range_of

__all__ = ["TxnView"]


class TxnView:
    """The map as the operations of an applied transaction saw it, one after the other.

    The view starts at ``revision``, which the caller must keep pinned, and :meth:`advance` moves it past each write.
    Reads raise CompactedError if the revision had already been freed. Key ranges are relative to the gateway's prefix,
    while the keys of records include it.
    """

    def __init__(self, keyspace: Keyspace, prefix: str, revision: int) -> None:
        self.revision = revision
        """The revision for the response header of the current operation. As in etcd, the first write increments it."""
        self._keyspace = keyspace
        self._prefix = prefix
        self._base = Pin(keyspace, revision, {})  # only a position, because the caller's pin protects the history
        self._unresolved: list[KeyRange] = []
        """Writes that are not in ``_overlay`` yet. A transaction that reads nothing never has to look them up."""
        self._ahead: dict[str, tuple[Record, Record | None]] | None = None
        """The transaction's changes that the view has not reached, as (new record, previous record)."""
        self._overlay: dict[str, tuple[Record, Record | None]] = {}
        """The transaction's changes that the view has passed, in the same form."""

    def advance(self, written: KeyRange) -> None:
        """Move past an operation that changed at least one key in this range."""
        self.revision = self._base.revision + 1
        self._unresolved.append(written)

    def count(self, keys: KeyRange) -> int:
        """Return the number of keys in the range, by scanning it or the later changes, whichever are fewer."""
        keyspace, wanted = self._keyspace, self._absolute(keys)
        if keyspace.count_retained(wanted) <= keyspace.revision - self._base.revision:
            return sum(1 for _ in self.scan(keys))
        count = keyspace.count(wanted)
        for _, changes in keyspace.changes_pinned(self._base, keyspace.revision):
            count -= sum(_growth(record, previous) for key, record, previous in changes if key in wanted)
        return count + sum(itertools.starmap(_growth, self._changed(wanted).values()))

    def scan(self, keys: KeyRange, reverse: bool = False) -> Iterator[tuple[str, Record]]:
        """Return a lazy iterator over the records in the range. Exhaust it before calling :meth:`advance`."""
        wanted = self._absolute(keys)
        changed = self._changed(wanted)
        if not changed:
            return self._scan_base(wanted, reverse)
        kept = (item for item in self._scan_base(wanted, reverse) if item[0] not in changed)
        put = sorted(((key, record) for key, (record, _) in changed.items() if is_live(record)), reverse=reverse)
        return heapq.merge(kept, put, reverse=reverse)

    def _scan_base(self, wanted: ranges.KeyRange, reverse: bool) -> Iterator[tuple[str, Record]]:
        records, after = self._keyspace.run(self._base, wanted, None, reverse, SCAN_KEYS_MIN)
        yield from records
        while after is not None:
            records, after = self._keyspace.run(self._base, wanted, after, reverse, SCAN_KEYS_MAX)
            yield from records

    def _changed(self, wanted: ranges.KeyRange) -> dict[str, tuple[Record, Record | None]]:
        """Return the changes that earlier operations made in this range."""
        while self._unresolved:
            if self._ahead is None:
                _, changes = next(self._keyspace.changes_pinned(self._base, self.revision))
                self._ahead = {key: (record, previous) for key, record, previous in changes}
            written = self._absolute(self._unresolved.pop())
            for key in [key for key in self._ahead if key in written]:
                self._overlay[key] = self._ahead.pop(key)
        return {key: change for key, change in self._overlay.items() if key in wanted}

    def _absolute(self, keys: KeyRange) -> ranges.KeyRange:
        return range_of(self._prefix, "", keys.start, keys.stop)


def _growth(record: Record, previous: Record | None) -> int:
    """Return by how much a change increased the number of keys."""
    return is_live(record) - (previous is not None)
