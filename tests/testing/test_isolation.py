"""An application's own tests: ``isolated``, ``override``, and the sandbox that protects development data."""

import asyncio
import dataclasses
import datetime
import enum
import os
import re
import shutil
import statistics
import threading
import time
from pathlib import Path

import attrs
import msgspec
import pydantic
import pytest
import trio
from fastapi import FastAPI
from fastapi.testclient import TestClient
from support.cancelling import Tally
from support.projects import SMALL, Shop, project, python  # noqa: F401

import replikv
from replikv import ConfigurationError, SchemaError, aio, blocking
from replikv.blocking.recipes import Schedule
from replikv.recipes import Schedule as TrioSchedule
from replikv.testing import isolated, override

pytestmark = pytest.mark.usefixtures("project")

ROOT = Path(__file__).parents[2]

UNREACHABLE = {"node_id": "a", "members": {"a": "127.0.0.1:1", "b": "127.0.0.1:2"}}


def test_isolated_gives_a_fresh_cluster_without_jobs_files_or_other_members():
    machine, ran = Tally(), threading.Event()
    cluster = blocking.Cluster.from_env(**UNREACHABLE, machine=machine)
    shop, schedule = cluster.bind("shop/", Shop(discount=1)), Schedule(cluster)
    schedule.every(days=1, name="job")(ran.set)
    for _ in range(2):
        with isolated(cluster):
            assert (1, [], []) == (shop.discount, list(cluster.store), machine.commands)
            with cluster.connect(), cluster, cluster.lock("billing"):
                cluster.store["shop/discount"] = 15
                cluster.propose(b"command")
            schedule.start()
            assert (15, 15, False) == (shop.discount, cluster.store["shop/discount"], ran.wait(0.1))
            shop.banner = "assigned"
        assert (Shop(1), False) == (shop, cluster.healthy())
    assert [] == os.listdir()


def test_changes_to_a_list_in_the_settings_do_not_reach_the_next_test():
    cluster = blocking.Cluster("a")
    settings = cluster.bind("shop/", pydantic.create_model("Settings", hosts=(list[str], ["a"]))())
    with isolated(cluster):
        settings.hosts.append("b")
    assert ["a"] == settings.hosts


def test_a_cluster_started_at_import_gets_its_data_back_after_isolation():
    cluster = blocking.Cluster.from_env(settings=SMALL)
    shop = cluster.bind("shop/", Shop())
    cluster.start()
    cluster.store["shop/discount"] = 15
    with isolated():
        assert 0 == shop.discount
        cluster.store["shop/discount"] = 50
    assert (15, 15) == (cluster.store["shop/discount"], shop.discount)
    cluster.close()


def fastapi_app(cluster):
    app, shop = FastAPI(lifespan=cluster.lifespan), cluster.bind("shop/", Shop())

    @app.post("/")
    async def raise_discount():
        await cluster.store.increment("shop/discount")
        return shop.discount

    return app


def test_an_asyncio_cluster_works_with_and_without_its_lifespan_and_keeps_its_data():
    with isolated():
        cluster = aio.Cluster.from_env(**UNREACHABLE)  # as if the test imported the application
        app = fastapi_app(cluster)
        with TestClient(app) as client:
            assert 1 == client.post("/").json()
        assert 2 == TestClient(app).post("/").json()
    with isolated():
        assert 1 == TestClient(app).post("/").json()
    assert [] == os.listdir()


def test_a_test_client_can_span_several_isolated_tests():
    cluster = aio.Cluster.from_env(settings=SMALL)
    with TestClient(fastapi_app(cluster)) as client:
        for _ in range(2):
            with isolated(cluster):
                assert [1, 2] == [client.post("/").json() for _ in range(2)]


