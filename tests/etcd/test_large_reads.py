"""A transaction's reads are served from the local replica, so the size of a replicated result does not limit them."""

import base64
import json

import pytest
import trio
from gateways import connected
from google.protobuf.json_format import MessageToDict
from json_client import HttpClient
from support.clusters import running

from replikv import Cluster, Settings
from replikv.etcd import rpc, transactions
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.json_nested import nested_to_json
from replikv.etcd.limits import Account, Client, Limits

LARGE = {f"a/{number}": str(number) * 1_000_000 for number in range(3)}
VALUES = [value.encode() for value in LARGE.values()]
RANGE = {"key": b"a/", "range_end": b"a0"}
READ = {"request_range": RANGE}


async def fill(cluster):
    for key, value in LARGE.items():
        await cluster.store.put(key, value)


def values_of(kvs):
    return [kv.value for kv in kvs]


async def test_a_read_only_transaction_returns_3_mb_over_grpc_and_json():
    async with Cluster("a") as cluster, connected(cluster) as client:
        await fill(cluster)
        done = await client.txn([], [READ])
        assert values_of(done.responses[0].response_range.kvs) == VALUES
        status, body = await HttpClient(client.listener.connect()).call("/v3/kv/txn", {"success": [READ]})
        assert (200, "3") == (status, body["header"]["revision"])
        assert [base64.b64decode(kv["value"]) for kv in body["responses"][0]["response_range"]["kvs"]] == VALUES


async def test_large_reads_see_exactly_the_writes_before_them():
    async with Cluster("a") as cluster, connected(cluster) as client:
        await fill(cluster)
        put = {"request_put": {"key": b"a/1", "value": b"new", "prev_kv": True}}
        delete = {"request_delete_range": {"key": b"a/2", "prev_kv": True}}
        done = await client.txn([], [READ, put, READ, delete, READ, {"request_range": RANGE | {"revision": 3}}])
        first, replaced, second, deleted, third, past = (one.ListFields()[0][1] for one in done.responses)
        assert values_of(first.kvs) == VALUES == values_of(past.kvs)
        assert [VALUES[0], b"new", VALUES[2]] == values_of(second.kvs)
        assert [VALUES[0], b"new"] == values_of(third.kvs)
        assert VALUES[1:] == values_of([replaced.prev_kv, *deleted.prev_kvs])
        assert [3, 4, 4, 4] == [one.header.revision for one in (first, replaced, third, done)]


async def test_large_previous_values_are_replaced_or_deleted_at_one_revision():
    async with Cluster("a") as cluster, connected(cluster) as client:
        await fill(cluster)
        done = await client.txn([], [{"request_put": {"key": key.encode(), "prev_kv": True}} for key in LARGE])
        assert values_of(one.response_put.prev_kv for one in done.responses) == VALUES
        await fill(cluster)
        revision = cluster.store.revision
        deleted = await client.call("KV/DeleteRange", rpc.DeleteRangeRequest(**RANGE, prev_kv=True))
        assert (VALUES, revision + 1) == (values_of(deleted.prev_kvs), deleted.header.revision)


async def test_large_values_are_compared():
    async with Cluster("a") as cluster, connected(cluster) as client:
        await fill(cluster)
        for operand, expected in (b"", True), (b"2", False):
            compares = [
                {"key": key.encode(), "target": "VALUE", "result": "GREATER", "value": operand} for key in LARGE
            ]
            assert expected == (await client.txn(compares)).succeeded


async def test_a_transaction_reads_more_keys_than_a_command_may_touch():
    async with Cluster("a", settings=Settings(operations_per_command_max=100)) as cluster, connected(cluster) as client:
        for start in range(0, 600, 100):
            await cluster.store.update({f"a/{number:03}": "" for number in range(start, start + 100)})
        last = {"request_range": RANGE | {"limit": 1, "sort_order": "DESCEND"}}
        done = await client.txn([], [READ, {"request_put": {"key": b"a/z"}}, last])
        whole, limited = done.responses[0].response_range, done.responses[2].response_range
        assert (600, 600) == (whole.count, len(whole.kvs))
        assert (601, True, [b"a/z"]) == (limited.count, limited.more, [kv.key for kv in limited.kvs])
        pieces = await nested_to_json(done, Account(Client(Limits(), ""), 0))
        assert json.dumps(MessageToDict(done), separators=(",", ":")).encode() == b"".join(pieces)


