"""The example of a service as a real process, stopped as supervisors do it."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from replikv import Cluster, RemovedError
from replikv.demo.ports import HOST, free_ports
from replikv.recipes import ServiceRegistry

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
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_terminated_service_is_unlisted(number: signal.Signals, tmp_path: Path) -> None:
    """It ends with exit code 0 and without an error, and the others have removed its address by then."""
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    environment = {
        **os.environ,
        "NODE": "c",
        "MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        "DATA_DIR": str(tmp_path / "c"),
    }
    command = [sys.executable, "-W", "error", str(EXAMPLE)]
    run = functools.partial(
        trio.run_process, command, env=environment, stdout=subprocess.PIPE, capture_stderr=True, check=False
    )
    with trio.fail_after(60):
        async with (
            trio.open_nursery() as nursery,
            Cluster("a", members=members, data_dir=tmp_path / "a") as a,
            Cluster("b", members=members, data_dir=tmp_path / "b"),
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
async def test_an_operator_removes_members_before_their_processes_end(tmp_path: Path) -> None:
    """``remove.py`` leaves no trace of itself among the members. If the removal fails, it prints the reason."""
    *ports, free = free_ports(4)
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", ports, strict=True)}
    environment = {
        **os.environ,
        "NODE": "a",
        "MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        "ADDRESS": f"{HOST}:{free - 1}",  # the program uses the next port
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
