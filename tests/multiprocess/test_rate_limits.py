"""Flask-Limiter and slowapi under real servers with several workers."""

import contextlib
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest
from harness.serving import CLUSTER, DEADLINE_S, GUNICORN, SERVICE, START, UVICORN, open_project, separate_hosts
from support.polling import wait_until
from support.releases import LATEST, check_out
from support.tiers import long, slow

from replikv.demo.ports import HOST

pytestmark = pytest.mark.posix("gunicorn and SIGSTOP")

STRATEGIES = ("fixed-window", "moving-window", "sliding-window-counter")

OPTIONS = f"""
    import logging, replikv.limits

    logging.basicConfig(level="INFO")

    def options():
        for strategy in {STRATEGIES}:
            yield strategy, dict(strategy=strategy, storage_options=dict(cluster=cluster, timeout_s=60))
        for option, strategy in dict(swallow_errors="moving-window", in_memory_fallback_enabled=None).items():
            yield option, dict(strategy=strategy, storage_options=dict(cluster=cluster), **{{option: True}})

    def add_route(name, limiter, view):
        view.__name__ = view.__qualname__ = name
        app.get("/" + name)(limiter.limit("50/year" if "window" in name else "2/hour")(view))
"""

FLASK = """
    from flask import Flask, request
    from flask_limiter import Limiter

    app = Flask(__name__)
    app.get("/")(lambda: {"pid": os.getpid()})
    for name, more in options():
        limiter = Limiter(lambda: request.full_path, app=app, storage_uri="replikv://", key_prefix=name, **more)
        add_route(name, limiter, lambda: str(os.getpid()))
"""

FASTAPI = """
    from fastapi import FastAPI, Request
    from replikv.aio import Cluster
    from slowapi import Limiter

    cluster = Cluster.from_env()
    app = FastAPI(lifespan=cluster.lifespan)
    app.get("/")(lambda: {"pid": os.getpid()})

    @app.middleware("http")
    async def let_slowapi_swallow_errors(request, call_next):
        request.state.view_rate_limit = None
        return await call_next(request)

    for name, more in options():
        async def view(request: Request):
            return os.getpid()

        add_route(name, Limiter(lambda request: str(request.url), storage_uri="replikv://", **more), view)
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def status_of(project, path):
    with contextlib.closing(HTTPConnection(HOST, project.port, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/" + path)
        with connection.getresponse() as response:
            return response.status


def check_exact_counts(project, workers):
    with ThreadPoolExecutor(16) as pool:
        pids = set()
        wait_until(lambda: pids.update(pool.map(lambda _: project.get()["pid"], range(32))) or len(pids) == workers)
        for strategy in STRATEGIES:
            assert {200: 50, 429: 50} == Counter(pool.map(status_of, [project] * 100, [strategy] * 100))


def check_quorum_loss(project, others):
    path = "in_memory_fallback_enabled"
    for each in (path, "swallow_errors"):
        assert [200, 200, 429] == [status_of(project, each) for _ in range(3)]

    for process in others:
        process.send_signal(signal.SIGSTOP)
    for _ in range(3):
        began = time.monotonic()
        assert 200 == status_of(project, "swallow_errors?other")
        assert time.monotonic() - began < 3
    wait_until(lambda: 200 == status_of(project, "swallow_errors"), 20)  # the replica is no longer trusted
    assert 200 == status_of(project, path)
    assert {200, 429} == {status_of(project, f"{path}?other") for _ in range(7)}

    for process in others:
        process.send_signal(signal.SIGCONT)
    wait_until(lambda: status_of(project, f"{path}?other") and "storage recovered" in project.log)
    wait_until(lambda: 429 == status_of(project, "swallow_errors"))


@pytest.mark.parametrize(
    ("command", "workers", "parts", "other_nodes"),
    [
        slow(f"{GUNICORN} --preload", 3, (CLUSTER, START, FLASK), "", id="preload"),
        long(f"{GUNICORN} --threads 4", 3, (CLUSTER, FLASK), "", id="first use"),
        long(GUNICORN, 16, (CLUSTER, START, FLASK), "", id="16 workers"),
        long(GUNICORN, 2, (CLUSTER, START, FLASK), "bc", id="gunicorn and other hosts"),
        long(UVICORN, 3, (FASTAPI,), "bc", id="uvicorn and other hosts"),
    ],
)
def test_workers_share_their_limits(project, command, workers, parts, other_nodes):
    """The other hosts run the last release, and are then paused."""
    project.write(OPTIONS, *parts)
    hosts, others = {"a": {}}, []
    if other_nodes:
        hosts = separate_hosts("a" + other_nodes)
        check_out(LATEST, project.directory / "release")
        project.write(CLUSTER, SERVICE, name="release/member.py")
        others = [project.start("python release/member.py", **hosts[node]) for node in other_nodes]
    project.start(f"{command} --workers {workers}", **hosts["a"])
    check_exact_counts(project, workers)
    if others:
        check_quorum_loss(project, others)


FORKING = """
    from replikv.limits import ReplikvStorage

    ReplikvStorage(cluster=cluster, timeout_s=60).incr("key", 600)
    storage = ReplikvStorage(cluster=cluster, timeout_s=0.001)
    if pid := os.fork():
        os.waitpid(pid, 0)
    else:
        note("counted", hits=storage.incr("key", 600))
"""


@pytest.mark.slow
def test_a_forked_worker_gets_time_to_restart_its_cluster(project):
    project.write(CLUSTER, START, FORKING)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)
    assert [2] == [note["hits"] for note in project.notes("counted")]
