"""The guarantees of the asyncio and blocking APIs hold while the peers' thread is stalled."""

import asyncio
import contextlib
import ctypes
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asyncio_runs import run
from support.polling import aio_until, wait_until
from support.systems import WINDOWS

from replikv import LeaseExpiredError, OutcomeUnknownError, Settings, UnavailableError, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes

TTL_S = 1.5
STALL = rf"event loop of a in this process \(pid {os.getpid()}\) (has been|was) stalled"
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, request_timeout_s=2.0)


@contextlib.contextmanager
def stallable(cluster):
    """The value stops the peers' thread until the end of the block."""
    stopped, released = threading.Event(), threading.Event()

    def stall():
        cluster._caller.peer_loop.call_soon(lambda: (stopped.set(), released.wait()))
        stopped.wait()

    try:
        yield stall
    finally:
        released.set()


def blocks_of(cluster, recipes):
    """One block of each kind that holds a lease."""
    store = cluster.store
    return [
        store.lease(TTL_S),
        cluster.leading("job", ttl_s=TTL_S),
        recipes.Lock(store, "job", ttl_s=TTL_S),
        recipes.Semaphore(store, "job", 2, ttl_s=TTL_S),
        recipes.ReadWriteLock(store, "job", ttl_s=TTL_S).write(),
        recipes.Election(store, "job", ttl_s=TTL_S).campaign(),
        recipes.Queue(store, "job", visibility_s=TTL_S).receive(),
    ]


@pytest.mark.slow
def test_on_threads_every_kind_of_holder_notices_its_lease_expire_during_a_stall():
    """``lost`` is set when the TTL runs out, exiting the context manager raises, and an unfinished item stays in its
    queue.
    """
    with blocking.Cluster("a") as cluster:
        queue = recipes.Queue(cluster.store, "job")
        queue.put("item")
        with stallable(cluster) as stall:
            blocks = blocks_of(cluster, recipes)
            held = [block.__enter__() for block in blocks]
            stall()
            assert held[0].lost.wait()
            wait_until(lambda: not held[1].remaining_s)
            assert held[1].lost.is_set()
            for block, value in zip(blocks, held, strict=True):
                assert value.lost.wait(TTL_S)
                with pytest.raises(LeaseExpiredError, match=STALL):
                    block.__exit__(None, None, None)
        with queue.take() as item:
            assert "item" == item
        wait_until(lambda: not cluster.store.leases())


def test_on_asyncio_every_kind_of_holder_is_cancelled_during_a_stall():
    """The context manager raises LeaseExpiredError, whose message mentions the stall."""

    async def main():
        inside = []

        async def hold(block):
            with pytest.raises(LeaseExpiredError, match=STALL):  # noqa: PT012
                async with block:
                    inside.append(block)
                    await asyncio.Event().wait()

        async with aio.Cluster("a") as cluster:
            await aio_recipes.Queue(cluster.store, "job").put("item")
            with stallable(cluster) as stall:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(hold(block)) for block in blocks_of(cluster, aio_recipes)]
                    await aio_until(lambda: len(inside) == len(tasks))
                    stall()

    run(main)


@pytest.mark.portable
def test_scheduled_jobs_notice_a_lost_lease():
    """An async job is cancelled, and a sync job sees ``lost``."""
    cluster, begun, ended = aio.Cluster("a"), set(), set()
    schedule = aio_recipes.Schedule(cluster, ttl_s=TTL_S)

    @schedule.every(hours=1)
    def plain(run):
        begun.add("plain")
        run.lost.wait()
        ended.add("plain")

    @schedule.every(hours=1)
    async def awaiting():
        begun.add("async")
        try:
            await asyncio.Event().wait()
        finally:
            ended.add("async")

    async def main():
        async with cluster:
            await aio_until(lambda: len(begun) == 2)
            with stallable(cluster) as stall:
                stall()
                await aio_until(lambda: ended == begun)

    run(main)


def check_probes(cluster):
    """The first question after a long stall gets the truth, and local reads work."""
    assert (False, False, False) == (cluster.healthy(), cluster.ready(), cluster.is_leader)
    with pytest.raises(UnavailableError, match=STALL):
        cluster.status()
    assert "has been stalled" in cluster.doctor()[0]
    assert {"key": 1} == dict(cluster.store.items())


