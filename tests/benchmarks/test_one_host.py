"""The comparison with Redis on one host, run too briefly to measure speed."""

import multiprocessing
from pathlib import Path

import pytest

import replikv
from benchmarks.one_host import REDIS, measure_one_host
from benchmarks.one_host_child import OPERATIONS

pytestmark = [pytest.mark.slow, pytest.mark.posix("kills process groups")]


@pytest.mark.skipif(not REDIS.is_installed(), reason="redis-server or redis-py is not installed")
def test_every_operation_is_compared_with_redis_and_a_baseline(tmp_path):
    checkout = Path(replikv.__file__).parents[1]
    others = set(multiprocessing.active_children())

    section = measure_one_host(tmp_path, rounds=1, workers=2, operations=1, baseline=checkout)

    rows = section.json()["rows"]
    assert "CPU-bound" in section.notes[0]
    assert list(OPERATIONS) == [row["operation"] for row in rows]
    for row in rows:
        assert row["replikv"] > 0
        assert row["replikv"] / row["Redis"] == row["ratio to Redis"]
        assert row["replikv"] / row["baseline"] == row["ratio to baseline"]
    assert any(b"counter" in path.read_bytes() for path in (tmp_path / "redis").rglob("*.aof"))
    assert set(multiprocessing.active_children()) <= others
