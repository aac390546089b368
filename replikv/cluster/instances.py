"""Tracks the application's Cluster objects, so that ``replikv.testing`` and ``replikv check`` can find them."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster

__all__ = ["CHECK_VARIABLE", "created", "created_from_env", "early_observers", "instances", "observers"]

CHECK_VARIABLE: Final = "_REPLIKV_CHECK"
"""The environment variable with which ``replikv check`` isolates the clusters of its process and of any children."""

instances: Final[weakref.WeakSet[object]] = weakref.WeakSet()
"""Every trio Cluster, and every asyncio or blocking wrapper that the application created."""

observers: Final[list[Callable[[object], None]]] = []
"""The functions to call with each Cluster, and then with its wrapper, that ``from_env`` creates."""

early_observers: Final[list[Callable[[Cluster], None]]] = []
"""The functions to call with every trio Cluster, however it is created, before anything can start it."""


def created(cluster: Cluster) -> None:
    """Track a new trio Cluster, isolate it during a check, and notify the early observers."""
    instances.add(cluster)
    if os.environ.get(CHECK_VARIABLE):
        cluster._lifecycle.isolate(is_isolated=True)
        cluster._runner.runs_callbacks = False
    for observer in early_observers:
        observer(cluster)


def created_from_env(cluster: object) -> None:
    """Notify the observers."""
    for observer in observers:
        observer(cluster)
