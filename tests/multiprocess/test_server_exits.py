"""A server that is told to stop shuts its peer down gracefully, and does not keep waiting for missing members."""

import os
import signal
import time

import pytest
from harness.serving import (
    ASGI,
    CELERY,
    CELERY_WORKER,
    CLUSTER,
    GRANIAN,
    GUNICORN,
    HYPERCORN,
    JOB,
    LIFESPAN,
    RELEASE_S,
    SETTINGS,
    SHOP,
    START,
    UVICORN,
    UVICORN_WORKER,
    UWSGI,
    WSGI,
    open_project,
    stop,
)
from support.polling import wait_until
from support.tiers import long, slow

from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

UVICORN_SCRIPT = """uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]))"""

UVICORN_IN_LIFESPAN = """
    import asyncio, uvicorn

    async def main():
        async with cluster.lifespan():
            await uvicorn.Server(uvicorn.Config(app, host="127.0.0.1", port=int(os.environ["PORT"]))).serve()

    def note_patch(original):
        while uvicorn.Server.shutdown is original:
            time.sleep(0.05)
        note("patched")

    cluster.close()
    threading.Thread(target=note_patch, args=(uvicorn.Server.shutdown,), daemon=True).start()
    asyncio.run(main())
"""

AIO_CLUSTER = """
    from replikv.aio import Cluster

    cluster = Cluster.from_env()
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def assert_released(cluster, holders):
    for pid in holders:
        with cluster.lock(str(pid), timeout_s=RELEASE_S):
            pass
    assert [] == [key for key in cluster.store if key.startswith("_replikv/leading/")]


@pytest.mark.slow_cases("uvicorn", "uvicorn worker in preloaded gunicorn", "gunicorn", "uwsgi")
@pytest.mark.parametrize(
    ("parts", "command", "status"),
    [
        slow((ASGI,), UVICORN, -signal.SIGTERM, id="uvicorn"),
        slow((ASGI,), f"{UVICORN} --workers 2", 0, id="uvicorn workers"),
        slow((ASGI, UVICORN_SCRIPT), "python shop.py", -signal.SIGTERM, id="uvicorn.run"),
        slow((ASGI, UVICORN_IN_LIFESPAN), "python shop.py", -signal.SIGTERM, id="uvicorn inside a lifespan"),
        long((ASGI, "time.sleep(20)", UVICORN_SCRIPT), "python shop.py", -signal.SIGTERM, id="late uvicorn.run"),
        slow((ASGI,), f"{UVICORN} --reload", 0, id="uvicorn reload"),
        slow((ASGI,), f"{GUNICORN} {UVICORN_WORKER}", 0, id="uvicorn worker in gunicorn"),
        slow((ASGI,), f"{GUNICORN} {UVICORN_WORKER} --preload", 0, id="uvicorn worker in preloaded gunicorn"),
        slow((WSGI,), f"{GUNICORN} --preload", 0, id="gunicorn"),
        slow((WSGI,), f"{UWSGI} --master --processes 2", 0, id="uwsgi"),
        long((WSGI,), f"{UWSGI} --master --processes 2 --threads 2", 0, id="uwsgi threads"),
        long((WSGI,), f"{UWSGI} --master --lazy-apps", 0, id="uwsgi lazy-apps"),
        long((WSGI,), f"{UWSGI} --master --py-call-uwsgi-fork-hooks", 0, id="uwsgi fork hooks"),
        slow((WSGI,), UWSGI, 30, id="uwsgi single process"),
    ],
)
def test_sigterm_releases_locks_and_the_server_exits_as_usual(project, parts, command, status):
    cluster = project.join()
    project.write("import uvicorn" if UVICORN_SCRIPT in parts else "", *SHOP, *parts)
    server = project.start(command)
    project.get("/lock")
    holders = project.wait_for_notes("locked")
    if UVICORN_IN_LIFESPAN in parts:  # the cluster notices the server when it next polls
        project.wait_for_notes("patched")
    assert status == stop(server)
    assert_released(cluster, holders)
    assert "Traceback" not in project.log


@pytest.mark.parametrize("command", [slow(GRANIAN, id="granian"), slow(HYPERCORN, id="hypercorn")])
def test_a_server_without_an_adapter_has_live_settings_runs_jobs_and_shuts_down_gracefully(project, command):
    cluster = project.join()
    project.write(CLUSTER, SETTINGS, JOB, LIFESPAN, ASGI)
    server = project.start(f"{command} --workers 2")
    assert 0 == project.get()["discount"]
    cluster.store["settings/discount"] = 15
    wait_until(lambda: project.get()["discount"] == 15)
    assert server.pid not in project.wait_for_notes("run")
    wait_until(lambda: cluster.store.count("_replikv/leading/") == 2)  # both workers have started

    assert 0 == stop(server)
    wait_until(lambda: not cluster.store.count("_replikv/leading/"))  # a crash would leave the keys for their TTL
    assert "Traceback" not in project.log


POLL_CONSTANTLY = """
    import replikv.bridge.supervision

    replikv.bridge.supervision.POLL_INTERVALS_S = (0, 0)
    replikv.bridge.supervision.STARTUP_GRACE_S = 0
