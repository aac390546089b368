"""The control socket of a running peer: its calls, and how it handles slow, broken and unauthorized clients."""

import contextlib
import json
import os
import socket
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio
from support.control_sockets import write_address_file
from support.systems import WINDOWS, refuse_unix_sockets

from replikv import (
    Cluster,
    ConfigurationError,
    EncodingError,
    FutureRevisionError,
    MemoryNetwork,
    MemoryTransport,
    Settings,
    UnavailableError,
    recipes,
)
from replikv.control.client import ControlClient, NoPeerError, open_connection
from replikv.control.listener import Handshakes, listen
from replikv.control.protocol import LINE_BYTES_MAX
from replikv.control.server import CALLS_MAX, CLIENTS_MAX
from replikv.storage.socket_files import HOST, random_field

in_thread = trio.to_thread.run_sync


@pytest.fixture(autouse=True, params=[pytest.param("unix", marks=pytest.mark.linux("uses a Unix socket")), "tcp"])
def _channel(request, monkeypatch):
    if request.param == "tcp":
        refuse_unix_sockets(monkeypatch)


@contextlib.asynccontextmanager
async def peer(directory, **settings):
    """A peer on disk, with its socket."""
    async with Cluster("a", data_dir=directory, settings=Settings(**settings)) as cluster:
        await cluster.wait_leader()
        yield cluster


def ask(path, call, /, **arguments):
    """One call on a connection of its own."""
    with ControlClient(path) as client:
        return client.call(call, **arguments)


async def test_calls_match_the_methods_of_cluster_and_store(tmp_path):
    async with peer(tmp_path / "a") as cluster:
        store = cluster.store
        call = partial(ask, tmp_path / "a" / "control.sock")

        async def asked(name, /, **arguments):
            return await in_thread(partial(call, name, **arguments))

        assert await asked("put", key="a", value={"$bytes": "AAE="}) == store.revision
        assert store["a"] == b"\x00\x01"
        assert (await asked("get", key="a"))["value"] == {"$bytes": "AAE="}
        assert await asked("get", key="b") is None
        assert await asked("put", key="a", value=2, if_revision=0) is None
        assert await asked("put", key="b", value=2, if_revision=0) == store.revision
        assert await asked("update", values={"c": 1, "d": 2}) == store.revision
        assert await asked("delete", key="c") == 1
        assert await asked("delete", prefix="") == 3
        await asked("put", key="short", value=1, ttl_s=60)
        assert store.entry("short").lease in store.leases()
        assert (await asked("status"))["leader"] == "a"
        assert await asked("doctor") == cluster.doctor()
        assert (await asked("backup", path=str(tmp_path / "backup")))["keys"] == 1
        assert (tmp_path / "backup").exists()


async def test_errors_keep_their_exception_class(tmp_path):
    """The client raises what the store would raise. An unknown call or argument raises ConfigurationError."""
    async with peer(tmp_path / "a"):
        for expected, name, arguments in [
            (ConfigurationError, "fetch", {}),
            (ConfigurationError, "put", {"kex": 1}),
            (ConfigurationError, "delete", {}),
            (ConfigurationError, "backup", {"path": "relative"}),
            (ConfigurationError, "lock", {"name": "a/b"}),
            (EncodingError, "put", {"key": 1, "value": 2}),
            (EncodingError, "put", {"key": "a", "value": {"$nonsense": 2}}),
            (EncodingError, "search", {"text": 1}),
            (ConfigurationError, "search", {"limit": 0}),
            (ConfigurationError, "changes", {"limit": "1"}),
            (EncodingError, "history", {"key": None}),
            (FutureRevisionError, "get", {"key": "a", "revision": 10**9}),
        ]:
            with pytest.raises(expected):
                await in_thread(partial(ask, tmp_path / "a" / "control.sock", name, **arguments))


