"""The FastAPI and Django example projects work when a newcomer copies them and follows their READMEs."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from support.examples import EXAMPLES
from support.polling import wait_until

from replikv.demo.ports import HOST, free_ports

httpx = pytest.importorskip("httpx")

pytestmark = [pytest.mark.slow, pytest.mark.posix("stops servers with signals to their process groups")]

TIMEOUT_S = 60.0
"""Each step takes a few seconds at most, so this leaves room for an overloaded machine."""

PASSWORD = "a password for tests"

CREATE_ADMIN = "python manage.py createsuperuser --username admin --email admin@example.com"


class Commands(NamedTuple):
    """A project's commands, exactly as its README gives them."""

    test: str
    setup: tuple[str, ...]
    serve: str
    inventory: str
    check: str


COMMANDS = {
    "fastapi": Commands(
        test="pytest",
        setup=(),
        serve="uvicorn shop.app:app --host 127.0.0.1 --port 8000 --workers 2",
        inventory="python -m shop.inventory",
        check="replikv check shop.app",
    ),
    "django": Commands(
        test="python manage.py test",
        setup=("python manage.py migrate", "python manage.py loaddata products"),
        serve="gunicorn config.wsgi --bind 127.0.0.1:8000 --workers 2",
        inventory="python manage.py inventory",
        check="replikv check config.wsgi",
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
        self.log = parent / "server.log"
        self._port = free_ports(1)[0]
        self._environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("REPLIKV_", "PYTEST_", "DJANGO_"))
        } | {"SHOP_ADMIN_PASSWORD": PASSWORD, "DJANGO_SUPERUSER_PASSWORD": PASSWORD}
        # In the shared location, the project's pytest would stop to delete gigabytes from earlier runs of this suite.
        self._environment["PYTEST_DEBUG_TEMPROOT"] = str(parent)

    def _argv(self, command: str) -> list[str]:
        """Translate a command from the README into one that uses this interpreter and a free port."""
        readme = (self.directory / "README.md").read_text("utf-8")
        assert command in [line.partition("#")[0].strip() for line in readme.splitlines()]
        program, *arguments = shlex.split(command.replace("8000", str(self._port)))
        return [sys.executable, *arguments] if program == "python" else [sys.executable, "-m", program, *arguments]

    def run(self, command: str, *options: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            [*self._argv(command), *options],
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
        with self.log.open("wb") as log:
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
            assert self._server.wait(TIMEOUT_S) == 0, self.log.read_text("utf-8")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._server.pid, signal.SIGKILL)  # includes the workers
            self._server.wait()
        assert "Traceback" not in self.log.read_text("utf-8")

    def request(self, method: str, path: str) -> Any:
        response = httpx.request(method, f"http://{HOST}:{self._port}{path}", timeout=TIMEOUT_S, trust_env=False)
        assert response.is_success, self.log.read_text("utf-8")
        return response.json()

    def client(self) -> Any:
        """Return an HTTP client whose URLs are relative to the dashboard. Every request opens a new connection."""
        url = f"http://{HOST}:{self._port}/replikv/"
        return httpx.Client(base_url=url, headers={"Connection": "close"}, timeout=TIMEOUT_S, trust_env=False)

    def log_in(self, client: Any) -> None:
        if self.framework == "fastapi":
            client.auth = ("admin", PASSWORD)
        else:
            self.run(CREATE_ADMIN, "--noinput")
            login_url = client.get("", follow_redirects=True).url
            form = {"username": "admin", "password": PASSWORD, "csrfmiddlewaretoken": client.cookies["csrftoken"]}
            assert client.post(login_url, data=form).headers["Location"] == "/replikv/"

    def wait_for(self, path: str, condition: Callable[[Any], object]) -> None:
        """Poll the server until it is up and its response meets the condition."""

        def is_expected() -> object:
            assert self._server.poll() is None
            return condition(self.request("GET", path))

        try:
            wait_until(is_expected, retry_on=httpx.TransportError)
        except AssertionError as exc:
            exc.add_note(self.log.read_text("utf-8"))
            raise


@pytest.fixture(params=COMMANDS)
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    pytest.importorskip(request.param)
    return Project(request.param, tmp_path)


@pytest.mark.slow_cases("django")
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
        assert project.request("GET", "/sales")["tea"]["cents"] == 300
        if project.framework == "django":
            assert [project.request("POST", "/products/tea/like")["likes"] for _ in range(3)] == [1, 2, 3]
        assert [report["stock"] for report in project.request("GET", "/reports")] == [20]
        project.run("replikv put settings/report_minutes 5")
        wait_until(lambda: "every 5 min" in project.run("replikv jobs").stdout, 60)

        with project.client() as client:
            check_dashboard(project, client)

    assert "tea: 300 cents, 50 in stock" in project.run(f"{inventory} tea --stock 50").stdout


@pytest.mark.slow_cases("django")
def test_a_deploy_is_checked_against_the_file_and_the_cluster(project: Project) -> None:
    check, source = project.commands.check, project.directory / "shop/cluster.py"
    files = set(project.directory.rglob("*"))
    assert "checked 2 values" in project.run(f"{check} --file live.yaml --prefix settings/").stdout
    assert files == set(project.directory.rglob("*"))

    project.set_up()
    with project.serving():
        project.wait_for("/reports", bool)
        project.run("replikv import live.yaml --prefix settings/ --prune")
        project.run("replikv put settings/discount 25")
        source.write_text(source.read_text("utf-8").replace("le=90", "le=20"), "utf-8")
        assert "settings/discount: at most 20, but 25 is stored" in project.run(check, status=1).stdout


def check_dashboard(project: Project, client: Any) -> None:
    """Anonymous users get nothing. The admin changes settings, is named in their history, and undoes a change."""
    for path in ("", "page.js", "api/overview", "api/keys", "api/settings"):
        assert client.get(path).status_code == (401 if project.framework == "fastapi" else 302)
    project.log_in(client)
    assert "page.js" in client.get(str(client.base_url).removesuffix("/"), follow_redirects=True).text

    changes = {"changes": {"settings/discount": {"text": "50"}, "settings/log_level": {"text": "INFO"}}}
    assert client.post("api/settings", json=changes).status_code == 403  # a request that another site could forge
    client.headers["Replikv-Request"] = "1"
    client.post("api/settings", json=changes).raise_for_status()
    project.wait_for("/products", lambda products: products["tea"]["cents"] == 200)

    def logs_sales(_: object) -> bool:
        client.post(client.base_url.join("/products/tea/buy"))
        return "sold one tea" in project.log.read_text("utf-8")

    assert "sold one" not in project.log.read_text("utf-8")
    project.wait_for("/products", logs_sales)

    (undone,) = client.post("api/settings/undo", json={"keys": ["settings/discount"]}).json()["undone"]
    assert (undone["author"], undone["via"]) == ("admin", "dashboard")
    project.wait_for("/products", lambda products: products["tea"]["cents"] == 300)


@pytest.mark.slow_cases("fastapi")
def test_command_without_a_cluster_fails_instead_of_using_the_defaults(project: Project) -> None:
    inventory = project.commands.inventory
    project.set_up()

    result = project.run(inventory, status=1)
    assert ("", True, False) == (result.stdout, "no cluster" in result.stderr, "Traceback" in result.stderr)
    assert not (project.directory / ".replikv").exists()
