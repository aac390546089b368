"""etcd clients can change bound settings."""

import dataclasses

import pytest
import trio
from gateways import connected
from json_client import HttpClient

from replikv import Cluster, ConfigurationError
from replikv.control.client import ControlClient, socket_of
from replikv.etcd import EtcdGateway, rpc
from replikv.etcd.grpc import GrpcError
from replikv.machine.reserved_keys import HISTORY_PREFIX


@dataclasses.dataclass
class Shop:
    discount: int = 0


@pytest.mark.parametrize("json", [(), ("s/",)])
async def test_a_put_is_converted_to_the_fields_type_or_rejected(json):
    """The client receives the validation message from the settings class."""
    async with Cluster("a") as cluster, connected(cluster, json=json) as client:
        settings = cluster.bind("s/", Shop())
        await client.put(b"s/discount", b"15")
        with pytest.raises(GrpcError, match="s/discount: expected int"):
            await client.put(b"s/discount", b"1.5")
        assert 15 == settings.discount


async def test_the_gateways_prefix_may_be_a_bound_prefix():
    """The gateway's own keys are not mistaken for unknown fields."""
    async with Cluster("a") as cluster, connected(cluster, prefix="s/", json=[""]) as client:
        settings = cluster.bind("s/", Shop())
        await client.put(b"discount", b" 15")
        with pytest.raises(GrpcError, match="no such field"):
            await client.put(b"discout", b"1")
        assert 15 == settings.discount


async def test_a_transaction_reads_a_setting_before_and_after_changing_it(autojump_clock):
    """The revisions in which the history is recorded do not shift what it reads."""
    read = {"request_range": {"key": b"s/discount"}}
    async with Cluster("a") as cluster, connected(cluster) as client:
        cluster.bind("s/", Shop())
        await client.put(b"s/discount", b"1")
        for old, new in (b"1", b"2"), (b"2", b"3"):
            done = await client.txn([], [read, {"request_put": {"key": b"s/discount", "value": new}}, read])
            before, after = (one.response_range.kvs[0] for one in done.responses[::2])
            assert (old, new, done.header.revision) == (before.value, after.value, after.mod_revision)


async def history(cluster, data_dir, count):
    """Wait for this many changes to the discount to be recorded. Return their origins and values, oldest first."""

    def read():
        with ControlClient(socket_of(data_dir)) as peer:
            return peer.call("setting_history", key="s/discount")["records"]

    async with cluster.store.watch(HISTORY_PREFIX) as changes:
        while len(records := await trio.to_thread.run_sync(read)) < count:
            await anext(changes)
    return [(record["author"], record["via"], record["new"]) for record in reversed(records)]


async def test_every_kind_of_write_is_attributed_to_the_gateway_user(tmp_path):
    users = {name: {"password": "secret", "write": ["s/"]} for name in ("deploy", "x" * 300)}
    async with Cluster("a", data_dir=tmp_path) as cluster, connected(cluster, users=users) as client:
        cluster.bind("s/", Shop())

        async def call(method, request, name="deploy"):
            login = await client.call("Auth/Authenticate", rpc.AuthenticateRequest(name=name, password="secret"))
            return await client.call(method, request, token=login.token)

        await call("KV/Put", rpc.PutRequest(key=b"s/discount", value=b"1"))
        await call("KV/DeleteRange", rpc.DeleteRangeRequest(key=b"s/", range_end=b"s0"))
        lease = await call("Lease/LeaseGrant", rpc.LeaseGrantRequest(ttl=600))
        put = rpc.PutRequest(key=b"s/discount", value=b"2", lease=lease.id)
        await call("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]))
        await call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(id=lease.id))
        await call("KV/Put", rpc.PutRequest(key=b"s/discount", value=b"3"), name="x" * 300)
        await cluster.store.put("s/discount", 4)

        *of_gateway, of_process = await history(cluster, tmp_path, 6)
        assert [("deploy", "gateway")] * 4 + [("x" * 200, "gateway")] == [record[:2] for record in of_gateway]
        assert [True, False, True, False, True] == [record[2] is not None for record in of_gateway]
        assert "process" == of_process[1]


async def test_without_users_the_author_is_the_address_of_the_client(tmp_path):
    async with Cluster("a", data_dir=tmp_path) as cluster, EtcdGateway(cluster, "127.0.0.1:0", json=[""]) as gateway:
        cluster.bind("s/", Shop())
        async with await trio.open_tcp_stream("127.0.0.1", int(gateway.address.rpartition(":")[2])) as stream:
            fields = {"key": b"s/discount", "value": b"15"}
            assert 200 == (await HttpClient(stream).call("/v3/kv/put", fields, host="localhost"))[0]
        assert [("127.0.0.1", "gateway", {"value": 15})] == await history(cluster, tmp_path, 1)


@pytest.mark.parametrize("prefix", ["", "app/", "_", "_replikv", "_replikv/", "_replikv/history"])
async def test_clients_cannot_reach_the_history(prefix):
    everything = {"key": b"\0", "range_end": b"\0"}
    async with Cluster("a") as cluster, connected(cluster, prefix=prefix) as client:
        cluster.bind("shop/", Shop())
        watches = await client.watch()
        await watches.create(**everything)
        async with cluster.store.watch(HISTORY_PREFIX) as changes:
            await cluster.store.put("shop/discount", 15)
            record = (await anext(changes)).key
        await client.put(b"z", b"")
        visible = [b"z"] if prefix else [b"shop/discount", b"z"]

        assert visible == [event.kv.key for event in await watches.events(len(visible))]
        found = await client.get(**everything)
        assert (visible, len(visible)) == ([kv.key for kv in found.kvs], found.count)
        if record.startswith(prefix):
            key = record.removeprefix(prefix).encode()
            assert 0 == (await client.get(key)).count
            with pytest.raises(GrpcError, match="reserved"):
                await client.put(key, b"")
            with pytest.raises(GrpcError, match="no leader"):
                await client.call("Election/Leader", rpc.LeaderRequest(name=key.rpartition(b"/")[0] or b"/"))
        assert len(visible) == (await client.call("KV/DeleteRange", rpc.DeleteRangeRequest(**everything))).deleted
        assert record in cluster.store


def test_a_gateway_cannot_serve_the_history_as_its_prefix():
    with pytest.raises(ConfigurationError, match="hidden from etcd clients"):
        EtcdGateway(Cluster("a"), prefix=HISTORY_PREFIX + "s/")
