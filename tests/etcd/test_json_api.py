"""The JSON API: connections, limits and rejected requests. ``test_as_etcd.py`` compares its responses with etcd's."""

import contextlib
import dataclasses
import json

import h11
import pytest
import trio
from gateways import connected
from json_client import HttpClient, body_of
from support.clusters import running

from replikv import Cluster

PUT, RANGE = "/v3/kv/put", "/v3/kv/range"


@contextlib.asynccontextmanager
async def served(**options):
    """A cluster, and a connection to its gateway."""
    async with Cluster("a") as cluster, connected(cluster, **options) as client:
        yield cluster, HttpClient(client.listener.connect())


async def test_one_connection_carries_many_calls(autojump_clock):
    """The connection survives errors, and older clients' paths work. Fields may be snake_case or camelCase, and unknown
    fields are ignored.
    """
    async with served() as (cluster, http):
        assert (200, {"etcdserver": "3.4.0", "etcdcluster": "3.4.0"}) == await http.call("/version", method="GET")
        assert 404 == (await http.call("/v2/keys", {"a": 1}))[0]
        assert 405 == (await http.call(PUT, method="GET"))[0]
        await http.call("/v3beta/kv/put", {"key": b"b", "value": b"1", "retry": {"a": '}"\\'}})
        assert "1" == cluster.store["b"]
        kv = {"key": "Yg==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ=="}
        for name in "range_end", "rangeEnd":
            assert [kv] == (await http.call(RANGE, {"key": b"a", name: b"c"}))[1]["kvs"]
        assert "a" == (await http.call("/v3/cluster/member/list"))[1]["members"][0]["name"]


@pytest.mark.parametrize("encoded", ["+/+/", "-_-_"], ids=["standard", "URL-safe"])
async def test_both_base64_alphabets_are_accepted(autojump_clock, encoded):
    """Warnings are errors in the tests, so this also shows that neither alphabet causes one."""
    async with served() as (_, http):
        assert 200 == (await http.call(PUT, {"key": b"a", "value": encoded}))[0]
        assert "+/+/" == (await http.call(RANGE, {"key": b"a"}))[1]["kvs"][0]["value"]


async def test_a_large_range_is_returned_as_one_json_object(autojump_clock):
    """The server writes it in several pieces."""
    async with served() as (cluster, http):
        await cluster.store.update({str(number): "" for number in range(1000)})
        _, found = await http.call(RANGE, {"key": b"\0", "range_end": b"\0"})
        assert ("1000", 1000) == (found["count"], len({kv["key"] for kv in found["kvs"]}))


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"origin": "http://other.example"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://127.0.0.1:8000", "host": "127.0.0.1:2379"}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
        ({"host": "other.example:2379"}, 403),
        ({"host": "127.0.0.1.other.example", "origin": "http://127.0.0.1.other.example"}, 403),
        *(({"host": host}, 200) for host in ("localhost:2379", "127.0.0.1:2379", "[::1]:2379", "[::1]", "TEST")),
    ],
)
async def test_requests_from_web_pages_are_rejected(autojump_clock, headers, status):
    """They have a foreign Origin, or a foreign host name that resolves to this server (DNS rebinding)."""
    async with served() as (cluster, http):
        assert status == (await http.call(PUT, {"key": b"a"}, **headers))[0]
        assert (status == 200) == ("a" in cluster.store)


@pytest.mark.portable
async def test_malformed_and_large_requests_are_refused(autojump_clock, caplog):
    """The connection stays usable, and no traceback is logged."""
    malformed = [b"{", b"[]", b"1", b"\xff", b'{"key":"\\', b'{"a":' * 2000 + b"1" + b"}" * 2000]
    malformed += [{"key": key} for key in ("foo", "a b!", 1, ["YQ=="])]
    malformed += [{"key": b"a", "limit": limit} for limit in ("x", 2**70, 1.5, [], float("inf"))]
    large = [{"key": bytes(2_200_000)}, {"key": bytes(3_000_000)}, {"other": [0] * 6000}]
    async with served() as (_, http):
        for body in [*malformed, {"key": b"a", "sort_order": "UP"}]:
            assert 400 == (await http.call(RANGE, body))[0], body
        for body in {"success": {}}, {"success": [1]}, {"success": [{"request_put": []}]}:
            assert 400 == (await http.call("/v3/kv/txn", body))[0], body
        for body in large:
            assert 429 == (await http.call(RANGE, body))[0]
    assert "Traceback" not in caplog.text


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"hello\r\n\r\n", b"HTTP/1.1 400"),
        (b"GET / HTTP/1.1\r\na: " + b"a" * 100_000, b"HTTP/1.1 431"),
        (b"GET / HTTP/1.1\r\n", b""),
        (b"POST /v3/kv/put HTTP/1.1\r\nhost: test\r\ncontent-length: 9\r\n\r\n{", b"HTTP/1.1 504"),
        (b"POST /v3/kv/put HTTP/1.1\r\nhost: test\r\ntransfer-encoding: chunked\r\n\r\nx\r\n", b"HTTP/1.1 400"),
        (b"GET /health HTTP/1.0\r\n\r\n", b"HTTP/1.1 200"),
        (b"HEAD /health HTTP/1.1\r\nhost: test\r\n\r\n", b"HTTP/1.1 200"),
    ],
    ids=range(7),
)
async def test_broken_and_idle_connections_are_closed(autojump_clock, data, expected, caplog):
    """Otherwise, they would exhaust the server's connections."""
    async with served() as (_, http):
        await http.stream.send_all(data)
        with trio.fail_after(200):
            assert expected == b"".join([part async for part in http.stream])[:12]
    assert "Traceback" not in caplog.text


