"""A counter shared by all processes."""

from replikv import Store
from replikv.process.callers import repeatable
from replikv.recipes.names import recipe_prefix

__all__ = ["Counter"]


class Counter:
    """A distributed integer counter that any process can increment atomically.

    ::

        orders = Counter(store, "orders")
        number = await orders.increment()

    As long as all increments have the same sign, each returns a unique value, which makes the counter suitable for
    order numbers and IDs. Like any Python int, it cannot overflow. An increment that returns has been applied exactly
    once. One that raises OutcomeUnknownError may have been applied, or may be applied later. Call
    ``cluster.outcome(error.token)`` to find out.

    Args:
        store: The map, or a scope of it. The value is stored in the key ``counters/NAME``.
        name: The name that identifies the counter across processes. Must not contain a slash.
    """

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._key = recipe_prefix(store, "counters", name).removesuffix("/")

    @property
    def key(self) -> str:
        """The counter's key, for use in transactions and watches. The key does not exist until the first increment."""
        return self._key

    async def increment(self, by: int = 1) -> int:
        """Add ``by`` to the counter, and return the new value. Raise EncodingError if ``by`` is not an int."""
        return await self._store.increment(self._key, by)

    @repeatable
    async def get(self) -> int:
        """Return the counter's value, using a linearizable read.

        The value includes every increment that completed before this call. A cancelled call has no side effects.
        """
        return int(await self._store.get(self._key, 0))

    @property
    def local(self) -> int:
        """The counter's value in the local replica, read without contacting other peers."""
        return int(self._store.local.get(self._key, 0))

    async def reset(self) -> int:
        """Reset the counter to zero, and return its previous value. Later increments may repeat earlier values."""
        return int(await self._store.pop(self._key, 0))
