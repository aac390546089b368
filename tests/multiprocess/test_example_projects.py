"""The FastAPI and Django example projects work when a newcomer copies them and follows their READMEs."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from support.examples import EXAMPLES

from replikv.demo.ports import HOST, free_ports

httpx = pytest.importorskip("httpx")

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
"""Each step takes a few seconds at most, so this leaves room for an overloaded machine."""


class Commands(NamedTuple):
    """A project's commands, exactly as its README gives them."""

    test: str
    setup: tuple[str, ...]
    serve: str
    inventory: str


COMMANDS = {
    "fastapi": Commands(
        test="pytest",
        setup=(),
        serve="uvicorn shop.app:app --host 127.0.0.1 --port 8000 --workers 2",
        inventory="python -m shop.inventory",
    ),
    "django": Commands(
        test="python manage.py test",
        setup=("python manage.py migrate", "python manage.py loaddata products"),
        serve="gunicorn config.wsgi --bind 127.0.0.1:8000 --workers 2",
        inventory="python manage.py inventory",
    ),
}


class Project:
    """A temporary copy of an example project."""

    def __init__(self, framework: str, parent: Path) -> None:
        self.framework = framework
        self.commands = COMMANDS[framework]
        self.directory = parent / "project"
        leftovers = shutil.ignore_patterns(".replikv", ".venv", "*.sqlite3*", "__pycache__", ".pytest_cache")
        shutil.copytree(EXAMPLES / f"{framework}_shop", self.directory, ignore=leftovers)
        self._log = parent / "server.log"
        self._port = free_ports(1)[0]
        self._environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("REPLIKV_", "PYTEST_", "DJANGO_"))
        }

    def _argv(self, command: str) -> list[str]:
        """Translate a command from the README into one that uses this interpreter and a free port."""
        readme = (self.directory / "README.md").read_text("utf-8")
        assert command in [line.partition("#")[0].strip() for line in readme.splitlines()]
        program, *arguments = shlex.split(command.replace("8000", str(self._port)))
        return [sys.executable, *arguments] if program == "python" else [sys.executable, "-m", program, *arguments]

    def run(self, command: str, *, status: int = 0) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            self._argv(command),
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result

    def set_up(self) -> None:
        for command in self.commands.setup:
            self.run(command)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Run the server for the duration of the block, and check that it shuts down gracefully."""
        with self._log.open("wb") as log:
            self._server = subprocess.Popen(
                self._argv(self.commands.serve),
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield
            self._server.terminate()
            assert self._server.wait(TIMEOUT_S) == 0, self._log.read_text("utf-8")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._server.pid, signal.SIGKILL)  # includes the workers
            self._server.wait()
        assert "Traceback" not in self._log.read_text("utf-8")

    def request(self, method: str, path: str) -> Any:
        response = httpx.request(method, f"http://{HOST}:{self._port}{path}", timeout=TIMEOUT_S, trust_env=False)
        assert response.is_success, self._log.read_text("utf-8")
        return response.json()

    def wait_for(self, path: str, condition: Callable[[Any], object]) -> None:
        """Poll the server until it is up and its response meets the condition."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            with contextlib.suppress(httpx.TransportError):
                if condition(self.request("GET", path)):
                    return
            assert self._server.poll() is None, self._log.read_text("utf-8")
            assert time.monotonic() < deadline, self._log.read_text("utf-8")
            time.sleep(0.05)


@pytest.fixture(params=COMMANDS)
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    pytest.importorskip(request.param)
    return Project(request.param, tmp_path)


def test_unit_tests_pass_and_leave_no_data_behind(project: Project) -> None:
    result = project.run(project.commands.test)
    assert "Ran 0 tests" not in result.stderr  # Django exits with 0 if it finds no tests
    assert not [*project.directory.rglob(".replikv"), *project.directory.rglob("*.sqlite3")]


def test_server_and_command_share_the_setting_and_the_job_runs_once(project: Project) -> None:
    inventory = project.commands.inventory
    project.set_up()
    with project.serving():
        project.wait_for("/products", lambda products: products["tea"]["cents"] == 400)
        project.wait_for("/reports", bool)

        project.run("replikv put settings/discount 25")
        project.wait_for("/products", lambda products: products["tea"]["cents"] == 300)

        result = project.run(f"{inventory} tea --stock 50")
        assert "tea: 300 cents, 50 in stock" in result.stdout
        assert result.stderr == ""
        assert project.request("POST", "/products/tea/buy") == {"cents": 300}
        assert project.request("GET", "/products")["tea"]["stock"] == 49
        if project.framework == "django":
            assert [project.request("POST", "/products/tea/like")["likes"] for _ in range(3)] == [1, 2, 3]
        assert [report["stock"] for report in project.request("GET", "/reports")] == [20]

    assert "tea: 300 cents, 50 in stock" in project.run(f"{inventory} tea --stock 50").stdout


def test_command_without_a_cluster_warns_and_uses_the_defaults(project: Project) -> None:
    inventory = project.commands.inventory
    project.set_up()

    result = project.run(inventory)
    assert "tea: 400 cents, 10 in stock" in result.stdout
    assert "no cluster" in result.stderr

    assert "Cannot lock the stock" in project.run(f"{inventory} tea --stock 50", status=1).stderr
    assert not (project.directory / ".replikv").exists()
