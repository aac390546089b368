"""An index of the keys that are currently attached to each lease.

Most leases have one or two keys, but some have a very large number. A lease's keys are normally kept in a set. A large
set is converted to a sorted structure, because a large lease is revoked in several commands, and sorting the set would
add milliseconds to each of them.
"""

import heapq
from bisect import bisect_right
from collections.abc import Callable, KeysView, Sequence
from itertools import islice
from typing import Final

from replikv.machine.sorted_keys import SortedKeys

__all__ = ["Attachments"]

SET_KEYS_MAX: Final = 1024
"""The maximum number of keys per lease to keep unsorted. At this size, finding the smallest keys takes 0.1 ms."""


class Attachments:
    """A mapping from leases to their keys. It omits leases without keys, and lease 0, which means "no lease"."""

    def __init__(self) -> None:
        self._keys: dict[int, set[str] | SortedKeys] = {}
        self.on_empty: Callable[[int], None] | None = None
        """Called with a lease when its last key leaves it."""

    def move(self, key: str, old: int, new: int) -> None:
        """Record that a key moves from one lease to another. Lease 0 means "no lease"."""
        if old:
            keys = self._keys[old]
            keys.remove(key)
            if not keys:
                del self._keys[old]
                if self.on_empty is not None:
                    self.on_empty(old)
        if new:
            keys = self._keys.setdefault(new, set())
            if isinstance(keys, set) and len(keys) == SET_KEYS_MAX:
                keys = self._keys[new] = _in_order(keys)
            keys.add(key)

    def leases(self) -> KeysView[int]:
        """Return the leases that have keys attached."""
        return self._keys.keys()

    def count(self, lease: int) -> int:
        """Return the number of keys attached to a lease. O(1)."""
        return len(self._keys.get(lease, ()))

    def keys(self, lease: int, limit: int | None = None) -> list[str]:
        """Return a lease's keys in order, up to ``limit`` of them. O(limit) for a lease with many keys."""
        keys = self._keys.get(lease, set())
        if isinstance(keys, SortedKeys):
            return list(islice(keys, limit))
        return sorted(keys) if limit is None else heapq.nsmallest(limit, keys)

    def all_within(self, lease: int, bounds: Sequence[str]) -> bool:
        """Return whether all of a lease's keys lie in the ranges that alternately start and stop at ``bounds``.

        The bounds are ascending. If their number is odd, the last range has no end. A small lease is checked key by
        key, in at most 0.1 ms, and a large one takes one search per range.
        """
        keys = self._keys.get(lease, ())
        if not isinstance(keys, SortedKeys):
            return all(bisect_right(bounds, key) & 1 for key in keys)
        gaps = zip(["", *bounds[1::2]], [*bounds[::2], None], strict=False)
        return all(next(keys.irange(start, stop, (True, False)), None) is None for start, stop in gaps)


def _in_order(keys: set[str]) -> SortedKeys:
    ordered = SortedKeys()
    for key in sorted(keys):
        ordered.add(key)
    return ordered
