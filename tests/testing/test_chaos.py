"""Chaos runs: real processes under injected faults, with checks on what clients, watchers and lock holders recorded.

Use ``python -m replikv.testing chaos`` for other runs, and see tests/README.md for how to read the results.
REPLIKV_CHAOS_SECONDS sets the duration of the long runs here, and REPLIKV_CHAOS_SEED sets the seed.
"""

import collections
import glob
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from support.planted import planted_in_children
from support.tiers import long

from replikv.testing.__main__ import main
from replikv.testing.chaos import Options, run
from replikv.testing.chaos.command import describe
from replikv.testing.chaos.nemesis import FAULTS, Nemesis
from replikv.testing.chaos.nodes import Node, Nodes
from replikv.testing.linearizability.__main__ import main as check_file
from replikv.testing.proxy import Faults

SEED = int(os.environ.get("REPLIKV_CHAOS_SEED", "1"))
SHORT_S = 6.0
LONG_S = float(os.environ.get("REPLIKV_CHAOS_SECONDS", "120"))
SCRIPT_TIMEOUT_S = 600.0

ENOUGH = collections.Counter({"operations ok": 1000, "locks held": 20, "leases held": 30, "stream events": 5000})
"""The minimum amount of work for a long test. Less would prove little."""
RUNS_MAX = 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "seconds", "seed", "rest"),
    [(3, SHORT_S, SEED, 0.5), long(3, LONG_S, SEED + 3, None), long(5, LONG_S, SEED + 5, None)],
)
@pytest.mark.linux("starts a chaos run")
async def test_a_run_has_no_violation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], peers: int, seconds: float, seed: int, rest: float | None
) -> None:
    """A run with random faults has no violation, and other tools can check its history.

    A busy machine gets less done in a run, so long runs continue with new seeds until they add up to enough work.
    """
    counts, faults = collections.Counter[str](), collections.Counter[str]()
    for number in range(RUNS_MAX):
        directory = tmp_path / f"run{number}"
        report = await run(Options(directory=directory, peers=peers, seconds=seconds, seed=seed + number, rest=rest))
        assert [] == report.failures, describe(report)
        assert sum(report.faults.values()) > 0
        assert report.counts["operations ok"] > 0
        assert 0 == check_file([str(directory / "history.jsonl"), "--revisions"])
        assert 0 == main(["chaos", "--judge", str(directory)]), capsys.readouterr()
        counts.update(report.counts)
        faults.update(report.faults)
        if seconds < 120 or (counts >= ENOUGH and len(faults) >= sum(map(len, FAULTS.values())) * 2 // 3):
            return
    pytest.fail(f"{RUNS_MAX} runs did too little work: {counts}, {faults}")


# -- scripted faults, which do not rely on chance ----------------------------------------------------------------------


async def wait_for_operations(node: Node, count: int) -> None:
    goal = (await node.call("status"))["succeeded"] + count
    while (await node.call("status"))["succeeded"] < goal:  # noqa: ASYNC110  # polls another process
        await trio.sleep(0.05)


async def leader_and_followers(nemesis: Nemesis) -> list[Node]:
    while (leader := await nemesis._leader()) is None:  # noqa: ASYNC110  # polls other processes
        await trio.sleep(0.05)
    return [leader, *(node for node in nemesis._nodes.of("running") if node is not leader)]


async def lose_responses(nemesis: Nemesis) -> None:
    """Make a follower resend commands that the leader has already applied, twenty times over."""
    network = nemesis._nodes.network
    for _ in range(20):
        leader, follower, _other = await leader_and_followers(nemesis)
        await wait_for_operations(follower, 5)
        network.inject([(leader.node_id, follower.node_id)], Faults(stall=True))
        await wait_for_operations(leader, 10)
        network.reset([(leader.node_id, follower.node_id), (follower.node_id, leader.node_id)])
        network.heal()


async def elect_a_stale_follower(nemesis: Nemesis) -> None:
    """Hold elections between an up-to-date follower and one that lacks acknowledged writes, until the latter wins."""
    nodes, winner = nemesis._nodes, None
    while not nodes.failures:
        leader, stale, current = await leader_and_followers(nemesis)
        nodes.network.partition([stale.node_id], [leader.node_id, current.node_id])
        await wait_for_operations(current, 30)
        nodes.network.heal()
        nodes.network.partition([leader.node_id], [stale.node_id, current.node_id])
        while not nodes.failures:
            if (winner := (await stale.call("status"))["leader"]) in (stale.node_id, current.node_id):
                break
            await trio.sleep(0.05)
        nodes.network.heal()
        if winner == stale.node_id:
            return


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "faults", "finding"),
    [
        ("apply-a-retry-twice", lose_responses, "^(effects|counters): "),
        long("vote-for-any-log", elect_a_stale_follower, "^linearizability|InternalError"),
    ],
    ids=["apply-a-retry-twice", "vote-for-any-log"],
)
@pytest.mark.linux("starts a chaos run")
async def test_planted_bugs_are_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str, faults: Callable[[Nemesis], object], finding: str
) -> None:
    """The checks detect bugs in real processes, so a run without a violation means something."""
    for name, value in planted_in_children(bug, tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(Nemesis, "run", faults)
    report = await run(Options(directory=tmp_path / "run", seconds=SCRIPT_TIMEOUT_S))
    assert any(re.search(finding, failure) for failure in report.failures), describe(report)


@pytest.mark.slow
@pytest.mark.linux("starts a chaos run")
async def test_a_run_without_mounted_disks_has_no_violation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without mounting, the processes themselves reject writes to a full disk."""
    monkeypatch.setattr(Nemesis, "run", lambda nemesis: nemesis._disk("full disk", random.Random(SEED)))
    report = await run(Options(directory=tmp_path / "run", seconds=SCRIPT_TIMEOUT_S, seed=SEED, mount=False))
    assert [] == report.failures, describe(report)
    assert 1 == report.faults["full disk"]


# -- the command -------------------------------------------------------------------------------------------------------


async def test_a_non_empty_run_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "history.jsonl").touch()
    with pytest.raises(FileExistsError, match="not empty"):
        await run(Options(directory=tmp_path))


@pytest.mark.slow
@pytest.mark.linux("starts a chaos run")
async def test_an_unexpected_process_exit_is_reported(tmp_path: Path) -> None:
    """An exit counts as a failure if the process was neither killed nor removed."""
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
def test_invalid_arguments_exit_with_code_2_and_a_message(wrong: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert 2 == main(["chaos", *wrong])
    assert capsys.readouterr().err


def test_an_unfinished_run_is_not_judged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The command exits with code 2 and names the missing file."""
    Options(directory=tmp_path).save()
    assert 2 == main(["chaos", "--judge", str(tmp_path)])
    assert "no final.json: the run did not finish" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.linux("starts a chaos run")
def test_a_run_can_be_interrupted(tmp_path: Path) -> None:
    """Ctrl-C stops the run without a traceback, and leaves no process or mounted file system behind."""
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
