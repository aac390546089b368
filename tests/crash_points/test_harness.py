"""The crash point search catches real bugs, replays its failures, and exempts only what the manual documents."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.crash_points.faults import FAULTS, Exemption
from support.crash_points.scenarios import SCENARIOS
from support.crash_points.search import Case, cases, run

from replikv.peer.bootstrap import seeding
from replikv.peer.bootstrap.decisions import Decisions
from replikv.peer.snapshots.taking import call_storage
from replikv.raft.entries import NO_NODE

ROOT = Path(__file__).parents[2]


def first_failure(scenario, fault):
    return next((result for result in map(run, cases(scenario)[fault]) if result.failure), None)


@pytest.mark.slow
def test_the_search_catches_a_peer_that_deposes_its_leader_before_recording_a_rollback(monkeypatch):
    def move_to_the_next_term_at_once(decisions, message, *arguments, **named):
        original(decisions, message, *arguments, **named)
        decisions._runtime.driver.node.raft.become_follower(message.term + 1, NO_NODE)

    original = Decisions.on_disk_rollback
    with monkeypatch.context() as patch:
        patch.setattr(Decisions, "on_disk_rollback", move_to_the_next_term_at_once)
        found = first_failure("rollback", "kill")

    assert found.failure.startswith("old disks do not vote")


@pytest.mark.slow
def test_the_search_catches_a_recovery_that_deletes_the_last_copy_first(monkeypatch):
    async def clear_first(runtime, *arguments):
        if runtime.storage.outdated and runtime.storage.identity is not None:
            await call_storage(runtime.storage, runtime.storage.clear)
        await original(runtime, *arguments)

    original = seeding._write
    with monkeypatch.context() as patch:
        patch.setattr(seeding, "_write", clear_first)
        found = first_failure("recovery-rolled-back", "kill")

    assert re.match("one cluster|durable writes", found.failure)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_run_matches_the_fault_free_run_until_its_fault(fault):
    case = cases("rejoin-empty")[fault][20]

    plain, faulty = (run(each, transcript=True).trial.transcript for each in (Case(case.scenario), case))

    [at] = [number for number, line in enumerate(faulty) if line.endswith(f"FAULT: {fault} after {case.point}")]
    assert plain[:at] == faulty[:at]
    assert plain[at:] != faulty[at + 1 :]


def test_a_run_fails_with_its_replay_command_if_it_misses_its_point():
    case = Case("bootstrap", "kill", "n1 renames meta #2")

    failure = run(case).failure

    assert failure.startswith("determinism")
    assert failure.endswith(case.command)


@pytest.mark.slow
def test_the_printed_command_replays_a_run_in_another_process():
    case = cases("rollback")["power-cut"][20]
    variable, _, *arguments = shlex.split(case.command)
    environment = os.environ | dict([variable.split("=")])

    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, check=True)

    assert run(case, transcript=True).trial.transcript == done.stdout.decode().splitlines()[:-1]


@pytest.mark.slow
def test_each_scenario_has_points_for_each_fault_unless_its_only_disk_is_exempt():
    without_points = [(name, fault) for name in SCENARIOS for fault, chosen in cases(name).items() if not chosen]

    assert [("takeover", "lost-disk")] == without_points


@pytest.mark.parametrize("exemption", Exemption, ids=lambda exemption: exemption.name)
def test_each_exemption_quotes_a_documented_exception(exemption):
    section = (ROOT / "docs" / "guarantees.md").read_text("utf-8").partition("## Exceptions")[2].partition("\n## ")[0]

    assert exemption.value in " ".join(re.sub(r"\[|\]\(.*?\)", "", section).split())
