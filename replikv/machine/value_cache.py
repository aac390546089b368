"""A cache of recently read values in decoded form, so that rereading a key costs a single lookup.

``Keyspace.value_cache`` has a *cell* for each cached key. The first read creates an empty cell, so values that are read
only once cost little. The second read fills the cell with ``(value, copy)``. Readers receive the value itself if it is
immutable, and otherwise ``copy(value)``, which they are free to modify.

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

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from replikv.machine.values import decode_value

__all__ = ["Cell", "clear_if_full", "fill_cell", "reserve_cell"]

Cell: TypeAlias = list[Any]
"""A cache slot. It is either empty, or holds a value and a function that copies it (None if the value is immutable)."""

KEYS_MAX: Final = 5000
"""The maximum number of cached keys per map. With 256-byte values, they use up to 20 MB."""

NESTED_KEYS_MAX: Final = 1000
"""The cache size, in keys, above which values that contain nested containers are no longer added to the cache.

The garbage collector traverses about ten objects for each nested value, compared with one or two for other values.
"""

VALUE_BYTES_MAX: Final = 512
"""The maximum encoded size of a cached value. A dict of small numbers is 16 times larger once decoded."""

_MUTABLE: Final = frozenset({dict, list, set})
"""The mutable types that can appear in a decoded value."""

_CopyPlan: TypeAlias = tuple[Any, tuple[tuple[Any, Any], ...]]
"""Instructions for deep-copying a container, as (container, ((key or index, plan for that element), ...)).

Only mutable elements are listed, because the copy can share immutable ones with the original.
"""


def reserve_cell(value_cache: dict[str, Cell], key: str, data: bytes) -> None:
    """Add an empty cache cell for a key that was read for the first time, unless the cache or the value is too large.

    :func:`clear_if_full` makes room in a full cache.
    """
    if len(value_cache) < KEYS_MAX and len(data) <= VALUE_BYTES_MAX:
        value_cache[key] = []


def clear_if_full(value_cache: dict[str, Cell]) -> None:
    """Clear the cache if it is full. Call this every few seconds to make room for the keys that are currently hot.

    Do not call this as part of a read. If more keys were in use than the cache can hold, every read would add an entry
    that is cleared before it is used.
    """
    if len(value_cache) >= KEYS_MAX:
        value_cache.clear()


def fill_cell(value_cache: dict[str, Cell], cell: Cell, data: bytes) -> None:
    """Fill a cell on a value's second read. The cell stays empty if the value is nested and the cache is too large."""
    value = decode_value(data)
    filled: tuple[Any, Callable[[Any], Any] | None] = value, None
    if type(value) in _MUTABLE:
        plan = _copy_plan(value)
        if not plan[1]:
            filled = value, type(value).copy
        elif len(value_cache) <= NESTED_KEYS_MAX:
            filled = plan, _copy
        else:
            return
    cell[:] = filled  # a single atomic assignment, because other threads may be reading


def _copy_plan(value: Any) -> _CopyPlan:
    items = value.items() if type(value) is dict else enumerate(value) if type(value) is list else ()
    return value, tuple((key, _copy_plan(inner)) for key, inner in items if type(inner) in _MUTABLE)


def _copy(plan: _CopyPlan) -> Any:
    value, mutable = plan
    copied = value.copy()
    for key, inner in mutable:
        copied[key] = _copy(inner)
    return copied