"""


@pytest.mark.slow
def test_a_cluster_that_is_shutting_down_is_not_mistaken_for_one_that_is_starting(project):
    project.write(POLL_CONSTANTLY, AIO_CLUSTER, LIFESPAN, ASGI)
    server = project.start(UVICORN)
    project.get()
    stop(server)
    assert "Application shutdown complete" in project.log


CELERY_HOOKS = """
    signals.worker_process_init.connect(lambda **_: hold_lock(), weak=False)

    @signals.worker_process_shutdown.connect
    def say_goodbye(**_):
        cluster.store[f"goodbye/{os.getpid()}"] = True
"""

SLOW_SIGNAL_LOCK = """
    class SlowLock:
        lock = threading.Lock()

        def __enter__(self):
            self.lock.acquire()
            time.sleep(0.5)

        def __exit__(self, *_):
            self.lock.release()

    signals.worker_process_shutdown.lock = SlowLock()
"""


@pytest.mark.slow
def test_celery_pool_children_release_their_locks_after_the_applications_shutdown_hook(project):
    cluster = project.join()
    project.write(CELERY, *SHOP, CELERY_HOOKS)
    worker = project.start(f"{CELERY_WORKER} --concurrency 2")
    holders = project.wait_for_notes("locked", 2)
    project.wait_for_notes("ready")
    project.wait_for_notes("run")
    assert 0 == stop(worker)
    assert_released(cluster, holders)
    assert all(f"goodbye/{pid}" in cluster.store for pid in holders)
    assert "Traceback" not in project.log


@pytest.mark.slow
def test_the_parents_peer_does_not_hold_a_celery_lock_while_the_pool_forks(project):
    """A child that inherited the lock would deadlock when it starts its own peer."""
    project.write(CELERY, SLOW_SIGNAL_LOCK, *SHOP, CELERY_HOOKS)
    project.start(f"{CELERY_WORKER} --concurrency 2")
    project.wait_for_notes("locked", 2)


@pytest.mark.slow
def test_a_killed_server_keeps_its_lock(project):
    """Shows that the tests above would notice a process that exits without shutting down its peer."""
    cluster = project.join()
    project.write(*SHOP, ASGI)
    server = project.start(UVICORN)
    project.get("/lock")
    holders = project.wait_for_notes("locked")
    stop(server, signal.SIGKILL)
    with pytest.raises(TimeoutError):
        assert_released(cluster, holders)


def start_without_members(project, command):
    """Start one of three members, and return once it is waiting for the other two."""
    ports = sorted(free_ports(15))[::5]
    members = ",".join(f"{name}={HOST}:{port}" for name, port in zip("abc", ports, strict=True))
    server = project.start(command, REPLIKV_NODE="a", REPLIKV_MEMBERS=members)
    wait_until((project.directory / ".replikv/a/workers/0/lock").exists)
    return server


WAITING_LIFESPAN = """
    def lifespan(app):
        note("waiting")
        return cluster.lifespan(app)
