"""Leases expire, and never early, after restores have exhausted the range that is reserved for their numbers."""

import pytest
import trio
from support.clusters import peer_of, running

from replikv import Cluster, Settings
from replikv.machine.leases import NUMBERS


@pytest.mark.slow
async def test_keys_expire_after_120_restores(tmp_path):
    settings = Settings(heartbeat_interval_s=0.02)
    for _ in range(120):
        async with Cluster("a", backup=tmp_path, settings=settings) as cluster, cluster.lock("job"):
            await cluster.store.increment("starts")
    async with Cluster("a", backup=tmp_path) as cluster, cluster.store.watch(kinds=["expire"]) as changes:
        assert await cluster.store.grant_lease(1) > NUMBERS.stop
        await cluster.store.put("maintenance", True, ttl_s=0.2)
        with trio.fail_after(60):
            assert ("maintenance", 120) == ((await anext(changes)).key, cluster.store["starts"])


async def exhaust_numbers(peers):
    await (await peers.leader()).store.grant_lease(0.2, id=1)
    await trio.sleep(1)
    for cluster in peers.all:
        peer_of(cluster).replica.map.leases.next_id = NUMBERS.stop
    return (await peers.leader()).store


async def test_a_lease_with_many_keys_expires(autojump_clock):
    async with running(operations_per_command_max=4) as peers:
        store = await exhaust_numbers(peers)
        await store.grant_lease(3, id=7)
        for number in range(100):
            await store.put(str(number), 1, lease=7)
        peers.network.set_faults(delay_s=(0.1, 0.1))
        await trio.sleep(8)
        assert (0, []) == (len(store), store.leases())
        await peers.converge()


async def test_an_expiry_spares_a_later_lease_with_the_same_id(autojump_clock):
    """The ID is revoked and granted again around the moment at which the leader expires the first lease."""
    async with running() as peers:
        store = await exhaust_numbers(peers)
        peers.network.set_faults(delay_s=(0.1, 0.1))
        for lease in range(2, 12):
            await store.grant_lease(0.2, id=lease)
            await trio.sleep(lease * 0.07)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.revoke_lease, lease)
                await trio.sleep(0.001)
                await store.grant_lease(600, id=lease)
        await trio.sleep(2)
        assert list(range(2, 12)) == store.leases()
