"""Runs of real processes under faults: the records of clients, watchers and lock holders are correct.

``python -m replikv.testing chaos`` makes other runs; tests/README.md explains how to read the results.
REPLIKV_CHAOS_SECONDS and REPLIKV_CHAOS_SEED change the duration and the seed of these.
"""

from __future__ import annotations

import glob
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

from replikv.testing.__main__ import main
from replikv.testing.chaos import Options, run
from replikv.testing.chaos.command import describe
from replikv.testing.chaos.nemesis import FAULTS
from replikv.testing.chaos.nodes import Nodes
from replikv.testing.linearizability.__main__ import main as check_file
from replikv.testing.simulator.planted import CATALOGUE

SEED = int(os.environ.get("REPLIKV_CHAOS_SEED", "1"))
SHORT_S = 6.0
LONG_S = float(os.environ.get("REPLIKV_CHAOS_SECONDS", "120"))

ENOUGH = {"operations ok": 1000, "locks held": 20, "leases held": 30, "stream events": 5000}
"""The least numbers for two minutes on a busy machine. A run with less would prove little."""


@pytest.mark.slow
async def test_a_short_run_has_no_violation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A short run of three peers has no violation, and other tools can check its history."""
    report = await run(Options(directory=tmp_path / "run", peers=3, seconds=SHORT_S, seed=SEED, rest=0.5))
    assert [] == report.failures, describe(report)
    # How many there are depends on the speed of the machine. The long runs ask for more.
    assert sum(report.faults.values()) > 0
    assert report.counts["operations ok"] > 0
    assert 0 == check_file([str(tmp_path / "run" / "history.jsonl"), "--revisions"])
    assert 0 == main(["chaos", "--judge", str(tmp_path / "run")]), capsys.readouterr()


@pytest.mark.long
@pytest.mark.parametrize("peers", [3, 5])
async def test_a_long_run_has_no_violation(tmp_path: Path, peers: int) -> None:
    """A long run with repeated faults of all kinds has no violation."""
    report = await run(Options(directory=tmp_path / "run", peers=peers, seconds=LONG_S, seed=SEED + peers))
    assert [] == report.failures, describe(report)
    if LONG_S >= 120:
        assert len(report.faults) >= sum(map(len, FAULTS.values())) * 2 // 3
        assert {} == {name: report.counts[name] for name, least in ENOUGH.items() if report.counts[name] < least}


@pytest.mark.long
@pytest.mark.parametrize("bug", ["apply-a-retry-twice", "vote-for-any-log"])
async def test_bugs_are_noticed(tmp_path: Path, bug: str) -> None:
    """The judges find bugs among real processes, so a run without a violation means something."""
    assert bug in CATALOGUE
    for seed in range(1, 6):
        report = await run(Options(directory=tmp_path / f"run{seed}", seconds=30.0, seed=seed, planted=bug))
        if report.failures:
            return
    raise AssertionError(f"{bug} is in the code, but five runs found no violation")


@pytest.mark.long
async def test_a_run_without_mounted_disks_has_no_violation(tmp_path: Path) -> None:
    """Without mounting, the processes themselves reject writes to a full disk."""
    report = await run(Options(directory=tmp_path / "run", seconds=20.0, seed=SEED, mount=False))
    assert [] == report.failures, describe(report)
    assert report.faults["full disk"] >= 1


async def test_a_directory_of_another_run_is_refused(tmp_path: Path) -> None:
    """A run does not use a directory with files of another run."""
    (tmp_path / "history.jsonl").touch()
    with pytest.raises(FileExistsError, match="not empty"):
        await run(Options(directory=tmp_path))


@pytest.mark.slow
async def test_an_unexpected_end_is_reported(tmp_path: Path) -> None:
    """The end of a process that was neither killed nor removed is a failure."""
    nodes = Nodes(Options(directory=tmp_path), lease_reads=False)
    node = nodes.nodes["n1"]
    node.disk.data_dir.write_text("a file, where a directory should be")
    async with trio.open_nursery() as nursery:
        await nursery.start(nodes.run)
        await nodes.start(node)
        await node.ended.wait()
        assert "down" == node.state
        (failure,) = nodes.failures
        assert "n1 exited with code 1: StorageError" in failure
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "wrong", [["--peers", "2"], ["--seconds", "0"], ["--seconds", "inf"], ["--pause", "-1"], ["--judge", "nowhere"]]
)
def test_wrong_arguments_are_rejected(wrong: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """A wrong argument gives exit code 2 and a message."""
    assert 2 == main(["chaos", *wrong])
    assert capsys.readouterr().err


def test_a_run_that_has_no_end_is_not_judged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An incomplete run gives exit code 2 and the name of the missing file."""
    Options(directory=tmp_path).save()
    assert 2 == main(["chaos", "--judge", str(tmp_path)])
    assert "no final.json: the run did not finish" in capsys.readouterr().err


@pytest.mark.long
def test_a_run_can_be_interrupted(tmp_path: Path) -> None:
    """Ctrl-C ends a run at any time, and leaves no process and no file system behind."""
    command = [sys.executable, "-m", "replikv.testing", "chaos", "--dir", str(tmp_path / "run")]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert "seed" in process.stderr.readline()
        while not list((tmp_path / "run").glob("n2.log")):
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=60)

    assert 130 == process.returncode
    assert "Traceback" not in errors
    assert "stopped" in errors
    named = str(tmp_path).encode()
    assert [] == [path for path in map(Path, glob.iglob("/proc/[0-9]*/cmdline")) if named in _read_if_there(path)]
    assert str(tmp_path) not in Path("/proc/mounts").read_text("utf-8")


def _read_if_there(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # the process has ended meanwhile
        return b""
