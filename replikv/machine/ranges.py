"""Key ranges. Keys are ordered by code point, which matches both UTF-8 byte order and Python's str ordering."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from replikv.machine.sorted_keys import SortedKeys

__all__ = ["KeyRange"]

_LAST_CODE_POINT = 0x10FFFF


@dataclass(frozen=True, slots=True)
class KeyRange:
    """The keys in [``start``, ``stop``) that start with ``prefix``. The default range contains all keys."""

    start: str = ""
    stop: str | None = None
    """The exclusive upper bound, or None if there is none."""
    prefix: str = ""

    def __post_init__(self) -> None:
        if self.prefix:
            end = _after_prefix(self.prefix)
            object.__setattr__(self, "start", max(self.start, self.prefix))
            object.__setattr__(self, "stop", end if self.stop is None else min(self.stop, end or self.stop))

    def __contains__(self, key: str) -> bool:
        return self.start <= key and (self.stop is None or key < self.stop)

    def select(self, keys: SortedKeys, limit: int, *, after: str | None = None, reverse: bool = False) -> list[str]:
        """Return up to ``limit`` keys in the range that follow ``after``, going backwards if ``reverse``. O(log n)."""
        found: Iterator[str]
        if after is None:
            found = keys.irange(self.start, self.stop, (True, False), reverse=reverse)
        elif reverse:
            found = keys.irange(self.start, after, (True, False), reverse=True)
        else:
            found = keys.irange(after, self.stop, (False, False))
        return list(itertools.islice(found, limit))

    def iterate(self, keys: SortedKeys) -> Iterator[str]:
        """Iterate over the range in order. ``keys`` must not change while iterating. O(log n), then O(1) per key."""
        return keys.irange(self.start, self.stop, (True, False))

    def count(self, keys: SortedKeys) -> int:
        """Return the number of keys in the range. Roughly O(log n); see :meth:`SortedKeys.bisect_left`."""
        if self.stop is None:
            return len(keys) - keys.bisect_left(self.start)
        return keys.count_between(self.start, self.stop) if self.start < self.stop else 0


def _after_prefix(prefix: str) -> str | None:
    """Return the smallest str that sorts after every str starting with ``prefix``, or None if there is none."""
    for index in reversed(range(len(prefix))):
        code = ord(prefix[index])
        if code < _LAST_CODE_POINT:
            return prefix[:index] + chr(code + 1)  # may be a lone surrogate, which still works as a bound
    return None
