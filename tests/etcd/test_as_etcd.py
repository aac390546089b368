"""The gateway and a real etcd give the same responses, including revisions, to the same JSON API calls."""

import json
import shutil

import pytest
import trio
from etcdctl import etcdctl
from grpc_client import GrpcClient
from json_client import JsonClient
from servers import running_etcd, running_members, running_peer

from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.rpc import LeaseKeepAliveRequest, LeaseKeepAliveResponse

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")]

ALL = {"key": b"\0", "range_end": b"\0"}


def alike(answer):
    """Without what differs between any two clusters."""
    if isinstance(answer, dict):
        return {name: name in ("cluster_id", "member_id", "raft_term") or alike(one) for name, one in answer.items()}
    return [alike(one) for one in answer] if isinstance(answer, list | tuple) else answer


def keys(api):
    yield api.call("kv/range", **ALL)
    for value in b"1", b"\xff":
        yield api.call("kv/put", key=b"a", value=value, prev_kv=True)
    compare = [{"key": b"a", "target": "VERSION", "result": "GREATER", "version": 1}]
    inner = {"request_txn": {"success": [{"requestRange": {"key": b"b"}}]}}
    yield api.call("kv/txn", compare=compare, success=[{"request_put": {"key": b"b"}}, inner])
    yield api.call("kv/range", **ALL, sort_order="DESCEND", sort_target="MOD", limit="1")
    yield api.call("kv/deleterange", **ALL, prev_kv=True)
    yield api.call("kv/put")
    yield api.call("kv/range", key=b"a", revision=1000)
    yield api.call("auth/authenticate", name="a", password="b")


def binary_keys(api):
    for key in b"\xff", b"k\x80", b"k\x7f", "ké".encode(), b"k\xc3", b"k\xc3\xff", b"k\xed\xa0\x80", b"k\xff\0":
        revision = api.call("kv/put", key=key, value=key)[1]["header"]["revision"]
        yield api.call("kv/range", key=key)
    yield api.watch(2, key=key, start_revision=revision)
    yield api.call("kv/range", **ALL)
    yield api.call("kv/deleterange", key=b"k\xc3", range_end=b"k\xc4", prev_kv=True)


def compaction(api):
    revision = [int(api.call("kv/put", key=b"c")[1]["header"]["revision"]) for _ in range(4)][2]
    for asked in revision, revision, revision - 1, revision + 2:
        yield api.call("kv/compaction", revision=asked, physical=True)
    for asked in revision - 1, revision:
        yield api.call("kv/range", key=b"c", revision=asked)
    yield api.watch(2, key=b"c", start_revision=revision - 1)[1]["compact_revision"]
    yield api.watch(2, key=b"c", start_revision=revision)


def empty_watches(api):
    for end in b"a", b"b":
        yield api.watch(1, key=b"b", range_end=end)


def leases(api):
    for lease in 1, -1, -(2**63), 2**63 - 1:
        yield api.call("lease/leases")
        for _ in range(2):
            yield api.call("lease/grant", ID=lease, TTL=600)
        yield api.call("kv/put", key=b"l", lease=lease)
        yield api.call("kv/range", key=b"l")
        yield api.call("kv/txn", compare=[{"key": b"l", "target": "LEASE", "result": "LESS", "lease": 0}])
        yield api.call("lease/leases")
        yield api.call("lease/keepalive", ID=lease)
        yield api.call("kv/lease/timetolive", ID=lease, keys=True)[1] | {"TTL": None}
        for _ in range(2):
            yield api.call("lease/revoke", ID=lease)
        yield api.call("lease/keepalive", ID=lease)


def locks_and_elections(api):
    api.call("lease/grant", ID=77, TTL=600)
    yield (locked := api.call("lock/lock", name=b"lock", lease=77))
    yield api.call("lock/unlock", key=locked[1]["key"])
    yield (won := api.call("election/campaign", name=b"e", lease=77, value=b"1"))
    yield api.call("election/proclaim", leader=won[1]["leader"], value=b"2")
    with api.stream("election/observe", {"name": b"e"}) as response:
        yield json.loads(response.readline())
    yield api.call("election/resign", leader=won[1]["leader"])
    yield api.call("election/leader", name=b"e")
    api.call("lease/revoke", ID=77)


