"""Generate and measure load in one process for a fixed time window, using trio tasks, asyncio tasks or threads."""

import asyncio
import dataclasses
import itertools
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

import trio

__all__ = [
    "KEYS",
    "READS_PER_CHECKPOINT",
    "UPDATES",
    "VALUE",
    "Load",
    "Window",
    "in_asyncio",
    "in_trio",
    "thread_window",
    "window",
]

KEYS: Final = tuple(f"benchmark/{number:06d}" for number in range(4096))
"""The benchmark keys, 16 bytes each.

They are written round-robin so that the state stays the same size, as it does for configuration data and locks.
"""

VALUE: Final = bytes(range(256))

UPDATES: Final = tuple(dict.fromkeys(KEYS[start : start + 1024], VALUE) for start in range(0, len(KEYS), 1024))
"""All keys, split into batches. Each batch is as large as replikv's default limit for a single update allows."""

READS_PER_CHECKPOINT: Final = 1000
"""The number of local reads between yields to the event loop.

This many reads take about 1 ms, so the peer can still send heartbeats on time.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """The results of one measurement window. Latencies are None if operations are too fast to time individually."""

    operations: int
    elapsed_s: float
    p50_s: float | None = None
    p99_s: float | None = None

    @property
    def per_s(self) -> float:
        """The throughput in operations per second."""
        return self.operations / self.elapsed_s


class Load:
    """State shared by the tasks or threads in a measurement window: the key sequence and the recorded latencies."""

    def __init__(self, seconds: float, keys: Iterable[str] | None = None) -> None:
        self._keys = iter(itertools.cycle(KEYS) if keys is None else keys)
        self._latencies: list[float] = []
        self._reads = 0
        self._begun = time.perf_counter()
        self._end = self._begun + seconds

    def client(self) -> Iterator[str]:
        """Yield the keys for one task or thread to use.

        The time from yielding a key until the next key is requested is recorded as that operation's latency.
        """
        clock = time.perf_counter
        begun = clock()
        for key in self._keys:
            yield key
            now = clock()
            self._latencies.append(now - begun)
            if now >= self._end:
                return
            begun = now

    def read(self, read: Callable[[str], object]) -> Iterator[None]:
        """Call ``read(key)`` repeatedly, yielding about once per millisecond."""
        while time.perf_counter() < self._end:
            for key in itertools.islice(self._keys, READS_PER_CHECKPOINT):
                read(key)
            self._reads += READS_PER_CHECKPOINT
            yield

    def window(self) -> Window:
        """Return the results. Call this as soon as all tasks or threads have finished."""
        elapsed_s = time.perf_counter() - self._begun
        if self._reads:
            return Window(self._reads, elapsed_s)
        found = sorted(self._latencies)
        return Window(len(found), elapsed_s, found[len(found) // 2], found[int(len(found) * 0.99)])


type Gather = Callable[[Callable[[], Awaitable[None]], int], Awaitable[None]]
"""A function that runs an async function in the given number of concurrent tasks."""


async def in_trio(client: Callable[[], Awaitable[None]], count: int) -> None:
    """Run ``client`` in ``count`` concurrent trio tasks."""
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(client)


async def in_asyncio(client: Callable[[], Awaitable[None]], count: int) -> None:
    """Run ``client`` in ``count`` concurrent asyncio tasks."""
    await asyncio.gather(*(client() for _ in range(count)))


async def window(
    operation: Callable[[str], Awaitable[object]],
    concurrency: int,
    seconds: float,
    *,
    keys: Iterable[str] | None = None,
    gather: Gather = in_trio,
) -> Window:
    """Run ``operation(key)`` repeatedly in ``concurrency`` tasks, and return once the last operation completes."""
    load = Load(seconds, keys)

    async def client() -> None:
        for key in load.client():
            await operation(key)

    await gather(client, concurrency)
    return load.window()


def thread_window(operation: Callable[[str], object], concurrency: int, seconds: float) -> Window:
    """Run ``operation(key)`` repeatedly in ``concurrency`` threads. Timing starts once all threads are running."""
    started = threading.Event()

    def client() -> None:
        started.wait()
        for key in load.client():
            operation(key)

    threads = [threading.Thread(target=client) for _ in range(concurrency)]
    for thread in threads:
        thread.start()
    load = Load(seconds)
    started.set()
    for thread in threads:
        thread.join()
    return load.window()
