"""An application can bind one object for each tenant."""

import dataclasses

import pytest
import trio.testing
from support.costs import counting_calls

from replikv import Cluster, DeleteRange, Put, SchemaError


@dataclasses.dataclass
class Tenant:
    low: int = 0
    high: int = 5

    def __post_init__(self):
        assert self.low <= self.high


@pytest.mark.portable
async def test_the_cost_of_a_bind_or_write_does_not_grow_with_the_number_of_bindings(autojump_clock):
    """This holds below another bound prefix, and with a callback for each object and one for all of them."""

    async def add(number):
        tenant = cluster.bind(f"t/{number}/", Tenant())
        await trio.testing.wait_all_tasks_blocked()  # a write that races with the declaration takes a second round
        for key in f"t/{number}/high", "t/high", "other":
            await cluster.store.put(key, number)
        await trio.testing.wait_all_tasks_blocked()
        assert number == tenant.high

    async with Cluster("a") as cluster:
        cluster.bind("t/", Tenant())
        cluster.on_change("t/")(lambda: None)
        costs = []
        for number in range(100, 170):
            if number in (125, 169):
                with counting_calls() as calls:
                    await add(number)
                costs.append(calls.total())
            else:
                await add(number)
            cluster.on_change(f"t/{number}/")(lambda: None)
            await trio.testing.wait_all_tasks_blocked()
    assert costs[1] < 1.02 * costs[0]


@pytest.mark.parametrize("prefix", ["tenants/{}/", "{}/é/", "a/long/prefix/for/all/{}/"])
async def test_writes_are_validated_however_many_prefixes_there_are(autojump_clock, prefix):
    async with Cluster("a") as cluster:
        for number in range(20):
            cluster.bind(prefix.format(number), Tenant())
            store = cluster.store.scoped(prefix.format(number))
            await store.put("high", 9)
            with pytest.raises(SchemaError):
                await store.txn([], [DeleteRange("h"), Put("low", 7)])
        async with cluster.lock("lock"):
            assert 1 == await cluster.store.increment("count", ttl_s=5)


async def test_a_new_binding_clears_the_report_about_its_keys(autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.put("t/1/low", 1)
        cluster.bind("t/", Tenant())
        assert "t/1/low" in str(cluster.doctor())
        cluster.bind("t/1/", Tenant())
        assert [] == cluster.doctor()


async def test_a_callback_for_all_tenants_follows_each_new_one(autojump_clock):
    seen = []
    async with Cluster("a") as cluster:
        cluster.on_change("t/")(lambda change: seen.append((change.key, change.value, change.last)))
        await cluster.store.put("t/1/low", "1")
        await trio.testing.wait_all_tasks_blocked()
        cluster.bind("t/1/", Tenant())
        await trio.testing.wait_all_tasks_blocked()
        await cluster.store.delete("t/1/low")
        await trio.testing.wait_all_tasks_blocked()
    assert [("t/1/low", "1", True), ("t/1/low", 1, False), ("t/1/high", 5, True), ("t/1/low", 0, True)] == seen
