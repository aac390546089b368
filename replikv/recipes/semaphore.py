"""A distributed semaphore."""

from typing import Any

from replikv import Store
from replikv.recipes.acquiring import Acquirable
from replikv.recipes.arguments import check_count
from replikv.recipes.names import recipe_prefix

__all__ = ["Semaphore"]


class Semaphore(Acquirable):
    """A distributed semaphore that at most ``limit`` tasks, across all processes, can hold at a time.

    Use it to share a fixed number of licenses, or to limit the load on a slow service::

        async with Semaphore(store, "crawlers", 3):
            ...

    Tasks acquire the semaphore in order of arrival. Leases, cancellation, errors and the claim's ``fence`` work as for
    :class:`Lock`. Tokens only identify holders: a higher token does not invalidate a lower one.

    A task can hold several slots through separate ``Semaphore`` objects. It gets RuntimeError if it nests blocks of one
    object, or asks for another slot while it holds all of them.

    Args:
        store: The map, or a scope of it. The semaphore's keys are stored under ``semaphores/NAME/``.
        name: The name that identifies the semaphore across processes. Must not contain a slash.
        limit: The maximum number of holders, which should be the same in every process. If processes use different
            limits, the highest one applies.
        ttl_s: How many seconds the cluster waits before releasing the slot of a holder that has died.
        owner: Plain data that describes the holder to other processes.
    """

    def __init__(self, store: Store, name: str, limit: int, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        check_count("limit", limit)
        super().__init__(store, recipe_prefix(store, "semaphores", name), limit, ttl_s, owner)

    @property
    def limit(self) -> int:
        """The maximum number of concurrent holders."""
        return self._limit
