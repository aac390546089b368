"""Values that were read lately are kept decoded, so that the next read of their key is one look-up.

``Keyspace.value_cache`` has a *cell* for each such key. It is empty after the first read, so a value that is read once
costs little. The second read fills it with ``(value, copy)``: readers get the value itself if it is immutable, and
otherwise ``copy(value)``, which is theirs to change.

Any thread reads while the thread of the event loop changes the map, and there is no lock. These rules prevent that a
reader gets an old value:

1. A reader takes the cell before it reads the record, and fills the cell afterwards. It does not fill it if a change
   was under way in between: that change may have removed its cells already.
2. A change removes the cell of a key after it has replaced the record. A reader that still has the old record then
   fills a cell that nobody finds.
3. A reader uses no record of a change that is not complete (``Keyspace.sequence``). So nobody sees the new value of one
   key, and then the old value of another key, in the cell that the same change is about to remove.
4. A cluster that closes is marked as closed, then removes all cells. A reader looks for that mark after it has taken
   the cell. So cells need no look at the mark.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from replikv.machine.values import decode_value

__all__ = ["Cell", "clear_if_full", "fill_cell", "reserve_cell"]

Cell: TypeAlias = list[Any]
"""Empty, or a value and the function that copies it, None for an immutable value."""

KEYS_MAX: Final = 5000
"""Cells of one map. With values of 256 bytes they take up to 20 MB."""

NESTED_KEYS_MAX: Final = 1000
"""Nested values are kept while there are no more cells than this. The garbage collector walks about ten objects for
each of them, and one or two for other values."""

VALUE_BYTES_MAX: Final = 512
"""The largest encoded value that is kept. Decoded, a dict of small numbers takes 16 times as much."""

_MUTABLE: Final = frozenset({dict, list, set})
"""The mutable types that a value can consist of."""

_CopyPlan: TypeAlias = tuple[Any, tuple[tuple[Any, Any], ...]]
"""A container, and for each mutable element its key or index and its own parts. So a copy looks at no other element."""


def reserve_cell(value_cache: dict[str, Cell], key: str, data: bytes) -> None:
    """Add an empty cell after the first read of a value, if there is room. :func:`clear_if_full` makes room."""
    if len(value_cache) < KEYS_MAX and len(data) <= VALUE_BYTES_MAX:
        value_cache[key] = []


def clear_if_full(value_cache: dict[str, Cell]) -> None:
    """Remove all cells if there is no room. Call this every few seconds, so that keys that are read now get cells.

    It must not be part of a read: with more keys than cells, each read would add a cell that no later read finds.
    """
    if len(value_cache) >= KEYS_MAX:
        value_cache.clear()


def fill_cell(value_cache: dict[str, Cell], cell: Cell, data: bytes) -> None:
    """Fill a cell at the second read. It stays empty if there are too many for a nested value."""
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
    cell[:] = filled  # in one step, for the readers in other threads


def _copy_plan(value: Any) -> _CopyPlan:
    items = value.items() if type(value) is dict else enumerate(value) if type(value) is list else ()
    return value, tuple((key, _copy_plan(inner)) for key, inner in items if type(inner) in _MUTABLE)


def _copy(plan: _CopyPlan) -> Any:
    value, mutable = plan
    copied = value.copy()
    for key, inner in mutable:
        copied[key] = _copy(inner)
    return copied
