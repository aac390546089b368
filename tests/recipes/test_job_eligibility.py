"""Whether a process runs jobs, and how it explains that it does not."""

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import running
from support.tiers import long

from replikv import Cluster
from replikv.jobs.eligibility import Hold, ServerState, Situation, reason_to_hold_jobs
from replikv.jobs.state import JobKeys
from replikv.process.servers import Role
from replikv.recipes import Schedule
from replikv.testing import isolated


def server(role=Role.UNKNOWN, **state):
    return Situation(server=ServerState(role=role, **state))


DECISIONS = {
    "a plain program": (Situation(), None),
    "REPLIKV_JOBS=true": (Situation(variable=True), None),
    "REPLIKV_JOBS=false": (Situation(variable=False), Hold.DISABLED),
    "shutting down": (Situation(is_stopping=True, variable=True), Hold.STOPPING),
    "a test": (Situation(is_sandboxed=True), Hold.TEST),
    "a test that asks for jobs": (Situation(is_sandboxed=True, variable=True), None),
    "an isolated test that asks for jobs": (Situation(is_isolated=True, variable=True), Hold.TEST),
    "a connection": (Situation(is_connection=True, variable=True), Hold.CONNECTION),
    "a connection with jobs disabled": (Situation(is_connection=True, variable=False), Hold.CONNECTION),
    "a command": (Situation(is_command=True, variable=True), Hold.COMMAND),
    "a worker": (server(Role.WORKER, has_heirs=True, is_settling=True), None),
    "a master": (server(Role.MASTER, has_heirs=True), Hold.MASTER),
    "a script that became a master": (server(Role.MASTER, has_heirs=True, has_run_jobs=True), Hold.MASTER),
    "a master whose workers have no cluster": (server(Role.MASTER), None),
    "a reloader": (server(Role.RELOADER, has_run_jobs=True), Hold.RELOADER),
    "a server that is loading": (server(Role.LOADING), Hold.LOADING),
    "a command that imports a module later": (server(Role.LOADING, has_run_jobs=True), None),
    "a script that may start a server": (server(has_heirs=True, is_settling=True), Hold.LOADING),
    "a script whose workers would have no cluster": (server(is_settling=True), None),
    "a script that imports a server later": (server(has_heirs=True, is_settling=True, has_run_jobs=True), None),
    "a script that started no server": (server(has_heirs=True), None),
}


@pytest.mark.parametrize(("situation", "hold"), DECISIONS.values(), ids=DECISIONS)
def test_each_situation_has_the_expected_reason_for_not_running_jobs(situation, hold):
    assert reason_to_hold_jobs(situation) is hold


def test_the_decision_table_covers_every_reason():
    assert {hold for _, hold in DECISIONS.values()} == {*Hold, None}


def declare(cluster, **options):
    schedule = Schedule(cluster, **options)

    @schedule.every(hours=1)
    async def report():
        pass

    return schedule


def warnings(logs):
    return [line["reason"] for line in logs if line["event"] == "no process runs a job"]


@pytest.mark.slow
async def test_a_job_that_is_disabled_everywhere_is_reported_once(autojump_clock, monkeypatch):
    monkeypatch.setenv("REPLIKV_JOBS", "false")
    declare(cluster := Cluster("a"))
    with capture_logs() as logs:
        async with cluster:
            await trio.sleep(14)
            assert cluster.doctor() == []
            await trio.sleep(600)
            [finding] = cluster.doctor()
    assert "job 'report' runs in no process" in finding
    assert "REPLIKV_JOBS is false" in finding
    assert warnings(logs) == [finding]
    [note] = [line for line in logs if line["event"] == "jobs do not run in this process"]
    assert (note["log_level"], note["reason"]) == ("info", "REPLIKV_JOBS is false")


@pytest.mark.portable
@pytest.mark.parametrize("quiet_s", [40, long(600)])  # a false warning would appear within 20 s
async def test_an_unstarted_schedule_is_a_problem_only_while_no_other_process_runs_its_job(autojump_clock, quiet_s):
    async with running() as peers:
        declare(peers["a"], autostart=False)
        other = declare(peers["b"], autostart=False)
        await trio.sleep(30)
        [finding] = peers["a"].doctor()
        assert "its schedule was never started" in finding

        other.start()
        await trio.sleep(10)
        with capture_logs() as logs:
            await trio.sleep(quiet_s)
        assert (peers["a"].doctor(), peers["b"].doctor(), warnings(logs)) == ([], [], [])


async def test_a_paused_job_that_no_process_runs_is_not_reported(autojump_clock):
    async with Cluster("a") as cluster:
        declare(cluster, autostart=False)
        await cluster.store.put(JobKeys("report").state, {"when": "every 1 h", "paused": True})
        await trio.sleep(60)
        assert cluster.doctor() == []


async def test_an_isolated_test_cluster_does_not_warn_that_jobs_are_not_running(autojump_clock):
    declare(cluster := Cluster("a"))
    with capture_logs() as logs, isolated(cluster):
        async with cluster:
            await trio.sleep(60)
            assert cluster.doctor() == []
    assert warnings(logs) == []
    assert Hold.TEST.value in [line.get("reason") for line in logs]
