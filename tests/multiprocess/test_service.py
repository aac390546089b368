"""The example service and the manual's deployment files as real processes, stopped the way a supervisor stops them."""

import functools
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trustme
from support.pages import files_of
from support.programs import run_program

from replikv import Cluster, RemovedError
from replikv.demo.ports import HOST, free_ports
from replikv.recipes import ServiceRegistry

pytestmark = pytest.mark.posix("stops the service with signals")

EXAMPLE = Path(__file__).parents[2] / "examples" / "service.py"


async def read_line(process: trio.Process) -> str:
    assert process.stdout is not None
    line = b""
    while not line.endswith(b"\n"):
        received = await process.stdout.receive_some(1)
        assert received, f"it has ended after {line!r}"
        line += received
    return line.decode()


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_terminated_service_is_unlisted(number: signal.Signals, tmp_path: Path) -> None:
    """It exits with code 0 and no error, and by then the other peers no longer list its address."""
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    environment = {
        **os.environ,
        "REPLIKV_NODE": "c",
        "REPLIKV_MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        "REPLIKV_DATA_DIR": str(tmp_path / "c"),
    }
    command = [sys.executable, "-W", "error", str(EXAMPLE)]
    run = functools.partial(
        trio.run_process, command, env=environment, stdout=subprocess.PIPE, capture_stderr=True, check=False
    )
    with trio.fail_after(60):
        async with (
            trio.open_nursery() as nursery,
            Cluster("a", members=members, join=False, data_dir=tmp_path / "a") as a,
            Cluster("b", members=members, join=False, data_dir=tmp_path / "b"),
        ):
            await a.store.put("config/greeting", "good day")
            process = await nursery.start(run)
            while "is serving" not in (line := await read_line(process)):
                pass
            assert "c is serving and says good day\n" == line
            assert "c is ready: the next one may be restarted\n" == await read_line(process)
            registry = ServiceRegistry(a.store)
            await a.store.barrier()
            assert [members["c"]] == [endpoint.address for endpoint in registry.resolve("greeter")]
            await a.store.put("config/greeting", "hello")
            assert "config/greeting is now 'hello'\n" == await read_line(process)
            process.send_signal(number)
            assert "c has stopped\n" == await read_line(process)
            assert 0 == await process.wait()
            await a.store.barrier()
            assert [] == registry.resolve("greeter")


@pytest.mark.slow
async def test_the_remove_script_removes_a_running_member(tmp_path: Path) -> None:
    """``remove.py`` does not leave itself in the membership. If the removal fails, it prints the reason."""
    *ports, free = free_ports(4)
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", ports, strict=True)}
    environment = {
        **os.environ,
        "REPLIKV_NODE": "a",
        "REPLIKV_MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        "REPLIKV_ADDRESS": f"{HOST}:{free - 1}",  # the program uses the next port
    }

    async def remove(node: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-W", "error", str(EXAMPLE.with_name("deploy") / "remove.py"), node]
        return await trio.run_process(command, env=environment, capture_stdout=True, capture_stderr=True, check=False)

    async def serve_until_removed(task_status: trio.TaskStatus[None]) -> None:
        with pytest.raises(RemovedError):  # noqa: PT012  # a whole block is what raises
            async with Cluster("c", members=members):
                task_status.started()
                await trio.sleep_forever()

    with trio.fail_after(60):
        async with Cluster("a", members=members) as a, Cluster("b", members=members):
            async with trio.open_nursery() as nursery:
                await nursery.start(serve_until_removed)
                done = await remove("c")
            assert (0, b"removed c: stop their processes now\n") == (done.returncode, done.stdout)
            refused = await remove("c")
            assert 1 == refused.returncode
            assert b"'c' is not a member of this cluster" in refused.stderr
            await a.store.barrier()
            assert {"a", "b"} == a.status().members.keys()


@pytest.mark.slow
async def test_a_program_in_the_manual_exits_cleanly_on_sigterm(tmp_path: Path) -> None:
    command = [sys.executable, "-W", "error", "-c", files_of("docs/clustering.md")["service.py"]]
    environment = {**os.environ, "REPLIKV_DATA_DIR": str(tmp_path)}
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            process = await nursery.start(
                functools.partial(trio.run_process, command, env=environment, stdout=subprocess.PIPE)
            )
            assert "ready\n" == await read_line(process)
            process.terminate()


@pytest.mark.slow
def test_the_application_in_the_manual_serves_both_probes(tmp_path: Path) -> None:
    pytest.importorskip("fastapi")
    probes = """
import asyncio

async def main():
    assert (503, 200) == ((await ready()).status_code, (await healthy()).status_code)
    async with app.router.lifespan_context(app):
        while (await ready()).status_code != 200:
            await asyncio.sleep(0.05)
        assert 200 == (await healthy()).status_code
    assert (503, 503) == ((await ready()).status_code, (await healthy()).status_code)

assert {"/ready", "/healthy"} <= {route.path for route in app.routes}
asyncio.run(main())
"""
    run_program(files_of("docs/kubernetes.md")["shop/app.py"] + probes, tmp_path)


@pytest.mark.slow
def test_the_tls_configuration_in_the_manual_connects_two_peers(tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert(HOST)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "a.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "a.key")
    other, own = sorted(free_ports(2))  # the worker uses the port after its host's
    join = f"""
import asyncio

async def main():
    transport = TcpTransport(tls=(server, client))
    async with cluster, Cluster("b", address="{HOST}:{other}", join=["{HOST}:{own}"], transport=transport) as b:
        await cluster.store.put("key", 1)
        assert 1 == await b.store.get("key")

asyncio.run(main())
"""
    environment = {**os.environ, "REPLIKV_NODE": "a", "REPLIKV_ADDRESS": f"{HOST}:{own}", "REPLIKV_DATA_DIR": "data"}
    command = [sys.executable, "-W", "error", "-c", files_of("docs/security.md")["shop/tls.py"] + join]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=60)
