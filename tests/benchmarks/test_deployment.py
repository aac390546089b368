"""The benchmarks of the README's deployment, run too briefly to measure speed."""

import multiprocessing
import shutil
from pathlib import Path

import pytest

import replikv
from benchmarks.children import ChildFailedError
from benchmarks.deployment import deployments
from benchmarks.expiry import measure_expiry
from benchmarks.memory import measure_memory
from benchmarks.secret import measure_secret
from benchmarks.service import Effort, measure_service
from benchmarks.systems import SYSTEMS
from benchmarks.workers import measure_workers

pytestmark = [pytest.mark.slow, pytest.mark.posix("kills process groups")]


def test_the_service_benchmark_measures_every_operation_and_includes_etcd_if_installed(tmp_path: Path) -> None:
    effort = Effort(rounds=1, operations=1, drain_s=0.01, idle_s=0.1, kills=1)

    latency, other = measure_service(tmp_path, effort)

    assert (7, 5) == (len(latency.rows), len(other.rows))
    assert all(value > 0 for row in (*latency.rows, *other.rows) for value in row[1:]), f"{latency}\n{other}"
    assert SYSTEMS["etcd"].is_installed() == ("ratio to etcd" in latency.json()["rows"][0]) == (not latency.notes)


def test_the_workers_benchmark_has_a_row_for_each_size(tmp_path: Path) -> None:
    rows = measure_workers(tmp_path, per_host=(1, 2), puts=3, rounds=1, settle_s=0).json()["rows"]

    assert [3, 6] == [row["workers"] for row in rows]
    assert all(row["put p50 ms"] > 0 for row in rows)


@pytest.mark.linux("reads /proc")
def test_memory_is_measured_with_and_without_the_hosts_peer(tmp_path: Path) -> None:
    rows = measure_memory(tmp_path, requests=12).json()["rows"]

    assert ["worker", "worker that runs the host's peer"] == [row["process"] for row in rows]
    assert all(row["after MB"] > 0 for row in rows)


def test_writes_with_a_ttl_are_measured_beside_plain_puts(tmp_path):
    rows = measure_expiry(tmp_path, seconds=0.3, rounds=1).json()["rows"]

    assert 2 * ["put", "rate limiter", "deduplication"] == [row["operation"] for row in rows]
    assert all(row["calls per second"] > 0 for row in rows)


def test_puts_and_a_snapshot_transfer_are_measured_with_a_secret(tmp_path):
    rows = measure_secret(tmp_path, None, rounds=1, megabytes=1).json()["rows"]

    assert ["a put", "64 puts at once", "joining with a 1 MB snapshot"] == [row["operation"] for row in rows]
    assert all(row["replikv"] > 0 for row in rows)


def test_a_baseline_runs_its_own_version_and_a_failure_kills_all_workers(tmp_path: Path) -> None:
    package = shutil.copytree(Path(replikv.__file__).parent, tmp_path / "checkout" / "replikv")
    with (package / "__init__.py").open("a", encoding="utf-8") as file:
        file.write(f"\nimport os\nopen(os.path.join({str(tmp_path)!r}, f'imported-{{os.getpid()}}'), 'x').close()\n")
    others = set(multiprocessing.active_children())

    def fail() -> None:
        with deployments(tmp_path, package.parent) as versions:
            versions["baseline"].grow(1)
            versions["baseline"].workers[0].call("time", "unknown", 1, 0)

    with pytest.raises(ChildFailedError, match="KeyError: 'unknown'"):
        fail()

    assert 3 == len(list(tmp_path.glob("imported-*")))
    assert set(multiprocessing.active_children()) <= others
