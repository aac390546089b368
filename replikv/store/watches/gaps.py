"""Closes a gap in a subscription's changes by comparing the watched keys before and after the gap.

Invariant: whenever a subscription's watch is not live, it has a :class:`Baseline` at the last revision that it has
buffered. A live watch needs none, so a subscription that keeps up pays nothing for this.
"""

from collections.abc import Container, Iterator

from replikv.machine.keyspace import SCAN_KEYS_MAX, Change, Keyspace, Pin
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, lease_of, mod_revision_of, pack_record
from replikv.machine.reserved_keys import visible_parts

__all__ = ["Baseline", "differences"]


class Baseline:
    """The records of a range at one revision, which outlive the history.

    Up to ``SCAN_KEYS_MAX`` records are copied. For a larger range, the revision is pinned. That pin is breakable, which
    bounds the memory that a stuck callback can hold.
    """

    def __init__(self, keyspace: Keyspace, keys: KeyRange, revision: int) -> None:
        self.revision = revision
        self._parts = visible_parts(keys)
        self._pinned: tuple[Keyspace, Pin] | None = keyspace, keyspace.pin(revision, breakable=True, compacted=True)
        self._copied: dict[str, Record] = {}
        self.is_lost = False
        if sum(map(keyspace.count_retained, self._parts)) <= SCAN_KEYS_MAX:
            self._copied, self._pinned = {key: record for run in self.runs() for key, record in run}, None

    def lose(self) -> None:
        """Discard the records, which leaves only the revision to compare with."""
        self._pinned, self._copied, self.is_lost = None, {}, True

    def runs(self) -> Iterator[list[tuple[str, Record]]]:
        """Iterate over the records in short runs. Raises CompactedError once the pin is broken."""
        if self._pinned is None:
            yield list(self._copied.items())
            return
        keyspace, pin = self._pinned
        for keys in self._parts:
            yield from keyspace.runs(pin, keys, False, SCAN_KEYS_MAX)

    def get(self, key: str) -> Record | None:
        """Return a key's record. Raises CompactedError once the pin is broken."""
        if self._pinned is None:
            return self._copied.get(key)
        keyspace, pin = self._pinned
        if pin.broken:
            raise keyspace.compacted(self.revision)
        return keyspace.version_at(key, self.revision)


def differences(before: Baseline, after: Baseline, leases: Container[int], *, puts: bool) -> Iterator[list[Change]]:
    """Yield the deletions and then the puts that lead from one state to the other, in runs that may be empty.

    A key counts as expired if its lease is not among the ``leases`` that still exist.
    """
    for run in before.runs():
        yield [
            (key, pack_record(None, 0, after.revision, 0, 0 if lease_of(old) in leases else lease_of(old)), old)
            for key, old in run
            if after.get(key) is None
        ]
    for run in after.runs() if puts else ():
        if before.is_lost:
            yield [(key, new, None) for key, new in run if mod_revision_of(new) > before.revision]
        else:  # after a quorum recovery, the new record can be older than the one that was delivered
            yield [(key, new, replaced) for key, new in run if (replaced := before.get(key)) != new]
