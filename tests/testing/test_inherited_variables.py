"""A test run replaces the variables that lead to a real cluster or backup location."""

import os
from pathlib import Path
from unittest import mock

import pytest
from support.projects import SMALL, Shop, project, python  # noqa: F401

from replikv.blocking import Cluster
from replikv.blocking.recipes import Schedule
from replikv.cluster.environment import VARIABLES
from replikv.project.directory import default_data_dir
from replikv.project.sandbox import current_sandbox, open_sandbox, read_variable

PRODUCTION = {
    "REPLIKV_DATA_DIR": "data",
    "REPLIKV_MEMBERS": "a=127.0.0.1:1,b=127.0.0.1:2",
    "REPLIKV_JOIN": "127.0.0.1:2",
    "REPLIKV_ADDRESS": "127.0.0.1:1",
    "REPLIKV_LISTEN": "127.0.0.1:1",
    "REPLIKV_EXPECT": "3",
    "REPLIKV_LEARNER": "true",
    "REPLIKV_EPHEMERAL": "true",
    "REPLIKV_BACKUP": "backups",
}


@pytest.fixture
def begin_run(project, monkeypatch):  # noqa: F811
    """Opens the sandbox of a test run that has inherited these variables."""
    closers = []

    def begin(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        closers.append(open_sandbox([project]))

    yield begin
    for close in reversed(closers):
        close()


def test_every_variable_that_places_a_member_is_replaced_and_later_restored(project, monkeypatch):  # noqa: F811
    assert {f"REPLIKV_{name}" for name in VARIABLES} - {"REPLIKV_NODE", "REPLIKV_WITHOUT_BACKUP"} <= PRODUCTION.keys()
    for name, value in PRODUCTION.items():
        monkeypatch.setenv(name, value)
    before, close = dict(os.environ), open_sandbox([project])
    try:
        assert {None} == set(map(read_variable, PRODUCTION))
        with Cluster.from_env(settings=SMALL):
            assert Path(os.environ["REPLIKV_DATA_DIR"]) == default_data_dir()
            assert default_data_dir().is_relative_to(current_sandbox().directory)
    finally:
        close()
    assert ([], before) == (os.listdir(), dict(os.environ))


def test_a_variable_that_a_test_sets_counts_without_bringing_back_the_others(begin_run):
    begin_run(**PRODUCTION)
    os.environ["REPLIKV_DATA_DIR"] = "own"
    with Cluster.from_env(settings=SMALL) as cluster:
        cluster.store["key"] = 1
    assert ["own"] == os.listdir()


def test_a_patch_that_restores_the_environment_does_not_bring_back_the_inherited_values(begin_run, monkeypatch):
    """Under unittest, the sandbox opens when replikv is first imported, which may be inside such a patch."""
    for name, value in PRODUCTION.items():
        monkeypatch.setenv(name, value)
    with mock.patch.dict(os.environ, FEATURE="1"):
        begin_run()
    with Cluster.from_env(settings=SMALL) as cluster:
        cluster.store["key"] = 1
    assert ([], "") == (os.listdir(), os.environ["REPLIKV_BACKUP"])


def test_a_test_run_can_keep_its_variables_also_for_its_workers(begin_run):
    begin_run(REPLIKV_DATA_DIR="data", REPLIKV_TEST_KEEP_ENV="true")
    begin_run()
    with Cluster.from_env(settings=SMALL):
        assert ["data"] == os.listdir()


def test_a_nested_run_that_keeps_its_variables_does_not_take_placeholders_for_values(begin_run):
    begin_run(**PRODUCTION)
    begin_run(REPLIKV_TEST_KEEP_ENV="true")
    assert {None} == set(map(read_variable, PRODUCTION))


def test_connect_starts_the_sandboxs_cluster_but_no_job(begin_run):
    begin_run(**PRODUCTION, REPLIKV_JOBS="true")
    cluster = Cluster.from_env(settings=SMALL, join=["127.0.0.1:2"], address="127.0.0.1:1")
    shop, schedule = cluster.bind("shop/", Shop()), Schedule(cluster)
    schedule.every(days=1, name="bill")(lambda run: (shop.discount, run.token > 0))
    with cluster.connect():
        cluster.store["shop/discount"] = 50
        assert [] == list(cluster.store.keys("_replikv/jobs/"))
    assert ((50, True), []) == (schedule.run_now("bill"), os.listdir())


USERS_TESTS = """
import os, subprocess, sys, tempfile, unittest
from unittest import mock
from replikv.blocking import Cluster

import dotenv
dotenv.load_dotenv(".env")
cluster = Cluster.from_env()

class ShopTest(unittest.TestCase):
    def test_the_cluster_is_empty(self):
        with cluster.connect():
            self.assertEqual(cluster.store.increment("discount"), 1)

    def test_a_directory_of_its_own(self):
        with tempfile.TemporaryDirectory() as own, mock.patch.dict(os.environ, REPLIKV_DATA_DIR=own):
            with Cluster.from_env():
                self.assertIn("meta", os.listdir(own))
"""


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("inherited", [{"REPLIKV_DATA_DIR": "data"}, {}], ids=["inherited", "only-in-the-file"])
@pytest.mark.parametrize("runner", ["pytest", "unittest"])
def test_a_dotenv_file_that_is_loaded_at_import_does_not_lead_to_the_server(runner, inherited):
    Path("test_shop.py").write_text(USERS_TESTS, "utf-8")
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in PRODUCTION.items()), "utf-8")
    with Cluster.from_env(data_dir="data", settings=SMALL) as server:
        server.store["discount"] = 15
        done = python("-m", runner, **inherited)
        assert 0 == done.returncode, done.stdout + done.stderr
        assert (15, False) == (server.store.get("discount"), os.path.exists("backups"))
