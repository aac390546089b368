"""A semaphore among the tasks of all processes."""

from __future__ import annotations

from typing import Any

from replikv import Store
from replikv.recipes.acquiring import Acquirable
from replikv.recipes.arguments import check_count
from replikv.recipes.names import recipe_prefix

__all__ = ["Semaphore"]


class Semaphore(Acquirable):
    """A semaphore that at most ``limit`` tasks of all processes hold at a time: for a licence, or a slow service.

    ::

        async with Semaphore(store, "crawlers", 3):
            ...

    Tasks get it in the order in which they came. Leases, cancellation, errors and ``held.fence`` are those of
    :class:`Lock`. Tokens only identify the holders: a greater token does not exclude a smaller one.

    Args:
        store: the map; its keys are below ``semaphores/NAME/`` in it.
        name: the name of the semaphore, the same in every process. No slash.
        limit: the same number in every process. While processes with two limits run, the greater one counts.
        ttl_s: how long the cluster waits for a holder that has died.
        owner: plain data that describes the holder to other processes.
    """

    def __init__(self, store: Store, name: str, limit: int, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        check_count("limit", limit)
        super().__init__(store, recipe_prefix(store, "semaphores", name), limit, ttl_s, owner)

    @property
    def limit(self) -> int:
        """The greatest number of holders at a time."""
        return self._limit
