"""The cost of watches: ten thousand of them add little to a put, and each takes little memory."""

import sys
import tracemalloc

import pytest
import trio
import trio.testing
from local_replicator import LocalReplicator

from replikv import Cluster, Store
from replikv.store.store import Store as StoreOfOne
from replikv.store.watches.hub import WatchHub

WATCHES = 10_000
PUTS = 1000
KEYS = [f"key/{number:05}" for number in range(WATCHES)]


async def watch(store: Store, key: str, task_status: trio.TaskStatus[None]) -> None:
    async with store.watch(key=key) as changes:
        task_status.started()
        async for _ in changes:
            pass


async def calls_per_put(store: Store, tasks: int, keys: list[str]) -> float:
    """Return the number of function calls per put, which unlike time does not depend on the machine's load."""
    calls = 0

    def count(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    async def put(task: int) -> None:
        for number in range(task, PUTS, tasks):
            await store.put(keys[number * 7919 % len(keys)], number)

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        async with trio.open_nursery() as nursery:
            for task in range(tasks):
                nursery.start_soon(put, task)
        await trio.testing.wait_all_tasks_blocked()  # the readers have processed it, too
    finally:
        sys.setprofile(previous)
    return calls / PUTS


@pytest.mark.slow
async def test_ten_thousand_watches_at_most_double_the_cost_of_a_put(autojump_clock: trio.abc.Clock) -> None:
    """This holds even if fifty puts share a driver iteration and each of them wakes a different reader."""
    loads = [(1, KEYS), (50, KEYS[5000:5001]), (50, KEYS)]
    async with Cluster("a") as cluster, trio.open_nursery() as watches:
        store = cluster.store
        for first in range(0, WATCHES, 1000):
            await store.update(dict.fromkeys(KEYS[first : first + 1000], 0))
        unwatched = [await calls_per_put(store, tasks, keys) for tasks, keys in loads]
        for key in KEYS:
            await watches.start(watch, store, key)
        for (tasks, keys), without in zip(loads, unwatched, strict=True):
            assert await calls_per_put(store, tasks, keys) <= 2 * without, f"{tasks} tasks, {len(keys)} keys"
        watches.cancel_scope.cancel()


async def test_a_watch_takes_little_memory() -> None:
    """A watch and its reading task take about 5 KB, as documented for ``Settings.watches_max``."""
    async with trio.open_nursery() as nursery:
        replicator = LocalReplicator(nursery)
        store = StoreOfOne(replicator, WatchHub(replicator))

        async def start(count: int) -> int:
            before = tracemalloc.get_traced_memory()[0]
            for key in KEYS[:count]:
                await nursery.start(watch, store, key)
            await trio.testing.wait_all_tasks_blocked()
            return tracemalloc.get_traced_memory()[0] - before

        tracemalloc.start()
        try:
            await start(1)
            taken = await start(1000)
        finally:
            tracemalloc.stop()
        assert taken / 1000 <= 6000
        nursery.cancel_scope.cancel()
