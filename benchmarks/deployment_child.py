"""The asyncio worker process that ``deployment.py`` runs.

It uses only replikv's public API, so that it also runs with an earlier release.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

from benchmarks.children import Commands, Pipe, answer_asyncio
from replikv.aio import Cluster

__all__ = ["BURST", "MAP_KEYS", "VALUE", "Worker", "serve_worker"]

STAMP: Final = "stamp"
"""The key that single puts write. Its value is the time of the put, on a clock that all processes share."""

VALUE: Final = b"x" * 100

MAP_KEYS: Final = tuple(f"k/{number}" for number in range(70))
"""The keys that requests write."""

BURST: Final = 64
"""The number of concurrent puts in a burst."""

type Operation = Callable[[], Awaitable[object]]


class Worker(contextlib.AsyncExitStack):
    """The commands that the parent can run in a worker. Subclasses add their own."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.cluster = cluster
        self.operations: dict[str, Operation] = {
            "put": lambda: cluster.store.put(STAMP, time.monotonic()),
            "burst": lambda: asyncio.gather(*(cluster.store.put(key, VALUE) for key in MAP_KEYS[:BURST])),
        }
        """The operations that :meth:`time` can measure, by name."""

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {
            "ready": self.cluster.wait_ready,
            "leads": self.leads,
            "time": self.time,
            "requests": self.requests,
            "log_entries": self.log_entries,
            "resident_mb": self.resident_mb,
        }

    async def leads(self) -> bool:
        """Return whether this process runs the leader."""
        return self.cluster.is_leader

    async def time(self, operation: str, count: int, pause_s: float) -> list[float]:
        """Run an operation ``count`` times, pausing after each, and return the latencies in seconds."""
        latencies_s = []
        for _ in range(count):
            began = time.monotonic()
            await self.operations[operation]()
            latencies_s.append(time.monotonic() - began)
            await asyncio.sleep(pause_s)
        return latencies_s

    async def requests(self, lock: str, numbers: range) -> None:
        """Handle one request for each number, one after another. A request takes the lock and makes two puts."""
        for number in numbers:
            async with self.cluster.lock(lock):
                for index in (2 * number, 2 * number + 1):
                    await self.cluster.store.put(MAP_KEYS[index % len(MAP_KEYS)], VALUE)

    async def log_entries(self) -> int:
        """Catch up with the leader, and return the number of log entries applied since the cluster was created."""
        await self.cluster.store.barrier()
        return self.cluster.status().applied_index

    async def resident_mb(self) -> float | None:
        """Return the resident set size of this process, or None if the OS does not report it."""
        try:
            pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])  # noqa: ASYNC240 - in memory
        except OSError:
            return None
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def serve_worker(pipe: Pipe, kind: type[Worker], environment: Mapping[str, str]) -> None:
    """Run a worker that is configured by ``environment`` alone, on asyncio's default event loop."""
    for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
        del os.environ[name]
    os.environ.update(environment)
    asyncio.run(_serve(pipe, kind))


async def _serve(pipe: Pipe, kind: type[Worker]) -> None:
    cluster = Cluster.from_env()
    worker = kind(cluster)
    async with cluster, worker:
        await answer_asyncio(pipe, worker.commands())
