"""Real processes share one job, and whichever process is running it is killed repeatedly."""

import json
import random
import subprocess
import sys
import time

import pytest

from replikv.demo.ports import HOST, free_ports

PROGRAM = """
import json, sys, time
from replikv.blocking import Cluster
from replikv.blocking.recipes import Schedule

name, members = sys.argv[1], json.loads(sys.argv[2])
cluster = Cluster(name, members=members, data_dir=name)

@Schedule(cluster).every(seconds=0.1, missed="all")
def work(run):
    with open("runs", "a") as file:
        file.write(f"{name} {run.due.timestamp()} {run.token}\\n")
    time.sleep(0.01)

with cluster:
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("kills", [3, pytest.param(100, marks=pytest.mark.long)])
def test_no_scheduled_run_starts_twice_while_processes_are_killed(tmp_path, kills):
    """Runs start in the order of their due times and tokens. A kill loses at most the run that it aborts."""
    members = {name: f"{HOST}:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    (tmp_path / "runs").touch()
    chance, waits_s = random.Random(0), []

    def start(name):
        command = [sys.executable, "-c", PROGRAM, name, json.dumps(members)]
        return subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)

    def kill(process):
        with process:
            process.kill()

    def runs():
        return [line.split() for line in (tmp_path / "runs").read_text().split("\n")[:-1]]

    def wait_run():
        count, since = len(runs()), time.monotonic()
        while len(runs()) == count:
            assert time.monotonic() < since + 120
            time.sleep(0.05)
        return time.monotonic() - since

    processes = {name: start(name) for name in members}
    try:
        wait_run()
        for number in range(kills):
            time.sleep(chance.random())
            kill(processes[victim := runs()[-1][0]])
            if number % 4 == 0:  # its lease runs out; else its next start revokes it
                waits_s.append(wait_run())
            processes[victim] = start(victim)
            wait_run()
    finally:
        for process in processes.values():
            kill(process)
    found = runs()
    dues = [round((float(due) - float(found[0][1])) * 10) for _, due, _ in found]
    tokens, lacking = [int(token) for *_, token in found], dues[-1] + 1 - len(dues)
    sys.stdout.write(f"{len(dues)} runs, {lacking} cut off before their first line\n")
    sys.stdout.write(f"takeovers in seconds: {sorted(round(each, 1) for each in waits_s)}\n")
    assert (sorted(set(dues)), sorted(set(tokens))) == (dues, tokens)
    assert lacking <= kills
