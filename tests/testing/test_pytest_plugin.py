"""The plugin of pytest that comes with replikv, as the tests of an application use it."""

from __future__ import annotations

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

async def test_bad(replikv_cluster, autojump_clock):
    assert replikv_cluster.random.random() < 0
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
    """Pytest loads it in every run, also of projects that do not use replikv: it imports neither the peers nor trio."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert project["entry-points"]["pytest11"] == {"pytest_replikv": "replikv.testing.pytest_plugin"}
    program = "import sys, replikv.testing.pytest_plugin; print({'replikv.public', 'trio'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.slow
def test_the_fixture_finds_mistakes_and_shows_the_seed(users_tests: Path) -> None:
    """The example finds the mistake in the simple lock, and none in that of replikv. The seed of a failed test repeats
    its random choices, from the environment, too."""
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
    """The plugin loads all the same."""
    output = run_pytest(users_tests, "-k", "good")
    assert "a test with the marker 'trio' needs pytest-trio: pip install pytest-trio" in output
