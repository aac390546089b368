"""Leases that etcd clients grant, renew and revoke through the gateway."""

import pytest
import trio
from gateways import connected
from support.clusters import running
from support.mixed_releases import mixed_cluster, release
from support.releases import LATEST

from replikv import Cluster
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.rpc import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
)


async def test_a_client_may_choose_a_lease_id_that_is_not_in_use():
    async with Cluster("a") as cluster, connected(cluster) as client:
        granted = await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=1234))
        assert (1234, 5, "") == (granted.id, granted.ttl, granted.error)
        with pytest.raises(GrpcError) as raised:
            await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=1234))
        assert (Status.FAILED_PRECONDITION, "etcdserver: lease already exists") == raised.value.args
        other = await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5))
        listed = await client.call("Lease/LeaseLeases", LeaseLeasesRequest())
        assert {1234, other.id} <= {lease.id for lease in listed.leases}
        await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(id=1234))
        await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=1234))


async def test_one_stream_keeps_many_leases_alive(autojump_clock):
    """Each request gets a response. An unknown lease is reported with a TTL of 0."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.wait_leader()
        leases = [(await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=3))).id for _ in range(2)]
        await client.put(b"a", b"1", lease=leases[0])
        stream = await client.client.start("/etcdserverpb.Lease/LeaseKeepAlive")
        for _ in range(10):
            for lease in [*leases, 99, -1]:
                await stream.send(LeaseKeepAliveRequest(id=lease))
            answers = [await stream.receive(LeaseKeepAliveResponse) for _ in range(4)]
            assert [(leases[0], 3), (leases[1], 3), (99, 0), (-1, 0)] == [(one.id, one.ttl) for one in answers]
            await trio.sleep(1)
        await stream.end()
        assert await stream.receive(LeaseKeepAliveResponse) is None
        assert "a" in cluster.store
        await trio.sleep(10)
        assert "a" not in cluster.store
        left = await client.call("Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(id=leases[0], keys=True))
        assert (-1, 0, []) == (left.ttl, left.granted_ttl, list(left.keys))


async def test_a_lease_with_hidden_keys_cannot_be_revoked():
    """Clients can neither see nor delete the hidden keys."""
    async with Cluster("a") as cluster, cluster.leading("job") as leadership, connected(cluster) as client:
        with pytest.raises(GrpcError, match="keys that are hidden from this gateway's clients"):
            await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(id=leadership.lease.id))
        left = await client.call("Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(id=leadership.lease.id, keys=True))
        assert [] == list(left.keys)
        assert leadership.key in cluster.store


async def test_a_single_peer_grants_a_negative_id(autojump_clock):
    """This works even if the peer has been idle and exchanges no hellos with other members."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        await trio.sleep(5)
        assert -1 == (await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=-1))).id


@pytest.mark.slow
async def test_a_leader_of_the_previous_release_enables_negative_ids_on_request(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("bc", release(LATEST))
        await hosts["b"].store.put("old", 1)
        await hosts.start("a")
        await hosts.elect("b")
        async with connected(hosts["a"]) as client:
            assert 2 == hosts["a"].status().commands_version
            assert -1 == (await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=-1))).id


async def test_a_lease_with_a_negative_id_expires_like_any_other(autojump_clock):
    async with running() as peers:
        leader = await peers.leader()
        follower = next(cluster for cluster in peers.all if cluster is not leader)
        async with connected(follower) as client:
            await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=-1))
            await client.put(b"a", b"", lease=-1)
            assert -1 == (await client.get(b"a")).kvs[0].lease
            await trio.sleep(10)
            assert 0 == (await client.get(b"a")).count