async def test_transaction_reads_see_one_revision_despite_concurrent_writes_and_compaction(autojump_clock):
    """Each write sets two keys to the same value, and the history is compacted as fast as possible."""

    async def churn(store):
        for number in range(40):
            await store.compact(await store.update({"a/0": str(number), "a/1": str(number)}))
        nursery.cancel_scope.cancel()

    async with running() as peers:
        leader = await peers.leader()
        await leader.store.update({"a/0": "", "a/1": ""})
        follower = next(cluster for cluster in peers.all if cluster is not leader)
        async with connected(follower) as client, trio.open_nursery() as nursery:
            nursery.start_soon(churn, leader.store)
            while True:
                put = {"request_put": {"key": b"a/2", "value": b"own"}}
                done = await client.txn([], [put, *[READ] * 10])
                assert 1 == len({one.SerializeToString() for one in done.responses[1:]})
                first, second, own = done.responses[1].response_range.kvs
                assert first.value == second.value
                assert first.mod_revision < own.mod_revision == done.header.revision


@pytest.mark.parametrize(
    ("writes", "outcome"), [([], "changed nothing"), ([{"request_put": {"key": b"b"}}], "was applied at revision 4")]
)
async def test_the_error_for_reading_too_much_says_whether_the_transaction_was_applied(writes, outcome, monkeypatch):
    assert 64 << 20 == transactions.READ_BYTES_MAX
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 2 << 20)
    async with Cluster("a") as cluster, connected(cluster) as client:
        await fill(cluster)
        assert (
            3
            == (await client.txn([], [{"request_range": RANGE | {"keys_only": True}}]))
            .responses[0]
            .response_range.count
        )
        with pytest.raises(GrpcError, match=f"the transaction {outcome}, but its ranges read more than 2 MiB"):
            await client.txn([], [*writes, READ])
        assert bool(writes) == ("b" in cluster.store)


@pytest.mark.parametrize("limit", [{"keys_max": 20}, {"state_bytes_max": 4200}])
async def test_only_a_full_map_is_reported_as_out_of_space(limit):
    settings = Settings(leases_max=1, operations_per_command_max=10, **limit)
    async with Cluster("a", settings=settings) as cluster, connected(cluster) as client:
        for number in range(20):
            await cluster.store.put(f"a/{number}", "")
        await cluster.store.grant_lease(60)
        for method, request, status, text in [
            (
                "KV/Put",
                rpc.PutRequest(key=b"b"),
                Status.RESOURCE_EXHAUSTED,
                "etcdserver: mvcc: database space exceeded",
            ),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(ttl=60), Status.RESOURCE_EXHAUSTED, "leases_max"),
            (
                "KV/Txn",
                rpc.TxnRequest(success=[{"request_delete_range": RANGE}]),
                Status.INVALID_ARGUMENT,
                "too many keys",
            ),
        ]:
            with pytest.raises(GrpcError, match=text) as raised:
                await client.call(method, request)
            assert status == raised.value.status


@pytest.mark.parametrize(("writes", "compacts"), [(True, False), (True, True), (False, True)])
async def test_a_transaction_is_answered_by_a_replica_that_skips_it_by_installing_a_snapshot(
    writes, compacts, autojump_clock
):
    """The replica reads from the snapshot's history. If that was compacted, it retries a read-only transaction, and
    reports that a writing one was applied.
    """
    put = [{"request_put": {"key": b"b"}}] * writes
    finished = trio.Event()

    async def overwrite(leader):
        revision = await leader.store.put("a/0", "later")
        if compacts:
            await leader.store.compact(revision)
        return leader.status().applied_index

    async def call(client):
        if writes and compacts:
            with pytest.raises(GrpcError, match="was applied at revision 3, but that revision was compacted"):
                await client.txn([], [READ, *put])
        else:
            done = await client.txn([], [READ, *put])
            assert [b"later" if compacts else b"first"] == values_of(done.responses[0].response_range.kvs)
        finished.set()

    async with running(snapshot_log_entries=5, trailing_entries=1) as peers:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        await leader.store.put("a/0", "first")
        await follower.store.txn([], [])  # opens the follower's session
        async with connected(follower) as client, trio.open_nursery() as nursery:
            replaced = client.backend.peer.replica.keyspace
            peers.network.cut(leader.status().node_id, follower.status().node_id)
            await leader.store.put("missed", "")
            missed = leader.status().applied_index
            nursery.start_soon(call, client)
            while leader.status().applied_index == missed:  # noqa: ASYNC110  # nothing signals a read-only command
                await trio.sleep(0.001)
            later = await overwrite(leader)
            while leader.status().first_index <= later:  # until the follower can only catch up from a later snapshot
                await overwrite(leader)
                await trio.sleep(0.001)
            peers.network.heal()
            await finished.wait()
            assert replaced is not client.backend.peer.replica.keyspace
