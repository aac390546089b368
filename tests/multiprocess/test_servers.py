"""The worker process examples under real servers, while workers are killed, replaced and reloaded."""

import contextlib
import glob
import json
import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from harness import PROGRAMS_DIR
from support.fetching import fetch
from support.polling import wait_until
from support.ports import ports_in_a_row
from support.systems import LINUX
from support.tiers import slow

from replikv.demo.ports import HOST, free_ports

EXAMPLES = Path(__file__).parents[2] / "examples" / "workers"

PATIENCE_S = 60.0
"""Nothing here takes so long, however busy the machine is."""


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """A copy of the examples whose ports are free."""
    copy = tmp_path / "programs"
    shutil.copytree(EXAMPLES, copy, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(PROGRAMS_DIR / "with_hooks", copy, dirs_exist_ok=True)
    address = f"{HOST}:{ports_in_a_row(10)}"
    for program in copy.glob("*.py"):
        program.write_text(program.read_text("utf-8").replace("127.0.0.1:7001", address), "utf-8")
    return copy


def environment(programs: Path) -> dict[str, str]:
    return {**os.environ, "HOME": str(programs), "PYTHONPATH": os.pathsep.join(sys.path)}


class Server:
    """A server with workers, and requests to it."""

    def __init__(self, programs: Path, port: int, process: subprocess.Popen[bytes]) -> None:
        self._state = programs / "state"
        self._url = f"http://{HOST}:{port}/flags/dark-mode"
        self.process = process

    def put(self, value: object) -> bool:
        """Set the flag, and return whether that has worked."""
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(self._url, json.dumps(value).encode(), headers, method="PUT")
        with fetch(request, timeout=PATIENCE_S) as answer:
            return answer.status == 200

    def get(self) -> Any:
        with fetch(self._url, timeout=PATIENCE_S) as answer:
            return json.load(answer)["value"]

    def places(self) -> set[int]:
        """The places that workers have."""
        locked = {
            int(line.split()[-3].rpartition(":")[2]) for line in Path("/proc/locks").read_text("ascii").splitlines()
        }
        places = (self._state / "workers").glob("[1-9]*")
        return {int(place.name) for place in places if (place / "lock").stat().st_ino in locked}

    def holder(self) -> int | None:
        """The process that runs the peer of the machine: it has the log open."""
        for file in map(Path, glob.iglob("/proc/[0-9]*/fd/*")):  # Path.glob raises if a process ends meanwhile
            with contextlib.suppress(OSError):
                if str(file.readlink()).startswith(f"{self._state}/wal/"):
                    return int(file.parts[2])
        return None


@contextlib.contextmanager
def serving(programs: Path, *command: str) -> Iterator[Server]:
    """Run a server, and stop it by SIGTERM. It must end without an error."""
    [port] = free_ports(1)
    log = programs / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *(part.format(port=port) for part in command)],
            cwd=programs,
            env=environment(programs),
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    server = Server(programs, port, process)
    try:
        yield server
        process.terminate()
        assert 0 == process.wait(PATIENCE_S)
        assert server.holder() is None
    except BaseException:
        sys.stdout.write(log.read_text("utf-8"))
        raise
    finally:
        if process.poll() is None:
            process.terminate()
            process.wait(PATIENCE_S)


GUNICORN = ("gunicorn", "--workers=3", f"--bind={HOST}:{{port}}", "app:app")
UVICORN = ("uvicorn", "--workers=2", "--port={port}", "asgi:app")


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize(
    ("command", "workers"),
    [
        pytest.param(GUNICORN, {1, 2, 3}, marks=pytest.mark.long),
        ((*GUNICORN, "--preload"), {1, 2, 3}),
        (UVICORN, {1, 2}),
    ],
    ids=["gunicorn", "gunicorn-preload", "uvicorn"],
)
@pytest.mark.linux("reads /proc")
def test_a_killed_worker_is_replaced(programs: Path, command: tuple[str, ...], workers: set[int]) -> None:
    """The new worker takes over its slot. No data is lost, even though the killed worker was running the
    host's peer.
    """
    with serving(programs, *command) as server:
        assert wait_until(lambda: server.put("on"), retry_on=OSError)
        wait_until(lambda: server.places() == workers, retry_on=OSError)
        killed = server.holder()
        assert killed is not None
        os.kill(killed, signal.SIGKILL)
        assert wait_until(lambda: server.holder() not in (None, killed), retry_on=OSError)
        assert "on" == wait_until(server.get, retry_on=OSError)
        assert wait_until(lambda: server.put("off"), retry_on=OSError)
        wait_until(lambda: server.places() == workers, retry_on=OSError)
        assert ["off"] * 3 == [server.get() for _ in range(3)]


@pytest.mark.slow
@pytest.mark.linux("reads /proc")
def test_a_worker_whose_peer_fails_is_replaced(programs: Path) -> None:
    """The worker exits rather than answering every request with an error. Here, the peer's lock file is deleted."""
    with serving(programs, *GUNICORN) as server:
        assert wait_until(lambda: server.put("on"), retry_on=OSError)
        failing = wait_until(server.holder, retry_on=OSError)
        (programs / "state" / "lock").unlink()
        wait_until(lambda: not Path(f"/proc/{failing}").exists(), retry_on=OSError)
        assert "on" == wait_until(server.get, retry_on=OSError)


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("fork", marks=pytest.mark.posix("forks")),
        slow("spawn") if LINUX else "spawn",
    ],  # the default elsewhere
)
def test_the_processes_of_a_pool_share_a_map(programs: Path, method: str) -> None:
    """The pool's normal way of starting and stopping its processes is sufficient."""
    done = subprocess.run(
        [sys.executable, "-W", "error", "pool.py", method],
        cwd=programs,
        env=environment(programs),
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_S,  # four interpreters start, and under Wine each one spends many seconds on imports
        check=False,
    )
    assert (0, "100 jobs were counted\n", "") == (done.returncode, done.stdout, done.stderr)


HOLDER = """
import sys, time
from replikv.blocking import Cluster
from replikv.blocking.recipes import Lock

with Cluster("a", address=sys.argv[1], data_dir="state", workers=True) as cluster:
    with Lock(cluster.store, "report", ttl_s=3600, timeout_s=60):
        print(cluster.status().node_id, flush=True)
        time.sleep(3600)
"""


@pytest.mark.slow
def test_a_new_worker_revokes_the_leases_of_a_killed_one(tmp_path: Path) -> None:
    """It need not wait for the leases to expire, because only one process can hold the worker slot."""
    address = f"{HOST}:{ports_in_a_row(3)}"
    for _ in range(2):
        with subprocess.Popen(
            [sys.executable, "-c", HOLDER, address], cwd=tmp_path, env=environment(tmp_path), stdout=subprocess.PIPE
        ) as worker:
            assert worker.stdout is not None
            assert b"a.1" == worker.stdout.readline().rstrip()
            worker.kill()
