"""A peer's conflicting transactions are retried one at a time, and its other transactions do not wait for them."""

import contextlib

import pytest
import trio
from support.clusters import id_of, running

from replikv import Cluster, ClusterClosedError, OutcomeUnknownError, UnavailableError


def add(tx, key="n"):
    tx.put(key, tx.get(key, 0) + 1)
    return tx[key]


def take_first(tx):
    ((key, value),) = tx.items("items/", limit=1)
    tx.delete(key)
    return value


async def concurrently(count, function):
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(function, number)


@contextlib.asynccontextmanager
async def delayed_peers(**settings):
    """Run three peers with 10 ms round trips."""
    async with running(**settings) as peers:
        for name in "abc":
            await peers[name].store.put("ready", True)
        peers.network.set_faults(delay_s=(0.005, 0.005))
        yield peers


@pytest.mark.parametrize("function", [add, take_first])
@pytest.mark.parametrize("tasks", [15, pytest.param(150, marks=pytest.mark.slow)])
async def test_the_cost_of_a_transaction_is_independent_of_the_number_of_tasks(function, tasks, autojump_clock):
    async with delayed_peers() as peers:
        leader, runs, results = await peers.leader(), [], []
        await leader.store.update({f"items/{n}": n + 1 for n in range(tasks)})
        await trio.sleep(0.1)
        before = leader.metrics().applied_commands

        def counted(tx, number):
            runs.append(number)
            add(tx, f"calls/{number}")
            return function(tx)

        async def call(number):
            results.append(await peers["abc"[number % 3]].store.scoped("").transact(counted, number))

        await concurrently(tasks, call)
        assert list(range(1, tasks + 1)) == sorted(results)
        assert leader.metrics().applied_commands - before <= 4 * tasks  # the first attempt, and one for each peer
        assert len(runs) <= 4 * tasks


def add_to_own_key(tx, number):
    tx.get("n")
    add(tx, f"own/{number}")


def create_once(tx, _number):
    if "once" not in tx:
        tx.put("once", True)


def create_once_and_add(tx, number):
    create_once(tx, number)
    add_to_own_key(tx, number)


@pytest.mark.parametrize("function", [add_to_own_key, create_once, create_once_and_add])
async def test_retries_that_do_not_conflict_with_each_other_run_concurrently(function, autojump_clock):
    async with delayed_peers() as peers, trio.open_nursery() as nursery:
        store = (await peers.leader()).store
        nursery.start_soon(store.put, "n", 1)
        await trio.sleep(0.001)
        with trio.fail_after(0.1):
            await concurrently(30, lambda number: store.transact(function, number))


async def test_only_a_conflicting_transaction_waits_behind_a_queue(autojump_clock):
    async with delayed_peers() as peers, trio.open_nursery() as nursery:
        store = (await peers.leader()).store
        nursery.start_soon(concurrently, 20, lambda _: store.transact(add))
        await trio.sleep(0.035)
        with trio.fail_after(0.07):
            await store.transact(add, "other")
            await store.transact(lambda tx: tx["n"])
        assert 21 == await store.transact(add)


async def test_cancelled_and_failed_transactions_do_not_block_the_retry_queue(autojump_clock):
    async with delayed_peers() as peers:
        store, results = (await peers.leader()).store, []

        def add_or_fail(tx, number):
            if number % 3 == 1 and "n" in tx:
                raise LookupError
            return add(tx)

        async def call(number):
            with trio.move_on_after(5 if number % 3 else 0.004 * number), contextlib.suppress(LookupError):
                await store.transact(add_or_fail, number)
                results.append(number)

        await concurrently(30, call)
        assert set(range(2, 30, 3)) <= set(results)
        assert {} == store._link.run.retry_queues


@pytest.mark.slow
async def test_time_in_the_retry_queue_counts_towards_the_request_timeout(autojump_clock):
    async with delayed_peers(request_timeout_s=3.0) as peers:
        leader, errors = await peers.leader(), []

        async def call(_):
            try:
                if 3 == await leader.store.transact(add):
                    peers.network.isolate(id_of(leader))
            except (UnavailableError, OutcomeUnknownError) as exc:
                errors.append(type(exc))

        with trio.fail_after(3.01):
            await concurrently(10, call)
        assert 7 == len(errors)
        assert errors.count(OutcomeUnknownError) <= 1
        peers.network.heal()


async def test_closing_the_cluster_fails_the_waiting_transactions(autojump_clock):
    is_queued = trio.Event()

    async def call(_):
        with contextlib.suppress(ClusterClosedError, OutcomeUnknownError):
            while True:
                if 3 == await cluster.store.transact(add):
                    is_queued.set()

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery, Cluster("a") as cluster:
            nursery.start_soon(concurrently, 20, call)
            await is_queued.wait()
