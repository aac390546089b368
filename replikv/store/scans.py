"""Reads of a range of keys at one revision. They work in any thread (see ``seqlock.py``)."""

import sys
from collections.abc import Iterator

from replikv.machine.keyspace import SCAN_KEYS_MAX, SCAN_KEYS_MIN, Keyspace, Pin
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live
from replikv.machine.reserved_keys import visible_parts
from replikv.peer.replicator import Replicator
from replikv.store.seqlock import read_consistent

__all__ = ["Scan", "count_all", "count_slowly"]


def count_all(keyspace: Keyspace) -> int:
    """Return the number of the application's keys. O(1)."""
    return keyspace.key_count - keyspace.reserved_count


def count_slowly(keyspace: Keyspace, parts: list[KeyRange] | None = None) -> int:
    """Count the keys in some ranges, or in the whole map, from a signal handler that interrupted a write."""
    return sum(len(keyspace.search(keys, keyspace.revision)) for keys in parts or visible_parts(KeyRange()))


class Scan:
    """The records in some ascending, disjoint ranges at one revision, which defaults to the current one.

    The revision is pinned until the records have been read to the end. After that, a scan that the application keeps
    costs no memory, and can be repeated for as long as the history has its revision.

    Raises the same errors as :meth:`Keyspace.get_at`.
    """

    __slots__ = ("_limit", "_parts", "_pinned", "_replicator", "_reverse", "_revision")

    def __init__(
        self, replicator: Replicator, parts: list[KeyRange], reverse: bool, limit: int | None, revision: int | None
    ) -> None:
        self._replicator = replicator
        self._parts = parts
        self._reverse = reverse
        self._limit = sys.maxsize if limit is None else limit
        self._revision = revision
        pinned = self._pin()
        self._pinned: tuple[Keyspace, Pin] | None = pinned
        self._revision = pinned[1].revision

    def _pin(self) -> tuple[Keyspace, Pin]:
        def pin(keyspace: Keyspace) -> tuple[Keyspace, Pin]:
            return keyspace, keyspace.pin(self._revision, breakable=True)

        return read_consistent(self._replicator, pin, pin)

    def items(self) -> Iterator[tuple[str, Record]]:
        """Iterate over the keys and their records."""
        return self._read(*(self._pinned or self._pin()), unpin=True)

    def __bool__(self) -> bool:
        return any(self._read(*(self._pinned or self._pin())))

    def __len__(self) -> int:
        """Adjust the current count for the changes since the revision, or read the keys if there are fewer of those."""
        keyspace, pin = self._pinned or self._pin()
        parts = self._parts

        def count_now(keyspace: Keyspace) -> tuple[int, int] | None:
            later = keyspace.revision - pin.revision
            if later and min(self._limit, sum(map(keyspace.count_retained, parts))) < later:
                return None
            return keyspace.revision, sum(map(keyspace.count, parts))

        counted = read_consistent(self._replicator, count_now, lambda _: None, keyspace)
        if counted is None:
            return sum(1 for _ in self._read(keyspace, pin))
        newest, count = counted
        for keys in parts if newest > pin.revision else ():
            for _, changes in keyspace.changes_pinned(pin, newest):
                for key, record, replaced in changes:
                    if key in keys:
                        count += (replaced is not None) - is_live(record)
        return min(count, self._limit)

    def get(self, key: str) -> Record | None:
        """Return a key's record if the scan includes it. This is a single lookup, unless the scan has a limit."""
        keyspace, pin = self._pinned or self._pin()
        if self._limit < sys.maxsize:
            return next((record for name, record in self._read(keyspace, pin) if name == key), None)

        def read(keyspace: Keyspace) -> Record | None:
            if not pin.held:
                raise keyspace.compacted(pin.revision)
            return keyspace.version_at(key, pin.revision) if any(key in keys for keys in self._parts) else None

        return read_consistent(self._replicator, read, read, keyspace)

    def _read(self, keyspace: Keyspace, pin: Pin, *, unpin: bool = False) -> Iterator[tuple[str, Record]]:
        reverse, left = self._reverse, self._limit
        parts = self._parts[:: -1 if reverse else 1]
        after: str | None = None
        block = min(left, SCAN_KEYS_MIN)

        def read(keyspace: Keyspace) -> tuple[list[tuple[str, Record]], str | None]:
            # If a write interrupts this attempt, read fewer keys next time. Otherwise a large batch might never finish
            # between two writes, because each change to a key since the scan started makes that key slower to read.
            nonlocal block
            count, block = block, block // 2 or 1
            return keyspace.run(pin, parts[0], after, reverse, count)

        def read_rest(keyspace: Keyspace) -> tuple[list[tuple[str, Record]], str | None]:
            if not pin.held:  # the interrupted write may be freeing the pinned revision
                raise keyspace.compacted(pin.revision)
            rest = keyspace.search(parts[0], pin.revision)
            if after is not None:
                rest = [item for item in rest if (item[0] < after if reverse else item[0] > after)]
            return rest[::-1] if reverse else rest, None

        while parts and left > 0:
            run, after = read_consistent(self._replicator, read, read_rest, keyspace)
            for item in run[:left]:
                if keyspace.physical_floor > pin.revision:
                    raise keyspace.compacted(pin.revision)
                yield item
            left -= len(run)
            if after is None:
                del parts[0]
            else:
                block = min(4 * block, SCAN_KEYS_MAX)
        if unpin:
            self._pinned = None
