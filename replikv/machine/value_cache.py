"""A cache of recently read values in decoded form, so that rereading a key costs a lookup and a copy.

``Keyspace.value_cache`` has a *cell* for each cached key. The first read creates an empty cell, so values that are read
only once cost little. The second read fills the cell with ``(value, copy)``. Readers receive the value itself if it is
immutable, and otherwise ``copy(value)``, which they are free to modify. If there is no room for the decoded value, the
cell refers to the key's record instead, which takes no extra memory, and each read decodes it.

Scans, ``entry()``, transactions and reads of past revisions always decode. A full cache is emptied every 256 heartbeat
intervals, to make room for the keys that are now in use.

Any thread may read while the event loop's thread modifies the map, and there is no lock. These rules prevent readers
from seeing stale values:

1. A reader fetches the cell before reading the record, and fills the cell afterwards. It leaves the cell empty if a
   change was in progress in between, because that change may already have removed its cells.
2. A change removes a key's cell after replacing the record. A reader that still holds the old record then fills a cell
   that is no longer reachable.
3. A reader never uses a record from an incomplete change (``Keyspace.sequence``). It therefore cannot see one key's new
   value and then another key's old value, from a cell that the same change is about to remove.
4. When a cluster closes, it sets its closed flag and then removes all cells. A reader checks the flag after fetching
   the cell it will fill, so cache hits do not need to check the flag.
"""

import sys
import uuid
from collections.abc import Callable
from typing import Any, Final

from replikv.introspection import dates
from replikv.machine.record import Record, value_of
from replikv.machine.values import decode_value

__all__ = ["CacheBudget", "Cell", "fill_cell", "reserve_cell"]

type Cell = list[Any]
"""A cache slot. It is either empty, or holds a value and a function that copies it (None if the value is immutable)."""

KEYS_MAX: Final = 5000
"""The maximum number of cached keys per map."""

BYTES_MAX: Final = 32 * 1024 * 1024
"""The maximum memory for decoded values per map. A table of small rows that encodes to 1 MiB takes about half of it."""

_KEY_BYTES: Final = 320
"""The size of a cell and of its entries in the cache and the budget."""
_STEP_BYTES: Final = 144
"""The size of one step of a copy plan, including its two integers."""
_PADDING_BYTES: Final = 8
"""The average amount by which the allocator rounds up an object's size."""
_ATTRIBUTE_BYTES: Final = 80
"""The size of a datetime's timezone or a UUID's integer, which ``sys.getsizeof`` leaves out."""

_MUTABLE: Final = frozenset({dict, list, set})
"""The mutable types that can appear in a decoded value."""
_SIMPLE: Final = frozenset({str, bytes, int, float})
"""Types whose ``__sizeof__`` is their whole size. It is several times faster than ``sys.getsizeof``."""

type _Step = tuple[int, Any, Any]
"""How to copy a nested container: (its parent's number, its key or index there, the container).

The outermost container has the number 0, and the others are numbered in the order of their steps. Immutable elements
need no step, because the copy can share them with the original.
"""


class CacheBudget:
    """Accounts for the memory of the values that were cached since the cache was last cleared.

    A key is charged for the largest value that it has had, and nothing is refunded. Writes therefore do no accounting,
    and threads that fill the same key at once can only overestimate the total.
    """

    def __init__(self) -> None:
        self._charges: dict[str, int] = {}
        self._charged_bytes = 0
        self._refused_bytes = 0
        """The record size of the latest value for which there was no room left, or 0."""

    def may_fit(self, key: str, record_bytes: int) -> bool:
        """Return whether a value is worth measuring, which takes longer than decoding it."""
        return not self._refused_bytes or 2 * record_bytes < self._refused_bytes or key in self._charges

    def charge(self, key: str, record_bytes: int, decoded_bytes: int) -> bool:
        """Charge a key for a decoded value if there is room, and return whether there was."""
        size = decoded_bytes + _KEY_BYTES + 2 * key.__sizeof__()  # the cache may have its own copy of the key
        if size > BYTES_MAX:
            return False  # clearing the cache would not help
        growth = size - self._charges.get(key, 0)
        if growth > 0:
            self._charged_bytes += growth  # before the check, so that two threads cannot take the same room
            if self._charged_bytes > BYTES_MAX:
                self._charged_bytes -= growth
                self._refused_bytes = record_bytes
                return False
            self._charges[key] = size
        return True

    def is_exhausted(self, value_cache: dict[str, Cell]) -> bool:
        """Return whether the cache should be cleared, to make room for the keys that are currently hot.

        Check this periodically, and not as part of a read. If more keys were in use than the cache can hold, every read
        would add an entry that is cleared before it is used.
        """
        return self._refused_bytes > 0 or max(len(value_cache), len(self._charges)) >= KEYS_MAX


def reserve_cell(value_cache: dict[str, Cell], key: str) -> None:
    """Add an empty cache cell for a key that was read for the first time, unless the cache has too many keys."""
    if len(value_cache) < KEYS_MAX:
        value_cache[key] = []


def fill_cell(budget: CacheBudget, cell: Cell, key: str, record: Record) -> Any:
    """Fill a cell on a value's second read, and return a copy of the value. Fetch the cell before the budget."""
    value = decode_value(value_of(record))
    if budget.may_fit(key, len(record)):
        cached = value
        copy: Callable[[Any], Any] | None = None
        if type(value) in _MUTABLE:
            steps, size = _plan_copy(value)
            if steps:
                cached, copy = (value, steps), _copy
            else:
                copy = type(value).copy
        else:
            size = _immutable_bytes(value)
        if budget.charge(key, len(record), size):
            cell[:] = cached, copy  # a single atomic assignment, because other threads may be reading
            return value if copy is None else copy(cached)
    cell[:] = record, _decode
    return value


def _plan_copy(value: Any) -> tuple[list[_Step], int]:
    """Return the steps that copy a container, and the size of both. Stops early if that exceeds ``BYTES_MAX``."""
    steps: list[_Step] = []
    container = value
    number = size = 0
    while size <= BYTES_MAX:
        size += _STEP_BYTES + sys.getsizeof(container) + _PADDING_BYTES * len(container)
        if type(container) is dict:
            for key in container:
                size += _PADDING_BYTES + (key.__sizeof__() if type(key) is str else _immutable_bytes(key))
        for key, inner in container.items() if type(container) is dict else enumerate(container):
            kind = type(inner)
            if kind in _SIMPLE:
                size += inner.__sizeof__()
            elif kind in _MUTABLE:
                steps.append((number, key, inner))
            elif kind is not bool and inner is not None:
                size += _immutable_bytes(inner)
        if number == len(steps):
            break
        container = steps[number][2]
        number += 1
    return steps, size


def _immutable_bytes(value: Any) -> int:
    kind = type(value)
    size: int = _PADDING_BYTES + (value.__sizeof__() if kind in _SIMPLE else sys.getsizeof(value))
    if kind is tuple or kind is frozenset:
        size += sum(map(_immutable_bytes, value))
    elif kind is dates.datetime or kind is uuid.UUID:
        size += _ATTRIBUTE_BYTES
    return size


def _copy(plan: tuple[Any, list[_Step]]) -> Any:
    value, steps = plan
    copies = [value.copy()]
    for parent, key, inner in steps:
        copies[parent][key] = copied = inner.copy()
        copies.append(copied)
    return copies[0]


def _decode(record: Record) -> Any:
    return decode_value(value_of(record))
