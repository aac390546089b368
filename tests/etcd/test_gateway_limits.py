"""Limits on the memory and connections that clients can tie up, their timeouts, and eviction, on each transport."""

import contextlib
import gc
import ssl
import time
import tracemalloc

import h2.events
import h2.exceptions
import h11
import pytest
import trio
import trio.testing
from gateways import Client, connected
from grpc_client import GrpcClient, serving
from json_client import HttpClient, body_of
from support.tiers import slow

from replikv import Cluster
from replikv.etcd import limits, ranges, rpc
from replikv.etcd.grpc import GrpcError, Status

USERS = {"ann": {"password": "secret", "write": ["a"]}}
KIB = 1024

PATHS = {
    "put": ("/etcdserverpb.KV/Put", "/v3/kv/put", rpc.PutRequest),
    "range": ("/etcdserverpb.KV/Range", "/v3/kv/range", rpc.RangeRequest),
    "txn": ("/etcdserverpb.KV/Txn", "/v3/kv/txn", rpc.TxnRequest),
    "delete": ("/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange", rpc.DeleteRangeRequest),
    "watch": ("/etcdserverpb.Watch/Watch", "/v3/watch", rpc.WatchRequest),
    "keepalive": ("/etcdserverpb.Lease/LeaseKeepAlive", "/v3/lease/keepalive", rpc.LeaseKeepAliveRequest),
    "observe": ("/v3electionpb.Election/Observe", "/v3/election/observe", rpc.LeaderRequest),
}

each_transport = pytest.mark.parametrize("transport", ["grpc", slow("json over http/2"), "json over http/1.1"])

RANGE = {"key": b"a", "range_end": b"b"}


class Caller:
    """A connection that makes one call at a time in any transport, and can leave it unfinished."""

    def __init__(self, gateway, transport, token, reads):
        self._gateway, self._transport, self._reads = gateway, transport, reads
        self._headers = {"authorization": token} if token else {}
        self.received = bytearray()
        """The headers and body of the responses."""
        self.is_closed = False

    async def run(self, task_status):
        if self._transport == "json over http/1.1":
            await self._run_http1(task_status)
        else:
            async with GrpcClient.connected(self._gateway.listener.connect(), reads=self._reads) as self._client:
                take = self._client.take
                self._client.take = lambda event: (self._record(event), take(event))
                task_status.started()
                await self._client.closed.wait()
        self.is_closed = True

    async def _run_http1(self, task_status):
        make_pair = trio.testing.memory_stream_pair if self._reads else trio.testing.lockstep_stream_pair
        self._client = HttpClient(self._gateway.listener.connect(make_pair))
        task_status.started()
        if not self._reads:
            await trio.sleep_forever()
        async for data in self._client.stream:
            self.received += data

    def _record(self, event):
        if isinstance(event, h2.events.DataReceived):
            self.received += event.data
        elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived | h2.events.StreamReset):
            self.received += repr(event).encode()

    async def begin(self, name, /, **fields):
        """Send the headers of a call, and return its encoded request."""
        grpc_path, json_path, kind = PATHS[name]
        if self._transport == "grpc":
            self._call = await self._client.start(grpc_path, **self._headers)
            data = kind(**fields).SerializeToString()
            return len(data).to_bytes(5) + data
        if self._transport == "json over http/2":
            self._call = await self._client.start(json_path, content_type="application/json", **self._headers)
        else:
            await self._client.begin(json_path, **self._headers)
        return body_of(fields)

    async def send(self, data):
        """Send as much of the data as the gateway accepts."""
        with trio.move_on_after(0.01), contextlib.suppress(trio.BrokenResourceError, h2.exceptions.ProtocolError):
            if self._transport == "json over http/1.1":
                await self._client.send(h11.Data(data))
            else:
                await self._call.send_bytes(data)
        await trio.sleep(0.01)

    async def call(self, name, /, **fields):
        """Send a request, and leave the call open."""
        await self.send(await self.begin(name, **fields))


