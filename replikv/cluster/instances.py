"""Tracks the application's Cluster objects, so that ``replikv.testing`` and ``replikv check`` can find them."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster

__all__ = ["created", "created_from_env", "early_observers", "instances", "observers"]

instances: Final[weakref.WeakSet[object]] = weakref.WeakSet()
"""Every trio Cluster, and every asyncio or blocking wrapper that the application created."""

observers: Final[list[Callable[[object], None]]] = []
"""The functions to call with each Cluster, and then with its wrapper, that ``from_env`` creates."""

early_observers: Final[list[Callable[[Cluster], None]]] = []
"""The functions to call with every trio Cluster, however it is created, before anything can start it."""


def created(cluster: Cluster) -> None:
    """Track a new trio Cluster, and notify the early observers."""
    instances.add(cluster)
    for observer in early_observers:
        observer(cluster)


def created_from_env(cluster: object) -> None:
    """Notify the observers."""
    for observer in observers:
        observer(cluster)
