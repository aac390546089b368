"""The worker process for ``one_host.py``, which runs the same operations on replikv and on Redis."""

import asyncio
import contextlib
import os
import sys
import threading
from typing import Final

from benchmarks.children import Commands
from benchmarks.deployment_child import Worker
from replikv.aio import Cluster

__all__ = ["OPERATIONS", "OneHostWorker"]

OPERATIONS: Final = ("put", "put with a TTL", "increment", "lock", "linearizable get", "local read")

_VALUE: Final = "x" * 100
_TTL_S: Final = 600
_DEFAULT_SWITCH_INTERVAL_S: Final = 0.005
_REDIS_START_TIMEOUT_S: Final = 20.0


class OneHostWorker(Worker):
    """A worker that can run ``OPERATIONS``. Their counterparts on Redis have names that start with "Redis "."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)

        async def read() -> object:
            return cluster.store["key"]

        self.operations = {
            "put": lambda: cluster.store.put("key", _VALUE),
            "put with a TTL": lambda: cluster.store.put("expiring", 1, ttl_s=_TTL_S),
            "increment": lambda: cluster.store.increment("counter"),
            "lock": lambda: _hold(cluster.lock("lock")),
            "own lock": lambda: _hold(cluster.lock(f"lock-{os.getpid()}")),
            "linearizable get": lambda: cluster.store.get("key"),
            "local read": read,
        }

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {
            **super().commands(),
            "connect_to_redis": self.connect_to_redis,
            "time_while_computing": self.time_while_computing,
        }

    async def time(self, operation: str, count: int, pause_s: float) -> list[float]:
        """Also pause before the first operation, which would otherwise start in a process that is already awake."""
        await asyncio.sleep(pause_s)
        return await super().time(operation, count, pause_s)

    async def time_while_computing(self, operation: str, count: int, pause_s: float) -> list[float]:
        """Like :meth:`time`, but with another thread running CPU-bound Python code."""
        done = threading.Event()

        def compute() -> None:
            while not done.is_set():
                sys.setswitchinterval(_DEFAULT_SWITCH_INTERVAL_S)  # replikv would shorten it at some random point

        computing = asyncio.create_task(asyncio.to_thread(compute))
        try:
            return await self.time(operation, count, pause_s)
        finally:
            done.set()
            await computing

    async def connect_to_redis(self, address: str) -> None:
        """Wait until the server responds, and add the operations on Redis."""
        import redis.asyncio  # noqa: PLC0415 - optional dependency

        client = await self.enter_async_context(redis.asyncio.Redis.from_url(f"redis://{address}"))
        async with asyncio.timeout(_REDIS_START_TIMEOUT_S):
            while True:
                with contextlib.suppress(redis.ConnectionError):
                    await client.ping()
                    break
                await asyncio.sleep(0.05)
        self.operations |= {
            "Redis put": lambda: client.set("key", _VALUE),
            "Redis put with a TTL": lambda: client.set("expiring", 1, ex=_TTL_S),
            "Redis increment": lambda: client.incr("counter"),
            "Redis lock": lambda: _hold(client.lock("lock", timeout=10)),
            "Redis own lock": lambda: _hold(client.lock(f"lock-{os.getpid()}", timeout=10)),
            "Redis linearizable get": lambda: client.get("key"),
            "Redis local read": lambda: client.get("key"),
        }


async def _hold(lock: contextlib.AbstractAsyncContextManager[object]) -> None:
    async with lock:
        pass
