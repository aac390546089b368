"""gunicorn's own ASGI worker serves even if its lifespan has timed out, which must not happen without the cluster."""

import os
import signal
import socket

import pytest
from harness.serving import (
    ASGI,
    CLUSTER,
    DEADLINE_S,
    GUNICORN,
    LIFESPAN,
    SETTINGS,
    START,
    open_project,
    separate_hosts,
    stop,
)
from support.polling import wait_until
from support.tiers import long, slow

from replikv.demo.ports import HOST

pytestmark = pytest.mark.posix("runs gunicorn")

ASGI_WORKER = f"{GUNICORN} --worker-class asgi --timeout 120"
AIO_CLUSTER = CLUSTER.replace("blocking", "aio")
ABANDONED = "worker startup abandoned"

# gunicorn has no option for the lifespan's timeout of 30 s. This makes it expire once a test creates a file.
EXPIRE_ON_DEMAND = """
    import asyncio, types, gunicorn.asgi.lifespan

    async def wait_for(awaitable, timeout):
        def poll():
            try:
                os.unlink("expire")
            except FileNotFoundError:
                timers.append(loop.call_later(0.05, poll))
            else:
                limit.reschedule(0)

        loop = asyncio.get_running_loop()
        async with asyncio.timeout(None) as limit:
            timers = [loop.call_soon(poll)]
            try:
                return await awaitable
            finally:
                timers[-1].cancel()

    gunicorn.asgi.lifespan.asyncio = types.SimpleNamespace(**{**vars(asyncio), "wait_for": wait_for})
"""

# The outermost layer notes every request, however soon the worker exits afterwards.
OBSERVED = """
    inner = app

    async def app(scope, receive, send):
        note(scope["type"])
        await inner(scope, receive, send)
"""

OTHER_HOST = """
    from replikv.blocking import Cluster

    with Cluster.from_env():
        time.sleep(600)
"""


def own_lifespan(body):
    """Return a lifespan whose cleanup gives the worker time to serve."""
    return f"""
        import asyncio, contextlib

        @contextlib.asynccontextmanager
        async def lifespan(app):
            try:
                {body}
                    yield
            finally:
                await asyncio.sleep(1)
    """


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def send_request(project):
    """Leave a request in the listening socket's queue, for the first worker that accepts connections."""
    client = wait_until(lambda: socket.create_connection((HOST, project.port), DEADLINE_S), retry_on=OSError)
    client.sendall(b"GET / HTTP/1.0\r\n\r\n")
    return client


def start_first_host(project, options=""):
    """Return the server and the variables of the other host, once a worker is waiting for that host."""
    hosts = separate_hosts("ab")
    server = project.start(f"{ASGI_WORKER} {options}", **hosts["a"])
    wait_until((project.directory / "data-a/workers/0/lock").exists)
    return server, hosts["b"]


STARTED_EXPLICITLY = own_lifespan("if await cluster.start() is None:")

STARTED_IN_TASK = """
    import asyncio, contextlib

    @contextlib.asynccontextmanager
    async def lifespan(app):
        async with asyncio.TaskGroup() as group:
            group.create_task(cluster.start())
        yield
"""


@pytest.mark.parametrize(
    ("parts", "options"),
    [
        slow((AIO_CLUSTER, own_lifespan("async with cluster:")), "--asgi-loop asyncio", id="async with"),
        slow((CLUSTER, LIFESPAN), "--preload", id="blocking, preload"),
        long((AIO_CLUSTER, LIFESPAN), "", id="lifespan"),
        long((AIO_CLUSTER, own_lifespan("async with cluster.lifespan():")), "", id="wrapped lifespan"),
        long((AIO_CLUSTER, STARTED_EXPLICITLY), "", id="start"),
        long((AIO_CLUSTER, STARTED_IN_TASK), "", id="task group"),
        long((AIO_CLUSTER, LIFESPAN), "--asgi-lifespan on", id="lifespan required"),
    ],
)
def test_a_worker_whose_lifespan_times_out_is_replaced_before_it_serves(project, parts, options):
    project.write(EXPIRE_ON_DEMAND, *parts, SETTINGS, ASGI, OBSERVED)
    project.write(OTHER_HOST, name="other.py")
    _, other_host = start_first_host(project, options)
    with send_request(project):
        (project.directory / "expire").touch()
        wait_until(lambda: len(project.pids("lifespan")) == 2 or project.pids("http"))
    assert [] == project.pids("http")

    project.start("python other.py", **other_host)
    assert [project.get()["pid"]] == project.pids("lifespan")[1:]
    assert 1 == project.log.count(ABANDONED)


