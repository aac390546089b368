"""Tracks the application's Cluster objects, so that ``replikv.testing`` can find them."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Final

__all__ = ["created_from_env", "instances", "observers"]

instances: Final[weakref.WeakSet[object]] = weakref.WeakSet()
"""Every trio Cluster, and every asyncio or blocking wrapper that the application created."""

observers: Final[list[Callable[[object], None]]] = []
"""The functions to call with each Cluster, and then with its wrapper, that ``from_env`` creates."""


def created_from_env(cluster: object) -> None:
    """Notify the observers."""
    for observer in observers:
        observer(cluster)