async def test_a_lock_is_held_until_its_client_disconnects(tmp_path):
    """In the meantime, a client that does not want to wait is told that the lock is held."""
    async with peer(tmp_path / "a") as cluster:
        path = tmp_path / "a" / "control.sock"

        def use():
            with ControlClient(path) as first:
                holding = first.items("lock", name="reports")
                held = next(holding)
                with pytest.raises(Exception, match="is held"), ControlClient(path) as second:
                    next(second.items("lock", name="reports", wait=False))
                return held

        held = await in_thread(use)
        with trio.fail_after(10):
            while held["key"] in cluster.store:  # noqa: ASYNC110 - the peer sees the end of the connection
                await trio.sleep(0.01)


async def test_a_lock_reports_its_remaining_time(tmp_path):
    """With ``heartbeat_s``, the client gets periodic updates until another thread ends the call or closes the
    client.
    """
    async with peer(tmp_path / "a"):

        def use(end):
            with ControlClient(tmp_path / "a" / "control.sock") as client:
                items = client.items("lead", name="reports", heartbeat_s=0.01)
                assert next(items)["token"]
                assert 5 < next(items)["remaining_s"] < 10
                listener = threading.Thread(target=lambda: ended.append(list(items)))
                listener.start()
                if end:
                    client.end()
                    listener.join()
            return listener

        ended = []
        await in_thread(use, True)
        assert 1 == len(ended)
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(threading, "excepthook", lambda error: ended.append(error.exc_type))
            await in_thread((await in_thread(use, False)).join)
        assert NoPeerError is ended[1]


async def test_a_stream_raises_no_peer_error_if_its_client_closes_between_two_reads(tmp_path):
    def use():
        with ControlClient(tmp_path / "a" / "control.sock") as client:
            items = client.items("lead", name="reports")
            assert next(items)["token"]
        with pytest.raises(NoPeerError):
            next(items)

    async with peer(tmp_path / "a"):
        await in_thread(use)


async def test_the_socket_answers_as_soon_as_the_cluster_is_open(tmp_path):
    """This works even before there is a leader. Failing to create the socket does not prevent the peer from
    starting.
    """
    transport = MemoryTransport(MemoryNetwork())
    async with Cluster("a", data_dir=tmp_path / "a", members={"a": "a:1", "b": "b:1"}, transport=transport):
        assert "a" == (await in_thread(ask, tmp_path / "a" / "control.sock", "status"))["node_id"]
    unusable = Settings(control_socket=str(tmp_path / "there" / "is" / "none"))
    async with Cluster("a", data_dir=tmp_path / "b", settings=unusable) as cluster:
        assert 1 == await cluster.store.put("key", 1)


async def test_only_the_owner_can_connect(tmp_path):
    """The socket has mode 0600, and is removed when the peer stops."""
    path = tmp_path / "a" / "control.sock"
    async with peer(tmp_path / "a"):
        assert WINDOWS or stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not path.exists()
    with pytest.raises(UnavailableError, match="no peer is listening"):
        await in_thread(ControlClient, path)


async def test_a_left_over_socket_is_replaced(tmp_path):
    """A killed process leaves its socket file behind, which must not prevent the next start."""
    (tmp_path / "a").mkdir()
    path = tmp_path / "a" / "control.sock"
    listen(path, 1)[0].close()
    async with peer(tmp_path / "a"):
        assert await in_thread(ask, path, "doctor") == []


async def test_a_setting_moves_or_disables_the_socket(tmp_path):
    """An empty path disables the socket. An in-memory peer has a socket only if the path is absolute."""
    async with Cluster("a", data_dir=tmp_path / "a", settings=Settings(control_socket="")) as cluster:
        await cluster.wait_leader()
        assert not (tmp_path / "a" / "control.sock").exists()
    path = tmp_path / "elsewhere"
    async with Cluster("a", settings=Settings(control_socket=str(path))) as cluster:
        await cluster.wait_leader()
        assert (await in_thread(ask, path, "status"))["node_id"] == "a"