def test_isolated_works_inside_an_event_loop_and_around_a_paused_one():
    async def subscribe():
        began = asyncio.Event()

        async def callback(_):
            began.set()
            await asyncio.Event().wait()

        cluster.store.subscribe(callback)
        await cluster.store.put("key", 1)
        await began.wait()

    async def main():
        async with isolated(cluster):
            await subscribe()

    cluster = aio.Cluster.from_env(**UNREACHABLE)
    asyncio.run(main())
    with asyncio.Runner() as runner, isolated(cluster):
        runner.run(subscribe())


async def test_a_trio_cluster_is_fresh_each_time_it_is_entered(autojump_clock):
    cluster, runs = replikv.Cluster.from_env(**UNREACHABLE), []
    shop = cluster.bind("shop/", Shop())
    TrioSchedule(cluster).every(seconds=1, name="job")(lambda: runs.append(1))
    for _ in range(2):
        with isolated(cluster):
            async with cluster:
                assert 1 == await cluster.store.increment("shop/discount") == shop.discount
                await trio.sleep(10)
                with pytest.raises(ConfigurationError, match="running trio cluster"), isolated(cluster):
                    pass
        assert (0, []) == (shop.discount, runs)


@pytest.mark.slow
def test_isolating_starting_writing_and_stopping_takes_under_50_ms():
    """This measures CPU time, because other tests compete for the cores."""
    cluster, times = blocking.Cluster.from_env(), []
    cluster.bind("shop/", Shop())
    for _ in range(21):
        began = time.process_time()
        with isolated(cluster):
            cluster.store["shop/discount"] = 15
        times.append(time.process_time() - began)
    assert statistics.median(times) < 0.05


# -- override ----------------------------------------------------------------------------------------------------------


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass(frozen=True)
class Pool:
    size: int = 1
    name: str = "main"


def settings_class(base=object, decorate=lambda kind: kind):
    class Settings(base):
        discount: int = 0
        color: Color = Color.RED
        colors: tuple[Color, ...] = ()
        timeout: datetime.timedelta = datetime.timedelta(seconds=1)
        pool: Pool = Pool()
        uploads: Path = Path("uploads")

    return decorate(Settings)


@pytest.mark.parametrize(
    "kind",
    [
        settings_class(pydantic.BaseModel),
        settings_class(msgspec.Struct),
        settings_class(decorate=attrs.frozen),
        settings_class(decorate=dataclasses.dataclass(frozen=True)),
    ],
    ids=["pydantic", "msgspec", "attrs", "dataclass"],
)
@pytest.mark.parametrize("bound", [True, False], ids=["bound", "unbound"])
def test_an_override_takes_objects_and_plain_data_and_is_undone(kind, bound):
    cluster, settings, minute = blocking.Cluster("a"), kind(), datetime.timedelta(minutes=1)
    if bound:
        cluster.bind("shop/", settings)
    with override(settings, discount="15", color=Color.BLUE, colors=(Color.BLUE,), timeout=minute, pool={"size": 5}):
        outer = kind(discount=15, color=Color.BLUE, colors=(Color.BLUE,), timeout=minute, pool=Pool(5))
        assert outer == settings
        with override(settings, pool=Pool(7, "other"), color="red") as same:
            assert (15, Pool(7, "other"), Color.RED) == (same.discount, same.pool, same.color)
        for values, message in [({"discount": "many"}, "discount: "), ({"dicsount": 1}, "dicsount: .* no such field")]:
            with pytest.raises(SchemaError, match=message), override(settings, color="red", **values):
                pass
        with override(settings, uploads=Path("other")):
            assert Path("other") == settings.uploads
        assert outer == settings
    assert kind() == settings


def test_an_override_is_validated_by_the_class_without_revealing_secrets():
    class Settings(pydantic.BaseModel):
        discount: int = pydantic.Field(default=0, le=90)
        token: pydantic.SecretStr = pydantic.SecretStr("")

        @pydantic.field_validator("token")
        @classmethod
        def check(cls, token):
            assert " " not in token.get_secret_value(), token.get_secret_value()
            return token

    with pytest.raises(SchemaError, match="discount: at most 90"), override(Settings(), discount=95):
        pass
    with pytest.raises(SchemaError) as caught, override(Settings(), token="open sesame"):
        pass
    assert "sesame" not in repr(caught.value)


