"""The gateway's fallbacks for a member that runs a release without announcements or chosen lease IDs."""

import pytest
import trio
from gateways import connected
from support.mixed_releases import mixed_cluster, release
from support.polling import until

from replikv.etcd import EtcdGateway
from replikv.etcd.grpc import GrpcError
from replikv.etcd.rpc import CompactionRequest, LeaseGrantRequest
from replikv.etcd.urls import URL_TTL_S

pytestmark = pytest.mark.slow

WITHOUT_CHOSEN_IDS = "2ebc7ca"
WITHOUT_ANNOUNCEMENTS = "ff5da4e"


async def test_the_stored_url_follows_partitions_crashes_and_rollbacks(autojump_clock, tmp_path):
    urls = []

    async def serve(_, cluster):
        async with EtcdGateway(cluster, "127.0.0.1:0") as gateway:
            urls.append(f"http://{gateway.address}")
            await trio.sleep_forever()

    def stored():
        return list(hosts["b"].store.values("_replikv/gateways/"))

    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("c", release(WITHOUT_ANNOUNCEMENTS))
        await hosts.start("b")
        await hosts.start("a", program=serve)
        await until(stored)
        with hosts.network.partitioned("a", "bc"):
            await until(lambda: not stored(), 2 * URL_TTL_S)
        await until(lambda: stored() == urls)
        await hosts.kill("a")
        await hosts.start("a", program=serve)
        await until(lambda: len(urls) == 2 and stored() == urls[1:])
        await hosts.kill("c")
        await hosts.start("c")
        await until(lambda: not stored())
        await hosts.kill("c")
        await hosts.start("c", release(WITHOUT_ANNOUNCEMENTS))
        await until(lambda: stored() == urls[1:])


async def test_a_restarted_gateway_keeps_its_clients_leases_and_its_fallbacks(autojump_clock, tmp_path):
    """The older member is down, so the gateway knows its version only from the log."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("c", release(WITHOUT_CHOSEN_IDS))
        await hosts.start("ab")
        await hosts.elect("c")
        async with connected(hosts["a"]) as client, hosts["a"].store.lease(10):
            lease = (await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=3600))).id
            first, second = [(await client.put(b"key", value, lease=lease)).header.revision for value in (b"1", b"2")]
            await client.call("KV/Compact", CompactionRequest(revision=second))
        for name in "ca":
            await hosts.kill(name)
        await hosts.start("a")
        await trio.sleep(15)
        async with connected(hosts["a"]) as client:
            assert [(b"2", lease)] == [(each.value, each.lease) for each in (await client.get(b"key")).kvs]
            assert [b"1"] == [each.value for each in (await client.get(b"key", revision=first)).kvs]
            assert lease != (await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5))).id
            with pytest.raises(GrpcError, match="upgrade all members"):
                await client.call("Lease/LeaseGrant", LeaseGrantRequest(ttl=5, id=-1))
