"""The simulator benchmark, run as a user would run it, but with one seed, which is too few to measure speed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_the_cost_of_a_simulated_minute_is_reported() -> None:
    """There is a row for the cores and one for chaos."""
    command = [sys.executable, "-m", "benchmarks", "simulator", "--seeds", "1", "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)

    assert 0 == done.returncode, done.stderr
    (section,) = json.loads(done.stdout)["sections"]
    cores, chaos = section["rows"]
    assert ["cores", "chaos"] == [cores["simulated"], chaos["simulated"]]
    assert cores["times real time"] > 0
    assert chaos["times real time"] > 0