def test_an_override_shadows_only_its_own_fields_and_writes_nothing_to_the_map():
    cluster = blocking.Cluster("a")
    shop = cluster.bind("shop/", Shop())
    with override(shop, discount=15), cluster:
        assert (Shop(15), []) == (shop, list(cluster.store))
    with cluster:
        with override(shop, discount=15):
            cluster.store.update({"shop/discount": 5, "shop/banner": "sale"})
            assert Shop(15, "sale") == shop
        assert Shop(5, "sale") == shop


def test_an_override_of_a_nested_object_survives_changes_to_its_other_fields():
    with blocking.Cluster("a") as cluster:
        settings = cluster.bind("shop/", settings_class(decorate=dataclasses.dataclass)())
        with override(settings.pool, size=9) as pool:
            cluster.store["shop/pool/name"] = "other"
            assert (9, Pool(9, "other")) == (pool.size, settings.pool)
        assert Pool(1, "other") == settings.pool


# -- whole test runs ---------------------------------------------------------------------------------------------------

APPLICATION = """
from dataclasses import dataclass
from pathlib import Path
from replikv.blocking import Cluster
from replikv.blocking.recipes import Schedule

@dataclass
class Settings:
    discount: int = 0

cluster = Cluster.from_env()
settings = cluster.bind("shop/", Settings())
schedule = Schedule(cluster)

@schedule.every(days=1)
def send_invoices():
    Path("sent").touch()
    cluster.store["invoices"] = 1

def price():
    return 100 - settings.discount

cluster.start()
"""

USERS_TESTS = """
import os, subprocess, sys, time
from unittest import mock
from shop import cluster, settings
from replikv.blocking import Cluster

def test_the_data_is_this_processes_own():
    assert (0, 1) == (settings.discount, cluster.store.increment("runs"))
    subprocess.run([sys.executable, "-m", "replikv", "put", "shop/discount", "50"], check=True)
    assert 50 == cluster.store.get("shop/discount")
    time.sleep(1.2)  # long enough for a job to start

def test_neither_a_cleared_environment_nor_a_dotenv_file_leads_outside():
    variables = {"REPLIKV_JOIN": "127.0.0.1:1", "REPLIKV_ADDRESS": "127.0.0.1:2", "REPLIKV_BACKUP": "backups"}
    with mock.patch.dict(os.environ, variables, clear=True), Cluster.from_env(expect=3) as other:
        assert (1, None) == (other.store.increment("others"), other.store.get("shop/discount"))
    assert not os.path.exists("backups")

def test_a_directory_of_its_own_is_used(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("REPLIKV_BACKUP")
    with Cluster.from_env(), Cluster.from_env(data_dir="state"):
        assert {".replikv", "state"} == set(os.listdir())
"""

UNITTEST = """
import contextlib, os, tempfile, unittest

with tempfile.TemporaryDirectory() as own, contextlib.chdir(own):
    from replikv.blocking import Cluster
    with Cluster.from_env():
        assert os.listdir() == [".replikv"]

import shop
from replikv.testing import isolated

class ShopTest(unittest.TestCase):
    def test_at_import(self):
        self.assertEqual(shop.price(), 100)

    def test_isolated(self):
        self.enterContext(isolated())
        shop.cluster.store["shop/discount"] = 50
        self.assertEqual(shop.price(), 50)
"""


