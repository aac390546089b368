"""Range, put and transaction behaviour that the etcdctl tests do not cover."""

import itertools
import operator

import pytest
import trio
from gateways import connected
from support.clusters import running

from replikv import Cluster
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.keys import MAX_CODE_POINT, decode_key, encode_key
from replikv.etcd.rpc import (
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

ALL = {"key": b"\0", "range_end": b"\0"}


def putting(key, value=b"", **fields):
    return RequestOp(request_put=PutRequest(key=key, value=value, **fields))


async def keys_of(client, **fields):
    """The keys of a range, in the order of the answer."""
    return [kv.key for kv in (await client.get(**fields)).kvs]


async def test_response_headers_include_the_member_and_the_revision():
    """The revision matches the returned keys, so a watch that starts at the next revision misses nothing."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        put = await client.put(b"a", b"1")
        got = await client.get(b"a")
        assert put.header == got.header
        assert got.header.revision == cluster.store.revision == got.kvs[0].mod_revision
        assert 0 not in (got.header.cluster_id, got.header.member_id, got.header.raft_term)


async def test_the_revision_of_an_empty_map_is_1(autojump_clock):
    """Clients treat 0 as "no revision". The first put gets revision 2, and leaves no other key in the map."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        found = await client.get(**ALL)
        assert (1, 0) == (found.header.revision, found.count)
        assert 2 == (await client.put(b"a", b"1")).header.revision
        assert ["a"] == list(cluster.store)


async def test_range_bounds_need_not_be_valid_utf_8():
    """Clients compute the end of a prefix by incrementing its last byte, which may produce invalid UTF-8."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        names = ["a", "a\x7f", "é", "ê", "퟿", "\ue000", "\U0010ffff", "\U0010ffff\U0010ffff"]
        await cluster.store.update(dict.fromkeys(names, ""))
        encoded = [name.encode() for name in names]
        assert encoded == await keys_of(client, **ALL)
        for prefix in [b"a", b"a\x7f", b"\xc3", "é".encode(), b"\xed\x9f", b"\xf4\x8f\xbf\xbf", b"\xf4", b"\xff"]:
            end = prefix[:-1] + bytes([prefix[-1] + 1]) if prefix != b"\xff" else b"\0"
            expected = [name for name in encoded if name.startswith(prefix)]
            assert expected == await keys_of(client, key=prefix, range_end=end)
        assert [] == await keys_of(client, key=b"b", range_end=b"a")


PIECES = [
    *(bytes([byte]) for byte in b"\0001a\x7f\x80\xa0\xbf\xc2\xed\xf4\x8f\xff"),
    MAX_CODE_POINT.encode(),
    3 * MAX_CODE_POINT.encode(),
]


def test_arbitrary_byte_keys_round_trip_and_keep_their_order():
    """Tries all keys of up to three pieces, including truncated characters, surrogates and the escape
    character itself.
    """
    keys = sorted({b"".join(pieces) for size in (1, 2, 3) for pieces in itertools.product(PIECES, repeat=size)})
    stored = [decode_key(key).encode().decode() for key in keys]
    assert sorted(set(stored)) == stored
    assert keys == [encode_key(key) for key in stored]


@pytest.mark.portable
async def test_a_large_range_does_not_block_other_tasks():
    """While 20,000 keys are encoded, other tasks run every few hundred keys."""
    turns = 0

    async def count_turns():
        nonlocal turns
        while True:
            turns += client.backend.time_slice.locked()
            await trio.lowlevel.checkpoint()

    async with Cluster("a") as cluster, connected(cluster) as client, trio.open_nursery() as nursery:
        for start in range(0, 20_000, 1000):
            await cluster.store.update({str(number): "" for number in range(start, start + 1000)})
        nursery.start_soon(count_turns)
        assert 20_000 == len(await keys_of(client, **ALL))
        assert turns >= 40
        nursery.cancel_scope.cancel()


async def test_revision_filters_do_not_affect_the_count():
    """The count is the number of keys in the whole range."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        revisions = [await cluster.store.put(key, "") for key in "abc"]
        await cluster.store.put("a", "")
        assert [b"b"] == await keys_of(client, **ALL, min_mod_revision=revisions[1], max_mod_revision=revisions[1])
        assert [b"a", b"b"] == await keys_of(client, **ALL, max_create_revision=revisions[1])
        found = await client.get(**ALL, min_create_revision=revisions[2])
        assert ([b"c"], 3, False) == ([kv.key for kv in found.kvs], found.count, found.more)
        found = await client.get(**ALL, count_only=True)
        assert ([], 3) == (list(found.kvs), found.count)


async def test_a_large_range_is_returned_in_full():
    """It is read and encoded in slices, all at the same revision."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        for start in range(0, 3000, 1000):
            await cluster.store.update({f"{number:04}": str(number) for number in range(start, start + 1000)})
        found = await client.get(**ALL)
        assert [str(number).encode() for number in range(3000)] == [kv.value for kv in found.kvs]
        assert (3000, cluster.store.revision) == (found.count, found.header.revision)


async def test_a_large_range_is_deleted_in_steps():
    """A transaction's size is limited, but a range deletion's is not."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        for start in range(0, 3000, 1000):
            await cluster.store.update({f"{number:04}": "" for number in range(start, start + 1000)})
        await cluster.store.put("a", "")
        deleted = await client.call("KV/DeleteRange", DeleteRangeRequest(key=b"0", range_end=b"a", prev_kv=True))
        assert (3000, 3000, cluster.store.revision) == (
            deleted.deleted,
            len(deleted.prev_kvs),
            deleted.header.revision,
        )
        assert ["a"] == list(cluster.store)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("stored", "read"),
    [
        ("1", b"1"),
        (b"\xff", b"\xff"),
        (b"1", b"1"),
        (1, b"1"),
        (True, b"true"),
        ([1, "a"], b'[1,"a"]'),
        (None, b"null"),
    ],
)
async def test_values_are_compared_as_clients_read_them(stored, read):
    """Their Python type makes no difference."""
    holds = {
        CompareResult.EQUAL: operator.eq,
        CompareResult.NOT_EQUAL: operator.ne,
        CompareResult.LESS: operator.lt,
        CompareResult.GREATER: operator.gt,
    }
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.store.put("a", stored)
        for operand in b"", read[:-1], read, read + b"0", b"\xff\xff":
            for result, compare in holds.items():
                for end in b"", b"b":
                    asked = Compare(result=result, target=CompareTarget.VALUE, key=b"a", value=operand, range_end=end)
                    assert compare(read, operand) == (await client.txn([asked])).succeeded, (result, operand)


