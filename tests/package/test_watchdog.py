"""A test that hangs ends the run, which names it and shows where it is blocked."""

import subprocess
import sys

import pytest
from support.releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.posix("elsewhere, pytest-timeout ends the process itself")]

SAMPLE = """
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

pytestmark = pytest.mark.timeout(3)

def block_forever():
    threading.Event().wait()

@pytest.fixture
def blocking_teardown():
    yield
    block_forever()

def test_cleanup():
    with ThreadPoolExecutor() as pool:
        pool.submit(block_forever).result()

def test_teardown(blocking_teardown):
    pytest.fail("this stops the timer of pytest-timeout")
"""


@pytest.mark.parametrize("name", ["test_cleanup", "test_teardown"])
def test_a_hang_that_survives_the_timeout_fails_the_run(tmp_path, name):
    (tmp_path / "test_sample.py").write_text(SAMPLE, "utf-8")
    command = [sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml", "-p", "conftest", "--rootdir=.", "-n1"]
    command += ["-p", "no:cacheprovider", f"test_sample.py::{name}"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=120)
    assert pytest.ExitCode.TESTS_FAILED == result.returncode
    assert 1 == result.stdout.count(f"\nworker 'gw0' crashed while running 'test_sample.py::{name}'")
    assert "replacing crashed worker" not in result.stdout
    assert "in block_forever" in result.stderr