def raw(path, data):
    """Send bytes, and return all that the peer answers until it ends the connection."""
    with open_connection(path, 20) as client:
        with contextlib.suppress(OSError):  # the peer need not read all
            client.sendall(data)
        return [json.loads(line) for line in client.makefile("rb")]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"no json\n", "Expecting value"),
        (b"[1]\n", "a JSON object with an integer"),
        (b'{"id": "a"}\n', "a JSON object with an integer"),
        (b"x" * (LINE_BYTES_MAX + 1), "is larger than"),
        (b"[" * 100_000 + b"\n", "nested too deeply"),
        (b"\xff\xfe\n", ""),
    ],
    ids=["text", "list", "id", "long", "deep", "bytes"],
)
async def test_a_malformed_request_closes_the_connection(tmp_path, data, reason):
    """The client is told why, and the peer keeps working."""
    async with peer(tmp_path / "a") as cluster:
        *_, last = await in_thread(raw, tmp_path / "a" / "control.sock", data)
        assert last["id"] is None
        assert reason in last["message"]
        await cluster.store.put("a", 1)


async def test_a_client_that_does_not_read_does_not_block_the_peer_or_other_clients(tmp_path):
    async with peer(tmp_path / "a") as cluster:
        await cluster.store.put("large", "x" * 1_000_000)
        path = tmp_path / "a" / "control.sock"
        with await in_thread(open_connection, path, 20) as client:
            request = b"".join(b'{"id": %d, "call": "get", "arguments": {"key": "large"}}\n' % n for n in range(100))
            await in_thread(client.sendall, request)
            await cluster.store.put("a", 1)
            assert await in_thread(ask, path, "doctor") == []


async def test_the_number_of_clients_is_limited(tmp_path):
    """A client over the limit gets an error, and the existing clients are unaffected."""
    async with peer(tmp_path / "a"):
        path = tmp_path / "a" / "control.sock"

        def use():
            with contextlib.ExitStack() as stack:
                clients = [stack.enter_context(ControlClient(path)) for _ in range(CLIENTS_MAX)]
                assert clients[-1].call("doctor") == []
                with ControlClient(path) as other, pytest.raises(ConfigurationError, match=r"already has .* clients"):
                    other.call("doctor")
                assert clients[0].call("doctor") == []

        await in_thread(use)


@pytest.mark.parametrize(
    ("answer", "refusal"),
    [
        ({"id": 0, "result": None}, None),
        ({"id": 0, "error": "ClusterClosedError", "message": "still starting"}, None),
        ({"id": 0, "error": "ConfigurationError", "message": "unknown call"}, "a release of replikv before 0.7.0"),
        ({"id": None, "error": "ConfigurationError", "message": "too many clients"}, "too many clients"),
    ],
)
def test_a_peer_whose_greeting_names_no_release_must_know_a_call_of_0_7(tmp_path, answer, refusal):
    def serve():
        with listener.accept()[0] as connection, connection.makefile("rb") as lines:
            connection.sendall(address.challenge(lines.readline().strip(), random_field()))
            lines.readline()
            connection.sendall(b'{"replikv-control": 1, "node": "a"}\n')
            lines.readline()
            connection.sendall(json.dumps(answer).encode() + b"\n")

    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor() as pool:
        address = write_address_file(tmp_path / "control.sock", listener)
        pool.submit(serve)
        expected = pytest.raises(ConfigurationError, match=refusal) if refusal else contextlib.nullcontext()
        with expected, ControlClient(tmp_path / "control.sock"):
            pass


async def test_requests_above_the_per_client_limit_are_queued_and_all_answered(tmp_path):
    async with peer(tmp_path / "a"):
        count = 3 * CALLS_MAX
        requests = b"".join(
            b'{"id": %d, "call": "put", "arguments": {"key": "a", "value": 1}}\n' % n for n in range(count)
        )

        def use():
            with open_connection(tmp_path / "a" / "control.sock", 20) as client:
                client.sendall(requests)
                lines = client.makefile("rb")
                return [json.loads(next(lines)) for _ in range(count + 1)]

        assert {answer["id"] for answer in (await in_thread(use))[1:]} == set(range(count))


