"""A wait for a lock that the caller holds raises instead of hanging."""

import asyncio
import contextlib
import importlib
import threading
from functools import partial

import pytest
import structlog.testing
import trio
from every_api import done, entered, on_every_api
from support.polling import aio_until, until, wait_until

from replikv import Cluster, Contenders, WouldBlock, aio, blocking
from replikv.blocking.recipes import Semaphore
from replikv.recipes import ReadWriteLock


@pytest.fixture
def cluster():
    with blocking.Cluster("a") as cluster:
        yield cluster


def deadlock(name=""):
    return pytest.raises(RuntimeError, match=rf"this (task|thread) already holds .*{name}.*would deadlock; pass the")


@on_every_api
async def test_nested_blocks_raise_and_keep_the_outer_claim(cluster, recipes):
    store = cluster.store
    read = lambda: recipes.ReadWriteLock(store, "x").read()  # noqa: E731
    write = lambda: recipes.ReadWriteLock(store, "x").write()  # noqa: E731
    campaign = lambda: recipes.Election(store, "x").campaign()  # noqa: E731
    lock, leading = partial(cluster.lock, "x"), partial(cluster.leading, "x")
    for outer, inner in [
        (lock, lock),
        (leading, leading),
        (campaign, campaign),
        (write, write),
        (write, read),
        (read, write),
    ]:
        async with entered(outer()):
            with deadlock("/x"):
                async with entered(inner()):
                    pytest.fail("entered twice")
            assert 1 == len(store.leases())
    async with entered(read()), entered(read()), entered(lock()), entered(recipes.Lock(store.scoped("other/"), "x")):
        with deadlock("locks/x"):
            await done(lock().wait_released())
        with pytest.raises(WouldBlock):
            async with entered(lock().acquire_nowait()):
                pass
    assert [] == store.leases()


@on_every_api
async def test_a_semaphore_raises_once_the_caller_holds_every_slot(cluster, recipes):
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(entered(recipes.Semaphore(cluster.store, "x", 3)))
        with deadlock("semaphores/x 3 times"):
            await stack.enter_async_context(entered(recipes.Semaphore(cluster.store, "x", 3)))


@on_every_api
async def test_a_custom_recipe_cannot_wait_for_its_own_claim(cluster, recipes):
    api = importlib.import_module(recipes.__name__.removesuffix(".recipes"))
    line = api.Contenders(cluster.store, "line/", 10)
    async with entered(line.join()), entered(line.join()) as second:
        for rule in (Contenders.nearest, lambda ahead: ahead):
            with deadlock("line"):
                await done(line.wait_turn(second, rule))


async def test_a_reader_cannot_wait_behind_a_writer_that_waits_for_it(autojump_clock):
    async def write():
        async with ReadWriteLock(cluster.store, "x").write():
            pass

    async with Cluster("a") as cluster, trio.open_nursery() as nursery, ReadWriteLock(cluster.store, "x").read():
        nursery.start_soon(write)
        await until(lambda: len(cluster.store) == 2)
        with deadlock("read-write-locks/x"):
            async with ReadWriteLock(cluster.store, "x").read():
                pass


def test_a_timeout_does_not_hide_the_deadlock(cluster):
    with cluster.lock("x"), deadlock(), cluster.lock("x", timeout_s=600):
        pass


def test_the_holder_of_one_slot_waits_for_another_thread(cluster):
    def hold():
        with Semaphore(cluster.store, "x", 2):
            wait_until(lambda: len(cluster.store) == 3)

    other = threading.Thread(target=hold)
    with structlog.testing.capture_logs() as logs, Semaphore(cluster.store, "x", 2):
        other.start()
        wait_until(lambda: len(cluster.store) == 2)
        with Semaphore(cluster.store, "x", 2):
            other.join()
    assert [] == [log for log in logs if log["log_level"] == "warning"]


def test_a_task_that_the_holder_started_waits():
    async def acquire(cluster):
        async with cluster.lock("x"):
            pass

    async def main():
        async with aio.Cluster("a") as cluster, asyncio.TaskGroup() as tasks, cluster.lock("x"):
            tasks.create_task(acquire(cluster))
            tasks.create_task(asyncio.to_thread(acquire_in_thread, cluster.blocking))
            await aio_until(lambda: len(cluster.store) == 3)

    def acquire_in_thread(cluster):
        with cluster.lock("x"):
            pass

    asyncio.run(main())


def test_a_block_belongs_to_the_thread_that_entered_it(cluster):
    def hold():
        with cluster.lock("x"):
            yield

    with contextlib.closing(hold()) as generator:
        next(generator)
        with deadlock(), cluster.lock("x"):
            pass