async def test_a_range_comparison_succeeds_only_if_it_holds_for_every_key():
    """An empty range compares like a missing key, except that a value comparison fails."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.store.update({"r/a": 1, "r/b": 2})
        await cluster.store.put("r/b", 2)

        async def holds(result, target, end=b"r0", key=b"r/", **operand):
            return (
                await client.txn([Compare(result=result, target=target, key=key, range_end=end, **operand)])
            ).succeeded

        assert await holds(CompareResult.GREATER, CompareTarget.VERSION, version=0)
        assert not await holds(CompareResult.EQUAL, CompareTarget.VERSION, version=1)
        assert await holds(CompareResult.NOT_EQUAL, CompareTarget.VALUE, value=b"3")
        assert not await holds(CompareResult.NOT_EQUAL, CompareTarget.VALUE, value=b"2")
        assert await holds(CompareResult.EQUAL, CompareTarget.VERSION, version=0, end=b"r/a")
        assert not await holds(CompareResult.NOT_EQUAL, CompareTarget.VALUE, value=b"2", end=b"r/a")
        # Over all keys, with those of replikv itself in the middle.
        assert await holds(CompareResult.GREATER, CompareTarget.VERSION, version=0, key=b"\0", end=b"\0")
        assert not await holds(CompareResult.GREATER, CompareTarget.VERSION, version=1, key=b"\0", end=b"\0")
        assert await holds(CompareResult.GREATER, CompareTarget.VERSION, version=-1)


async def test_a_nested_transaction_reads_earlier_writes_of_the_outer_one():
    """Comparisons, however, are all evaluated against the state before the transaction."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        inner = TxnRequest(
            compare=[Compare(result=CompareResult.EQUAL, target=CompareTarget.VERSION, key=b"a", version=0)],
            success=[RequestOp(request_range=RangeRequest(**ALL, sort_order=2)), putting(b"b", b"2")],
        )
        done = await client.txn([], [putting(b"a", b"1"), RequestOp(request_txn=inner)])
        nested = done.responses[1].response_txn
        assert nested.succeeded
        assert [b"a"] == [kv.key for kv in nested.responses[0].response_range.kvs]
        assert {"a": "1", "b": "2"} == dict(cluster.store.local)
        assert done.header.revision == cluster.store.entry("a").mod_revision == cluster.store.entry("b").mod_revision
        past = RequestOp(request_range=RangeRequest(**ALL, revision=done.header.revision, limit=1))
        await cluster.store.delete("a")
        found = (await client.txn([], [past])).responses[0].response_range
        assert ([b"a"], 2, True) == ([kv.key for kv in found.kvs], found.count, found.more)