@pytest.mark.slow
def test_timeouts_and_health_probes_work_during_a_stall_on_threads():
    """A write that failed with UnavailableError is never applied, and a watch misses no change."""
    with blocking.Cluster("a", settings=SETTINGS) as cluster:
        store = cluster.store
        with store.watch("key", timeout_s=0.5) as changes:
            store["key"] = 1
            with stallable(cluster) as stall:
                stall()
                for call in (
                    lambda: store.put("late", 1, timeout_s=0.01),
                    lambda: next(changes),
                    recipes.Lock(store, "job", timeout_s=0.01).__enter__,
                    lambda: blocking.Cluster("b").start(timeout_s=0.01),
                ):
                    with pytest.raises(TimeoutError, match=STALL):
                        call()
                with pytest.raises(UnavailableError, match=STALL):
                    store["refused"] = 1
                check_probes(cluster)
            wait_until(cluster.ready)
            assert 1 == next(changes).value
        assert (None, [], True) == (store.get("refused"), store.leases(), cluster.healthy())


def calls_without_a_time_limit(cluster, recipes):
    contenders = (aio if recipes is aio_recipes else blocking).Contenders(cluster.store, "line/", TTL_S)
    return [
        cluster.wait_leader,
        cluster.wait_ready,
        recipes.Lock(cluster.store, "job").wait_released,
        recipes.Barrier(cluster.store, "start", 1).wait,
        lambda: contenders.wait_gone(["line/1"]),
    ]


@pytest.mark.slow
def test_calls_without_a_timeout_survive_a_stall_on_threads():
    with blocking.Cluster("a", settings=SETTINGS) as cluster, ThreadPoolExecutor(5) as pool:
        calls = calls_without_a_time_limit(cluster, recipes)
        with stallable(cluster) as stall:
            stall()
            waiting = [pool.submit(call) for call in calls]
            for _ in range(2):
                with pytest.raises(UnavailableError, match=STALL):
                    cluster.store.barrier()
            assert not any(future.done() for future in waiting)
        assert [None] * 5 == [future.exception() for future in waiting]


@pytest.mark.slow
def test_calls_without_a_timeout_survive_a_stall_on_asyncio():
    async def main():
        async with aio.Cluster("a", settings=SETTINGS) as cluster:
            calls = calls_without_a_time_limit(cluster, aio_recipes)
            with stallable(cluster) as stall:
                stall()
                waiting = [asyncio.create_task(call()) for call in calls]
                for _ in range(2):
                    with pytest.raises(UnavailableError, match=STALL):
                        await cluster.store.barrier()
                assert not any(task.done() for task in waiting)
            await asyncio.gather(*waiting)

    run(main)


@pytest.mark.portable
def test_timeouts_and_health_probes_work_during_a_stall_on_asyncio():
    """Both asyncio's own timeouts and ``request_timeout_s`` abort a call."""

    async def main():
        async with aio.Cluster("a", settings=SETTINGS) as cluster:
            store = cluster.store
            await store.put("key", 1)
            with stallable(cluster) as stall:
                stall()
                for call in (store.put("late", 1), aio_recipes.Lock(store, "job").__aenter__()):
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(call, 0.01)
                with pytest.raises(UnavailableError, match=STALL):
                    await store.put("refused", 1)
                check_probes(cluster)
            assert (None, []) == (await store.get("refused"), store.leases())

    run(main)


def test_a_call_that_stalls_after_it_has_started_raises_outcome_unknown_error():
    """The transaction's own function blocks the peers' thread."""
    released = threading.Event()
    with blocking.Cluster("a", settings=Settings(request_timeout_s=1.0)) as cluster:
        try:
            with pytest.raises(OutcomeUnknownError, match=STALL):
                cluster.store.transact(lambda tx: released.wait())
        finally:
            released.set()


def sleep_with_the_gil(seconds):
    if WINDOWS:
        ctypes.PyDLL("kernel32").Sleep(int(seconds * 1e3))
    else:
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))


@pytest.mark.portable
def test_a_stall_caused_by_holding_the_gil_is_reported():
    """``lost`` is already set the first time it is checked after the stall."""
    with blocking.Cluster("a") as cluster:
        with pytest.raises(LeaseExpiredError, match=STALL), cluster.leading("job", ttl_s=TTL_S) as leadership:  # noqa: PT012
            sleep_with_the_gil(TTL_S)
            assert leadership.lost.is_set()
        assert any("of a stalled" in line and "held the GIL" in line for line in cluster.doctor())
