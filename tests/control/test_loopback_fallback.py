"""The control socket's fallback to loopback TCP: when it is used, how clients authenticate, and stale address files."""

import contextlib
import ctypes
import hashlib
import hmac
import json
import os
import re
import shutil
import socket
import subprocess
import urllib.request
from functools import partial

import pytest
import trio
from structlog.testing import capture_logs
from support.systems import WINDOWS, WINE, refuse_unix_sockets

from replikv import Cluster, __version__
from replikv.control.client import ControlClient, NoPeerError, socket_of
from replikv.control.listener import HANDSHAKES_MAX
from replikv.control.server import CLIENTS_MAX
from replikv.storage.socket_files import HOST, LoopbackAddress

in_thread = trio.to_thread.run_sync

NONCE = b"0" * 64


@pytest.fixture
def path(tmp_path):
    return tmp_path / "a" / "control.sock"


@pytest.fixture
async def cluster(path, monkeypatch):
    refuse_unix_sockets(monkeypatch)
    async with Cluster("a", data_dir=path.parent) as cluster:
        await cluster.wait_leader()
        yield cluster


def put(path, **options):
    with ControlClient(path, **options) as client:
        return client.call("put", key="password", value="hunter2")


def dial(path):
    return socket.create_connection((HOST, json.loads(path.read_bytes())["port"]), timeout=20)


def read_to_end(connection):
    received = b""
    with contextlib.suppress(ConnectionError):
        while data := connection.recv(4096):
            received += data
    return received


def write_address(path, port):
    path.parent.mkdir()
    path.write_bytes(LoopbackAddress(port, b"1" * 64).encode(path))


@pytest.mark.linux("other systems have no Unix socket to prefer")
async def test_a_unix_socket_is_preferred(path):
    async with Cluster("a", data_dir=path.parent):
        assert path.is_socket()


async def test_the_fallback_is_logged_and_leaves_nothing_behind(path, monkeypatch):
    refuse_unix_sockets(monkeypatch)
    with capture_logs() as logs:
        async with Cluster("a", data_dir=path.parent):
            port = LoopbackAddress.read(path).port
            assert [path] == list(path.parent.glob("control.sock*"))
    assert [port] == [line["port"] for line in logs if line["event"] == "control socket uses TCP"]
    assert [] == list(path.parent.glob("control.sock*"))


async def test_the_cli_accepts_the_path_of_the_address_file(cluster, path):
    assert path == socket_of(path) == socket_of(path.parent)


async def test_a_client_written_from_the_specification_can_authenticate(cluster, path):
    def use():
        address = json.loads(path.read_bytes())
        assert (1, str(path)) == (address["replikv-control-address"], address["path"])

        def proof(*words):
            return hmac.new(address["token"].encode(), b" ".join(words), hashlib.sha256).hexdigest().encode()

        with dial(path) as connection, connection.makefile("rb") as lines:
            connection.sendall(NONCE + b"\n")
            peer_nonce, peer_proof = lines.readline().split()
            assert proof(b"peer", NONCE, peer_nonce) == peer_proof
            connection.sendall(proof(b"client", NONCE, peer_nonce) + b"\n")
            assert {"replikv-control": 1, "node": "a", "release": __version__} == json.loads(lines.readline())

    await in_thread(use)


def test_an_address_file_in_format_1_can_be_read(path):
    path.parent.mkdir()
    path.write_bytes(b'{"replikv-control-address": 1, "port": 50123, "token": "ab12", "path": "/gone/control.sock"}\n')
    assert LoopbackAddress(50123, b"ab12") == LoopbackAddress.read(path)


@pytest.mark.parametrize("attempt", ["guess", "echo", "replay", "skip"])
async def test_a_client_without_the_token_gets_nothing_and_changes_nothing(cluster, path, attempt):
    request = b'{"id": 1, "call": "put", "arguments": {"key": "intruder", "value": 1}}\n'

    def challenge(connection):
        connection.sendall(NONCE + b"\n")
        with connection.makefile("rb") as lines:
            return lines.readline()

    def intrude():
        with dial(path) as earlier, dial(path) as connection:
            proofs = {
                "guess": NONCE + b"\n",
                "echo": challenge(connection).partition(b" ")[2],
                "replay": LoopbackAddress.read(path).answer(NONCE, challenge(earlier)),
                "skip": b"",
            }
            connection.sendall(proofs[attempt] + request)
            return read_to_end(connection)

    assert b"" == await in_thread(intrude)
    assert await cluster.store.get("intruder") is None


async def test_a_web_page_gets_no_response(cluster, path):
    body = b'\n{"id": 1, "call": "put", "arguments": {"key": "intruder", "value": 1}}\n'
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with pytest.raises(OSError):  # noqa: PT011 - the system decides whether this is a reset or an empty response
        await in_thread(opener.open, f"http://{HOST}:{LoopbackAddress.read(path).port}/", body, 20)
    assert await cluster.store.get("intruder") is None


