"""Gateway authentication: user names, passwords, tokens and per-user prefixes."""

import time

import pytest
from gateways import connected
from support.clusters import running

from replikv import Cluster, ConfigurationError
from replikv.etcd import EtcdGateway, rpc
from replikv.etcd.gateway import services_of
from replikv.etcd.grpc import GrpcError, Status

USERS = {
    "ann": {"password": "secret", "write": ["a/"], "read": ["r", "s"]},
    "bob": {"password": "secret", "read": [""]},
}


async def log_in(client, name="ann", password="secret"):
    return (await client.call("Auth/Authenticate", rpc.AuthenticateRequest(name=name, password=password))).token


async def test_an_unknown_user_and_a_wrong_password_get_the_same_error(autojump_clock):
    """The error does not reveal which users exist."""
    async with Cluster("a") as cluster, connected(cluster, users=USERS) as client:
        for name, password in ("ann", "wrong"), ("ann", ""), ("eve", "secret"), ("", ""):
            with pytest.raises(GrpcError, match="etcdserver: authentication failed, invalid user ID or password"):
                await log_in(client, name, password)


async def test_only_login_status_health_and_member_list_work_without_a_token(autojump_clock):
    async with Cluster("a") as cluster, connected(cluster, users=USERS) as client:
        reached = set()
        for service, methods in services_of(client.backend).items():
            for name, method in methods.items():
                call = await client.client.start(f"/{service}/{name}")
                fields = {"create_request": {"key": b"a"}} if name == "Watch" else {}
                await call.send(method.request(**fields), end=True)
                try:
                    answer = str(await call.receive(method.response))
                except GrpcError as error:
                    answer = None if error.status == Status.UNIMPLEMENTED else error.message
                if answer is not None and "etcdserver: user name is empty" not in answer:
                    reached.add(name)
        assert {"Authenticate", "AuthStatus", "Check", "MemberList", "Status"} == reached


async def test_a_token_is_valid_at_every_gateway_until_it_expires(autojump_clock, monkeypatch):
    """It is invalid if the password differs or the token is altered. Each use renews it. Watches and keep-alives
    continue after it expires.
    """

    async def read(client, token):
        return await client.call("KV/Range", rpc.RangeRequest(key=b"r"), token=token)

    async with (
        running() as peers,
        connected(peers["a"], users=USERS) as a,
        connected(peers["b"], users=USERS) as b,
        connected(peers["c"], users={"ann": USERS["ann"] | {"password": "new"}}) as c,
    ):
        await peers.leader()
        token = await log_in(a)
        assert 0 == (await read(b, token)).count
        changed = [token.replace(b"ann".hex(), b"bob".hex(), 1), token.replace(".", ".9", 1), token[:-1], "é..", "x"]
        for client, wrong in [(c, token), *((a, one) for one in changed)]:
            with pytest.raises(GrpcError, match="etcdserver: invalid auth token"):
                await read(client, wrong)
        stream = await a.watch(token=token)
        await stream.create(b"r")
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now)
        for _ in range(3):
            now += 200
            await read(a, token)
        now += 301
        await a.call("Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(id=1), token=token)
        with pytest.raises(GrpcError, match="etcdserver: invalid auth token"):
            await read(a, token)
        assert [False, True] == [(await stream.create(key)).canceled for key in (b"s", b"x")]
        assert 0 == (await read(a, await log_in(a))).count


def nested(**operation):
    return rpc.TxnRequest(failure=[{"request_txn": {"success": [operation]}}])


ALLOWED = [
    ("KV/Range", rpc.RangeRequest(key=b"a/", range_end=b"a0")),
    ("KV/Range", rpc.RangeRequest(key=b"r", range_end=b"t")),
    ("Lease/LeaseGrant", rpc.LeaseGrantRequest(ttl=60, id=8)),
    ("KV/Put", rpc.PutRequest(key=b"a/\xff", lease=8)),
    ("KV/Txn", nested(request_put={"key": b"a/1"})),
    ("Lock/Lock", rpc.LockRequest(name=b"a/lock", lease=8)),
    ("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(id=8, keys=True)),
    ("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(id=8)),
    ("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"a/", range_end=b"a0")),
]
DENIED = [
    *(("KV/Range", rpc.RangeRequest(key=b"a/", range_end=end)) for end in (b"a0\0", b"s", b"\0")),
    ("KV/Range", rpc.RangeRequest(key=b"a")),
    ("KV/Put", rpc.PutRequest(key=b"r")),
    ("KV/Put", rpc.PutRequest(key=b"a/1", lease=7)),
    ("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"r")),
    ("KV/Txn", rpc.TxnRequest(compare=[{"key": b"x"}])),
    *(("KV/Txn", nested(**{f"request_{name}": {"key": b"x"}})) for name in ("put", "range", "delete_range")),
    ("KV/Compact", rpc.CompactionRequest(revision=1)),
    ("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(id=7)),
    ("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(id=7, keys=True)),
    ("Lock/Lock", rpc.LockRequest(name=b"r")),
    ("Lock/Unlock", rpc.UnlockRequest(key=b"x")),
    ("Election/Campaign", rpc.CampaignRequest(name=b"r")),
    ("Election/Proclaim", rpc.ProclaimRequest(leader={"key": b"x", "rev": 1})),
    ("Election/Resign", rpc.ResignRequest(leader={"key": b"x", "rev": 1})),
    *((f"Election/{name}", rpc.LeaderRequest(name=b"x")) for name in ("Leader", "Observe")),
    ("Maintenance/HashKV", rpc.HashKVRequest()),
]


async def test_a_user_can_access_only_the_permitted_prefixes(autojump_clock):
    """No method, transaction branch or lease lets the user read or change any other key."""
    async with Cluster("a") as cluster, connected(cluster, users=USERS) as client:
        await cluster.store.put("x", "other", lease=await cluster.store.grant_lease(60, id=7))
        token = await log_in(client)
        for method, request in ALLOWED:
            await client.call(method, request, token=token)
        for method, request in DENIED:
            with pytest.raises(GrpcError, match="etcdserver: permission denied"):
                await client.call(method, request, token=token)
        with pytest.raises(GrpcError, match="etcdserver: permission denied"):
            await client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ttl=5), token=await log_in(client, "bob"))
        assert {"x": "other"} == dict(cluster.store.local)


@pytest.mark.parametrize(
    "users",
    [{}, ["ann"], {"ann": "secret"}, {"": USERS["ann"]}, {"ann": {"write": [""]}}]
    + [{"ann": {"password": "secret", **fields}} for fields in ({"write": "a/"}, {"read": [1]}, {"writes": []})],
)
def test_invalid_user_definitions_are_rejected_without_revealing_the_password(users):
    with pytest.raises(ConfigurationError, match="user") as raised:
        EtcdGateway(Cluster("a"), users=users)
    assert "secret" not in str(raised.value)
