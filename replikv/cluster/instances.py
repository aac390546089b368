"""Tracks the application's Cluster objects, so that ``replikv.testing`` and ``replikv check`` can find them."""

import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster

__all__ = [
    "CHECK_VARIABLE",
    "created",
    "created_from_env",
    "early_observers",
    "instances",
    "isolate_for_check",
    "observers",
]

CHECK_VARIABLE: Final = "_REPLIKV_CHECK"
"""The environment variable that extends the isolation of ``replikv check`` to the processes that it spawns."""

instances: Final[weakref.WeakSet[object]] = weakref.WeakSet()
"""Every trio Cluster, and every asyncio or blocking wrapper that the application created."""

observers: Final[list[Callable[[object], None]]] = []
"""The functions to call with each Cluster, and then with its wrapper, that ``from_env`` creates."""


def isolate_for_check(cluster: Cluster) -> None:
    """Make a new cluster empty and in memory, and keep it from running jobs or callbacks."""
    cluster._lifecycle.isolate(is_isolated=True)
    cluster._runner.disable_callbacks()


early_observers: Final[list[Callable[[Cluster], None]]] = [isolate_for_check] if os.environ.get(CHECK_VARIABLE) else []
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