@pytest.mark.parametrize("preamble", [slow(EXPIRE_ON_DEMAND, id="on demand"), long("", id="after 30 s")])
def test_a_server_with_several_workers_recovers_when_the_late_member_arrives(project, preamble):
    project.write(preamble, AIO_CLUSTER, LIFESPAN, SETTINGS, ASGI, OBSERVED)
    project.write(OTHER_HOST, name="other.py")
    _, other_host = start_first_host(project, "--workers 2")
    project.wait_for_notes("lifespan", 2)
    with send_request(project):
        for count in (3, 4):
            (project.directory / "expire").touch()
            wait_until(lambda count=count: len(project.pids("lifespan")) >= count or project.pids("http"))
    assert [] == project.pids("http")

    project.start("python other.py", **other_host)
    project.get()
    assert 2 == project.log.count(ABANDONED)


SLOW_DATABASE = """
    import asyncio, contextlib

    @contextlib.asynccontextmanager
    async def open_database():
        if not os.path.exists("tried"):
            open("tried", "w").close()
            open("expire", "w").close()
            await asyncio.Event().wait()
        yield
"""


@pytest.mark.parametrize(
    ("cluster", "body"),
    [
        slow(AIO_CLUSTER, "async with cluster.lifespan(), open_database():", id="aio"),
        long(CLUSTER, "async with cluster.lifespan(), open_database():", id="blocking"),
        long(AIO_CLUSTER, "async with started(), open_database():", id="start and shutdown"),
    ],
)
def test_a_worker_is_replaced_if_its_lifespan_times_out_after_the_cluster_has_started(project, cluster, body):
    """The cancellation would otherwise shut the cluster down, and leave the worker with frozen settings."""
    started = """
        @contextlib.asynccontextmanager
        async def started():
            await cluster.start()
            try:
                yield
            finally:
                await cluster.shutdown()
    """
    project.write(EXPIRE_ON_DEMAND, cluster, SLOW_DATABASE, started, own_lifespan(body), ASGI, OBSERVED)
    project.start(ASGI_WORKER)
    worker = project.get()["pid"]
    assert [worker] == project.pids("lifespan")[1:] == project.pids("http")


OPTIONAL_CLUSTER = """
    import asyncio, contextlib

    @contextlib.asynccontextmanager
    async def lifespan(app):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.5), cluster:
                pass
        yield
"""


@pytest.mark.slow
def test_a_worker_serves_if_the_application_itself_cancels_the_start(project):
    project.write(AIO_CLUSTER, OPTIONAL_CLUSTER, ASGI, OBSERVED)
    project.start(ASGI_WORKER, **separate_hosts("ab")["a"])
    assert [project.get()["pid"]] == project.pids("lifespan")


# An application without a framework, which does not report a failure with ``lifespan.startup.failed``.
BARE_APP = """
    async def app(scope, receive, send):
        async with cluster:
            await receive()
"""


@pytest.mark.parametrize("parts", [slow((BARE_APP,), id="not reported"), long((LIFESPAN, ASGI), id="reported")])
def test_a_start_that_fails_stops_the_server_before_it_serves(project, parts):
    project.write(AIO_CLUSTER.replace(".from_env()", "('a', data_dir='notes/state')"), *parts, OBSERVED)
    server = project.start(ASGI_WORKER)
    with send_request(project):
        wait_until(lambda: server.poll() is not None or project.pids("http"))
    assert (3, 1, []) == (server.poll(), len(project.pids("lifespan")), project.pids("http"))
    assert "cannot create the directory" in project.log


@pytest.mark.parametrize("cluster", [slow(AIO_CLUSTER, id="aio"), long(CLUSTER, id="blocking")])
def test_sigterm_stops_a_worker_that_is_waiting_for_members_but_not_its_master(project, cluster):
    project.write(EXPIRE_ON_DEMAND, cluster, LIFESPAN, ASGI, OBSERVED)
    server, _ = start_first_host(project, "--graceful-timeout 600")
    os.kill(project.pids("lifespan")[0], signal.SIGTERM)
    wait_until(lambda: len(project.pids("lifespan")) == 2, DEADLINE_S)
    assert 0 == stop(server)
    assert "ERROR" not in project.log


USED_BY_REQUESTS = """
    inner_app = app

    async def app(scope, receive, send):
        async with cluster.aio:
            await inner_app(scope, receive, send)
"""


@pytest.mark.slow
def test_a_worker_without_a_lifespan_can_use_the_cluster_in_requests(project):
    project.write(CLUSTER, START, ASGI, USED_BY_REQUESTS)
    project.start(f"{ASGI_WORKER} --asgi-lifespan off")
    assert project.get() == project.get()
    assert ABANDONED not in project.log
