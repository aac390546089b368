"""``replikv run``: a standalone peer that serves etcd clients."""

import contextlib
import json
import subprocess
import sys
import time

import pytest
import trio
from grpc_client import GrpcClient
from servers import running_peer

from replikv.cli import main
from replikv.demo.ports import HOST, free_ports
from replikv.etcd.rpc import PutRequest, PutResponse, RangeRequest, RangeResponse

ANY = f"{HOST}:0"


async def put(address, key, value):
    async with client(address) as connected:
        await connected.unary("/etcdserverpb.KV/Put", PutRequest(key=key, value=value), PutResponse)


async def get(address, key):
    async with client(address) as connected:
        found = await connected.unary("/etcdserverpb.KV/Range", RangeRequest(key=key), RangeResponse)
        return [kv.value for kv in found.kvs]


@contextlib.asynccontextmanager
async def client(address):
    host, _, port = address.rpartition(":")
    async with GrpcClient.connected(await trio.open_tcp_stream(host, int(port))) as connected:
        yield connected


@pytest.mark.slow
def test_run_needs_only_a_data_directory(tmp_path):
    """A single peer is ready once it prints its first line, and keeps its data across a restart. The directory can also
    be set in a config file.
    """
    with running_peer("--data-dir", tmp_path / "data") as (node_id, address):
        assert "a" == node_id
        trio.run(put, address, b"myKey", b"this is etcd")
    file = tmp_path / "a.toml"
    file.write_text(f'data_dir = "{tmp_path / "data"}"\nset = {{ request_timeout_s = 30 }}\n', "utf-8")
    with running_peer("--config", file) as (_, address):
        assert [b"this is etcd"] == trio.run(get, address, b"myKey")


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "zone"), [((), "node-1"), (("--set", "zone=rack-2"), "rack-2")])
def test_the_zone_defaults_to_the_environment_variable(tmp_path, monkeypatch, capsys, arguments, zone):
    monkeypatch.setenv("REPLIKV_ZONE", "node-1")
    with running_peer("--data-dir", tmp_path / "data", *arguments):
        recorded, deadline = "", time.monotonic() + 30
        while not recorded and time.monotonic() < deadline:  # the leader records the zone shortly after its election
            assert 0 == main(["members", "--json", "--data-dir", str(tmp_path / "data")])
            recorded = json.loads(capsys.readouterr().out)["a"]["zone"]
    assert zone == recorded


@pytest.mark.slow
def test_further_peers_join_and_serve_the_same_map(tmp_path):
    a, b = (f"{HOST}:{port}" for port in free_ports(2))
    with running_peer("--data-dir", tmp_path / "a", "--address", a) as (_, first):
        trio.run(put, first, b"k", b"v")
        with running_peer("--data-dir", tmp_path / "b", "--node-id", "b", "--address", b, "--join", a) as (
            node_id,
            second,
        ):
            assert "b" == node_id
            assert [b"v"] == trio.run(get, second, b"k")


@pytest.mark.slow
def test_a_port_in_use_exits_with_1_and_names_the_address(tmp_path, capsys):
    with running_peer("--data-dir", tmp_path / "a") as (_, address):
        assert 1 == main(["run", "--data-dir", str(tmp_path / "b"), "--etcd", address])
    expected = f"replikv run: the etcd gateway cannot listen on {address}: Address already in use; "
    advice = "stop the program or gateway that has it, or choose a different port\n"
    assert expected + advice == capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--etcd", "2379"], "'2379' is not a valid listen address; expected host:port, as in 127.0.0.1:2379"),
        (["--members", "a=127.0.0.1:1", "b"], "--members has no address for 'b': write b=HOST:PORT"),
        (["--set", "keys=1"], "--set keys=1: unknown setting 'keys'"),
        (["--set", "keys_max=many"], "--set keys_max=many: the value must be of type int"),
        (["--set", "lease_reads=true", "keys_max=0"], "keys_max must be finite and greater than 0, not 0"),
        (["--join", "127.0.0.1:1", "--address", "127.0.0.1:2"], "node_id is missing"),
    ],
)
def test_invalid_arguments_exit_with_1_and_an_explanation(arguments, expected, tmp_path, capsys):
    assert 1 == main(["run", "--data-dir", str(tmp_path), *arguments])
    assert expected in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("dir = 'a'", "unknown argument 'dir'; choose from address, backup, data-dir"),
        ("a", "is not valid TOML: "),
        ("data-dir = 'a'\netcd = '127.0.0.1:0'\n[users.ann]", "the user 'ann' needs a password"),
        ("data-dir = 'a'\netcd = '127.0.0.1:0'\netcd-cert = 'no.pem'", "cannot read the TLS certificate"),
        ("data-dir = 'a'\netcd = '127.0.0.1:0'\netcd-client-ca = 'ca.pem'", "need --etcd-cert"),
        ("data-dir = 'a'\nset = { keys = 1 }", "--set keys=1: unknown setting 'keys'"),
        ("data-dir = 'a'\nnode-id = 'a'\naddress = '127.0.0.1:2'\njoin = ['1']", "'1'"),
    ],
)
def test_an_invalid_config_file_exits_with_1_and_an_explanation(text, expected, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the directory "a" is made there
    file = tmp_path / "a.toml"
    file.write_text(text, "utf-8")
    assert 1 == main(["run", "--config", str(file)])
    assert expected in capsys.readouterr().err


@pytest.mark.slow
def test_a_missing_dependency_is_reported_with_its_install_command(tmp_path):
    program = "import sys; sys.modules['h2'] = None; from replikv.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "run", "--data-dir", str(tmp_path), "--etcd", ANY]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (1, "") == (done.returncode, done.stdout)
    assert "replikv run: replikv.etcd needs the package h2: pip install 'replikv[etcd]'\n" == done.stderr
