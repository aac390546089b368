"""Checks whether all keys of a lease lie within a set of key ranges, without visiting each key of a large lease."""

from collections.abc import Iterable

from replikv.etcd.keys import KeyRange, decode_lease
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import MARKS_PREFIX
from replikv.store.arguments import range_of

__all__ = ["KeySet"]


class KeySet:
    """A union of key ranges, each relative to a gateway's prefix. It always includes the marks of registrations."""

    def __init__(self, prefix: str, ranges: Iterable[KeyRange]) -> None:
        self._bounds: list[str] = []
        """The map keys at which the set alternately starts and stops. If their number is odd, the set has no end."""
        parts = [range_of(prefix, "", one.start, one.stop) for one in ranges]
        for keys in sorted([*parts, range_of("", MARKS_PREFIX, None, None)], key=lambda one: one.start):
            if not self._bounds or keys.start > self._bounds[-1]:
                self._bounds.append(keys.start)
            elif keys.stop is None or keys.stop > self._bounds[-1]:
                self._bounds.pop()  # this range extends the previous one
            else:
                continue
            if keys.stop is None:
                break
            self._bounds.append(keys.stop)

    def covers(self, keyspace: Keyspace, lease: int) -> bool:
        """Return whether every key attached to a lease, given by its etcd ID, is in this set."""
        return keyspace.attachments.all_within(decode_lease(lease), self._bounds)
