"""The scenarios for locks, the other recipes and scheduled jobs."""

# Steps return awaitables, and each is measured before the loop that yields it continues.
# ruff: noqa: ASYNC105, B023

import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import trio

from benchmarks.operations.scenario import LINEAR, Case, Scenario, Site, enter, in_turn, tenants, together
from replikv import Cluster, Contenders, WouldBlock
from replikv.recipes import Barrier, Election, Lock, Queue, ReadWriteLock, Schedule, Semaphore, ServiceRegistry

__all__ = ["SCENARIOS"]

_TTL_S: Final = 3600
"""Longer than any scenario, so that nothing expires or is retried."""


async def _nothing() -> None:
    pass


async def _try(block: AbstractAsyncContextManager[Any]) -> None:
    with contextlib.suppress(WouldBlock):
        await enter(block)


async def _fail(queue: Queue) -> None:
    with contextlib.suppress(ConnectionError):
        async with queue.take():
            raise ConnectionError


async def _contention(site: Site, count: int) -> AsyncIterator[Case]:
    cluster, store = site.cluster, site.cluster.store
    shared = ReadWriteLock(store, "x")

    def work(n: int) -> Awaitable[None]:
        return trio.sleep(0.001 + n * 37 % 100 / 1e5)  # holders finish out of order

    def hold(block: AbstractAsyncContextManager[Any], n: int) -> Awaitable[None]:
        return enter(block, lambda _: work(n))

    for name, task in {
        "Cluster.lock, Lock.__enter__": lambda n: hold(cluster.lock("x"), n),
        "Lock.wait_released": lambda n: in_turn(hold(Lock(store, "x"), n), Lock(store, "x").wait_released()),
        "Semaphore.__enter__": lambda n: hold(Semaphore(store, "x", 5), n),
        "ReadWriteLock.read": lambda n: hold(shared.read(), n),
        "ReadWriteLock.read+write": lambda n: hold(shared.read() if n % 5 else shared.write(), n),
        "Election.campaign": lambda n: hold(Election(store, "x").campaign(), n),
        "Cluster.lead+leading": lambda n: cluster.lead("x", lambda: work(n)),
        "Barrier.__enter__, all together": lambda n: in_turn(work(n), hold(Barrier(store, "x", count), n)),
        "Barrier.wait, in pairs": lambda _: Barrier(store, "x", 2).wait(),
        "Store.transact on one key": lambda _: store.transact(lambda tx: tx.put("n", tx.get("n", 0) + 1)),
    }.items():
        yield Case(name, lambda: together(map(task, range(count))), operations=count)


async def _waiters(site: Site, count: int) -> AsyncIterator[Case]:
    store = site.cluster.store
    lock, semaphore, shared = Lock(store, "x"), Semaphore(store, "x", 2), ReadWriteLock(store, "x")
    election, barrier, line = Election(store, "x"), Barrier(store, "x", count + 1), Contenders(store, "line/", _TTL_S)
    elected, first, leaders = await site.hold(election.campaign()), await site.hold(line.join()), election.observe()
    for _ in range(count):
        for block in lock, semaphore, shared.write(), election.campaign(), barrier:
            site.nursery.start_soon(enter, block, lambda _: trio.sleep_forever())
        site.nursery.start_soon(enter, line.join(), line.wait_turn)
    await trio.sleep(0.01)
    for name, step in {
        "Lock.acquire_nowait": lambda: _try(lock.acquire_nowait()),
        "Semaphore.acquire_nowait": lambda: _try(semaphore.acquire_nowait()),
        "ReadWriteLock.read_nowait+write_nowait": lambda: in_turn(
            _try(shared.read_nowait()), _try(shared.write_nowait())
        ),
        "Lock.locked": lock.locked,
        "Election.leader": election.leader,
        "Elected.proclaim, Leaders.__next__": lambda: in_turn(elected.proclaim(1), anext(leaders)),
        "Contenders.join+guard": lambda: enter(line.join()),
        "Contenders.wait_turn+wait_gone": lambda: in_turn(line.wait_turn(first), line.wait_gone(["line/gone"])),
        "Contenders.entry_of": lambda: line.entry_of(first),
        "Cluster.status+metrics+doctor": lambda: (site.cluster.status(), site.cluster.metrics(), site.cluster.doctor()),
    }.items():
        yield Case(name, step)
    yield Case("Lock.owners, Semaphore.owners", lambda: (lock.owners(), semaphore.owners()), LINEAR)
    yield Case("Contenders.all+ahead_of", lambda: (line.all(), line.ahead_of(first)), LINEAR)
    yield Case("Barrier.waiting", barrier.waiting, LINEAR)


async def _value_size(site: Site, rows: int) -> AsyncIterator[Case]:
    store, value = site.cluster.store, tenants(rows)
    queue, registry = Queue(store, "q"), ServiceRegistry(store)
    yield Case("Queue.put+take", lambda: in_turn(queue.put(value), enter(queue.take())), LINEAR)
    yield Case("Lock.__enter__ with an owner", lambda: enter(Lock(store, "x", owner=value)), LINEAR)
    yield Case(
        "Election.campaign, Elected.resign",
        lambda: enter(Election(store, "x").campaign(value), lambda elected: elected.resign()),
        LINEAR,
    )
    yield Case("ServiceRegistry.register", lambda: enter(registry.register("api", "host:80", metadata=value)), LINEAR)


async def _idle_workers(site: Site, count: int) -> AsyncIterator[Case]:
    done = trio.Semaphore(0)

    async def consume(worker: Cluster) -> None:
        async for delivery in Queue(worker.store, "q"):
            await enter(delivery)
            done.release()

    for worker in await site.add_workers(count):
        site.nursery.start_soon(consume, worker)
    queue = Queue(site.cluster.store, "q")
    # Every worker applies every command.
    yield Case("Queue.put+__next__: one item", lambda: in_turn(queue.put(1), done.acquire(), trio.sleep(0.3)), LINEAR)