async def test_ignore_value_requires_the_key_to_exist_only_in_the_branch_that_runs():
    missing = [Compare(result=CompareResult.EQUAL, target=CompareTarget.VERSION, key=b"a", version=0)]
    keep = [putting(b"a", ignore_value=True)]
    async with Cluster("a") as cluster, connected(cluster) as client:
        assert (await client.txn(missing, [putting(b"b")], keep)).succeeded
        with pytest.raises(GrpcError, match="key not found"):
            await client.txn([], keep)
        with pytest.raises(GrpcError, match="requested lease not found"):
            await client.txn([], [putting(b"a", lease=5)])


async def test_large_transactions_are_refused():
    """The errors use etcd's wording."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        await client.txn([], [putting(b"%d" % number) for number in range(128)])
        with pytest.raises(GrpcError, match="too many operations in txn request"):
            await client.txn([], [putting(b"%d" % number) for number in range(129)])
        nested = RequestOp(request_range=RangeRequest(key=b"a"))
        for _ in range(3):
            nested = RequestOp(request_txn=TxnRequest(success=[nested] * 30))
        with pytest.raises(GrpcError, match="too many operations in txn request"):
            await client.txn([], [nested])
        with pytest.raises(GrpcError, match="request is too large"):
            await client.put(b"a", bytes(1600 * 1024))


@pytest.mark.slow
async def test_compare_and_swap_loses_no_update_while_python_changes_the_values_type(autojump_clock):
    async def add(client):
        for _ in range(20):
            while True:
                value = (await client.get(b"count")).kvs[0].value
                compare = Compare(result=CompareResult.EQUAL, target=CompareTarget.VALUE, key=b"count", value=value)
                if (await client.txn([compare], [putting(b"count", b"%d" % (int(value) + 1))])).succeeded:
                    break

    async def retype(store):
        for _ in range(20):
            await store.transact(lambda tx: tx.put("count", int(tx["count"])))

    async with running() as peers:
        await peers.leader()
        await peers["a"].store.put("count", 0)
        async with connected(peers["a"]) as one, connected(peers["b"]) as other, trio.open_nursery() as nursery:
            nursery.start_soon(add, one)
            nursery.start_soon(add, other)
            nursery.start_soon(retype, peers["c"].store)
        assert 40 == int(await peers["a"].store.get("count"))


async def test_without_a_quorum_only_serializable_reads_are_answered(autojump_clock):
    """Other requests fail with the error that makes clients try another member."""
    async with running() as peers:
        await peers.leader()
        await peers["a"].store.put("a", "1")
        async with connected(peers["a"]) as client:
            await peers.kill("b")
            await peers.kill("c")
            assert [b"a"] == await keys_of(client, key=b"a", serializable=True)
            for request in client.get(b"a"), client.put(b"a", b"2"):
                with pytest.raises(GrpcError) as raised:
                    await request
                assert (Status.UNAVAILABLE, "etcdserver: request timed out") == raised.value.args
            with pytest.raises(GrpcError, match="etcdserver: no leader"):
                await client.call("KV/Range", RangeRequest(key=b"a", serializable=True), hasleader="true")


async def test_a_new_map_answers_serializable_reads_without_a_quorum(autojump_clock):
    """They do not wait for the write that brings the map to revision 1."""
    async with running() as peers:
        await peers.leader()
        await peers.kill("b")
        await peers.kill("c")
        await trio.sleep(5)
        async with connected(peers["a"]) as client:
            assert [] == await keys_of(client, key=b"a", serializable=True)


@pytest.mark.parametrize("json", [(), ("1",)])
async def test_a_range_returns_the_same_entries_as_individual_gets(json):
    """A range read takes text and bytes directly from their stored form, whatever their length."""
    values = [1, None, ["a"], *(one * size for one in ("a", b"\xff") for size in (0, 23, 24, 255, 256, 65536)), "é"]
    async with Cluster("a") as cluster, connected(cluster, prefix="p/", json=json) as client:
        lease = await cluster.store.grant_lease(600)
        await cluster.store.update({f"p/{number:02}": value for number, value in enumerate(values)}, lease=lease)
        expected = [(await client.get(b"%02d" % number)).kvs[0] for number in range(len(values))]
        assert expected == list((await client.get(**ALL)).kvs)
