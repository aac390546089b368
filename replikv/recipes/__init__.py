"""Recipes: locks, elections, queues and other coordination tools built on the replicated map.

They use only replikv's public API, so you can copy one as the starting point for your own.
"""

import typing

from replikv.lazy_exports import lazy_exports as _lazy_exports

if typing.TYPE_CHECKING:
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
else:
    __getattr__, __dir__ = _lazy_exports(
        globals(),
        {
            "replikv.recipes.barrier": ["Barrier", "Passage"],
            "replikv.recipes.counter": ["Counter"],
            "replikv.recipes.election": ["Elected", "Election", "Leader", "Leaders"],
            "replikv.recipes.lock": ["Lock"],
            "replikv.recipes.queue": ["DeadItem", "Delivery", "Queue", "QueueStatistics"],
            "replikv.recipes.read_write_lock": ["ReadWriteLock"],
            "replikv.recipes.registry": [
                "Balancer",
                "Endpoint",
                "EndpointWatch",
                "NoEndpointError",
                "Registration",
                "ServiceRegistry",
            ],
            "replikv.recipes.runs": ["Run"],
            "replikv.recipes.schedule": ["Schedule"],
            "replikv.recipes.semaphore": ["Semaphore"],
        },
    )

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
