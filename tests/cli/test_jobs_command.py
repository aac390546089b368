"""The ``replikv jobs`` command, against a peer that runs real jobs."""

import dataclasses
import functools
import json
import re
import threading
import time

import pytest

from replikv.blocking.recipes import Schedule
from replikv.jobs.state import JobHistory, JobKeys, JobState, PastRun

NEW_YEAR = 1_704_067_200.0  # 2024-01-01 00:00:00 UTC


@pytest.fixture
def jobs(run_collapsed):
    return functools.partial(run_collapsed, "jobs")


def declare(cluster, name, function=lambda: None):
    """Declare a job, and wait for its first run to end."""
    with cluster.store.watch(key=JobKeys(name).running, kinds=["delete"]) as ends:
        Schedule(cluster, ttl_s=60).every(hours=5, name=name)(function)
        next(ends)


def stage(cluster, name, *, runs=(), processes=1, **fields):
    """Store a job that nothing runs, in a state that a real job would pass through quickly or take long to reach."""
    keys, state = JobKeys(name), JobState(when="every 5 h", next=time.time() + 5 * 3600)
    if runs:
        last = runs[-1]._asdict()
        state = dataclasses.replace(state, run=last.pop("id"), **last)
    values = {f"{keys.candidates}{number}": None for number in range(processes)}
    values[keys.state] = dataclasses.replace(state, **fields).stored()
    values[keys.history] = JobHistory(tuple(run for run in runs if run.outcome != "running")).stored()
    if state.outcome == "running":
        values[keys.running] = state.run
    cluster.store.update(values)


def past(number, outcome, error="", attempt=1, node="b"):
    started = NEW_YEAR + 60 * number
    return PastRun(
        f"{number:08}", NEW_YEAR, started, node, outcome, -1.0 if outcome == "running" else 3.0, error, attempt
    )


def test_a_job_is_shown_with_its_retry_problems_and_runs(cluster, jobs):
    runs = [past(0, "done"), past(1, "failed", "OSError: full"), past(2, "timed out", "too slow", attempt=2)]
    stage(cluster, "mail", runs=runs, retry_at=time.time() + 3 * 3600)
    facts, problem, table = jobs("mail")[0].split("\n\n")
    assert re.fullmatch(r"job mail\nwhen every 5 h\nnext run retry in 3 h \(due .* UTC\)\nprocesses 1", facts)
    assert problem.startswith("job 'mail' timed out on b")
    assert table.splitlines() == [
        "started (UTC) took on outcome attempt error",
        "2024-01-01 00:02:00 3 s b timed out 2 too slow",
        "2024-01-01 00:01:00 3 s b failed OSError: full",
        "2024-01-01 00:00:00 3 s b done",
    ]


def test_a_job_without_runs_is_shown(cluster, jobs):
    stage(cluster, "new", paused=True)
    assert jobs("new")[0].endswith("next run paused\nprocesses 1\n\nThere are no runs yet.\n")


def test_json_for_one_job_adds_its_runs_to_the_listed_fields(cluster, jobs):
    declare(cluster, "rates", lambda: 1 / 0)
    job = json.loads(jobs("rates", "--json")[0])
    assert [job["last"]] == job.pop("runs")
    assert ("failed", ["failed"]) == (job["last"]["outcome"], list(job["problems"]))
    assert job == json.loads(jobs("--json")[0])


def test_the_list_shows_retries_and_problems(cluster, jobs):
    stage(cluster, "hung", runs=[past(0, "running")], next=NEW_YEAR + 60)
    stage(cluster, "late", next=NEW_YEAR)
    stage(cluster, "mail", runs=[past(0, "failed", "OSError: full")], retry_at=time.time() + 3 * 3600)
    table, *problems = jobs()[0].split("\n\n")
    _, hung, late, mail = table.splitlines()
    assert re.fullmatch("hung every 5 h after this run .* ago b running long", hung)
    assert "late every 5 h overdue" == late
    assert re.fullmatch("mail every 5 h retry in 3 h .* ago b 3 s failed", mail)
    assert ["'hung'", "'late'", "'mail'"] == [problem.split()[1] for problem in problems]
    assert "OSError: full" in problems[-1]


def test_an_unknown_job_is_an_error_that_names_the_closest_match(cluster, jobs):
    assert ["", "replikv jobs: there is no job 'rats'; this cluster has no jobs\n"] == jobs("rats", code=1)
    stage(cluster, "rates")
    for words in (["rats"], ["rats", "--json"], ["run", "rats"]):
        assert ["", "replikv jobs: there is no job 'rats'; the closest match is 'rates'\n"] == jobs(*words, code=1)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("pasue x", "unknown action 'pasue'; did you mean 'pause'?"),
        ("x pause", "the action comes first: replikv jobs pause x"),
        ("show x", "show the job with: replikv jobs x"),
        ("run x y", "too many arguments"),
    ],
)
def test_invalid_arguments_are_a_usage_error_even_without_a_peer(jobs, tmp_path, words, advice):
    assert advice in jobs(*words.split(), "--data-dir", str(tmp_path), code=2)[1]


@pytest.mark.parametrize("name", ["run", "pause", "resume"])
def test_a_job_that_is_named_like_an_action_can_be_shown_and_controlled(cluster, jobs, name):
    assert "missing job name" in jobs(name, code=2)[1]
    stage(cluster, name)
    revision = cluster.store.revision
    assert jobs(name)[0].startswith(f"job {name}\n")
    assert revision == cluster.store.revision
    assert json.loads(jobs("pause", name, "--json")[0])["paused"]


def test_running_a_busy_job_warns_and_queues_the_run(cluster, jobs):
    started, may_finish = threading.Semaphore(0), threading.Event()

    @Schedule(cluster, ttl_s=60).every(hours=5)
    def report():
        started.release()
        may_finish.wait()

    try:
        started.acquire()
        out, err = jobs("run", "report", "--json")
    finally:
        may_finish.set()
    assert json.loads(out)["asked"]
    assert re.fullmatch(r"replikv jobs: job 'report' is still running on a, since .* UTC .* after that run ends\n", err)
    started.acquire()


def test_the_requested_run_is_not_reported_as_busy(cluster, jobs):
    may_finish = threading.Semaphore(1)
    declare(cluster, "report", lambda: may_finish.acquire())
    try:
        assert ["", ""] == jobs("run", "report")
    finally:
        may_finish.release()


def test_running_a_job_without_a_process_warns_and_queues_the_run(cluster, jobs):
    stage(cluster, "orphan", processes=0)
    assert "no process is available to run job 'orphan'" in jobs("run", "orphan")[1]
    assert cluster.store[JobKeys("orphan").state]["asked"]
    assert ["", ""] == jobs("pause", "orphan")


def test_names_and_errors_cannot_control_the_terminal(cluster, jobs):
    text = "[red]\x1b[2J\u202e"
    stage(cluster, text, runs=[past(0, "failed", text, node=text), past(1, "running", node=text)], when=text)
    for written in (jobs()[0], jobs(text)[0], jobs("run", text)[1], jobs("x", code=1)[1], jobs("x", text, code=2)[1]):
        assert r"[red]\x1b[2J\u202e" in written
        assert written.replace("\n", "").isprintable()
