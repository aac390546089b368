"""A counter that all processes share."""

from __future__ import annotations

from replikv import Store
from replikv.recipes.names import recipe_prefix

__all__ = ["Counter"]


class Counter:
    """An integer to which all processes can add. No increment is lost.

    ::

        orders = Counter(store, "orders")
        number = await orders.increment()

    If all increments have the same sign, each gets a sum that no other gets: an order number, an id. The integer has no
    limit, as in Python. An increment that returns has counted exactly once. One that raises OutcomeUnknownError may
    have counted, or may count later.

    Args:
        store: the map; the key is ``counters/NAME``.
        name: the name of the counter, the same in every process. No slash.
    """

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._key = recipe_prefix(store, "counters", name).removesuffix("/")

    @property
    def key(self) -> str:
        """The key of the number, for transactions and watches. Absent before the first increment."""
        return self._key

    async def increment(self, by: int = 1) -> int:
        """Add, and return the sum. EncodingError unless ``by`` is an int."""
        return await self._store.increment(self._key, by)

    async def get(self) -> int:
        """The number, by a linearizable read: it includes all increments that returned before this call."""
        return int(await self._store.get(self._key, 0))

    @property
    def local(self) -> int:
        """The number in this process's replica, without a request to other peers."""
        return int(self._store.local.get(self._key, 0))

    async def reset(self) -> int:
        """Set the number to zero, and return the last sum. Later increments may return the same sums again."""
        return int(await self._store.pop(self._key, 0))
