"""Permanent tasks under real servers, and permanent tasks and live schedules alongside a release that
supports neither.
"""

import json
import os
import signal

import pytest
from harness.serving import ASGI, CLUSTER, GUNICORN, LIFESPAN, SERVICE, START, UVICORN, WSGI, open_project, stop
from support.polling import wait_until
from support.releases import check_out
from support.tiers import long, slow

pytestmark = pytest.mark.posix("stops servers with signals")

PLAIN = """
    from replikv.blocking.recipes import Schedule

    @Schedule(cluster).forever()
    def feed(run):
        note("run")
        run.lost.wait()
        note("stopped")
"""

ASYNC = """
    import asyncio
    from replikv.aio import Cluster
    from replikv.aio.recipes import Schedule

    cluster = Cluster.from_env()

    @Schedule(cluster).forever()
    async def feed():
        note("run")
        try:
            await asyncio.Event().wait()
        finally:
            note("stopped")
"""

LIVE = """
    Schedule(cluster).every(seconds=lambda: 1, name="poll")(lambda: note("poll"))
    Schedule(cluster).every(seconds=lambda: 0, name="invalid")(lambda: note("invalid"))
"""

FIXED = """
    from replikv.blocking.recipes import Schedule

    for name in ("feed", "poll", "invalid"):
        Schedule(cluster).every(seconds=0.5, name=name)(lambda run: note("fixed", job=run.name))
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def problems(project, **variables):
    jobs = map(json.loads, project.cli("jobs --json", **variables).splitlines())
    return [kind for job in jobs for kind in job["problems"]]


@pytest.mark.parametrize(
    ("command", "parts"),
    [
        slow(f"{GUNICORN} --preload", (CLUSTER, PLAIN, START, WSGI), id="gunicorn"),
        long(UVICORN, (ASYNC, LIFESPAN, ASGI), id="uvicorn"),
    ],
)
def test_one_worker_runs_the_task_through_restarts_pauses_and_kills(project, command, parts):
    project.write(*parts)
    server = project.start(f"{command} --workers 2")
    [first] = project.wait_for_notes("run")
    project.get()
    os.kill(first, signal.SIGTERM)
    project.wait_for_notes("run", 2)
    assert ([first], []) == (project.pids("stopped"), problems(project))
    project.cli("jobs pause feed")
    project.wait_for_notes("stopped", 2)
    project.cli("jobs resume feed")
    project.wait_for_notes("run", 3)
    assert ["feed", "forever", "-"] == project.cli("jobs").splitlines()[1].split()[:3]
    os.kill(project.pids("run")[-1], signal.SIGKILL)
    project.wait_for_notes("run", 4)
    assert ["aborted"] == problems(project)
    stop(server)
    assert len(project.pids("run")) - 1 == len(project.pids("stopped"))
    assert server.pid not in project.pids("run")


@pytest.mark.parametrize("seconds", [slow(1), long(65)])
def test_release_0_4_0_finds_no_problem_and_can_take_over_the_jobs(project, tmp_path, seconds):
    old = {"PYTHONPATH": str(check_out("9509c7b", tmp_path / "released"))}
    project.write(CLUSTER, PLAIN, LIVE, SERVICE)
    project.write(CLUSTER, SERVICE, name="observer.py")
    project.write(CLUSTER, FIXED, SERVICE, name="fixed.py")
    project.start("python observer.py", **old)
    project.wait_for_notes("started")
    new = project.start("python shop.py")
    project.wait_for_notes("run")
    for count in range(seconds):
        project.wait_for_notes("poll", count + 1)
    assert [] == problems(project, **old)
    for arguments in ("jobs", "jobs feed", "jobs invalid", "jobs pause feed"):
        project.cli(arguments, **old)
    project.wait_for_notes("stopped")
    project.cli("jobs resume feed", **old)
    project.wait_for_notes("run", 2)
    assert [] == problems(project, **old)

    fixed = project.start("python fixed.py", **old)
    project.wait_for_notes("started", pid=fixed.pid)
    assert not project.notes("fixed", job="feed")
    stop(new)
    for name in ("feed", "poll", "invalid"):
        project.wait_for_notes("fixed", 2, job=name)
    stop(fixed)
    new = project.start("python shop.py")
    wait_until(lambda: project.notes("run", pid=new.pid) and project.notes("poll", pid=new.pid))
    assert "Traceback" not in project.log