def maintenance(api):
    """JSON leaves out a size or a hash of 0."""
    yield list(api.call("maintenance/status")[1])
    yield api.call("maintenance/alarm", action="GET")[1].get("alarms")
    before = api.call("maintenance/hash")[1]["hash"]
    api.call("kv/put", key=b"m")
    yield type(before), before == api.call("maintenance/hash")[1]["hash"]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    directory = tmp_path_factory.mktemp("servers")
    with running_etcd(directory / "etcd") as etcd, running_peer("--data-dir", directory / "peer") as (_, gateway):
        yield etcd, gateway


@pytest.mark.parametrize(
    "calls", [keys, binary_keys, compaction, empty_watches, leases, locks_and_elections, maintenance]
)
def test_responses_match_those_of_etcd(calls, servers):
    """Both the status and the body are compared."""
    etcd, gateway = (alike(list(calls(JsonClient(address)))) for address in servers)
    for expected, found in zip(etcd, gateway, strict=True):
        assert expected == found


def test_authentication_and_permission_responses_match_those_of_etcd(tmp_path):
    """Uses both etcdctl and the JSON API. The gateway reads its users from the config file of ``replikv run``."""

    def calls(address):
        for user in "--user=ann:secret", "--user=ann:wrong", "":
            for command in "put a/1 x", "get a/ --prefix", "put b x":
                yield etcdctl(address, f"--dial-timeout=60s --command-timeout=60s {user} {command}", 0)
        api = JsonClient(address)
        yield api.call("auth/authenticate", name="ann", password="wrong")
        for token in "wrong.1", api.call("auth/authenticate", name="ann", password="secret")[1]["token"]:
            api.headers["Authorization"] = token
            for key in b"a/1", b"b":
                yield api.call("kv/range", key=key)
                yield api.watch(1, key=key)

    file = tmp_path / "peer.toml"
    file.write_text('[users]\nann = { password = "secret", write = ["a/"] }\n', "utf-8")
    with (
        running_etcd(tmp_path / "etcd") as etcd,
        running_peer("--data-dir", tmp_path / "peer", "--config", file) as (_, gateway),
    ):
        for name in "root", "ann":
            for command in f"user add {name}:secret", f"role add {name}", f"user grant-role {name} {name}":
                etcdctl(etcd, command, 0)
        for command in "role grant-permission ann readwrite a/ --prefix", "auth enable":
            etcdctl(etcd, command, 0)
        assert alike(list(calls(etcd))) == alike(list(calls(gateway)))


@pytest.mark.parametrize("system", ["etcd", "gateway"])
def test_three_members_begin_at_revision_1_and_report_the_loss_of_their_leader(system, tmp_path):
    """Publishing their URLs uses no revision and no lease. A keep-alive stream that requires a leader fails without
    one.
    """

    async def keep_alive(address, others):
        host, _, port = address.rpartition(":")
        async with GrpcClient.connected(await trio.open_tcp_stream(host, int(port))) as client:
            stream = await client.start("/etcdserverpb.Lease/LeaseKeepAlive", hasleader="true")
            await stream.send(LeaseKeepAliveRequest(id=1))
            assert 600 == (await stream.receive(LeaseKeepAliveResponse)).ttl
            for process in others:
                process.kill()
            with pytest.raises(GrpcError) as raised:
                await stream.receive(LeaseKeepAliveResponse)
            assert (Status.UNAVAILABLE, "etcdserver: no leader") == raised.value.args

    with running_members(system, tmp_path) as members:
        for address in members:
            api = JsonClient(address)
            assert "1" == api.call("kv/range", key=b"a")[1]["header"]["revision"]
            assert "leases" not in api.call("lease/leases")[1]
        api.call("lease/grant", ID=1, TTL=600)
        trio.run(keep_alive, address, list(members.values())[:-1])
