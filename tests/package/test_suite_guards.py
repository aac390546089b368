"""Guards that stop one test from hanging the run or affecting tests in other modules."""

import pytest
from support.sample_suite import run_samples

pytestmark = pytest.mark.slow

HANGS = """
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

USES_DEFAULT_DIRECTORY = """
from replikv.blocking import Cluster

def test_the_map_is_empty():
    with Cluster.from_env() as cluster:
        assert 1 == cluster.store.increment("runs")
"""


@pytest.mark.posix("elsewhere, pytest-timeout ends the process itself")
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("name", ["test_cleanup", "test_teardown"])
def test_a_hang_that_survives_the_timeout_ends_the_run_and_is_reported(tmp_path, name):
    result = run_samples(tmp_path, {"test_sample.py": HANGS}, "-n1", "-k", name)
    assert pytest.ExitCode.TESTS_FAILED == result.returncode
    assert f"crashed while running 'test_sample.py::{name}'" in result.stdout
    assert "replacing crashed worker" not in result.stdout
    assert "in block_forever" in result.stderr


def test_each_module_starts_without_data_in_the_default_directory(tmp_path):
    sources = dict.fromkeys(["test_first.py", "test_second.py"], USES_DEFAULT_DIRECTORY)
    assert " 2 passed " in run_samples(tmp_path, sources, "-n0").stdout
