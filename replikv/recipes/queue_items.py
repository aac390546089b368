"""Finds a queue's unclaimed items in the local replica. ``queue.py`` describes the keys."""

from collections.abc import Iterator
from typing import Any, Final

from replikv import Change, Store

__all__ = ["PADDED_BELOW", "PADDING", "FreeItems", "span_of"]

PADDED_BELOW: Final = 10**13
PADDING: Final = "0" * 7
"""How every NUMBER below that begins. Scans include it in their prefix, so they skip the application's own keys."""

PAGE_SIZE: Final = 64
"""How many items a scan examines one by one before it tries to skip ahead."""


def span_of(prefix: str, numbers: range) -> dict[str, Any]:
    """Return the ``start`` and ``stop`` arguments that select these numbers' keys under a prefix."""
    return {"start": f"{prefix}{numbers.start:020}", "stop": f"{prefix}{numbers.stop:020}"}


class FreeItems:
    """The items that are neither held by a consumer nor waiting for a retry."""

    def __init__(self, store: Store, items: str, claims: str) -> None:
        self._store = store
        self._items = items
        self._claims = claims

    def __bool__(self) -> bool:
        return any(self.numbers())

    def __contains__(self, number: str) -> bool:
        return self._items + number in self._store and self._claims + number not in self._store

    def count(self) -> int:
        """Return the number of free items, in O(log n) time."""
        return self._store.count(self._items + PADDING) - self._store.count(self._claims + PADDING)

    def may_grow(self, change: Change) -> bool:
        """Return whether a change may have added or freed an item."""
        return change.key.startswith(self._items if change.kind == "put" else self._claims)

    def numbers(self, start: str = "") -> Iterator[str]:
        """Yield the numbers of the free items in order, beginning at ``start``."""
        store, length = self._store, len(self._items)
        while True:
            page = [
                key[length:] for key in store.keys(self._items + PADDING, start=self._items + start, limit=PAGE_SIZE)
            ]
            for number in page:
                if self._claims + number not in store:
                    yield number
            if len(page) < PAGE_SIZE:
                return
            start = f"{self._skip_claimed(int(page[-1]) + 1):020}"

    def _skip_claimed(self, low: int) -> int:
        """Return where to continue a scan that has reached ``low``. Thousands of items may be waiting for a retry.

        A range with as many claims as items has no free item, unless an item was deleted manually without its claim.
        The search stops at the last claim, so that such a leftover cannot hide new items.
        """
        last = next(self._store.keys(self._claims + PADDING, reverse=True, limit=1), None)
        high = max(low, int(last[len(self._claims) :]) + 1) if last else low
        if self._all_claimed(low, high):
            return high
        while high - low > PAGE_SIZE:
            middle = (low + high) // 2
            low, high = (middle, high) if self._all_claimed(low, middle) else (low, middle)
        return low

    def _all_claimed(self, low: int, high: int) -> bool:
        items, claims = (
            self._store.count(**span_of(prefix, range(low, high))) for prefix in (self._items, self._claims)
        )
        return items == claims
