"""Transactions over typed maps, and functions that bypass ``tx``, on trio, asyncio and threads."""

import asyncio
import dataclasses
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import replikv
from replikv import ConfigurationError, WrongThreadError, aio, blocking

CALLERS = 20


@dataclasses.dataclass
class Quota:
    used: int = 0


@dataclasses.dataclass
class Prices:
    price: int = 1


START = {"schema-version": 1, "used": 0, "plan": "gold"}


def through_tx(tx, quotas, prices):
    tx.typed(quotas).put("acme", Quota(tx.typed(quotas)["acme"].used + prices.price))


def through_the_typed_map(tx, quotas, prices):
    tx.typed(quotas).put("acme", Quota(quotas.local.get("acme").used + prices.price))


def through_the_store(tx, quotas, prices):
    (stored,) = quotas.untyped.values()
    tx.put("quotas/acme", stored | {"used": stored["used"] + prices.price})


CHARGES = [through_tx, through_the_typed_map, through_the_store]


def arguments_for(cluster):
    return cluster.store.typed("quotas/", Quota, ignore_unknown=True), cluster.bind("prices/", Prices())


async def on_trio():
    async with replikv.Cluster("a") as cluster:
        arguments = arguments_for(cluster)
        await cluster.store.put("quotas/acme", START)
        for charge in CHARGES:
            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(cluster.store.transact, charge, *arguments)
        return cluster.store["quotas/acme"]


async def on_asyncio():
    async with aio.Cluster("a") as cluster:
        arguments = arguments_for(cluster)
        await cluster.store.put("quotas/acme", START)
        for charge in CHARGES:
            await asyncio.gather(*(cluster.store.transact(charge, *arguments) for _ in range(CALLERS)))
        return cluster.store["quotas/acme"]


def on_threads():
    with blocking.Cluster("a") as cluster, ThreadPoolExecutor(CALLERS) as pool:
        arguments = arguments_for(cluster)
        cluster.store["quotas/acme"] = START
        for charge in CHARGES:
            for call in [pool.submit(cluster.store.transact, charge, *arguments) for _ in range(CALLERS)]:
                call.result()
        return cluster.store["quotas/acme"]


@pytest.mark.parametrize(
    "run", [lambda: trio.run(on_trio), lambda: asyncio.run(on_asyncio()), on_threads], ids=["trio", "aio", "threads"]
)
def test_concurrent_charges_all_count(run):
    assert START | {"used": CALLERS * len(CHARGES)} == run()


def test_on_threads_a_call_that_would_wait_for_the_cluster_names_tx():
    with blocking.Cluster("a") as cluster:
        store, quotas = cluster.store, cluster.store.typed("quotas/", Quota)
        for call in (
            lambda _: store.get("a"),
            lambda _: store.put("a", 1),
            lambda _: store.update(a=1),
            lambda _: quotas.put("a", Quota()),
            lambda _: store.transact(lambda tx: tx.put("a", 1)),
            lambda _: cluster.lock("a").__enter__(),
            lambda _: asyncio.run(cluster.aio.store.put("a", 1)),
        ):
            with pytest.raises(WrongThreadError, match=r"cannot wait for the cluster.*tx\.put"):
                store.transact(call)
        assert 0 == len(store)


def test_on_threads_a_generator_function_is_refused():
    def generator(tx):
        yield tx.put("a", 1)

    with blocking.Cluster("a") as cluster, pytest.raises(ConfigurationError, match=r"generator.*returned a generator"):
        cluster.store.transact(generator)


def test_on_threads_replace_waits_for_its_revision_and_keeps_unknown_fields():
    with blocking.Cluster("a") as cluster:
        quotas = cluster.store.typed("", Quota, ignore_unknown=True)
        revision = cluster.store.put("acme", START)
        assert not quotas.replace("acme", Quota(1), revision=revision + 1)
        assert quotas.replace("acme", Quota(1), revision=revision)
        assert START | {"used": 1} == cluster.store["acme"]
