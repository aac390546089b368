"""Access to a lease follows from its keys, and no call reaches hidden keys."""

import itertools

import pytest
import trio
from gateways import connected
from json_client import HttpClient
from support.clusters import running

from replikv import Cluster
from replikv.etcd import rpc
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.keys import KeyRange, prefix_range
from replikv.etcd.lease_keys import KeySet
from replikv.machine.attachments import SET_KEYS_MAX
from replikv.machine.keyspace import Keyspace
from replikv.recipes import ServiceRegistry

USERS = {"ann": {"password": "secret", "write": ["a/"], "read": ["r/"]}, "root": {"password": "secret", "write": [""]}}

PUT = {"key": b"a/1", "lease": 7}
USES = [
    ("KV/Put", "kv/put", rpc.PutRequest, PUT),
    ("KV/Txn", "kv/txn", rpc.TxnRequest, {"success": [{"request_txn": {"success": [{"request_put": PUT}]}}]}),
    ("Lock/Lock", "lock/lock", rpc.LockRequest, {"name": b"a/lock", "lease": 7}),
    ("Election/Campaign", "election/campaign", rpc.CampaignRequest, {"name": b"a/election", "lease": 7}),
    ("Election/Proclaim", "election/proclaim", rpc.ProclaimRequest, {"leader": {"key": b"a/2", "lease": 7}}),
    ("Lease/LeaseKeepAlive", "lease/keepalive", rpc.LeaseKeepAliveRequest, {"id": 7}),
    ("Lease/LeaseRevoke", "lease/revoke", rpc.LeaseRevokeRequest, {"id": 7}),
]
"""Every call that attaches a key to lease 7, renews it or revokes it."""


async def log_in(client, name):
    return (await client.call("Auth/Authenticate", rpc.AuthenticateRequest(name=name, password="secret"))).token


async def listed(client, token):
    return [one.id for one in (await client.call("Lease/LeaseLeases", rpc.LeaseLeasesRequest(), token=token)).leases]


@pytest.mark.parametrize(
    ("prefix", "name", "key"),
    [
        ("", "ann", "x"),
        ("", "ann", "r/1"),
        ("", "root", "_replikv/leading/x"),
        ("", None, "_replikv/leading/x"),
        ("p/", "ann", "a/1"),
        ("p/", None, "q"),
        ("p/", None, "p/_replikv/x"),
    ],
)
async def test_a_lease_with_an_unwritable_key_cannot_be_used(prefix, name, key, autojump_clock):
    async with Cluster("a") as cluster, connected(cluster, prefix=prefix, users=name and USERS) as client:
        await cluster.store.put(key, "", lease=await cluster.store.grant_lease(60, id=7))
        token = await log_in(client, name) if name else ""
        for method, path, kind, fields in USES:
            with pytest.raises(GrpcError) as raised:
                await client.call(method, kind(**fields), token=token)
            assert Status.PERMISSION_DENIED == raised.value.status
            body = {"ID": 7} if "id" in fields else fields
            status, _ = await HttpClient(client.listener.connect()).call(f"/v3/{path}", body, authorization=token)
            assert 403 == status
        assert [key] == [*cluster.store, *cluster.store.keys("_replikv/")]


async def test_a_lease_with_writable_keys_can_be_used(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster, prefix="p/", users=USERS) as client:
        await cluster.store.put("p/a/0", "", lease=await cluster.store.grant_lease(60, id=7))
        token = await log_in(client, "ann")
        for method, _, kind, fields in USES:
            await client.call(method, kind(**fields), token=token)
        assert [] == list(cluster.store)


async def test_each_renewal_is_checked_against_the_latest_keys(autojump_clock):
    async with running() as peers:
        leader = await peers.leader()
        follower = next(cluster for cluster in peers.all if cluster is not leader)
        async with connected(follower, users=USERS) as client:
            await leader.store.grant_lease(60, id=7)
            stream = await client.client.start("/etcdserverpb.Lease/LeaseKeepAlive", token=await log_in(client, "ann"))
            await stream.send(rpc.LeaseKeepAliveRequest(id=7))
            assert 60 == (await stream.receive(rpc.LeaseKeepAliveResponse)).ttl
            await leader.store.put("x", "", lease=7)
            await stream.send(rpc.LeaseKeepAliveRequest(id=7))
            with pytest.raises(GrpcError, match="etcdserver: permission denied"):
                await stream.receive(rpc.LeaseKeepAliveResponse)


async def test_listing_requires_read_access_to_the_keys_of_every_visible_lease(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster, users=USERS) as client:
        for lease, key in (1, "r/1"), (2, "_replikv/x"):
            await cluster.store.put(key, "", lease=await cluster.store.grant_lease(60, id=lease))
        await cluster.store.grant_lease(60, id=3)
        ann, root = await log_in(client, "ann"), await log_in(client, "root")
        assert [1, 3] == await listed(client, ann)
        await cluster.store.put("x", "", lease=3)
        assert [1, 3] == await listed(client, root)
        with pytest.raises(GrpcError, match="etcdserver: permission denied"):
            await listed(client, ann)
        assert 403 == (await HttpClient(client.listener.connect()).call("/v3/lease/leases", authorization=ann))[0]

        async def inspect(lease, keys):
            return await client.call(
                "Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(id=lease, keys=keys), token=ann
            )

        assert [b"r/1"] == (await inspect(1, keys=True)).keys
        assert 60 == (await inspect(3, keys=False)).granted_ttl
        with pytest.raises(GrpcError, match="etcdserver: permission denied"):
            await inspect(3, keys=True)


