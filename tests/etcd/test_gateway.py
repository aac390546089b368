"""The gateway as an application uses it: its context manager, its address, and its access restrictions."""

import contextlib
import ssl

import pytest
import trio
import trustme
from gateways import connected
from grpc_client import GrpcClient
from json_client import HttpClient
from support.clusters import peer_of, running

from replikv import AddressError, Cluster, ConfigurationError
from replikv.etcd import EtcdGateway
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.rpc import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    HashKVRequest,
    HealthCheckRequest,
    LeaseGrantRequest,
    LockRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from replikv.etcd.urls import urls_of

LOCAL = "127.0.0.1:0"
RANGE = "/etcdserverpb.KV/Range"


async def connect(gateway):
    host, _, port = gateway.address.rpartition(":")
    return await trio.open_tcp_stream(host, int(port))


async def test_the_gateway_serves_only_inside_its_with_block():
    """Afterwards, the port is closed and the gateway has left no keys in the map."""
    async with Cluster("a") as cluster:
        await cluster.store.put("a", "1")
        async with EtcdGateway(cluster, LOCAL) as gateway, GrpcClient.connected(await connect(gateway)) as client:
            found = await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)
            assert b"1" == found.kvs[0].value
        with pytest.raises(OSError, match="connect"):
            await connect(gateway)
        assert ["a"] == list(cluster.store)


@pytest.mark.parametrize("as_block", [False, True])
async def test_a_cancelled_start_releases_the_port(as_block):
    """The gateway binds its port before it publishes its URL, and accepts connections only after that."""

    async def block(gateway):
        async with gateway:
            await trio.sleep_forever()

    async with Cluster("a") as cluster:
        for steps in range(5):
            gateway = EtcdGateway(cluster, LOCAL)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(block if as_block else EtcdGateway.run, gateway)
                while not gateway.address:
                    await trio.lowlevel.checkpoint()
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
            with pytest.raises(OSError, match="connect"):
                await connect(gateway)


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt])
async def test_exceptions_are_not_wrapped_in_exception_groups(error):
    """This applies to exceptions from the ``with`` block, and to the error for an address in use."""

    async def fail(cluster):
        async with EtcdGateway(cluster, LOCAL) as gateway:
            with pytest.raises(AddressError, match=r"cannot listen on 127\.0\.0\.1"):
                await EtcdGateway(cluster, gateway.address).__aenter__()
            raise error

    async with Cluster("a") as cluster:
        with pytest.raises(error):
            await fail(cluster)


@pytest.mark.parametrize("listen", ["", "2379", "localhost", "localhost:", ":2379", "a:b", "a:65536"])
def test_a_listen_address_without_a_host_or_a_valid_port_is_rejected(listen):
    """The error shows the expected format."""
    with pytest.raises(ConfigurationError, match="expected host:port"):
        EtcdGateway(Cluster("a"), listen)


async def test_calls_fail_with_unavailable_after_the_cluster_shuts_down():
    """The gateway's ``with`` block may outlast the cluster."""
    cluster = Cluster("a")
    async with trio.open_nursery() as nursery:
        await nursery.start(cluster.run)
        async with EtcdGateway(cluster, LOCAL) as gateway, GrpcClient.connected(await connect(gateway)) as client:
            await cluster.shutdown()
            with pytest.raises(GrpcError) as raised:
                await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)
            assert (Status.UNAVAILABLE, "etcdserver: server stopped") == raised.value.args


async def test_with_tls_clients_need_a_certificate():
    """The certificate must come from the CA that the SSL context trusts."""
    authority = trustme.CA()
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    authority.configure_trust(server)
    server.verify_mode = ssl.CERT_REQUIRED
    async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL, tls=server) as gateway:
        for has_certificate in True, False:
            context = ssl.create_default_context()
            authority.configure_trust(context)
            context.set_alpn_protocols(["h2"])
            if has_certificate:
                authority.issue_cert("client").configure_cert(context)
            stream = trio.SSLStream(await connect(gateway), context, server_hostname="127.0.0.1")
            async with GrpcClient.connected(stream) as client:
                if has_certificate:
                    assert 0 == (await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)).count
                else:
                    with pytest.raises((GrpcError, trio.BrokenResourceError)):
                        await client.unary(RANGE, RangeRequest(key=b"a"), RangeResponse)


