"""A context manager can be exited in a different thread, task or event loop from the one that entered it."""

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from asyncio_runs import run
from fastapi import Depends, FastAPI
from httpx import ASGITransport, AsyncClient
from support.polling import aio_until
from support.programs import run_program

from replikv import aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking.recipes import Lock, Semaphore


@pytest.fixture
def store():
    with blocking.Cluster("a") as cluster:
        yield cluster.store


def holding(block):
    with block as claim:
        yield claim


def stacking(block):
    with contextlib.ExitStack() as stack:
        yield stack.enter_context(block)


@pytest.mark.parametrize("hold", [holding, stacking])
def test_each_exit_releases_its_own_claim(store, hold):
    """One thread enters a shared semaphore three times, and another thread exits it in a different order."""
    semaphore = Semaphore(store, "job", 3)
    generators = [hold(semaphore) for _ in range(3)]
    keys = {generator: next(generator).key for generator in generators}
    with ThreadPoolExecutor(1) as pool:
        for index in (1, 2, 0):
            pool.submit(next, generators[index], None).result()
            del keys[generators[index]]
            assert list(keys.values()) == list(store)


def test_a_shared_lock_works_in_a_sync_fastapi_dependency(store):
    """FastAPI's thread pool reuses the thread that entered the lock for other requests."""
    lock, app = Lock(store, "orders"), FastAPI()

    def exclusive():
        with lock as claim:
            yield claim

    @app.get("/")
    def order(claim=Depends(exclusive)):  # noqa: B008
        assert store.txn([claim.fence], []).succeeded
        return claim.token

    async def main():
        async with AsyncClient(transport=ASGITransport(app), base_url="http://127.0.0.1") as client:

            async def orders():
                return [(await client.get("/")).json() for _ in range(6)]

            return await asyncio.gather(*(orders() for _ in range(4)))

    assert 24 == len({token for tokens in asyncio.run(main()) for token in tokens})
    assert [] == store.leases()


def test_reentering_a_lock_held_through_a_contextmanager_wrapper_raises(store):
    """It would deadlock."""
    lock = Lock(store, "job")
    with (
        contextlib.contextmanager(holding)(lock),
        pytest.raises(RuntimeError, match="already holds or is waiting for locks/job"),
        lock,
    ):
        pass


def test_a_thread_cannot_wait_for_a_lock_that_its_helper_or_generator_holds(store):
    """Separate executor jobs may enter the same object, even though they share a thread."""
    lock, semaphore = Lock(store, "job"), Semaphore(store, "job", 2)

    def take(stack):
        stack.enter_context(lock)

    with contextlib.ExitStack() as stack:
        take(stack)
        with pytest.raises(RuntimeError, match="already"):
            take(stack)
    for _ in holding(lock):
        with pytest.raises(RuntimeError, match="already"), lock:
            pass
    with ThreadPoolExecutor(1) as pool:
        claims = [pool.submit(semaphore.__enter__).result() for _ in range(2)]
    semaphore.__exit__(None, None, None)  # nothing shows which one is meant, so the released one is told
    assert [claim.key for claim in claims if not claim.lost.is_set()] == list(store)
    semaphore.__exit__(None, None, None)


def test_a_suspended_async_generator_holding_a_lock_does_not_disturb_shutdown():
    """The task that entered the lock is not cancelled."""

    async def main():
        async def rows():
            async with cluster.lock("job"):
                yield 1

        async with aio.Cluster("a") as cluster:
            generator = rows()
            await anext(generator)
        await generator.aclose()

    run(main)


def test_a_blocking_lock_can_be_exited_inside_an_event_loop(store):
    """There, ``__exit__`` does not wait for the release."""
    generator = holding(Lock(store, "job", ttl_s=600))
    next(generator)

    async def close():
        generator.close()

    asyncio.run(close())
    while store.leases():
        time.sleep(0.01)


def test_an_abandoned_async_generator_releases_its_lock():
    """The same task can reacquire the lock immediately."""

    async def main():
        async with aio.Cluster("a") as cluster:
            lock = aio_recipes.Lock(cluster.store, "job", ttl_s=600)

            async def rows():
                async with lock:
                    yield 1

            async for _ in rows():
                break
            async with lock as claim:
                assert [claim.key] == list(cluster.store)
            await aio_until(lambda: len(asyncio.all_tasks()) == 1)

    run(main)


def test_an_asyncio_lock_can_be_exited_in_a_different_event_loop():
    """Fixtures may enter a context manager in one task and exit it in another."""

    async def main():
        cluster = aio.Cluster("a")
        await asyncio.create_task(cluster.__aenter__())
        lock = aio_recipes.Lock(cluster.store, "job")
        await asyncio.create_task(lock.__aenter__())
        await asyncio.to_thread(asyncio.run, lock.__aexit__(None, None, None))
        assert [] == cluster.store.leases()
        await asyncio.create_task(cluster.__aexit__(None, None, None))

    run(main)


ON_TRIO = """
import contextlib, os, trio
from replikv import Cluster
from replikv.recipes import Lock

async def main():
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        async def rows():
            async with Lock(cluster.store, "job"):
                yield

        async def enter(task_status):
            task_status.started()
            await anext(generator)
            entered.set()
            await trio.sleep_forever()

        generator, entered = rows(), trio.Event()
        await nursery.start(enter)
        await entered.wait()
        with contextlib.suppress(RuntimeError):
            await generator.aclose()
        print(cluster.store.leases(), flush=True)
        os._exit(0)

trio.run(main)
"""


@pytest.mark.portable
def test_on_trio_exiting_from_a_different_task_still_revokes_the_lease(tmp_path):
    """Trio itself does not allow a different task to exit a cancel scope."""
    assert "[]\n" == run_program(ON_TRIO, tmp_path)
