"""Runs a small application under real servers, and reports what each of its processes did."""

import contextlib
import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest
from support.fetching import fetch
from support.polling import wait_until

from replikv.blocking import Cluster
from replikv.demo.ports import HOST, free_ports

DEADLINE_S = 60.0
"""The limit for any single wait. Only a failing test reaches it."""

RELEASE_S = 10.0
"""How long to wait for a lock that a stopped process should already have released. Its TTL is ten minutes."""

OPTIONAL_PACKAGES = ("celery", "flask", "gunicorn", "starlette", "uvicorn")

# The application is assembled from the following parts.

NOTES = """
    import json, os, sys, threading, time

    def note(kind, **fields):
        with open("notes", "a") as file:
            file.write(json.dumps({"kind": kind, "pid": os.getpid(), **fields}) + "\\n")
"""

CLUSTER = """
    from replikv.blocking import Cluster

    cluster = Cluster.from_env()

    def hold_lock():
        def hold():
            with cluster.lock(str(os.getpid()), ttl_s=600):
                note("locked")
                threading.Event().wait()

        threading.Thread(target=hold, daemon=True).start()
"""

SETTINGS = """
    from dataclasses import dataclass

    @dataclass
    class Settings:
        discount: int = 0

    settings = cluster.bind("settings/", Settings())
"""

JOB = """
    from replikv.blocking.recipes import Schedule

    schedule = Schedule(cluster, ttl_s=600)

    @schedule.every(seconds=0.2)
    def tick():
        note("run", code="old")
"""

START = "cluster.start()"

SERVICE = """
    from replikv.blocking import stop_on_signal

    with stop_on_signal(), cluster:
        note("started")
        while True:
            time.sleep(0.1)
"""

SHOP = (CLUSTER, SETTINGS, JOB, START)

VIEW = """
    def view(path):
        if path == "/lock":
            hold_lock()
        return json.dumps({"pid": os.getpid(), **(vars(settings) if "settings" in globals() else {})})
"""

WSGI = f"""{VIEW}
    def app(environ, start_response):
        start_response("200 OK", [])
        return [view(environ["PATH_INFO"]).encode()]
"""

ASGI = f"""{VIEW}
    from starlette.applications import Starlette
    from starlette.responses import Response

    app = Starlette(lifespan=globals().get("lifespan"))
    app.add_route("/{{path:path}}", lambda request: Response(view(request.url.path)))
"""

LIFESPAN = "lifespan = cluster.lifespan"

CELERY = """
    from celery import Celery, signals

    app = Celery(broker="memory://")
    signals.worker_ready.connect(lambda **_: note("ready"), weak=False)
"""

GUNICORN = "gunicorn shop:app --bind {host}:{port}"
UVICORN = "uvicorn shop:app --host {host} --port {port}"
UVICORN_WORKER = "--worker-class uvicorn.workers.UvicornWorker"
GRANIAN = "granian shop:app --interface asgi --host {host} --port {port}"
HYPERCORN = "hypercorn shop:app --bind {host}:{port}"
CELERY_WORKER = "celery --app shop worker --without-gossip --without-mingle --without-heartbeat"
UWSGI = "uwsgi --http-socket {host}:{port} --module shop:app --virtualenv {prefix} --need-app --die-on-term"


