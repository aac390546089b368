"""A caller that gives up acquiring something is not held up by an outage, and its claim is still revoked."""

import pytest
import trio
from support.clusters import id_of, running

from replikv.recipes import Barrier, Queue, ServiceRegistry

DELAY_S, TTL_S = 0.01, 600.0

ACQUISITIONS = {
    "lock": lambda cluster: cluster.lock("held", ttl_s=TTL_S),
    "leadership": lambda cluster: cluster.leading("held", ttl_s=TTL_S),
    "barrier": lambda cluster: Barrier(cluster.store, "start", 2, ttl_s=TTL_S),
    "queue": lambda cluster: Queue(cluster.store, "mails", visibility_s=TTL_S).take(),
    "service": lambda cluster: ServiceRegistry(cluster.store, ttl_s=TTL_S).register("api", "host:80"),
}


async def slow_followers(peers):
    followers = await peers.followers()
    await Queue(followers[0].store, "mails").put("mail")
    peers.network.set_faults(delay_s=(DELAY_S, DELAY_S))
    await trio.sleep(1)
    return followers


async def isolate_after(delays, peers, cluster):
    await trio.sleep(delays * DELAY_S)
    peers.network.isolate(id_of(cluster))


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("name", ACQUISITIONS)
@pytest.mark.parametrize("delays", [5.5, 4.5, 1.5, 0.5])
async def test_an_acquisition_times_out_promptly_no_matter_when_the_outage_begins(
    autojump_clock, nursery, name, delays
):
    async with running() as peers:
        cluster, other = await slow_followers(peers)
        async with other.lock("held"), other.leading("held"):
            await trio.sleep(1)
            before, began = list(other.store.keys()), trio.current_time()
            nursery.start_soon(isolate_after, delays, peers, cluster)
            with trio.move_on_after(0.2):
                async with ACQUISITIONS[name](cluster):
                    pytest.fail("acquired during an outage")
            assert trio.current_time() - began < 0.2 + 0.26
            await trio.sleep(12)
            peers.network.heal()
            await trio.sleep(5)
            assert (before, 1) == (list(other.store.keys()), other.store.count("_replikv/leading/"))
        async with Queue(other.store, "mails").receive_nowait() as delivery:
            assert 1 == delivery.count


async def test_a_shutdown_waits_for_the_revocation_of_an_abandoned_claim(autojump_clock):
    async with running() as peers:
        await peers.leader()
        cluster = await peers.join("d", learner=True)
        await cluster.store.put("session", 1)
        peers.network.set_faults(delay_s=(0.12, 0.12))
        with trio.move_on_after(0.1):
            async with cluster.lock("job", ttl_s=TTL_S):
                pytest.fail("acquired before the cluster responded")
        await peers.shutdown("d")
        await trio.sleep(3)
        assert (3, []) == (peers["a"].store.revision, peers["a"].store.leases())


async def test_a_cancelled_holder_waits_for_a_slow_release(autojump_clock):
    async with running() as peers:
        cluster, _ = await slow_followers(peers)
        with trio.CancelScope() as scope:
            async with cluster.lock("job"):
                peers.network.set_faults(delay_s=(0.2, 0.2))
                scope.cancel()
                await trio.sleep_forever()
        assert [] == cluster.store.leases()
