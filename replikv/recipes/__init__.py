"""Recipes: locks, elections, queues and other coordination tools built on the replicated map.

They use replikv's public API, and the internal ``store/lowlevel/`` for speed and to outlive a restart of the cluster.
To build your own, start from ``Contenders``.
"""

from replikv.process.stopping import RunStopped
from replikv.recipes.barrier import Barrier, Passage
from replikv.recipes.counter import Counter
from replikv.recipes.election import Elected, Election, Leader, Leaders
from replikv.recipes.lock import Lock
from replikv.recipes.queue import DeadItem, Delivery, Queue, QueueStatistics
from replikv.recipes.read_write_lock import ReadWriteLock
from replikv.recipes.registry import (
    Balancer,
    Endpoint,
    EndpointWatch,
    NoEndpointError,
    Registration,
    ServiceRegistry,
)
from replikv.recipes.runs import Run
from replikv.recipes.schedule import Schedule
from replikv.recipes.semaphore import Semaphore

__all__ = [
    "Balancer",
    "Barrier",
    "Counter",
    "DeadItem",
    "Delivery",
    "Elected",
    "Election",
    "Endpoint",
    "EndpointWatch",
    "Leader",
    "Leaders",
    "Lock",
    "NoEndpointError",
    "Passage",
    "Queue",
    "QueueStatistics",
    "ReadWriteLock",
    "Registration",
    "Run",
    "RunStopped",
    "Schedule",
    "Semaphore",
    "ServiceRegistry",
]