async def test_the_startup_log_says_who_can_connect(caplog):
    caplog.set_level("INFO")
    async with Cluster("a") as cluster, EtcdGateway(cluster, LOCAL):
        assert "any process on this host" in caplog.text


# -- access ------------------------------------------------------------------------------------------------------------


async def test_clients_see_only_keys_under_the_gateways_prefix(autojump_clock):
    """Their keys are relative to the prefix."""
    async with Cluster("a") as cluster, connected(cluster, prefix="shared/") as client:
        await cluster.store.update({"secret": "1", "shared/a": "2"})
        await client.put(b"b", b"3")
        found = await client.get(b"\0", range_end=b"\0")
        assert [(b"a", b"2"), (b"b", b"3")] == [(kv.key, kv.value) for kv in found.kvs]
        assert 2 == (await client.call("KV/DeleteRange", DeleteRangeRequest(key=b"\0", range_end=b"\0"))).deleted
        assert ["secret"] == list(cluster.store)
        with pytest.raises(GrpcError, match="compaction affects the whole map"):
            await client.call("KV/Compact", CompactionRequest(revision=1))


async def test_a_read_only_gateway_changes_nothing():
    """Reads still work, including reads in transactions."""
    async with Cluster("a") as cluster, connected(cluster, read_only=True) as client:
        await cluster.store.put("a", "1")
        read = RequestOp(request_range=RangeRequest(key=b"a"))
        assert 1 == (await client.txn([Compare(key=b"b")], [read])).responses[0].response_range.count
        revision = cluster.store.revision
        for method, request in [
            ("KV/Put", PutRequest(key=b"a")),
            ("KV/DeleteRange", DeleteRangeRequest(key=b"a")),
            ("KV/Txn", TxnRequest(failure=[RequestOp(request_put=PutRequest(key=b"a"))])),
            ("KV/Compact", CompactionRequest(revision=1)),
            ("Lease/LeaseGrant", LeaseGrantRequest(ttl=5)),
            ("Lock/Lock", LockRequest(name=b"l")),
        ]:
            with pytest.raises(GrpcError) as raised:
                await client.call(method, request)
            assert (Status.PERMISSION_DENIED, "replikv: this gateway is read-only") == raised.value.args
        assert revision == cluster.store.revision


async def test_internal_keys_are_hidden_from_clients():
    """A client that deletes all keys does not end a leadership."""
    async with Cluster("a") as cluster, cluster.leading("job") as leadership, connected(cluster) as client:
        await cluster.store.update({"A": "", "z": ""})
        found = await client.get(b"\0", range_end=b"\0", sort_order=2, limit=5)
        assert ([b"z", b"A"], 2, False) == ([kv.key for kv in found.kvs], found.count, found.more)
        assert (
            2
            == (
                await client.call("KV/DeleteRange", DeleteRangeRequest(key=b"\0", range_end=b"\0", prev_kv=True))
            ).deleted
        )
        assert ([leadership.key], []) == (list(cluster.store.keys("_replikv/")), list(cluster.store))


# -- the cluster -------------------------------------------------------------------------------------------------------


async def test_all_gateways_agree_on_members_and_leader(autojump_clock):
    """Each reports a leader ID from the member list, and their HashKV results are equal."""
    async with running() as peers:
        leader = await peers.leader()
        await leader.store.put("a", {"set": {3, 1, 2}})
        lists, leaders, hashes = [], set(), set()
        for cluster in peers.all:
            await cluster.store.barrier()
            async with connected(cluster) as client:
                lists.append((await client.call("Cluster/MemberList", MemberListRequest())).members)
                status = await client.call("Maintenance/Status", StatusRequest())
                leaders.add(status.leader)
                hashes.add((await client.call("Maintenance/HashKV", HashKVRequest())).hash)
                assert status.header.member_id in {member.id for member in lists[0]}
        assert lists[0] == lists[1] == lists[2]
        assert ["a", "b", "c"] == sorted(member.name for member in lists[0])
        assert len(leaders) == len(hashes) == 1
        assert leaders <= {member.id for member in lists[0]}