"""

AT_IMPORT = (CLUSTER, SETTINGS, START)

WAITING_SERVERS = {
    "uvicorn, aio lifespan": ((AIO_CLUSTER, LIFESPAN, ASGI), UVICORN),
    "uvicorn, blocking lifespan": ((CLUSTER, LIFESPAN, ASGI), UVICORN),
    "uvicorn": ((*AT_IMPORT, ASGI), UVICORN),
    "uvicorn workers": ((*AT_IMPORT, ASGI), f"{UVICORN} --workers 2"),
    "uvicorn workers, aio lifespan": ((AIO_CLUSTER, LIFESPAN, ASGI), f"{UVICORN} --workers 2"),
    "gunicorn": ((*AT_IMPORT, WSGI), GUNICORN),
    "gunicorn preload": ((*AT_IMPORT, WSGI), f"{GUNICORN} --preload"),
    "gunicorn, uvicorn worker": ((*AT_IMPORT, ASGI), f"{GUNICORN} {UVICORN_WORKER}"),
    "gunicorn, aio lifespan": ((AIO_CLUSTER, LIFESPAN, ASGI), f"{GUNICORN} {UVICORN_WORKER}"),
    "uwsgi": ((*AT_IMPORT, WSGI), f"{UWSGI} --master"),
}

IN_CI = {
    ("uvicorn, aio lifespan", signal.SIGTERM),
    ("uvicorn, blocking lifespan", signal.SIGINT),
    ("uvicorn", signal.SIGTERM),
    ("uvicorn workers", signal.SIGINT),
    ("gunicorn", signal.SIGTERM),
    ("gunicorn preload", signal.SIGINT),
    ("gunicorn, uvicorn worker", signal.SIGTERM),
    ("gunicorn, aio lifespan", signal.SIGINT),
    ("uwsgi", signal.SIGTERM),
}


@pytest.mark.slow_cases("uvicorn, aio lifespan, SIGTERM", "gunicorn, SIGTERM", "uwsgi, SIGTERM")
@pytest.mark.parametrize(
    ("parts", "command", "number"),
    [
        (slow if (name, number) in IN_CI else long)(*server, number, id=f"{name}, {number.name}")
        for name, server in WAITING_SERVERS.items()
        for number in (signal.SIGTERM, signal.SIGINT)
    ],
)
def test_a_signal_stops_a_server_that_is_waiting_for_members(project, parts, command, number):
    project.write(*parts)
    server = start_without_members(project, command)
    signalled_at = time.monotonic()
    stop(server, number)
    # It takes up to two seconds. The limit allows for a busy host, but is below gunicorn's 30 s timeout for workers.
    assert time.monotonic() - signalled_at < 15


SIGNAL_ANOTHER_THREAD = """
    import signal

    def signal_this_thread():
        while not os.path.exists(".replikv/a/workers/0/lock"):
            time.sleep(0.05)
        time.sleep(0.2)  # until the main thread is blocked
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

    threading.Thread(target=signal_this_thread, daemon=True).start()
"""

IMPORT_IN_LOOP = """
    import uvicorn

    uvicorn.Server(uvicorn.Config("shop:app", host="127.0.0.1", port=int(os.environ["PORT"]), loop="asyncio")).run()
"""


@pytest.mark.parametrize(
    "parts",
    [
        slow((*AT_IMPORT, ASGI), id="at import"),
        long((AIO_CLUSTER, LIFESPAN, ASGI), id="aio lifespan"),
        long((CLUSTER, LIFESPAN, ASGI), id="blocking lifespan"),
    ],
)
def test_a_waiting_server_stops_even_if_another_thread_receives_the_signal(project, parts):
    """The kernel may pick any thread, for example if two signals arrive together. Only the main one runs handlers."""
    project.write(SIGNAL_ANOTHER_THREAD, *parts)
    project.write(IMPORT_IN_LOOP, name="serve.py")
    start_without_members(project, "python serve.py").wait(15)


@pytest.mark.parametrize(
    "command", [slow(f"{GUNICORN} {UVICORN_WORKER}", id="gunicorn"), long(f"{UVICORN} --workers 2", id="uvicorn")]
)
def test_stopping_a_worker_whose_lifespan_is_waiting_for_members_does_not_stop_the_server(project, command):
    project.write(CLUSTER, WAITING_LIFESPAN, ASGI)
    server = start_without_members(project, command)
    workers = project.wait_for_notes("waiting", 2 if "--workers" in command else 1)
    os.kill(min(workers), signal.SIGTERM)
    wait_until(lambda: len(project.pids("waiting")) > len(workers) or server.poll() is not None)
    assert server.poll() is None
