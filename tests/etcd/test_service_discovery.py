"""Tests for examples/service_discovery, in which Python and Go clients discover servers through the map."""

import re
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import trio
from go_programs import build_go
from support.programs import with_free_ports

from replikv import Cluster
from replikv.demo.ports import HOST, free_ports
from replikv.etcd import EtcdGateway
from replikv.recipes import ServiceRegistry

grpc = pytest.importorskip("grpc", reason="grpcio is not installed")

EXAMPLE = Path(__file__).parents[2] / "examples" / "service_discovery"
TRANSCRIPT = r"""three servers +a: 20  b: 20  c: 20
d has joined +a: 15  b: 15  c: 15  d: 15
b has stopped, and is not listed +a: 20  c: 20  d: 20
c was killed, and is still listed +a: \d+  d: \d+  failed: \d
c's lease has expired +a: 30  d: 30
"""


def test_the_manual_shows_how_to_run_the_example_and_what_it_prints():
    page = (EXAMPLE.parents[1] / "docs" / "etcd.md").read_text("utf-8")
    assert re.search(re.escape("$ pip install grpcio\n$ python examples/service_discovery\n") + TRANSCRIPT, page)


@pytest.mark.slow
@pytest.mark.posix("stops servers with SIGTERM")
def test_the_example_discovers_the_running_servers(tmp_path):
    """Calls are spread evenly over the registered servers. A call or two fail after a server is killed."""
    shutil.copy(EXAMPLE / "server.py", tmp_path)
    (tmp_path / "__main__.py").write_text(with_free_ports((EXAMPLE / "__main__.py").read_text("utf-8")), "utf-8")
    done = subprocess.run(
        [sys.executable, "-W", "error", str(tmp_path)], capture_output=True, text=True, timeout=110, check=False
    )
    assert (0, "") == (done.returncode, done.stderr), done.stdout
    assert re.fullmatch(TRANSCRIPT, done.stdout), done.stdout


def call(address, name):
    with grpc.insecure_channel(address) as channel:
        return channel.unary_unary("/Greeter/Greet")(name, timeout=10)


async def wait_listed(registry, addresses):
    async for endpoints in registry.watch("greeter"):
        if addresses == {endpoint.address for endpoint in endpoints}:
            return


@pytest.fixture
def program(tmp_path):
    """Build the Go server. This is a fixture because skipping inside an async test loses the reason."""
    return build_go(EXAMPLE / "go" / "main.go", tmp_path)


@pytest.mark.slow
async def test_go_and_python_find_each_others_servers(program, monkeypatch):
    """Go uses etcd's gRPC resolver, and Python uses a ServiceRegistry."""
    monkeypatch.syspath_prepend(EXAMPLE)
    import server  # noqa: PLC0415 - importable only after the line above

    python, go = (f"{HOST}:{port}" for port in free_ports(2))
    async with (
        Cluster("a") as cluster,
        EtcdGateway(cluster, f"{HOST}:0", json=["services/"]) as gateway,
        trio.open_nursery() as nursery,
    ):
        registry = ServiceRegistry(cluster.store)
        with server.serving("python", python):
            async with registry.register("greeter", python, metadata={"Op": 0, "Addr": python}):
                command = [str(program), gateway.address, go]
                process = await nursery.start(partial(trio.run_process, command, stdout=subprocess.PIPE))
                await wait_listed(registry, {python, go})
                assert {"Op": 0, "Addr": go, "Metadata": None} == cluster.store[f"services/greeter/{go}"]
                assert b"hello Python, this is go" == await trio.to_thread.run_sync(call, go, b"Python")
                answers = b""
                while not {b"python", b"go"} <= set(answers.split()):
                    answers += await process.stdout.receive_some()
                process.send_signal(signal.SIGTERM)
                await wait_listed(registry, {python})