@pytest.mark.parametrize("filler", [0, SET_KEYS_MAX + 1], ids=["small", "large"])
def test_small_and_large_leases_are_checked_alike(filler):
    keyspace = Keyspace()
    for number in range(filler):
        keyspace.attachments.move(f"p/b/{number}", 0, 7)
    prefixes = ["b/", "b", "b0", "c", "e"]
    for others, key in itertools.product(
        itertools.combinations(prefixes[1:], 2), ["a", "b", "b0", "c/", "d", "e", "f"]
    ):
        allowed = ("b/", *others)
        keyspace.attachments.move(f"p/{key}", 0, 7)
        assert key.startswith(allowed) == KeySet("p/", [prefix_range(p.encode()) for p in allowed]).covers(keyspace, 7)
        assert KeySet("", [KeyRange("", None, is_single=False)]).covers(keyspace, 7)
        assert not KeySet("", []).covers(keyspace, 7)
        keyspace.attachments.move(f"p/{key}", 7, 0)


@pytest.mark.portable
async def test_no_call_depends_on_hidden_keys_or_changes_them(autojump_clock):
    """The same calls get the same answers from two maps that differ only in their hidden keys."""
    hidden, everything = b"_replikv/x/1", {"key": b"\0", "range_end": b"\0"}
    ranges = [everything, {"key": hidden}, {"key": b"_replikv/", "range_end": b"_replikv0"}]
    leader = {"key": hidden, "rev": 1}
    calls = [
        *(("KV/Range", rpc.RangeRequest(**keys, revision=revision)) for keys in ranges for revision in (0, 1)),
        *(("KV/Txn", rpc.TxnRequest(success=[{"request_range": keys}])) for keys in ranges),
        *(
            ("KV/Txn", rpc.TxnRequest(compare=[keys | {"target": target, "result": result}]))
            for keys, target, result in itertools.product(ranges, rpc.CompareTarget, rpc.CompareResult)
        ),
        ("Election/Leader", rpc.LeaderRequest(name=b"_replikv/x")),
        ("Election/Campaign", rpc.CampaignRequest(name=b"_replikv/x")),
        ("Election/Proclaim", rpc.ProclaimRequest(leader=leader)),
        ("Election/Resign", rpc.ResignRequest(leader=leader)),
        ("Lock/Lock", rpc.LockRequest(name=b"_replikv")),
        ("Lock/Unlock", rpc.UnlockRequest(key=hidden)),
        ("Lease/LeaseLeases", rpc.LeaseLeasesRequest()),
        ("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(id=7, keys=True)),
        ("Maintenance/Hash", rpc.HashRequest()),
        ("Maintenance/HashKV", rpc.HashKVRequest(revision=1)),
        ("KV/Put", rpc.PutRequest(key=hidden, prev_kv=True)),
        *(("KV/DeleteRange", rpc.DeleteRangeRequest(**keys, prev_kv=True)) for keys in ranges),
    ]

    async def answers(key):
        found = []
        async with Cluster("a") as cluster, connected(cluster) as client:
            await cluster.store.put(key, key, lease=await cluster.store.grant_lease(600, id=7))
            for method, request in calls:
                try:
                    response = await client.call(method, request)
                except GrpcError as error:
                    found.append(error.args)
                else:
                    response.ClearField("header")
                    found.append(response)
            assert {key: key} == dict(cluster.store.items(start="_replikv/"))
        return found

    assert await answers(hidden.decode()) == await answers("_replikv/y")


@pytest.mark.parametrize("name", [b"_replikv", b"_replikv/x"])
async def test_observing_a_hidden_name_yields_nothing(name, autojump_clock):
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.store.put("_replikv/x/1", "before")
        observer = await client.client.start("/v3electionpb.Election/Observe")
        await observer.send(rpc.LeaderRequest(name=name), end=True)
        await trio.sleep(1)
        await cluster.store.put("_replikv/x/1", "after")
        with pytest.raises(trio.TooSlowError), trio.fail_after(5):
            await observer.receive(rpc.LeaderResponse)


async def test_the_mark_of_a_registration_does_not_hide_its_lease(autojump_clock):
    async with (
        Cluster("a") as cluster,
        connected(cluster, users=USERS) as client,
        ServiceRegistry(cluster.store.scoped("r/")).register("api", "x:1"),
    ):
        lease = cluster.store.entry(key := "r/services/api/x:1").lease
        assert [lease] == await listed(client, await log_in(client, "ann"))
        assert (key,) == (await cluster.store.time_to_live(lease)).keys
