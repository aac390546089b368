"""A FastAPI service that runs as three uvicorn processes survives kills and restarts."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.programs import ADDRESS, with_free_ports

from replikv.blocking import Cluster
from replikv.demo.ports import HOST, free_ports

httpx = pytest.importorskip("httpx")
pytest.importorskip("fastapi")
pytest.importorskip("uvicorn")

PROGRAM = Path(__file__).with_name("fastapi_flags.py")
PATIENCE_S = 60.0
"""For what takes a second or two, on a machine that is busy with other things."""


class Service:
    """The processes of the service, by node id."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        program = with_free_ports(PROGRAM.read_text("utf-8"))
        (directory / "flags.py").write_text(program, "utf-8")
        self.members = ADDRESS.findall(program)
        self.ports = dict(zip("abc", free_ports(3), strict=True))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *names: str) -> None:
        for name in names:
            command = [sys.executable, "-m", "uvicorn", "flags:app", "--port", str(self.ports[name])]
            with self.log(name).open("ab") as log:
                self.processes[name] = subprocess.Popen(
                    [*command, "--timeout-graceful-shutdown", "1", "--ws", "none"],
                    cwd=self.directory,
                    env={**os.environ, "REPLIKV_NODE": name},
                    stdout=log,
                    stderr=log,
                )

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def request(self, name: str, method: str, path: str, **options: Any) -> Any:
        """A request to a process, again until it answers with success."""
        until = time.monotonic() + PATIENCE_S
        while True:
            with contextlib.suppress(httpx.TransportError):
                answer = httpx.request(method, f"http://{HOST}:{self.ports[name]}{path}", timeout=PATIENCE_S, **options)
                if answer.is_success:
                    return answer.json()
            assert self.processes[name].poll() is None, self.log(name).read_text()
            assert time.monotonic() < until, self.log(name).read_text()
            time.sleep(0.05)

    def stop(self, *names: str) -> None:
        """End processes by SIGTERM, as supervisors do."""
        for name in names:
            self.processes[name].send_signal(signal.SIGTERM)
        for name in names:
            assert -signal.SIGTERM == self.processes[name].wait(PATIENCE_S)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    service = Service(tmp_path)
    try:
        yield service
    finally:
        for process in service.processes.values():
            process.kill()
            process.wait()


@pytest.mark.slow
@pytest.mark.posix("stops servers with SIGTERM")
def test_flags_survive_kills_and_restarts(service: Service) -> None:
    """A flag that is changed through one process is visible in all of them. The others keep working after the leader is
    killed, and a graceful stop of all processes loses nothing. A process exits if its peer fails.
    """
    service.start("a", "b", "c")
    service.request("a", "PUT", "/flags/one", json=1)
    for name in "abc":
        with httpx.stream("GET", f"http://{HOST}:{service.ports[name]}/changes", timeout=PATIENCE_S) as answer:
            assert {"one": 1} == json.loads(next(answer.iter_lines()))
    leader = service.request("a", "GET", "/ready")["leader"]
    service.processes[leader].kill()
    service.processes[leader].wait()
    first, second = {"a", "b", "c"} - {leader}
    service.request(first, "PUT", "/flags/two", json=2)

    # A client that still reads changes does not prevent the stop.
    with httpx.stream("GET", f"http://{HOST}:{service.ports[first]}/changes", timeout=PATIENCE_S) as answer:
        next(answer.iter_lines())
        service.stop(first, second)
    for name in (first, second):
        text = service.log(name).read_text()
        assert "Application shutdown complete" in text
        assert "Traceback" not in text
        assert "never" not in text  # as in "was never awaited" and "was never retrieved"

    service.start("a", "b", "c")
    service.request(leader, "PUT", "/flags/three", json=3)
    assert {"one": 1, "two": 2, "three": 3} == service.request(leader, "GET", "/flags")

    # An operator removes a member. Its process does not serve on without its peer.
    address = f"{HOST}:{free_ports(1)[0]}"
    with Cluster("operator", address=address, join=service.members, learner=True) as cluster:
        cluster.remove_member(first)
        assert -signal.SIGTERM == service.processes[first].wait(PATIENCE_S)
    assert "RemovedError" in service.log(first).read_text()
    service.stop(leader, second)
