"""Jobs keep their guarantees during an upgrade from the previous release, and during a rollback."""

import json
import signal
from pathlib import Path

import pytest
from harness.serving import CLUSTER, SERVICE, open_project, separate_hosts, stop
from support.polling import wait_until
from support.releases import LATEST, source_of
from support.tiers import long, slow

import replikv

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

SCHEDULE = """
    import replikv
    from replikv.blocking.recipes import Schedule

    note("imported", package=replikv.__file__)
    schedule = Schedule(cluster, ttl_s=10)
"""

INTERVAL_S = 0.25
NAMES = ("first", "second", "third")

FREQUENT_JOBS = f"""
    import fcntl

    def work(run):
        with open(f"{{run.name}}.lock", "w") as file:
            note("run", job=run.name, due=run.due.timestamp(), token=run.token)
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                note("overlap", job=run.name)
            time.sleep(0.1)

    for name in {NAMES}:
        schedule.every(seconds={INTERVAL_S}, name=name, missed="all")(work)
"""

JOBS_WITH_STATE = """
    def work(run):
        note("run", job=run.name, due=run.due.timestamp())
        if run.name in os.environ["HANGING"].split():
            threading.Event().wait()

    def fail():
        raise ValueError("out of stock")

    schedule.every(seconds=0.1, name="clock")(work)
    schedule.every(seconds=0.1, name="paused")(work)
    schedule.every(days=1, name="daily")(work)
    schedule.every(days=1, name="requested")(work)
    schedule.every(days=1, name="aborted", cut_off="repeat")(work)
    schedule.every(days=1, name="failed")(fail)
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


@pytest.fixture
def sources():
    return {"old": source_of(LATEST), "new": Path(replikv.__file__).parents[1]}


def start(project, source, **variables):
    """Start the service with the package in ``source``."""
    process = project.start("python shop.py", PYTHONPATH=str(source), **variables)
    [note] = wait_until(lambda: project.notes("imported", pid=process.pid))
    assert Path(note["package"]).is_relative_to(source)
    return process


def wait_for_more_runs(project, names, count):
    targets = {name: len(project.notes("run", job=name)) + count for name in names}
    for name, target in targets.items():
        project.wait_for_notes("run", target, job=name)


@pytest.mark.parametrize(
    "steps",
    [
        slow("a:new b:new c:new a:old b:old c:old", id="upgrade and rollback"),
        long("c:new b:new a:new c:old b:old a:old", id="reverse order"),
        long("a:new b:old c:old a:new b:new c:old a:new c:new b:old b:new", id="old processes rejoin"),
    ],
)
def test_each_due_run_starts_exactly_once_while_processes_are_replaced(project, sources, steps):
    project.write(CLUSTER, SCHEDULE, FREQUENT_JOBS, SERVICE)
    hosts = separate_hosts("abc")
    processes = {node: start(project, sources["old"], **variables) for node, variables in hosts.items()}
    project.wait_for_notes("started", len(hosts))
    wait_for_more_runs(project, NAMES, 2)
    new_pids = set()

    for node, release in (step.split(":") for step in steps.split()):
        stop(processes[node])
        process = processes[node] = start(project, sources[release], **hosts[node])
        if release == "new":
            new_pids.add(process.pid)
        project.wait_for_notes("started", pid=process.pid)
        wait_for_more_runs(project, NAMES, 2)

    assert [] == project.notes("overlap")
    for name in NAMES:
        runs = project.notes("run", job=name)
        assert list(range(len(runs))) == [round((run["due"] - runs[0]["due"]) / INTERVAL_S) for run in runs]
        tokens = [run["token"] for run in runs]
        assert sorted(set(tokens)) == tokens
        assert {True, False} == {run["pid"] in new_pids for run in runs}
    assert "Traceback" not in project.log


@pytest.mark.parametrize(
    ("before", "after", "signal_name"),
    [
        slow("old", "new", "SIGKILL", id="upgrade after a crash"),
        long("new", "old", "SIGKILL", id="rollback after a crash"),
        long("old", "new", "SIGTERM", id="upgrade"),
        long("new", "old", "SIGTERM", id="rollback"),
    ],
)
def test_the_state_that_one_release_stored_stays_in_effect_in_the_other(project, sources, before, after, signal_name):
    project.write(CLUSTER, SCHEDULE, JOBS_WITH_STATE, SERVICE)
    [host] = separate_hosts("a").values()

    def cli(release, arguments):
        return project.cli(arguments, PYTHONPATH=str(sources[release]), **host)

    def has_outcomes(release, **expected):
        jobs = {job["name"]: job for job in map(json.loads, cli(release, "jobs --json").splitlines())}
        outcomes = {name: job["last"]["outcome"] for name, job in jobs.items() if job["last"]}
        return outcomes.items() >= expected.items() and jobs

    process = start(project, sources[before], HANGING="requested aborted", **host)
    for name in ("paused", "requested", "aborted"):
        project.wait_for_notes("run", job=name)
    cli(before, "jobs pause paused")
    cli(before, "jobs run requested")  # has to wait for the run that hangs
    earlier = wait_until(lambda: has_outcomes(before, daily="done", paused="done", failed="failed"))
    stop(process, signal.Signals[signal_name])

    process = start(project, sources[after], HANGING="", **host)
    for name in ("requested", "aborted"):
        project.wait_for_notes("run", job=name, pid=process.pid)
    wait_for_more_runs(project, ["clock"], 3)
    later = wait_until(lambda: has_outcomes(after, requested="done", aborted="done"))

    runs = [run["job"] for run in project.notes("run", pid=process.pid) if run["job"] != "clock"]
    assert ["aborted", "requested"] == sorted(runs)
    assert 1 == len({run["due"] for run in project.notes("run", job="aborted")})
    assert later["paused"]["paused"]
    assert "ValueError: out of stock" == later["failed"]["last"]["error"]
    for name in ("daily", "failed"):
        assert earlier[name]["next"] == later[name]["next"]
        assert earlier[name]["last"]["started"] == later[name]["last"]["started"]