async def test_a_watch_is_a_bidirectional_stream(autojump_clock):
    """Further requests may arrive later, split at any byte. Each response is one chunk. Closing the connection ends its
    watches.
    """
    async with served() as (cluster, http):
        await http.begin("/v3/watch", expect="100-continue")
        assert 100 == (await http.receive()).status_code
        await http.send(h11.Data(body_of({"create_request": {"key": b"a"}}) + b"\n"))
        assert 200 == (await http.receive()).status_code
        assert json.loads((await http.receive()).data)["result"]["created"]
        await trio.sleep(150)
        for byte in body_of({"create_request": {"key": b"b", "filters": ["NOPUT"], "other": '"}'}}):
            await http.send(h11.Data(bytes([byte])))
        await http.send(h11.EndOfMessage())
        assert "1" == json.loads((await http.receive()).data)["result"]["watch_id"]
        await cluster.store.put("b", "")
        await cluster.store.delete("b")
        expected = [{"type": "DELETE", "kv": {"key": "Yg==", "mod_revision": "3"}}]
        assert expected == json.loads((await http.receive()).data)["result"]["events"]
        await http.stream.aclose()
        await trio.sleep(1)
        assert 0 == cluster.metrics().watches


async def test_a_lock_waiters_key_is_deleted_when_it_disconnects(autojump_clock):
    async with served() as (cluster, http):
        await http.call("/v3/lock/lock", {"name": b"l"})
        await http.begin("/v3/lock/lock")
        await http.send(h11.Data(body_of({"name": b"l"})), h11.EndOfMessage())
        await trio.sleep(1)
        assert 2 == cluster.store.count("l/")
        await http.stream.aclose()
        await trio.sleep(1)
        assert 1 == cluster.store.count("l/")


@dataclasses.dataclass
class Shop:
    discount: int = 0


async def test_the_json_api_enforces_the_same_access_rules_as_grpc(autojump_clock):
    """Covers the prefix, hidden keys, bound settings, users and read-only mode."""
    async with served(prefix="s/", users={"ann": {"password": "p", "write": [""]}}) as (cluster, http):
        settings = cluster.bind("s/shop/", Shop())
        assert "etcdserver: user name is empty" == (await http.call(RANGE, {"key": b"a"}))[1]["error"]
        token = (await http.call("/v3/auth/authenticate", {"name": "ann", "password": "p"}))[1]["token"]
        for key, value, status in (
            (b"shop/discount", b"x", 400),
            (b"shop/discount", b"15", 200),
            (b"_replikv/a", b"", 403),
        ):
            assert status == (await http.call(PUT, {"key": key, "value": value}, authorization=token))[0]
        assert 15 == settings.discount
    async with served(read_only=True) as (_, http):
        assert 403 == (await http.call(PUT, {"key": b"a"}))[0]


async def test_health_needs_a_quorum(autojump_clock):
    """The status call does not, even on a new map."""
    async with running() as peers:
        await peers.leader()
        async with connected(peers["a"]) as client:
            http = HttpClient(client.listener.connect())
            assert (200, {"health": "true"}) == await http.call("/health", method="GET")
            peers.network.isolate("a")
            await trio.sleep(10)
            assert (503, {"health": "false"}) == await http.call("/health", method="GET")
            assert ["etcdserver: no leader"] == (await http.call("/v3/maintenance/status"))[1]["errors"]
