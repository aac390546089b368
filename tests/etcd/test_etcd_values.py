"""Values that are shared between etcd clients and Python."""

import datetime
import decimal
import math
import uuid

import pytest
from gateways import connected

from replikv import Cluster
from replikv.etcd.backend import FIRST_REVISION_KEY
from replikv.etcd.grpc import GrpcError
from replikv.etcd.rpc import Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp
from replikv.etcd.values import to_json

TEXTS = "_replikv/json/"


async def read(client, key, **fields):
    return (await client.get(key, **fields)).kvs[0].value


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "null"),
        ({"é": [1, 2.5, True]}, '{"é":[1,2.5,true]}'),
        ({1: "a", None: b"\xff"}, '{"1":"a","null":"/w=="}'),
        ({3, 10, 2}, "[10,2,3]"),
        ([math.nan, math.inf, -math.inf], '["NaN","Infinity","-Infinity"]'),
        (datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC), '"2024-02-29T12:00:00+00:00"'),
        (datetime.date(2024, 2, 29), '"2024-02-29"'),
        (decimal.Decimal("1.50"), '"1.50"'),
        (uuid.UUID(int=1), '"00000000-0000-0000-0000-000000000001"'),
    ],
)
def test_python_values_are_rendered_as_json(value, text):
    """Types that JSON lacks become strings or lists."""
    assert text == to_json(value)


async def test_a_put_is_stored_as_text_or_bytes_even_if_it_looks_like_json():
    async with Cluster("a") as cluster, connected(cluster) as client:
        for data, value in [(b"1", "1"), (b"null", "null"), (b"", ""), ("é".encode(), "é"), (b"\xff", b"\xff")]:
            await client.put(b"a", data)
            assert value == cluster.store["a"]
            assert data == await read(client, b"a")


@pytest.mark.parametrize("text", [b"true", b"[1, 2]", b' {"a":\n1e3, "a": "\\u00e9"}\t', b'"\\/"', b"-0", b"1E400"])
async def test_json_is_read_back_byte_for_byte(text):
    """This applies to current and historical reads, watches, transactions and comparisons."""
    async with Cluster("a") as cluster, connected(cluster, json=["j/"]) as client:
        stream = await client.watch()
        await stream.create(b"j/a", prev_kv=True)
        revision = (await client.put(b"j/a", text)).header.revision
        assert not isinstance(cluster.store["j/a"], bytes)
        assert text == await read(client, b"j/a")
        same = Compare(result=CompareResult.EQUAL, target=CompareTarget.VALUE, key=b"j/a", value=text)
        put = RequestOp(request_put=PutRequest(key=b"j/a", value=b"[]", prev_kv=True))
        done = await client.txn([same], [put])
        assert text == done.responses[0].response_put.prev_kv.value
        assert text == await read(client, b"j/a", revision=revision)
        assert text == (await stream.receive()).events[0].kv.value
        assert text == (await stream.receive()).events[0].prev_kv.value
        assert b"[]" == await read(client, b"j/a")


@pytest.mark.parametrize("stale", ["[ false ]", "[ 1 ]", "not JSON"])
async def test_an_imported_text_of_an_overwritten_value_is_ignored(stale):
    """An import writes the value and the stale text at the same revision."""
    async with Cluster("a") as cluster, connected(cluster, json=["j/"]) as client:
        stream = await client.watch()
        await stream.create(b"j/a")
        revision = await cluster.store.update({"j/a": [True], TEXTS + "j/a": stale})
        assert b"[true]" == await read(client, b"j/a")
        assert b"[true]" == (await stream.receive()).events[0].kv.value
        await client.call("KV/Put", PutRequest(key=b"j/a", ignore_value=True))
        assert b"[true]" == await read(client, b"j/a")
        await client.put(b"j/a", b"[ 2 ]")
        assert b"[true]" == await read(client, b"j/a", revision=revision)


async def test_stored_json_text_is_dropped_with_its_value():
    """Python changes and deletes values without touching their stored JSON text. Stale texts are deleted later."""
    async with Cluster("a") as cluster, connected(cluster, json=["j/"]) as client:
        for key in b"j/a", b"j/b", b"j/c":
            await client.put(key, b"[1, 2]")
        await client.call("KV/Put", PutRequest(key=b"j/c", ignore_value=True))
        await cluster.store.put("j/a", [1, 2])
        await cluster.store.delete("j/b")
        assert b"[1,2]" == await read(client, b"j/a")
        assert [TEXTS + key for key in ("j/a", "j/b", "j/c")] == list(cluster.store.keys(TEXTS))
        values = client.backend.values
        await values.delete_stale_texts()
        assert [TEXTS + "j/c"] == list(cluster.store.keys(TEXTS))
        assert b"[1, 2]" == await read(client, b"j/c")
        assert 2 == (await client.call("KV/DeleteRange", DeleteRangeRequest(key=b"\0", range_end=b"\0"))).deleted
        await values.delete_stale_texts()
        assert [] == list(cluster.store)


@pytest.mark.parametrize("text", [b"", b"no", b"NaN", b"'a'", b"\xff", b"[" * 100_000, b"1 2"])
async def test_invalid_json_is_refused(text):
    """The error explains the problem, and nothing is changed."""
    async with Cluster("a") as cluster, connected(cluster, json=["j/"]) as client:
        with pytest.raises(GrpcError, match="must be valid JSON"):
            await client.put(b"j/a", text)
        assert [FIRST_REVISION_KEY] == list(cluster.store.keys(start="_replikv/"))