async def test_idle_connections_are_limited_and_do_not_lock_the_owner_out(cluster, path):
    def flood():
        with contextlib.ExitStack() as stack:
            idle = []
            for _ in range(max(HANDSHAKES_MAX, CLIENTS_MAX) + 5):
                idle.append(stack.enter_context(dial(path)))
                idle[-1].sendall(NONCE + b"\n")
                assert idle[-1].recv(1000)
            put(path)
            idle[0].settimeout(5)  # less than the timeout of a handshake
            assert b"" == read_to_end(idle[0])

    await in_thread(flood)
    assert "hunter2" == cluster.store["password"]


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "is not the peer that wrote this file"),
        (b'{"replikv-control": 1, "node": "a"}\n', "is not the peer that wrote this file"),
        (b"%s %s\n" % (NONCE, NONCE), "is not the peer that wrote this file"),
        (None, "has not responded"),
    ],
    ids=["closes", "greets", "guesses", "silent"],
)
async def test_a_program_on_a_stale_port_receives_only_a_nonce(path, response, message):
    received = []

    def serve():
        with listener.accept()[0] as connection:
            received.append(connection.recv(4096))
            if response is not None:
                connection.sendall(response)
                connection.shutdown(socket.SHUT_WR)
            received.append(read_to_end(connection))

    with socket.create_server((HOST, 0)) as listener:
        write_address(path, listener.getsockname()[1])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_thread, serve)
            with pytest.raises(NoPeerError, match=message):
                await in_thread(partial(put, path, answer_s=0.2 if response is None else 20))
    assert b"1" * 64 not in b"".join(received)
    assert len(b"".join(received)) <= len(NONCE) + 1


async def test_a_stale_file_does_not_connect_to_another_peer_on_the_same_port(cluster, path, tmp_path):
    stale = tmp_path / "b" / "control.sock"
    write_address(stale, LoopbackAddress.read(path).port)
    with pytest.raises(NoPeerError, match="is not the peer that wrote this file"):
        await in_thread(put, stale)
    assert await cluster.store.get("password") is None


async def test_a_copied_address_file_does_not_connect_to_the_original_peer(cluster, path, tmp_path):
    copy = tmp_path / "control.sock"
    shutil.copyfile(path, copy)
    with pytest.raises(NoPeerError, match="is a copy of"):
        await in_thread(put, copy)


def test_a_stale_file_without_a_listener_means_that_no_peer_is_running(path):
    with socket.create_server((HOST, 0)) as listener:
        write_address(path, listener.getsockname()[1])
    with pytest.raises(NoPeerError, match="no peer is listening"):
        put(path, answer_s=0.5)


@pytest.mark.parametrize(
    "contents",
    [
        b"",
        b"\xff\xfe",
        b"[" * 100_000,
        b'{"replikv-control-address": 2, "port": 1, "token": "", "path": ""}',
        b'{"replikv-control-address": 1, "port": 65536, "token": "", "path": ""}',
        b'{"replikv-control-address": 1, "port": "1", "token": "", "path": ""}',
        b'{"replikv-control-address": 1, "port": 1, "token": "\\ud800", "path": "\\u0000"}',
    ],
    ids=["empty", "binary", "deep", "newer", "range", "type", "surrogate"],
)
def test_an_invalid_address_file_is_reported(path, contents):
    path.parent.mkdir()
    path.write_bytes(contents)
    with pytest.raises(NoPeerError, match="neither a socket nor an address file"):
        put(path)


@pytest.mark.posix("Windows has no file modes")
async def test_the_token_is_never_written_where_others_could_read_it(path, monkeypatch):
    """Some file systems, such as exFAT, give every file the same mode."""
    open_file = os.open

    def ignore_mode(name, *arguments, **options):
        descriptor = open_file(name, *arguments, **options)
        if "control.sock" in str(name):
            os.fchmod(descriptor, 0o644)
        return descriptor

    refuse_unix_sockets(monkeypatch)
    monkeypatch.setattr(os, "open", ignore_mode)
    with capture_logs() as logs:
        async with Cluster("a", data_dir=path.parent) as cluster:
            await cluster.store.put("key", 1)
            assert [] == list(path.parent.glob("control.sock*"))
    [warning] = [line for line in logs if line["event"] == "no control socket"]
    assert "cannot keep a file private" in warning["reason"]


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="only root can act as another user")
async def test_only_the_directorys_owner_can_read_the_address_file(tmp_path, monkeypatch):
    """Root creates the file here, as it does when a script runs with sudo."""
    refuse_unix_sockets(monkeypatch)
    os.chown(tmp_path, 1234, 1234)
    tmp_path.chmod(0o755)
    async with Cluster("a", data_dir=tmp_path):
        read = partial(subprocess.run, ["cat", "control.sock"], cwd=tmp_path, capture_output=True, check=False)
        assert b"token" in (await in_thread(partial(read, user=1234))).stdout
        assert b"" == (await in_thread(partial(read, user=4321))).stdout


@pytest.mark.skipif(not WINDOWS, reason="needs Windows: reads an access control list")
async def test_the_access_list_of_the_address_file_admits_no_other_users(cluster, path):
    def trustees(file):
        security, text = ctypes.WinDLL("advapi32"), ctypes.c_wchar_p()
        descriptor, size, dacl = ctypes.create_string_buffer(4096), ctypes.c_ulong(), 4
        assert security.GetFileSecurityW(str(file), dacl, descriptor, len(descriptor), ctypes.byref(size))
        security.ConvertSecurityDescriptorToStringSecurityDescriptorW(descriptor, 1, dacl, ctypes.byref(text), None)
        return set(re.findall(r";([^;]+)\)", text.value))

    owner = "S-1-5-21-0-0-0-1000" if WINE else "OW"  # Wine stores the list as a file mode
    assert {owner, "SY"} == trustees(path) - {"BA"}
