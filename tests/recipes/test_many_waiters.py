"""The cost of a recipe does not grow with the number of waiters or endpoints, and no waiter is overlooked."""

import contextlib
import random

import pytest
import trio
from support.clusters import running
from support.costs import counting_calls
from support.tiers import slow

from replikv import Cluster, WouldBlock
from replikv.recipes import Barrier, Election, Lock, ReadWriteLock, Semaphore, ServiceRegistry

BLOCKS = {
    "lock": lambda cluster, n, count: cluster.lock("x"),
    "semaphore": lambda cluster, n, count: Semaphore(cluster.store, "x", 2),
    "readers": lambda cluster, n, count: getattr(ReadWriteLock(cluster.store, "x"), "read" if n else "write")(),
    "election": lambda cluster, n, count: Election(cluster.store, "x").campaign(),
    "leadership": lambda cluster, n, count: cluster.leading("x"),
    "barrier": lambda cluster, n, count: Barrier(cluster.store, "x", count),
    "pairs": lambda cluster, n, count: passing(Barrier(cluster.store, "x", 2)),
}


@contextlib.asynccontextmanager
async def passing(barrier):
    yield await barrier.wait()


async def hold(block, seconds):
    async with block:
        await trio.sleep(seconds)


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("kind", [kind if kind == "semaphore" else slow(kind) for kind in BLOCKS])
async def test_a_turn_costs_the_same_with_ten_times_as_many_waiters(autojump_clock, kind):
    async def calls_per_task(count):
        with counting_calls() as calls:
            async with trio.open_nursery() as nursery:
                for n in range(count):
                    nursery.start_soon(hold, BLOCKS[kind](cluster, n, count), 0.001 + n * 37 % 100 / 1e5)
        return calls.total() / count

    async with Cluster("a") as cluster:
        await calls_per_task(2)
        assert await calls_per_task(80) < 1.25 * await calls_per_task(8)


async def test_waiting_and_status_checks_decode_no_value_except_the_leaders_own(autojump_clock):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        lock, election = Lock(cluster.store, "x", owner="me"), Election(cluster.store, "x")
        with counting_calls() as calls:
            for _ in range(5):
                nursery.start_soon(hold, lock, 0.02)
                nursery.start_soon(hold, election.campaign("me"), 0.02)
            await trio.sleep(0.01)
            assert lock.locked()
            assert "me" == (await election.leader()).value
            with pytest.raises(WouldBlock):
                await hold(lock.acquire_nowait(), 0)
            await lock.wait_released()
        assert 1 == calls["Entry.__init__"]  # the leader's


async def test_a_balancer_reads_only_the_endpoints_that_it_considers(autojump_clock):
    async with Cluster("a") as cluster:
        addresses = [f"host-{n:02}:80" for n in range(30)]
        await cluster.store.update({f"services/api/{address}": {} for address in addresses})
        balancer = ServiceRegistry(cluster.store).balancer("api", random_start=False)
        balancer.report_failure(balancer.pick())
        with counting_calls() as calls:
            assert 2 * addresses[1:] == [balancer.pick().address for _ in range(58)]
        assert 59 == calls["Entry.__init__"]


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 8))])
async def test_exactly_the_tasks_within_their_limit_hold_a_semaphore(autojump_clock, seed):
    """Tasks with different limits arrive in two processes, and holders and waiters leave in any order."""
    rng, queue, inside = random.Random(seed), [], set()

    async def use(store, scope, limit):
        with scope, contextlib.ExitStack() as stack:
            async with Semaphore(store, "x", limit):
                inside.add(scope)
                stack.callback(inside.remove, scope)
                await trio.sleep_forever()

    async with running() as peers, trio.open_nursery() as nursery:
        stores = [follower.store for follower in await peers.followers()]
        for _ in range(40):
            if len(queue) < rng.randint(6, 14):
                queue.append((trio.CancelScope(), rng.choice([1, 2, 2, 4, 4])))
                nursery.start_soon(use, rng.choice(stores), *queue[-1])
            else:
                for _ in range(rng.randint(1, 3)):
                    queue.pop(rng.randrange(len(queue)))[0].cancel()
            await trio.sleep(0.2)
            assert {scope for position, (scope, limit) in enumerate(queue) if position < limit} == inside
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("parties", [3, slow(1), slow(2), slow(12)])
async def test_a_crowd_passes_a_barrier_in_full_generations(autojump_clock, parties):
    generations = {}

    async def arrive(cluster):
        async with Barrier(cluster.store, "x", parties) as passage:
            generations.setdefault(passage.generation, []).append(passage.index)

    async with running() as peers:
        await peers.leader()
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                for node_id in "abc" * 8:
                    nursery.start_soon(arrive, peers[node_id])
    assert 24 // parties * [list(range(parties))] == [sorted(indexes) for indexes in generations.values()]
