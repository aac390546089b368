"""The comparison benchmark, run as a user would run it, but too briefly to measure speed."""

import json
import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from typing import Any

import pytest

from benchmarks.compare import Comparison, Measurement, Workload
from benchmarks.load import Window

ROOT = Path(__file__).parents[2]


def run(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "benchmarks", *arguments]
    return subprocess.run(
        command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, timeout=110, check=False
    )


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The results of all that needs no other programs or packages."""
    directory = tmp_path_factory.mktemp("benchmark")
    (directory / "data").mkdir()
    done = run(
        *("compare", "--seconds", "0.05", "--rounds", "1", "--concurrency", "1", "8"),
        *("--directory", str(directory / "data"), "--json", str(directory / "json"), "--svg", str(directory / "svg")),
        PATH="",
    )
    assert (0, "") == (done.returncode, done.stderr)
    assert [] == list((directory / "data").iterdir()), "it leaves nothing behind"
    assert f"wrote {directory / 'json'} and {directory / 'svg'}" in done.stdout
    ElementTree.parse(directory / "svg")
    found: dict[str, Any] = json.loads((directory / "json").read_text(encoding="utf-8"))
    return found


@pytest.mark.slow
def test_all_operations_are_measured_for_each_member(report: dict[str, Any]) -> None:
    """The first table has the rates of the leader and a follower, on trio, asyncio and threads, and of the pipeline."""
    rows = {(row["system"], row["called on"]): row for row in report["sections"][0]["rows"]}
    for system in ("replikv", "replikv on asyncio", "replikv on threads"):
        for role in ("leader", "follower"):
            assert all(rows[system, role][column] > 0 for column in ("put 1", "put 8", "get 1", "get 8"))
        assert rows[system, "leader"]["read"] > 0
    for role in ("leader", "follower"):
        assert all(rows["pipeline", role][column] > 0 for column in ("put 1", "put 8"))


@pytest.mark.slow
def test_latencies_are_consistent_with_throughput(report: dict[str, Any]) -> None:
    """By Little's law, the rate bounds the mean latency, and no median is more than twice the mean."""
    tables = {section["title"]: section["rows"] for section in report["sections"]}
    for rates, latencies in zip(tables["Operations per second"], tables["Median latency in ms"], strict=True):
        for column, in_flight in (("put 1", 1), ("put 8", 8)):
            assert rates[column] * latencies[column] / 1e3 <= 2 * in_flight, (rates, latencies)


@pytest.mark.slow
def test_a_missing_system_gets_a_note_on_how_to_install_it(report: dict[str, Any]) -> None:
    (note,) = [note for note in report["sections"][0]["notes"] if "etcd" in note]

    assert note.startswith("etcd is not installed. To include it: install etcd")


@pytest.mark.slow
def test_the_report_describes_the_hosts_cpu_and_sync_latency(report: dict[str, Any]) -> None:
    assert report["host"]["cpu"]
    assert report["host"]["cores"] > 0
    assert report["host"]["fdatasync_p50_ms"] > 0


@pytest.mark.slow
def test_a_baseline_runs_its_own_version_of_replikv(tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "replikv", tmp_path / "replikv")
    with (package / "__init__.py").open("a", encoding="utf-8") as file:
        file.write(f"\nimport os\nopen(os.path.join({str(tmp_path)!r}, f'imported-{{os.getpid()}}'), 'x').close()\n")

    done = run(
        *("puts", "--baseline", str(tmp_path), "--seconds", "0.05", "--rounds", "1", "--concurrency", "1", "--json")
    )

    assert 3 == len(list(tmp_path.glob("imported-*"))), done.stderr
    tables = {section["title"]: section["rows"] for section in json.loads(done.stdout)["sections"]}
    ratios = [row for row in tables["replikv relative to each of the other systems"] if row["system"] == "baseline"]
    assert ["leader", "follower"] == [row["called on"] for row in ratios if row["put 1"] > 0]


@pytest.mark.slow
def test_a_baseline_without_the_package_is_rejected(tmp_path: Path) -> None:
    done = run("puts", "--baseline", str(tmp_path))

    assert 2 == done.returncode
    assert f"{tmp_path} does not contain a replikv package" in done.stderr


def test_ratios_are_medians_of_the_rounds() -> None:
    """Ratios are computed within each round, so a round that is slow for all systems does not change the result."""
    ours, bare = Workload("put", 1, "replikv", "leader"), Workload("put", 1, "pipeline", "leader")

    def windows(*operations: int) -> list[Measurement]:
        return [Measurement(Window(count, 1.0), None) for count in operations]

    comparison = Comparison(1.0, 3, {ours: windows(50, 5, 60), bare: windows(100, 10, 100)})

    assert 0.5 == comparison.to_pipeline(ours)
    assert 50 == comparison.per_s(ours)
    assert comparison.to_pipeline(ours._replace(in_flight=2)) is None


def test_a_system_that_fails_is_left_out() -> None:
    """Its measurements are discarded, because its rounds are incomplete."""
    kinds = [Workload("put", 1, system, "leader") for system in ("replikv", "etcd")]
    comparison = Comparison(1.0, 1, {kind: [Measurement(Window(1, 1.0), None)] for kind in kinds})
    comparison.leave_out("etcd", "No leader.")

    assert {kinds[0]} == set(comparison.found)
    assert ["etcd was excluded because it failed. No leader."] == comparison.notes
