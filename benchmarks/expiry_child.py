"""The worker process for ``expiry.py``."""

import asyncio
import random
import time
import uuid
from typing import Final

from benchmarks.children import Commands
from benchmarks.deployment_child import Worker
from replikv.aio import ABSENT, Cluster

__all__ = ["TTL_S", "USERS", "ExpiryWorker"]

TTL_S: Final = 0.5
"""Much shorter than a measurement, so that keys expire about as fast as they are created."""

USERS: Final = 1000


class ExpiryWorker(Worker):
    """A worker with the manual's rate limiter and deduplication."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        store = cluster.store
        self.operations |= {
            "rate limiter": lambda: store.increment(f"hits/{random.randrange(USERS)}", ttl_s=TTL_S),
            "deduplication": lambda: store.compare_and_set(f"seen/{uuid.uuid4()}", ABSENT, True, ttl_s=TTL_S),
        }

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {**super().commands(), "rate": self.rate}

    async def rate(self, operation: str, in_flight: int, seconds: float) -> float:
        """Repeat an operation in ``in_flight`` tasks, and return the number of calls per second."""
        began = time.monotonic()

        async def repeat() -> int:
            calls = 0
            while time.monotonic() < began + seconds:
                await self.operations[operation]()
                calls += 1
            return calls

        return sum(await asyncio.gather(*(repeat() for _ in range(in_flight)))) / (time.monotonic() - began)
