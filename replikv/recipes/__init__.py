"""Recipes: locks, elections, queues and other tools on top of the replicated map.

They use only the public API of ``replikv``: copy one to make your own.
"""

from replikv.recipes.barrier import Barrier, Passage
from replikv.recipes.counter import Counter
from replikv.recipes.election import Elected, Election, Leader, Leaders
from replikv.recipes.lock import Lock
from replikv.recipes.queue import DeadItem, Delivery, Queue, QueueStatistics
from replikv.recipes.read_write_lock import ReadWriteLock
from replikv.recipes.registry import Balancer, Endpoint, EndpointWatch, NoEndpointError, Registration, ServiceRegistry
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
    "Schedule",
    "Semaphore",
    "ServiceRegistry",
]