class Project:
    """A directory that contains the application ``shop.py``, and the processes started in it."""

    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.directory = directory
        [self.port] = free_ports(1)
        self._cleanup = cleanup
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("REPLIKV_")}
        self._environment.update(HOME=str(directory), XDG_RUNTIME_DIR=str(directory), PYTHONUNBUFFERED="1")
        self._environment.update(PORT=str(self.port))
        for name in ("log", "notes"):
            (directory / name).touch()

    def write(self, *parts: str, name: str = "shop.py") -> None:
        """Replace a module atomically, so that a reloader never imports half of it."""
        draft = self.directory / "draft"
        draft.write_text("\n".join(map(textwrap.dedent, (NOTES, *parts))), "utf-8")
        draft.replace(self.directory / name)

    def start(self, command: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a program in its own process group. Skip the test if it, or a package that it needs, is missing."""
        source = command + (self.directory / "shop.py").read_text("utf-8")
        for package in OPTIONAL_PACKAGES:
            if package in source and importlib.util.find_spec(package) is None:
                pytest.skip(f"{package} is not installed")
        name, *arguments = (word.format(host=HOST, port=self.port, prefix=sys.prefix) for word in command.split())
        program = sys.executable if name == "python" else shutil.which(name, path=Path(sys.executable).parent)
        if program is None:
            pytest.skip(f"{name} is not installed")
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                [program, *arguments],
                cwd=self.directory,
                env=self._environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._cleanup.callback(_kill_group, process)
        return process

    def join(self) -> Cluster:
        """Run a peer of the project's cluster in the test's own process, so that the cluster outlives the server."""
        return self._cleanup.enter_context(Cluster.from_env(data_dir=self.directory / ".replikv" / "local"))

    def put(self, key: str, value: object, **variables: str) -> bool:
        """Set a key with the CLI, and return whether that succeeded."""
        return self.start(f"python -m replikv put {key} {value}", **variables).wait(DEADLINE_S) == 0

    def cli(self, arguments: str, **variables: str) -> str:
        """Run a CLI command that is expected to succeed, and return its output."""
        result = subprocess.run(
            [sys.executable, "-m", "replikv", *arguments.split()],
            cwd=self.directory,
            env=self._environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def get(self, path: str = "/") -> dict[str, Any]:
        """Request a page, retrying until the server responds."""

        def attempt() -> Any:
            with (
                contextlib.suppress(OSError, HTTPException, ValueError),
                fetch(f"http://{HOST}:{self.port}{path}", timeout=DEADLINE_S) as response,
            ):
                return json.load(response)

        return wait_until(attempt)

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text("utf-8", "replace")

    def notes(self, kind: str, **fields: object) -> list[dict[str, Any]]:
        """Return the matching notes, oldest first."""
        *lines, _incomplete = (self.directory / "notes").read_text("utf-8").split("\n")
        wanted = {"kind": kind, **fields}.items()
        return [note for note in json.loads(f"[{','.join(lines)}]") if note.items() >= wanted]

    def pids(self, kind: str, **fields: object) -> list[int]:
        """Return the process that wrote each matching note, oldest first."""
        return [note["pid"] for note in self.notes(kind, **fields)]

    def wait_for_notes(self, kind: str, count: int = 1, **fields: object) -> set[int]:
        """Wait until there are ``count`` matching notes, and return the processes that wrote them."""
        wait_until(lambda: len(self.pids(kind, **fields)) >= count)
        return set(self.pids(kind, **fields))


@contextlib.contextmanager
def open_project(directory: Path) -> Iterator[Project]:
    """Yield a project. On exit, kill all of its processes and print their output for pytest's failure report."""
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as cleanup:
        for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
            patch.delenv(name)
        project = Project(directory, cleanup)
        cleanup.callback(lambda: sys.stdout.write(project.log))
        yield project


def separate_hosts(nodes: str) -> dict[str, dict[str, str]]:
    """Return the environment variables with which each node acts as a separate host of one cluster."""
    ports = free_ports(len(nodes))
    members = ",".join(f"{node}={HOST}:{port}" for node, port in zip(nodes, ports, strict=True))
    shared = {"REPLIKV_MEMBERS": members, "REPLIKV_SECRET": "only for this test"}
    return {node: {**shared, "REPLIKV_NODE": node, "REPLIKV_DATA_DIR": f"data-{node}"} for node in nodes}


def stop(process: subprocess.Popen[bytes], number: signal.Signals = signal.SIGTERM) -> int:
    """Stop a server and return its exit status. SIGINT goes to the whole process group, as it does on Ctrl-C."""
    (os.killpg if number is signal.SIGINT else os.kill)(process.pid, number)
    return process.wait(DEADLINE_S)


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses if only zombies are left
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(DEADLINE_S)