class Gateway:
    """A gateway, and the clients that a test connects to it."""

    def __init__(self, client, nursery):
        self.client, self.listener, self.limits = client, client.listener, client.limits
        self.store = client.backend.store
        self.token = client.backend.users.authenticate("ann", "secret") if client.backend.users.enabled else ""
        self._nursery = nursery

    async def connect(self, transport, token="", *, reads=True):
        caller = Caller(self, transport, token, reads)
        await self._nursery.start(caller.run)
        return caller

    async def check_serves_a_user(self):
        """A new connection logs in and writes promptly, over both gRPC and JSON."""
        with trio.fail_after(3):
            async with GrpcClient.connected(self.listener.connect()) as connection:
                client = Client(connection, None)
                token = await log_in(client) if self.token else ""
                await client.call("KV/Put", rpc.PutRequest(key=b"a/check"), token=token)
            http = HttpClient(self.listener.connect())
            async with http.stream:
                if self.token:
                    token = (await http.call("/v3/auth/authenticate", {"name": "ann", "password": "secret"}))[1][
                        "token"
                    ]
                assert 200 == (await http.call("/v3/kv/put", {"key": b"a/check"}, authorization=token))[0]
        await trio.sleep(0.01)


@contextlib.asynccontextmanager
async def running_gateway(users=USERS):
    """Yield a gateway, and check afterwards that every byte that was counted has been released."""
    async with Cluster("a") as cluster, connected(cluster, users=users) as client, trio.open_nursery() as nursery:
        yield Gateway(client, nursery)
        nursery.cancel_scope.cancel()
    assert (0, None) == (client.limits.held_bytes, client.limits.oversized)


async def log_in(client):
    return (await client.call("Auth/Authenticate", rpc.AuthenticateRequest(name="ann", password="secret"))).token


def allocated_bytes():
    """Return the memory that is in use, except for what the tests' own clients allocated."""
    gc.collect()
    return sum(
        trace.size for trace in tracemalloc.take_snapshot().traces if "/replikv/etcd/" in trace.traceback[0].filename
    )


# -- memory ------------------------------------------------------------------------------------------------------------


def test_all_connections_together_fit_in_the_documented_limit():
    reserved = (limits.GUESTS_MAX + limits.TRUSTED_MAX) * (limits.CONNECTION_BYTES + limits.ALLOWANCE_BYTES)
    assert (160 * KIB * KIB, 256 * KIB * KIB) == (limits.POOL_BYTES, limits.POOL_BYTES + reserved)


@each_transport
@pytest.mark.parametrize("name", ["put", "watch"])
async def test_an_unauthenticated_client_is_limited_to_its_memory_allowance(transport, name, autojump_clock):
    async with running_gateway() as gateway:
        guest = await gateway.connect(transport)
        fields = {"key": bytes(200 * KIB)}
        await guest.send((await guest.begin(name, **(fields if name == "put" else {"create_request": fields})))[:-9])
        assert b"authenticate first" in guest.received
        assert 0 == gateway.limits.held_bytes


@each_transport
async def test_unfinished_requests_stay_within_the_pool(transport, autojump_clock, monkeypatch):
    """Those that do not fit are refused, and other connections still have their allowance."""
    monkeypatch.setattr(limits, "POOL_BYTES", 600 * KIB)
    async with running_gateway() as gateway:
        callers = [await gateway.connect(transport, gateway.token) for _ in range(8)]
        tracemalloc.start()
        try:
            for caller in callers:
                await caller.send((await caller.begin("put", key=b"a", value=bytes(150 * KIB)))[:-9])
            assert 300 * KIB < gateway.limits.held_bytes <= limits.POOL_BYTES
            assert allocated_bytes() < 1.5 * limits.POOL_BYTES
        finally:
            tracemalloc.stop()
        assert (b"", True) == (callers[0].received, b"no memory left" in callers[-1].received)
        await gateway.check_serves_a_user()


@pytest.mark.parametrize("padding", [0, 15_000])
async def test_open_calls_and_their_headers_count_towards_the_memory_limit(padding, autojump_clock):
    async with running_gateway() as gateway:
        calls = [await gateway.client.client.start(PATHS["put"][0], padding="0" * padding) for _ in range(9)]
        with pytest.raises(GrpcError, match="CALM"):
            await calls[3 if padding else 8].receive(rpc.PutResponse)
        assert gateway.limits.held_bytes <= limits.ALLOWANCE_BYTES