@pytest.fixture
def server(project):  # noqa: F811
    Path("shop.py").write_text(APPLICATION, "utf-8")
    with blocking.Cluster.from_env(settings=SMALL) as cluster:
        cluster.store["shop/discount"] = 15
        yield cluster
        assert {"shop/discount": 15} == dict(cluster.store)
    assert not Path(".replikv/local/workers/2").exists(), "another process has joined"


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("options", [["--basetemp=scratch"], ["-n2", "--dist=each"]], ids=["plain", "xdist"])
def test_pytest_never_touches_the_development_cluster(options, tmp_path_factory):
    Path("test_shop.py").write_text(USERS_TESTS, "utf-8")
    Path("conftest.py").write_text("import shop\n", "utf-8")
    temporary = tmp_path_factory.mktemp("temporary")
    done = python("-m", "pytest", *options, TMPDIR=str(temporary), REPLIKV_BACKUP="backups")
    assert 0 == done.returncode, done.stdout
    assert all(line.startswith("cluster configuration ignored in a test") for line in done.stderr.splitlines())
    assert ([], False) == (list(temporary.glob("replikv-*")), Path("sent").exists())


@pytest.mark.slow
@pytest.mark.usefixtures("server")
def test_unittest_never_touches_the_development_cluster():
    Path("test_shop.py").write_text(UNITTEST, "utf-8")
    done = python("-m", "unittest")
    assert 0 == done.returncode, done.stderr


MANAGE = "from django.core.management import execute_from_command_line\nexecute_from_command_line()\n"

DJANGO_TESTS = """
import unittest, shop

class ShopTest(unittest.TestCase):
    def test_the_price_is_the_default(self):
        self.assertEqual(shop.price(), 100)
"""

DJANGO_APP = """
from django.apps import AppConfig

class Config(AppConfig):
    name = "billing"

    def ready(self):
        import shop
"""

DJANGO_SETTINGS = {"settings": "import shop", "ready": "INSTALLED_APPS = ['billing.Config']", "first use": ""}
"""Django settings, by the point at which they cause the cluster to be created."""


def run_django(created_in, *arguments):
    pytest.importorskip("django")
    Path("config.py").write_text(DJANGO_SETTINGS[created_in], "utf-8")
    Path("billing.py").write_text(DJANGO_APP, "utf-8")
    return python(*arguments, DJANGO_SETTINGS_MODULE="config", PYTHONPATH=str(Path.cwd()))


@pytest.mark.slow
@pytest.mark.slow_cases(first=3)
@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("command", "created_in"),
    [
        ("manage.py", "settings"),
        ("manage.py", "ready"),
        ("bin/django-admin", "settings"),
        ("-m django", "ready"),
        ("renamed.py", "first use"),
        ("renamed.py", "settings"),
        ("-m renamed", "ready"),
    ],
)
def test_djangos_test_command_never_touches_the_development_cluster(command, created_in):
    Path("bin").mkdir()
    for name in ("manage.py", "renamed.py", "bin/django-admin"):
        Path(name).write_text(MANAGE, "utf-8")
    Path("test_shop.py").write_text(DJANGO_TESTS, "utf-8")
    done = run_django(created_in, *command.split(), "test")
    assert (0, True) == (done.returncode, "Ran 1 test" in done.stderr), done.stderr


ENTRY_POINTS = {
    "bin/shopctl": "from django.core import management; management.execute_from_command_line()",
    "manage.py": "from django.core import management; import shop; management.execute_from_command_line()",
    "early.py": "from django.core.management import *; import shop; execute_from_command_line()",
}


@pytest.mark.slow
@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("script", ENTRY_POINTS)
def test_a_custom_django_entry_point_never_touches_the_development_cluster(script):
    Path("bin").mkdir()
    Path(script).write_text(ENTRY_POINTS[script], "utf-8")
    Path("test_shop.py").write_text(DJANGO_TESTS, "utf-8")
    done = run_django("ready", script, "test")
    assert (0, True) == (done.returncode, "Ran 1 test" in done.stderr), done.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("server")