async def test_the_member_list_has_the_urls_of_all_gateways():
    """Clients use the list to sync their endpoints, so it includes only gateways that expose the same keys."""
    async with running() as peers, contextlib.AsyncExitStack() as stack:
        await peers.leader()
        for options in {}, {"prefix": "shared/", "read_only": True}:
            await stack.enter_async_context(EtcdGateway(peers["c"], LOCAL, **options))
        gateways = {
            name: await stack.enter_async_context(EtcdGateway(peers[name], LOCAL, prefix="shared/")) for name in "ab"
        }
        expected = {name: [f"http://{gateway.address}"] for name, gateway in gateways.items()} | {"c": []}
        async with connected(peers["c"], prefix="shared/") as client:
            with trio.fail_after(10):
                while True:
                    members = (await client.call("Cluster/MemberList", MemberListRequest(linearizable=True))).members
                    if expected == {member.name: list(member.client_urls) for member in members}:
                        break
                    await trio.sleep(0.01)


async def test_gateway_urls_use_no_revision_and_are_removed_when_the_gateway_stops(autojump_clock):
    """They survive leader changes."""
    async with running() as peers, connected(peers["c"]) as client:
        await peers.leader()
        async with EtcdGateway(peers["a"], LOCAL) as gateway:
            for leader in "abc":
                await (await peers.leader()).transfer_leadership(leader)
                await trio.sleep(3)
                assert [f"http://{gateway.address}"] == urls_of(client.backend, "a")
        await trio.sleep(3)
        assert ([], 0, []) == (urls_of(client.backend, "a"), peers["c"].store.revision, peers["c"].store.leases())


async def test_an_isolated_leader_fails_calls_that_require_a_leader_at_once(autojump_clock):
    """The client does not have to wait for a timeout. The gRPC health check still reports the server as serving."""
    async with running() as peers, connected(leader := await peers.leader()) as client:
        await client.call("KV/Put", PutRequest(key=b"a"), hasleader="true")
        for node_id in leader.status().progress:
            await peers.kill(node_id)
        await trio.sleep(0.1)
        with pytest.raises(GrpcError, match="etcdserver: no leader"):
            await client.call("KV/Put", PutRequest(key=b"a"), hasleader="true")
        assert 1 == (await client.call("Health/Check", HealthCheckRequest())).status


async def test_the_json_api_accepts_host_names_listed_in_hosts():
    async with (
        Cluster("a") as cluster,
        EtcdGateway(cluster, LOCAL, hosts=["etcd.example"]) as gateway,
        await connect(gateway) as stream,
    ):
        http = HttpClient(stream)
        for host, status in ("etcd.example", 200), ("other.example", 403):
            assert status == (await http.call("/version", method="GET", host=host))[0]


@pytest.mark.slow
async def test_cpu_load_from_gateway_clients_does_not_trigger_a_leadership_transfer(autojump_clock):
    """The same CPU load does trigger one when it comes from the application."""
    async with running() as peers, connected(leader := await peers.leader()) as client:
        peer_of(leader).supervisor.driver.placement.cpu_s = trio.current_time
        for _ in range(250):
            await client.get(b"a", range_end=b"b")
            await trio.sleep(0.02)
        assert leader.is_leader
        await trio.sleep(5)
        assert not leader.is_leader


async def test_a_gateway_that_starts_on_an_idle_leader_is_listed(autojump_clock):
    """No hello arrives that would prompt the leader to check for something to record."""
    async with running() as peers:
        leader = await peers.leader()
        await trio.sleep(5)
        async with EtcdGateway(leader, LOCAL) as gateway, connected(peers.without(leader)[0]) as client:
            await trio.sleep(1)
            assert [f"http://{gateway.address}"] == urls_of(client.backend, leader.status().node_id)
