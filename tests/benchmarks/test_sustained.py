"""The measurement of sustained load, run too briefly to measure speed."""

import multiprocessing
from pathlib import Path

import pytest
from support.tiers import long

import replikv
from benchmarks.one_host import REDIS
from benchmarks.sustained import OPERATIONS, measure_sustained

pytestmark = [pytest.mark.slow, pytest.mark.posix("kills process groups")]


@pytest.mark.parametrize("baseline", [None, long(Path(replikv.__file__).parents[1])], ids=["alone", "with a baseline"])
def test_every_operation_is_measured_with_each_number_of_workers(tmp_path, baseline):
    others = set(multiprocessing.active_children())

    sections = measure_sustained(tmp_path, seconds=0.02, rounds=1, workers=[1, 2], baseline=baseline)

    rates, cores = (section.json()["rows"] for section in sections)
    expected = [(count, label) for count in (1, 2) for label in OPERATIONS.values()]
    assert expected == [(row["workers"], row["operation"]) for row in rates]
    for other in ["Redis"] * REDIS.is_installed() + ["baseline"] * bool(baseline):
        assert all(row["replikv"] / row[other] == row[f"ratio to {other}"] for row in rates)
    assert [1, 2] == [row["workers"] for row in cores]
    assert all(row["replikv"] > 0 for row in rates + cores)
    assert set(multiprocessing.active_children()) <= others