@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")  # the fork is deliberate
async def test_a_forked_child_closes_its_inherited_connections(tmp_path):
    """A client sees the connection close when the peer stops, not when the last child process exits."""
    read, write = os.pipe()
    with contextlib.ExitStack() as stack:
        async with peer(tmp_path / "a"):
            client = stack.enter_context(await in_thread(open_connection, tmp_path / "a" / "control.sock", 20))
            assert await in_thread(client.recv, 1000)  # the greeting: the peer has accepted the connection
            child = await in_thread(_fork_and_wait, read, write)
        assert await in_thread(client.recv, 1000) == b""
    os.close(write)
    os.close(read)
    assert await in_thread(os.waitpid, child, 0) == (child, 0)


def _fork_and_wait(read, write):
    """A child that lives until the parent closes its pipe."""
    child = os.fork()
    if child == 0:
        os.close(write)
        os.read(read, 1)
        os._exit(0)
    return child


async def test_a_client_can_inspect_keys_history_and_holders(tmp_path):
    """Covers key search, recent changes, a key's history, and lock and leadership holders. Large values are omitted."""
    async with peer(tmp_path / "a") as cluster:
        store = cluster.store
        call = partial(ask, tmp_path / "a" / "control.sock")
        await store.update({f"keys/{number:04}": number for number in range(1_000)})
        await store.put("flags/Dark", True)
        await store.put("flags/dark", "x" * 5_000)
        await store.delete("flags/Dark")
        async with store.lease(10) as lease:
            await store.put("flags/Dark", 2, lease=lease)

        found = await in_thread(partial(call, "search", text="DARK"))
        assert [("flags/dark", 5_003)] == [(each["key"], each["bytes"]) for each in found["found"]]
        assert "value" not in found["found"][0]
        names, start = [], ""
        while start is not None:
            page = await in_thread(partial(call, "search", text="keys", start=start, limit=300))
            names += [each["key"] for each in page["found"]]
            start = page["next"]
        assert names == list(store.keys("keys/"))

        changes = await in_thread(partial(call, "changes", limit=5))
        kinds = ["expire", "put", "delete", "put", "put"]
        assert kinds == [each["kind"] for each in changes]
        assert list(range(store.revision, store.revision - 5, -1)) == [each["revision"] for each in changes]
        assert 100 == len(await in_thread(partial(call, "changes", limit=100)))

        history = await in_thread(partial(call, "history", key="flags/Dark"))
        assert ["expire", "put", "delete", "put"] == [each["kind"] for each in history]
        assert [2, True] == [each["value"] for each in history if "value" in each]
        assert kinds[:1] == [
            each["kind"] for each in await in_thread(partial(call, "history", key="flags/Dark", limit=1))
        ]
        assert [] == await in_thread(partial(call, "history", key="absent"))

        lock = recipes.ReadWriteLock(store, "catalogue", owner="ann")
        async with cluster.leading("a/b%"), recipes.Lock(store, "reports", owner="bob"), lock.read():
            held = await in_thread(call, "holders")
        assert [
            ("leadership", "a/b%", ["a"], 0),
            ("lock", "reports", ["bob"], 0),
            ("read-write lock", "catalogue", ["ann"], 0),
        ] == [(each["kind"], each["name"], [one["owner"] for one in each["holders"]], each["waiting"]) for each in held]


async def test_a_client_can_connect_as_soon_as_the_socket_is_there(tmp_path):
    """The file appears only once the peer is listening."""

    def connect_early(path):
        while not path.exists():
            pass
        open_connection(path, 20).close()

    for number in range(50):
        path = tmp_path / f"{number}.sock"
        with contextlib.ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(in_thread, connect_early, path)
                listener, address = await in_thread(listen, path, 1)
                stack.enter_context(listener)
                if address is not None:
                    async with await trio.SocketListener(trio.socket.from_stdlib_socket(listener)).accept() as stream:
                        assert await Handshakes(address).admit(stream)
