"""``cut_off="repeat"`` does not repeat a run forever if the run itself is the reason that it is aborted."""

import pytest
from harness.serving import CLUSTER, GUNICORN, SERVICE, START, WSGI, open_project, separate_hosts
from support.polling import wait_until

from replikv.jobs.status import JobStatus
from replikv.recipes.jobs.job import CRASH_REPEATS

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

SCHEDULE = """
    from replikv.blocking.recipes import Schedule

    schedule = Schedule(cluster, ttl_s=2)
"""

CRASHING_JOB = """
    @schedule.every(days=1, cut_off="repeat")
    def report(run):
        note("run", attempt=run.attempt, due=run.due.timestamp())
        os.kill(os.getpid(), 9)
"""

STALLING_JOB = """
    import ctypes
    from replikv.jobs.status import JobStatus

    @schedule.every(days=1, cut_off="repeat")
    def report():
        note("run")
        while not os.path.exists("stall"):
            time.sleep(0.05)
        ctypes.PyDLL(None).sleep(int(os.environ["STALL_S"]))  # holds the GIL
        note("returned")

    @schedule.every(seconds=0.2)
    def watch():
        job = JobStatus(cluster.store, "report")
        if job.state.completed and not job.state.retry_at and not job.is_running:
            note("completed", problems=job.problems(time.time()))
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


@pytest.mark.slow
def test_a_run_that_kills_its_process_is_repeated_a_few_times_and_then_reported(project):
    cluster, attempts = project.join(), 1 + CRASH_REPEATS
    project.write(CLUSTER, SCHEDULE, CRASHING_JOB, START, WSGI)
    project.start(GUNICORN)
    project.wait_for_notes("run", attempts)
    wait_until(lambda: len(JobStatus(cluster.store, "report").history.runs) == attempts)

    assert not JobStatus(cluster.store, "report").state.retry_at
    assert project.get()["pid"] not in project.pids("run")
    [finding] = [finding for finding in cluster.doctor() if "job 'report' was aborted" in finding]
    assert f"attempt {attempts}" in finding
    assert "replikv jobs run report" in finding
    wait_until(lambda: "job has no attempts left" in project.log)
    runs = project.notes("run")
    assert list(range(1, attempts + 1)) == [run["attempt"] for run in runs]
    assert 1 == len({run["due"] for run in runs})


@pytest.mark.slow
@pytest.mark.parametrize("stall_s", [6, pytest.param(10, marks=pytest.mark.long)])
def test_a_run_that_holds_the_gil_past_its_lease_and_then_returns_is_repeated_at_most_once(project, stall_s):
    project.write(CLUSTER, SCHEDULE, STALLING_JOB, SERVICE)
    for variables in separate_hosts("abc").values():
        project.start("python shop.py", STALL_S=str(stall_s), **variables)
    project.wait_for_notes("started", 3)  # so that another process can take over
    (project.directory / "stall").touch()
    project.wait_for_notes("completed")
    wait_until(lambda: len(project.pids("returned")) == len(project.pids("run")))
    project.wait_for_notes("completed", len(project.pids("completed")) + 20, problems={})

    assert len(project.pids("run")) in (1, 2)
    assert "lease" in project.log  # the stall was long enough