async def test_thousands_of_tiny_headers_are_refused(autojump_clock):
    async with running_gateway() as gateway:
        stream = gateway.listener.connect()
        await stream.send_all(
            b"GET /version HTTP/1.1\r\nhost: test\r\n%s\r\n" % b"".join(b"%d:\r\n" % n for n in range(999))
        )
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 431")


@pytest.mark.portable
@each_transport
async def test_unread_responses_stay_within_the_pool_and_time_out(transport, autojump_clock, monkeypatch):
    monkeypatch.setattr(limits, "POOL_BYTES", 1500 * KIB)
    async with running_gateway() as gateway:
        await gateway.store.put("a", bytes(300 * KIB))
        for _ in range(6):
            await (await gateway.connect(transport, gateway.token, reads=False)).call("range", key=b"a")
        assert 600 * KIB < gateway.limits.held_bytes <= limits.POOL_BYTES
        refused = await gateway.connect(transport, gateway.token)
        await refused.call("range", key=b"a")
        await trio.sleep(limits.ROOM_TIMEOUT_S)
        assert b"no memory left" in refused.received
        await gateway.check_serves_a_user()
        await trio.sleep(limits.READ_TIMEOUT_S + 1)
        assert 0 == gateway.limits.held_bytes
        served = await gateway.connect(transport, gateway.token)
        await served.call("range", key=b"a")
        assert len(served.received) > 300 * KIB


@each_transport
async def test_one_oversized_response_is_served_at_a_time(transport, autojump_clock, monkeypatch):
    monkeypatch.setattr(limits, "POOL_BYTES", 200 * KIB)
    monkeypatch.setattr(limits, "OVERSIZED_BYTES", 100 * KIB)
    async with running_gateway() as gateway:
        await gateway.store.put("a", bytes(300 * KIB))
        first, stalled, last = [await gateway.connect(transport, gateway.token, reads=r) for r in (True, False, True)]
        for caller in first, stalled, last:
            await caller.call("range", key=b"a")
        await trio.sleep(limits.ROOM_TIMEOUT_S)
        assert len(first.received) > 300 * KIB
        assert b"no memory left" in last.received


