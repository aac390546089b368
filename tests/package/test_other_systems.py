"""Peers, the demo and the simulator under the emulations of Windows and macOS in ``other_systems/``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.linux("imitates another system")

TESTS = Path(__file__).parents[1]

PEERS = """
import sys

import structlog
import trio

from replikv import Cluster, Settings
from replikv.demo.ports import free_ports


async def run(directory):
    ports = dict(zip("abc", free_ports(3)))
    members = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    settings = Settings(wal_segment_bytes=16 * 1024, trailing_entries=1)
    clusters = [Cluster(name, members=members, data_dir=f"{directory}/{name}", settings=settings) for name in members]
    async with trio.open_nursery() as nursery:
        opened = [trio.Event() for _ in clusters]
        for cluster, event in zip(clusters, opened):
            nursery.start_soon(stay, cluster, event)
        for event in opened:
            await event.wait()
        store = clusters[0].store
        for number in range(30):
            await store.put(f"key/{number}", bytes(1000))
            if number % 10 == 0:
                await clusters[0].snapshot()
        print(len(store), await clusters[1].store.get("key/0") == bytes(1000))
        await clusters[0].backup(f"{directory}/backup")
        nursery.cancel_scope.cancel()


async def stay(cluster, event):
    async with cluster:
        event.set()
        await trio.sleep_forever()


structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
trio.run(run, sys.argv[1])
"""
"""Three peers over TCP, each with a disk: segments are cut and released, snapshots replace older ones."""


def run(system: str, *command: str | Path, timeout_s: float = 60.0) -> str:
    """Run a Python program on such a system, and return its output. It must end with exit code 0."""
    path = os.pathsep.join([str(TESTS / "package" / "other_systems" / system), str(TESTS.parent)])
    done = subprocess.run(
        [sys.executable, *command],
        env={**os.environ, "PYTHONPATH": path},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
        cwd=TESTS.parent,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_pytest(system: str, tmp_path: Path, *arguments: str | Path) -> None:
    """Run tests on such a system. Without ``--basetemp``, pytest would stop to delete gigabytes from earlier runs."""
    run(system, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'run'}", *arguments)


systems = pytest.mark.parametrize("system", ["windows", "macos"])


@pytest.mark.slow
@pytest.mark.slow_cases("windows")
@systems
def test_peers_replicate_and_persist_a_map(system: str, tmp_path: Path) -> None:
    """They use TCP and real disks. The verify, recover, restore and export commands also work."""
    program = tmp_path / "peers.py"
    program.write_text(PEERS, "utf-8")
    assert "30 True\n" == run(system, program, tmp_path)
    assert run(system, "-m", "replikv", "verify", tmp_path / "b").endswith("Intact.\n")
    assert "RECOVERED" in run(system, "-m", "replikv", "recover", tmp_path / "b", "--members", "b", "--yes")
    restored = tmp_path / "restored"
    said = run(system, "-m", "replikv", "restore", tmp_path / "backup", "--data-dir", restored, "--node-id", "x")
    assert "RESTORED" in said
    assert 30 == run(system, "-m", "replikv", "export", restored).count("key/")


@pytest.mark.slow
@pytest.mark.slow_cases("windows")
@systems
def test_the_demo_runs(system: str) -> None:
    """The demo starts, kills and restarts processes."""
    assert "all three replicas are identical" in run(system, "-m", "replikv", "demo")


@pytest.mark.slow
@pytest.mark.slow_cases("macos")
@systems
def test_the_simulator_runs(system: str) -> None:
    """It starts its worker processes without forking."""
    assert "2 seeds, 0 failed" in run(system, "-m", "replikv.testing", "simulate", "--seeds", "1..2", "--jobs", "1")


@pytest.mark.slow
@pytest.mark.slow_cases("windows")
@systems
def test_the_storage_suite_passes(system: str, tmp_path: Path) -> None:
    """This leaves out the crashes that leave a file open, which cannot happen on these systems."""
    suite = TESTS / "storage" / "test_storage_suite.py"
    run_pytest(system, tmp_path, "-k", "OfTinySegments and not half_a", suite)


@pytest.mark.slow
def test_on_windows_a_snapshot_that_is_being_read_is_deleted_later(tmp_path: Path) -> None:
    """Windows cannot delete an open file, so a later snapshot deletes it."""
    run_pytest("windows", tmp_path, TESTS / "storage" / "test_snapshotter.py")
