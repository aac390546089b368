"""The bundled pytest plugin, used as an application's tests would use it."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

EXAMPLE = ROOT / "examples" / "testing_a_lock"

USERS_TESTS = """
import pytest

@pytest.fixture
def store(replikv_cluster):
    return replikv_cluster["a"].store

@pytest.mark.trio
@pytest.mark.replikv_cluster(5)
async def test_good(replikv_cluster, store, autojump_clock):
    with replikv_cluster.partition("a", "bcde"):
        await replikv_cluster["b"].store.put("key", 1)
    assert await store.get("key") == 1

@pytest.mark.trio
async def test_bad(replikv_cluster, autojump_clock):
    assert replikv_cluster.random.random() < 0
"""

SANDBOXED_APPLICATION = """
import dataclasses
import pathlib

from replikv.blocking import Cluster

@dataclasses.dataclass
class Shop:
    discount: int = 0

cluster = Cluster.from_env()
shop = cluster.bind("shop/", Shop())

def test_isolated(replikv_isolated):
    cluster.store["key"] = 1
    assert (1, 0) == (cluster.store["key"], shop.discount)

def test_sandbox():
    with cluster:
        assert "key" not in cluster.store
    assert not pathlib.Path(".replikv").exists()
"""


@pytest.fixture
def users_tests(tmp_path: Path) -> Path:
    """The directory of an application with tests that use the fixture, among them those of docs/testing.md."""
    (tmp_path / "test_application.py").write_text(USERS_TESTS, "utf-8")
    page = (ROOT / "docs" / "testing.md").read_text("utf-8")
    blocks = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (tmp_path / "test_page.py").write_text("".join(block for block in blocks if "replikv_cluster" in block), "utf-8")
    return tmp_path


def run_pytest(directory: Path, *options: str, **environment: str) -> str:
    """Run pytest with the plugin in a process of its own, and return its output."""
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "replikv.testing.pytest_plugin",
            "-p",
            "no:cacheprovider",
            "-rfEp",
            f"--rootdir={directory}",
            *options,
        ],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


def test_the_plugin_imports_neither_peers_nor_trio() -> None:
    """Pytest loads the plugin on every run, even in projects that do not use replikv."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert project["entry-points"]["pytest11"] == {"pytest_replikv": "replikv.testing.pytest_plugin"}
    program = "import sys, replikv.testing.pytest_plugin; print({'replikv.public', 'trio'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.slow
def test_the_fixture_finds_bugs_and_prints_a_seed_that_reproduces_them(users_tests: Path) -> None:
    """The example's tests fail for its naive lock and pass for replikv's. The seed can be given as an option or in
    REPLIKV_SEED.
    """
    trio = ("-p", "trio", "-o", "trio_mode=true")
    output = run_pytest(users_tests, *trio, "--replikv-seed=1", ".", str(EXAMPLE))
    assert sorted(re.findall(r"^(\w+) \S+::(\S+)", output, re.MULTILINE)) == [
        ("FAILED", "test_bad"),
        ("FAILED", "test_one_process_writes_at_a_time[SimpleLock]"),
        ("PASSED", "test_a_write_survives_a_kill"),
        ("PASSED", "test_a_write_survives_a_kill_on_asyncio"),
        ("PASSED", "test_another_process_takes_over"),
        ("PASSED", "test_good"),
        ("PASSED", "test_one_process_writes_at_a_time[Lock]"),
    ], output
    assert output.count("repeat this test with --replikv-seed=1\n") == 2
    (drawn,) = set(re.findall(r"assert (0\.\d+) < 0", output))  # in CI, the summary repeats it
    assert f"assert {drawn} < 0" in run_pytest(users_tests, *trio, "-k", "bad", REPLIKV_SEED="1")


@pytest.mark.slow
def test_without_pytest_trio_the_fixture_says_what_is_missing(users_tests: Path) -> None:
    """The plugin itself still loads."""
    output = run_pytest(users_tests, "-k", "good")
    assert "a test with the marker 'trio' needs pytest-trio: pip install pytest-trio" in output


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("has_trio", [False, True], ids=["without-pytest-trio", "with-pytest-trio"])
def test_the_plugin_works_without_any_configuration(users_tests: Path, has_trio: bool) -> None:
    """The plugin is loaded through its entry point, as it is wherever replikv is installed."""
    (users_tests / "test_sandboxed.py").write_text(SANDBOXED_APPLICATION, "utf-8")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "REPLIKV_"))}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rfEp", "--replikv-seed=1", *([] if has_trio else ["-p", "no:trio"])],
        cwd=users_tests,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    output = done.stdout + done.stderr
    outcomes = {name: outcome for outcome, name in re.findall(r"^([A-Z]+) \S+::(\S+)", output, re.MULTILINE)}
    expected = {
        "test_isolated": "PASSED",
        "test_sandbox": "PASSED",
        "test_a_write_survives_a_kill": "PASSED",
        "test_a_write_survives_a_kill_on_asyncio[asyncio]": "PASSED",
        "test_a_write_survives_a_kill_on_asyncio[trio]": "FAILED",
        "test_another_process_takes_over": "PASSED" if has_trio else "ERROR",
        "test_good": "PASSED" if has_trio else "ERROR",
        "test_bad": "FAILED" if has_trio else "ERROR",
    }
    assert expected == outcomes, output
    assert 1 == output.count("def anyio_backend():")
    assert (2 if has_trio else 1) == output.count("repeat this test with --replikv-seed=1\n")
    assert has_trio or "a test with the marker 'trio' needs pytest-trio" in output