@pytest.mark.parametrize(
    ("method", "request_", "keys"),
    [
        ("KV/Range", rpc.RangeRequest(**RANGE), 300),
        ("KV/Range", rpc.RangeRequest(**RANGE), 3),
        ("KV/Range", rpc.RangeRequest(**RANGE, sort_target="VALUE"), 3),
        ("KV/Txn", rpc.TxnRequest(success=[{"request_range": RANGE}]), 3),
    ],
    ids=["many keys", "large values", "sorted", "transaction"],
)
async def test_concurrent_reads_are_built_within_the_pool(method, request_, keys, autojump_clock, monkeypatch):
    """They do not fit all at once, so they wait for the client to read the earlier ones."""
    monkeypatch.setattr(limits, "POOL_BYTES", 1500 * KIB)
    monkeypatch.setattr(ranges, "SLICE_BYTES", 32 * KIB)

    async def read():
        assert (await gateway.client.call(method, request_)).ByteSize() > 150 * KIB

    async with running_gateway(users=None) as gateway:
        await gateway.store.update({f"a{number}": bytes(150 * KIB // keys) for number in range(keys)})
        gateway.client.client.reads = False
        async with trio.open_nursery() as nursery:
            for _ in range(12):
                nursery.start_soon(read)
            await trio.sleep(1)
            assert limits.POOL_BYTES // 2 < gateway.limits.held_bytes <= limits.POOL_BYTES
            connection = gateway.client.client
            connection.reads = True
            for stream_id in None, *connection.calls:
                connection.h2.increment_flow_control_window(10_000 * KIB, stream_id)
            await connection.flush()


@pytest.mark.parametrize("transport", ["grpc", "json over http/1.1"])
@pytest.mark.parametrize(
    ("name", "fields", "error"),
    [
        ("range", RANGE, b"retry later"),
        ("txn", {"success": [{"request_range": RANGE}]}, b"retry later"),
        ("txn", {"success": [{"request_put": {"key": b"c"}}, {"request_range": RANGE}]}, b"changed keys at revision 4"),
        ("delete", RANGE | {"prev_kv": True}, b"changed keys at revision 4"),
    ],
)
async def test_a_response_that_does_not_fit_is_never_built(transport, name, fields, error, autojump_clock, monkeypatch):
    """If the request wrote something, the error says so instead of suggesting a retry."""
    monkeypatch.setattr(limits, "POOL_BYTES", 200 * KIB)
    async with running_gateway(users=None) as gateway:
        for number in range(3):
            await gateway.store.put(f"a{number}", bytes(900 * KIB))
        caller = await gateway.connect(transport)
        tracemalloc.start()
        try:
            await caller.call(name, **fields)
            assert tracemalloc.get_traced_memory()[1] < 1800 * KIB
        finally:
            tracemalloc.stop()
        assert error in caller.received


async def test_cancelled_reads_leave_the_queue_for_memory(autojump_clock, monkeypatch):
    monkeypatch.setattr(limits, "POOL_BYTES", 500 * KIB)
    async with running_gateway(users=None) as gateway:
        await gateway.store.put("a", bytes(300 * KIB))
        async with GrpcClient.connected(gateway.listener.connect(), reads=False) as stalled:
            calls = [await stalled.start(PATHS["range"][0]) for _ in range(3)]
            for call in calls:
                await call.send(rpc.RangeRequest(**RANGE), end=True)
            await trio.sleep(1)
            for call in reversed(calls):
                await call.cancel()
            await trio.sleep(1)
            assert 0 == gateway.limits.held_bytes
        assert 1 == (await gateway.client.get(**RANGE)).count


async def test_a_large_transaction_response_is_converted_within_the_pool(autojump_clock, monkeypatch):
    txn = {"success": [{"request_range": {"key": b"k", "range_end": b"l"}}]}
    async with running_gateway(users=None) as gateway:
        await gateway.store.update({f"k{number}": "x" * 200 for number in range(300)})
        http = HttpClient(gateway.listener.connect())
        assert 300 == len((await http.call("/v3/kv/txn", txn))[1]["responses"][0]["response_range"]["kvs"])
        monkeypatch.setattr(limits, "POOL_BYTES", 200 * KIB)
        assert 429 == (await http.call("/v3/kv/txn", txn))[0]


async def test_watches_whose_events_do_not_fit_catch_up_later(autojump_clock, monkeypatch):
    """They lose nothing, and hold no more than the pool in the meantime."""
    monkeypatch.setattr(limits, "POOL_BYTES", 400 * KIB)
    async with running_gateway(users=None) as gateway:
        stream = await gateway.client.watch()
        for _ in range(10):
            await stream.create(b"a")
        gateway.client.client.reads = False
        revisions = [await gateway.store.put("a", bytes(50 * KIB)) for _ in range(3)]
        await trio.sleep(10)
        assert 50 * KIB < gateway.limits.held_bytes <= limits.POOL_BYTES
        for stream_id in None, stream.call.id:
            gateway.client.client.h2.increment_flow_control_window(10_000 * KIB, stream_id)
        await gateway.client.client.flush()
        seen = {watch_id: [] for watch_id in range(10)}
        while sum(map(len, seen.values())) < 30:
            response = await stream.receive()
            seen[response.watch_id] += [event.kv.mod_revision for event in response.events]
        assert [revisions] * 10 == list(seen.values())


async def test_queued_events_are_sent_even_if_the_pool_has_filled_up_since(autojump_clock, monkeypatch):
    async with running_gateway(users=None) as gateway:
        stream = await gateway.client.watch()
        await stream.create(b"a")
        gateway.client.client.reads = False
        for _ in range(2):
            await gateway.store.put("a", bytes(150 * KIB))
            await trio.sleep(1)
        monkeypatch.setattr(limits, "POOL_BYTES", 0)
        for stream_id in None, stream.call.id:
            gateway.client.client.h2.increment_flow_control_window(10_000 * KIB, stream_id)
        await gateway.client.client.flush()
        assert 2 == len(await stream.events(2))


async def test_watch_keys_count_towards_the_memory_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr(limits, "POOL_BYTES", 400 * KIB)
    async with running_gateway(users=None) as gateway:
        stream = await gateway.client.watch()
        reasons = [(await stream.create(bytes(30 * KIB))).cancel_reason for _ in range(4)]
        assert ("", True) == (reasons[0], "no memory left" in reasons[-1])


@pytest.mark.portable
async def test_a_lease_is_renewed_while_the_pool_is_full(autojump_clock, monkeypatch):
    async with running_gateway(users=None) as gateway:
        lease = await gateway.store.grant_lease(60)
        calls = [await gateway.client.client.start(PATHS["keepalive"][0]) for _ in range(20)]
        await trio.sleep(1)
        monkeypatch.setattr(limits, "POOL_BYTES", 0)
        for _ in range(200):
            await calls[0].send(rpc.LeaseKeepAliveRequest(id=lease))
            assert 60 == (await calls[0].receive(rpc.LeaseKeepAliveResponse)).ttl


# -- deadlines ---------------------------------------------------------------------------------------------------------


@each_transport
@pytest.mark.parametrize("name", ["put", slow("watch")])
@pytest.mark.parametrize("is_user", [False, True])
async def test_a_trickled_request_times_out(transport, name, is_user, autojump_clock):
    async with running_gateway() as gateway:
        caller = await gateway.connect(transport, gateway.token if is_user else "")
        fields = {"key": bytes(100)}
        for byte in await caller.begin(name, **(fields if name == "put" else {"create_request": fields})):
            if caller.is_closed or caller.received:
                break
            await caller.send(bytes([byte]))
            await trio.sleep(2)
        assert trio.current_time() == pytest.approx(60 if is_user else 9, abs=3)
        assert is_user == (b"timed out waiting" in caller.received)


@each_transport
@pytest.mark.parametrize(
    ("name", "fields"), [("watch", {"create_request": {"key": b"a"}}), ("keepalive", {}), ("observe", {"name": b"a"})]
)
async def test_a_refused_stream_does_not_keep_its_connection(transport, name, fields, autojump_clock):
    async with running_gateway() as gateway:
        guest = await gateway.connect(transport, "616e6e.1.forged")
        await guest.call(name, **fields)
        assert b"invalid auth token" in guest.received
        await trio.sleep(10)
        assert guest.is_closed


async def test_pings_do_not_keep_an_unauthenticated_client_connected(autojump_clock):
    async with running_gateway() as gateway:
        client = gateway.client.client
        for _ in range(8):
            client.h2.ping(b"12345678")
            await client.flush()
            await trio.sleep(1)
        await trio.sleep(2)
        assert client.closed.is_set()


async def test_a_tls_handshake_times_out(autojump_clock):
    async with serving({}, tls=lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)) as listener:
        stream = listener.connect()
        await stream.send_all(b"\x16\x03")
        assert b"" == await stream.receive_some()
        assert trio.current_time() == pytest.approx(9)


async def test_an_unauthenticated_client_may_keep_polling_health(autojump_clock):
    async with running_gateway() as gateway:
        http = HttpClient(gateway.listener.connect())
        for _ in range(5):
            await trio.sleep(5)
            assert 200 == (await http.call("/health", method="GET"))[0]


async def test_a_connection_that_logged_in_outlives_its_token(autojump_clock, monkeypatch):
    """A large request with the expired token gets the error that prompts a new login, even on a new connection."""
    async with running_gateway() as gateway, GrpcClient.connected(gateway.listener.connect()) as connection:
        client, request = Client(connection, None), rpc.PutRequest(key=b"a", value=bytes(200 * KIB))
        token = await log_in(client)
        await trio.sleep(20)
        later = time.time() + 400
        monkeypatch.setattr(time, "time", lambda: later)
        async with GrpcClient.connected(gateway.listener.connect()) as new:
            for one in client, Client(new, None):
                with pytest.raises(GrpcError) as raised:
                    await one.call("KV/Put", request, token=token)
                assert Status.UNAUTHENTICATED == raised.value.status
        await client.call("KV/Put", request, token=await log_in(client))


# -- connections -------------------------------------------------------------------------------------------------------


@pytest.fixture
def few_connections(monkeypatch):
    monkeypatch.setattr(limits, "GUESTS_MAX", 3)
    monkeypatch.setattr(limits, "TRUSTED_MAX", 3)


@pytest.mark.fast_cases(first=1)
@each_transport
@pytest.mark.parametrize(
    ("users", "has_token"), [(USERS, False), slow(USERS, True), slow(None, False)], ids=["guests", "users", "no users"]
)
@pytest.mark.parametrize("behavior", ["silent", "unfinished", "refused watch", "unread"])
async def test_stalled_connections_are_evicted_to_make_room_for_users(
    transport, users, has_token, behavior, few_connections, autojump_clock
):
    """An established watch is not disturbed."""
    async with running_gateway(users) as gateway:
        await gateway.store.put("a/large", bytes(100 * KIB))
        watcher = await gateway.connect(transport, gateway.token)
        await watcher.call("watch", create_request={"key": b"a/check"})
        for _ in range(4):
            caller = await gateway.connect(transport, gateway.token if has_token else "", reads=behavior != "unread")
            await trio.sleep(1.1)
            if behavior == "unfinished":
                await caller.send((await caller.begin("put", key=b"a"))[:-1])
            elif behavior == "refused watch":
                await caller.call("watch", create_request={"key": b"c", "range_end": b"b"})
            elif behavior == "unread":
                await caller.call("range", key=b"a/large")
        await trio.sleep(1.1)
        watcher.received.clear()
        await gateway.check_serves_a_user()
        assert watcher.received
        assert not watcher.is_closed


async def test_reconnecting_guests_do_not_interrupt_a_login(few_connections, autojump_clock):
    """A new connection is safe for a second, however quickly others arrive."""

    async def reconnect():
        while True:
            await gateway.listener.connect().receive_some()

    async with running_gateway() as gateway, trio.open_nursery() as nursery:
        for _ in range(6):
            nursery.start_soon(reconnect)
        await trio.sleep(1)
        async with GrpcClient.connected(gateway.listener.connect()) as connection:
            await connection.granted.park()  # the gateway has sent its settings
            await trio.sleep(0.9)
            assert await log_in(Client(connection, None))
        nursery.cancel_scope.cancel()


async def test_the_host_with_the_most_unauthenticated_connections_loses_one_first(few_connections):
    shared = limits.Limits()
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(shared.connected(f"{host}:1")) for host in "abbb"]
        assert [False, True, False, False] == [client.is_displaced for client in clients]


@pytest.mark.portable
@each_transport
async def test_a_connection_is_refused_if_all_others_are_in_use(transport, few_connections, autojump_clock, caplog):
    async with running_gateway() as gateway:
        callers = []
        for _ in range(4):
            callers.append(await gateway.connect(transport, gateway.token))
            await callers[-1].call("watch", create_request={"key": b"a"})
        await trio.sleep(130)
        assert [False, False, False, True] == [caller.is_closed for caller in callers]
        assert "connection refused: too many clients" in caplog.text


async def test_unauthenticated_and_authenticated_clients_get_alternating_time_slices():
    """Otherwise new connections would time out behind busy users, or users would wait behind a flood of guests."""
    shared, order = limits.Limits(), []

    async def work(name, time_slice):
        async with time_slice:
            order.append(name)

    async with trio.open_nursery() as nursery, shared.time_slice:
        for name, time_slice in [("user", shared.time_slice)] * 3 + [("guest", shared.guest_time_slice)] * 4:
            nursery.start_soon(work, name, time_slice)
        await trio.testing.wait_all_tasks_blocked()
    assert [*["guest", "user"] * 3, "guest"] == order
    assert not shared.time_slice.locked()