def test_a_console_script_outside_the_project_never_touches_the_development_cluster(tmp_path_factory):
    script = tmp_path_factory.mktemp("bin") / "shopctl"
    editable_install = f"import sys; sys.path.append(sys.path.pop(sys.path.index({str(Path.cwd())!r})))\n"
    script.write_text(editable_install + ENTRY_POINTS["bin/shopctl"], "utf-8")
    Path("test_shop.py").write_text(DJANGO_TESTS, "utf-8")
    done = run_django("ready", str(script), "test")
    assert (0, True) == (done.returncode, "Ran 1 test" in done.stderr), done.stderr


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("created_in", DJANGO_SETTINGS)
def test_a_django_script_whose_argument_is_test_uses_the_projects_data(created_in):
    Path("shop.py").write_text(APPLICATION, "utf-8")
    Path("bill.py").write_text("import django\ndjango.setup()\nimport shop\nprint(shop.price())\n", "utf-8")
    with blocking.Cluster.from_env(settings=SMALL) as cluster:
        cluster.store["shop/discount"] = 15
        done = run_django(created_in, "bill.py", "test")
    assert (0, "85\n") == (done.returncode, done.stdout), done.stderr


SCRIPT_TESTS = """
import unittest, shop
from replikv.testing import isolated

class ShopTest(unittest.TestCase):
    def setUp(self):
        self.enterContext(isolated())

    def test_a_discount(self):
        self.assertEqual(shop.price(), 100)
        shop.cluster.store["shop/discount"] = 50

unittest.main()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("server")
def test_isolated_protects_the_development_cluster_from_a_test_file_run_as_a_script():
    Path("shop.py").write_text(APPLICATION.replace("cluster.start()", ""), "utf-8")
    Path("test_shop.py").write_text(SCRIPT_TESTS, "utf-8")
    done = python("test_shop.py")
    assert (0, True) == (done.returncode, "Ran 1 test" in done.stderr), done.stderr


def examples_from_the_manual():
    page = (ROOT / "docs" / "testing.md").read_text("utf-8")
    return dict(re.findall(r"^```python\n# ([\w/]+\.py)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))


@pytest.mark.slow
@pytest.mark.usefixtures("server")
def test_the_manuals_tests_pass_and_a_failure_on_trio_names_the_remedy():
    anyio_test = "import asyncio, pytest\n@pytest.mark.anyio\nasync def test_sleep():\n    await asyncio.sleep(0.01)\n"
    Path("test_anyio.py").write_text(anyio_test, "utf-8")
    assert "def anyio_backend():" in python("-m", "pytest", "-p", "no:trio").stdout
    examples = examples_from_the_manual()
    del examples["shop/tests.py"], examples["test_failover.py"]  # these need Django and pytest-trio
    for name, code in examples.items():
        Path(name).write_text(code, "utf-8")
    done = python("-m", "pytest", "-p", "no:trio")
    assert (0, "7 passed") == (done.returncode, re.findall(r"\d+ passed", done.stdout)[0]), done.stdout


@pytest.mark.slow
def test_the_manuals_django_tests_pass():
    pytest.importorskip("django")
    ignored = shutil.ignore_patterns(".*", "*.sqlite3", "__pycache__")
    shutil.copytree(ROOT / "examples" / "django_shop", ".", ignore=ignored, dirs_exist_ok=True)
    Path("shop/tests.py").write_text(examples_from_the_manual()["shop/tests.py"], "utf-8")
    done = python("manage.py", "test")
    assert (0, True) == (done.returncode, "Ran 2 tests" in done.stderr), done.stderr


FIXTURE_TESTS = """
import pytest
from shop import cluster, price, schedule, settings
from replikv.testing import override

pytestmark = pytest.mark.usefixtures("replikv_isolated")

def test_stored():
    cluster.store["shop/discount"] = 15
    assert price() == 85

def test_overridden():
    assert price() == 100
    with override(settings, discount=50):
        assert price() == 50

def test_job():
    schedule.run_now("send_invoices")
    assert cluster.store["invoices"] == 1
"""


@pytest.mark.slow
@pytest.mark.usefixtures("server")
def test_the_fixture_isolates_a_blocking_cluster_that_started_at_import():
    Path("test_shop.py").write_text(FIXTURE_TESTS, "utf-8")
    done = python("-m", "pytest")
    assert (0, True) == (done.returncode, "3 passed" in done.stdout), done.stdout