async def _backlog(site: Site, count: int) -> AsyncIterator[Case]:
    queue = Queue(site.cluster.store, "q")
    for first in range(0, count, 500):
        await queue.put_many(range(count)[first : first + 500])
    yield Case("Queue.put_many+take_nowait", lambda: in_turn(queue.put_many([1]), enter(queue.take_nowait())))
    yield Case("Queue.put+receive_nowait", lambda: in_turn(queue.put(1), enter(queue.receive_nowait())))
    yield Case(
        "Queue.put+receive, Delivery.acknowledge",
        lambda: in_turn(queue.put(1), enter(queue.receive(), lambda delivery: delivery.acknowledge())),
    )
    yield Case("Queue.size+peek", lambda: (queue.size, queue.peek()))
    yield Case("Queue.statistics", queue.statistics)


async def _delayed_items(site: Site, count: int) -> AsyncIterator[Case]:
    queue = Queue(site.cluster.store, "q", retry_after_s=_TTL_S)
    for n in range(count):
        await in_turn(queue.put(n), _fail(queue))
    yield Case("Queue.put+take behind them", lambda: in_turn(queue.put(1), enter(queue.take())))
    yield Case("Queue.statistics", queue.statistics, LINEAR)


async def _dead_items(site: Site, count: int) -> AsyncIterator[Case]:
    queue = Queue(site.cluster.store, "q", max_deliveries=1)

    async def bury() -> int:
        number = await queue.put(1)
        await in_turn(_fail(queue), _try(queue.take_nowait()))
        return number

    async def revive_and_discard() -> None:
        assert await queue.revive(await bury())
        await enter(queue.take())
        assert await queue.discard(await bury())

    for _ in range(count):
        await bury()
    yield Case("Queue.revive+discard, with their failures", revive_and_discard)
    yield Case("Queue.dead_items+dead_letters", lambda: (queue.dead_items(), queue.dead_letters()), LINEAR)


async def _endpoints(site: Site, count: int) -> AsyncIterator[Case]:
    registry, numbers = ServiceRegistry(site.cluster.store), itertools.count()
    for n in range(count):
        own = await site.hold(registry.register("api", f"host-{n}:80", metadata={"zone": "b"}))
    balancer, watch = registry.balancer("api"), registry.watch("api")
    one = balancer.pick()
    yield Case("ServiceRegistry.register", lambda: enter(registry.register("api", "new:80")))
    yield Case("Registration.update", lambda: own.update({}))
    yield Case("Balancer.pick", balancer.pick)
    yield Case("Balancer.endpoint", lambda: enter(balancer.endpoint()))
    yield Case(
        "Balancer.report_failure+report_success", lambda: (balancer.report_failure(one), balancer.report_success(one))
    )
    yield Case("ServiceRegistry.resolve+services", lambda: (registry.resolve("api"), registry.services()), LINEAR)
    yield Case("EndpointWatch.__next__", lambda: in_turn(own.update({"n": next(numbers)}), anext(watch)), LINEAR)


async def _jobs(site: Site, count: int) -> AsyncIterator[Case]:
    cluster, yearly, frequent = site.cluster, Schedule(site.cluster), Schedule(site.cluster)
    for n in range(count):
        yearly.cron("0 0 1 1 *", name=f"yearly-{n}")(_nothing)
    await trio.sleep(1)

    async def restart() -> None:
        await yearly.stop()
        yearly.start()
        await trio.sleep(0.1)

    yield Case("Schedule.cron: an idle second", lambda: trio.sleep(1))
    yield Case("Schedule.run_now", lambda: yearly.run_now("yearly-0"))
    yield Case("Schedule.stop+start", restart, LINEAR)
    yield Case("Cluster.status+metrics+doctor", lambda: (cluster.status(), cluster.metrics(), cluster.doctor()), LINEAR)
    for n in range(count):
        frequent.every(seconds=1, name=f"frequent-{n}")(_nothing)
    yield Case("Schedule.every: a run", lambda: trio.sleep(1), operations=count)


async def _workers(site: Site, count: int) -> AsyncIterator[Case]:
    cluster, workers = site.cluster, await site.add_workers(count)
    # Every worker applies every command.
    for name, task in {
        "Cluster.lock": lambda worker: enter(worker.lock("x")),
        "Semaphore.__enter__": lambda worker: enter(Semaphore(worker.store, "x", 2)),
        "Barrier.wait": lambda worker: Barrier(worker.store, "x", count).wait(),
    }.items():
        yield Case(f"{name} in each worker", lambda: together(map(task, workers)), LINEAR, count)
    yield Case("Cluster.status+metrics+doctor", lambda: (cluster.status(), cluster.metrics(), cluster.doctor()), LINEAR)
    for schedule in map(Schedule, workers):
        for n in range(5):
            schedule.every(seconds=1, name=f"job-{n}")(_nothing)
    yield Case("Schedule.every: a run", lambda: trio.sleep(1), LINEAR, 5)


SCENARIOS: Final = (
    Scenario("tasks that contend", 20, _contention),
    Scenario("tasks that keep waiting", 20, _waiters),
    Scenario("rows of 50 bytes in a recipe's value", 20, _value_size),
    Scenario("idle queue workers", 12, _idle_workers, large=48),
    Scenario("queued items", 500, _backlog),
    Scenario("delayed items", 200, _delayed_items),
    Scenario("dead items", 20, _dead_items),
    Scenario("endpoints", 20, _endpoints),
    Scenario("jobs", 20, _jobs),
    Scenario("workers", 2, _workers),
)
