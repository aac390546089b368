"""Locks and elections that are shared between etcd clients and Python processes."""

import pytest
import trio
from gateways import connected
from support.clusters import running

from replikv import Cluster, Put
from replikv.etcd.grpc import GrpcError
from replikv.etcd.rpc import (
    CampaignRequest,
    LeaderRequest,
    LeaderResponse,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LockRequest,
    ProclaimRequest,
    PutRequest,
    ResignRequest,
    UnlockRequest,
)
from replikv.recipes import Election, Lock, ServiceRegistry


async def grant(client, ttl=60):
    return (await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=ttl))).id


async def test_etcd_clients_and_python_acquire_a_lock_in_fifo_order(autojump_clock):
    """Clients of different members and Python's ``Lock`` all wait in the same queue."""
    order = []

    async def hold(client, name):
        lock = await client.call("Lock/Lock", LockRequest(name=b"locks/job", lease=await grant(client)))
        order.append(name)
        await trio.sleep(1)
        order.append(name)
        await client.call("Lock/Unlock", UnlockRequest(key=lock.key))

    async def hold_in_python(store, name):
        async with Lock(store, "job"):
            order.append(name)
            await trio.sleep(1)
            order.append(name)

    async with running() as peers:
        await peers.leader()
        async with connected(peers["a"]) as one, connected(peers["b"]) as other, trio.open_nursery() as nursery:
            nursery.start_soon(hold, one, 1)
            await trio.sleep(0.2)
            nursery.start_soon(hold_in_python, peers["c"].store, 2)
            await trio.sleep(0.2)
            nursery.start_soon(hold, other, 3)
            await trio.sleep(0.2)
            nursery.start_soon(hold_in_python, peers["a"].store, 4)
        assert [1, 1, 2, 2, 3, 3, 4, 4] == order
        assert not list(peers["a"].store.keys("locks/"))


async def test_a_lock_waiter_is_removed_from_the_queue_when_its_deadline_expires(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await client.call("Lock/Lock", LockRequest(name=b"l", lease=await grant(client)))
        with pytest.raises(GrpcError, match="deadline"):
            await client.call("Lock/Lock", LockRequest(name=b"l", lease=await grant(client)), grpc_timeout="1S")
        assert 1 == len(list(cluster.store.keys("l/")))


async def test_a_lock_waiter_fails_with_lease_not_found_when_its_lease_is_revoked(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await client.call("Lock/Lock", LockRequest(name=b"l", lease=await grant(client)))
        lease = await grant(client)

        async def revoke():
            await trio.sleep(1)
            await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(id=lease))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(revoke)
            with pytest.raises(GrpcError, match="requested lease not found"):
                await client.call("Lock/Lock", LockRequest(name=b"l", lease=lease))


async def test_a_python_lock_survives_an_etcd_client_overwriting_its_key(autojump_clock):
    """The key keeps its lease, the fence still holds, and no other contender acquires the lock."""
    async with running() as peers:
        await peers.leader()
        store = peers["a"].store
        async with connected(peers["b"]) as client:
            async with Lock(store, "job", owner="a") as held:
                await client.put(held.key.encode(), b"by accident")
                await trio.sleep(1)
                assert held.lease.id == store.entry(held.key).lease
                assert await store.txn([held.fence], [Put("done", True)])
                with pytest.raises(trio.WouldBlock):
                    async with Lock(peers["c"].store, "job").acquire_nowait():
                        pass
            assert held.key not in store


async def test_an_election_has_one_leader_that_others_observe(autojump_clock):
    """Covers Campaign, Proclaim, Observe and Resign."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        with pytest.raises(GrpcError, match="election: no leader"):
            await client.call("Election/Leader", LeaderRequest(name=b"elections/e"))
        observer = await client.client.start("/v3electionpb.Election/Observe")
        await observer.send(LeaderRequest(name=b"elections/e"))
        await observer.end()

        async def observed():
            return (await observer.receive(LeaderResponse)).kv.value

        first = await client.call(
            "Election/Campaign", CampaignRequest(name=b"elections/e", lease=await grant(client), value=b"one")
        )
        assert b"one" == await observed()
        await client.call("Election/Proclaim", ProclaimRequest(leader=first.leader, value=b"two"))
        assert b"two" == await observed()
        assert "two" == (await Election(cluster.store, "e").leader()).value

        async def campaign():
            second = await client.call(
                "Election/Campaign", CampaignRequest(name=b"elections/e", lease=await grant(client), value=b"3")
            )
            await client.call("Election/Resign", ResignRequest(leader=second.leader))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(campaign)
            await trio.sleep(1)
            found = await client.call("Election/Leader", LeaderRequest(name=b"elections/e"))
            assert b"two" == found.kv.value
            await client.call("Election/Resign", ResignRequest(leader=first.leader))
            assert b"3" == await observed()
        with pytest.raises(GrpcError, match="election: not leader"):
            await client.call("Election/Proclaim", ProclaimRequest(leader=first.leader, value=b"late"))


async def test_a_second_campaign_by_the_leader_updates_its_value():
    """A campaign with the same lease counts as the same candidate."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        lease = await grant(client)
        first = await client.call("Election/Campaign", CampaignRequest(name=b"e", lease=lease, value=b"one"))
        second = await client.call("Election/Campaign", CampaignRequest(name=b"e", lease=lease, value=b"two"))
        assert first.leader == second.leader
        assert ["two"] == list(cluster.store.values("e/"))


async def test_clearing_the_map_spares_locks_and_elections_of_any_name(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await client.call("Election/Campaign", CampaignRequest(name=b"primary", lease=await grant(client), value=b"a"))
        await client.call("Election/Campaign", CampaignRequest(name=b"leaseless", value=b"a"))
        await client.call("Lock/Lock", LockRequest(name=b"backup", lease=await grant(client)))
        assert (0, 3) == (await cluster.store.delete_prefix(""), len(cluster.store))


async def test_an_expiring_key_of_the_application_is_not_a_contender(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.store.put("locks/job/last-run", "yesterday", ttl_s=600)
        with pytest.raises(GrpcError, match="no leader"):
            await client.call("Election/Leader", LeaderRequest(name=b"locks/job"))
        await client.call("Lock/Lock", LockRequest(name=b"locks/job", lease=await grant(client)), grpc_timeout="1S")


async def test_any_key_with_a_clients_lease_is_an_endpoint(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await client.call("KV/Put", PutRequest(key=b"services/pay/web", value=b"up", lease=await grant(client)))
        assert ["web"] == [endpoint.address for endpoint in ServiceRegistry(cluster.store).resolve("pay")]
