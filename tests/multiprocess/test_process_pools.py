"""The children of a process pool can have live settings, but leave jobs to the process that created them."""

import contextlib
import dataclasses
import os
import pickle
import signal

import pytest
from harness.serving import (
    ASGI,
    CELERY,
    CELERY_WORKER,
    CLUSTER,
    DEADLINE_S,
    GUNICORN,
    JOB,
    LIFESPAN,
    SETTINGS,
    START,
    UVICORN,
    UVICORN_WORKER,
    UWSGI,
    VIEW,
    WSGI,
    open_project,
    stop,
)
from support.pages import files_of
from support.polling import wait_until
from support.tiers import long, slow

from replikv.blocking import Cluster

pytestmark = pytest.mark.posix("forks, and stops servers with signals")


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def candidates(cluster, count):
    """Wait until this many processes can run the project's only job, and return how many of them are standbys."""

    def keys():
        found = list(cluster.store.keys("_replikv/leading/"))
        return found if len(found) == count else None

    return sum("-standby" in key for key in wait_until(keys))


# -- jobs --------------------------------------------------------------------------------------------------------------

# Each function creates one child that starts the cluster and stays alive.
FORKS = """
    import concurrent.futures, multiprocessing

    context, pools = multiprocessing.get_context("fork"), []

    def stay():
        cluster.start()
        note("child")
        time.sleep(600)

    def pool():
        pools.append(context.Pool(1, stay))

    def executor():
        pools.append(concurrent.futures.ProcessPoolExecutor(1, context, stay))
        pools[-1].submit(int)

    def fork():
        if not os.fork():
            stay()

    def grandchild():
        if not os.fork():
            fork()
            os._exit(0)

    def billiard_process():
        import billiard

        billiard.get_context("fork").Process(target=stay).start()
"""


def in_view(fork):
    return f"""
        def app(environ, start_response):
            {fork}()
            page = view("/").encode()
            start_response("200 OK", [("Content-Length", str(len(page)))])  # the child keeps the connection open
            return [page]
    """


def in_async_view(fork):
    return f"""
        async def endpoint(request):
            {fork}()
            return Response(view("/"))

        app = Starlette(lifespan=globals().get("lifespan"))
        app.add_route("/", endpoint)
    """


def in_task(fork):
    return f"""
        @app.task
        def inner():
            {fork}()

        @app.task
        def task():
            inner()

        signals.worker_ready.connect(lambda **_: task.delay(), weak=False)
    """


BEFORE_LIFESPAN = """
    import contextlib

    @contextlib.asynccontextmanager
    async def lifespan(app):
        fork()
        async with cluster.lifespan():
            yield
"""

THREADS, UVICORN_WORKERS = f"{GUNICORN} --threads 2", f"{UVICORN} --workers 2 --timeout-worker-healthcheck 60"
PREFORK, SOLO = f"{CELERY_WORKER} --concurrency 1", f"{CELERY_WORKER} --pool solo"


@pytest.mark.parametrize(
    ("parts", "command", "workers"),
    [
        slow((LIFESPAN, ASGI, in_async_view("pool")), UVICORN, 1, id="uvicorn"),
        slow((BEFORE_LIFESPAN, ASGI), UVICORN, 1, id="uvicorn, before the cluster starts"),
        long((LIFESPAN, ASGI, in_async_view("executor")), UVICORN_WORKERS, 2, id="uvicorn workers"),
        long((LIFESPAN, ASGI, in_async_view("executor")), f"{UVICORN} --reload", 1, id="uvicorn reloader"),
        long((LIFESPAN, ASGI, in_async_view("pool")), f"{GUNICORN} {UVICORN_WORKER}", 1, id="uvicorn in gunicorn"),
        slow((START, WSGI, in_view("grandchild")), f"{GUNICORN} --preload", 1, id="preloaded gunicorn, grandchild"),
        slow(("pool()", START, WSGI), GUNICORN, 1, id="gunicorn, at import"),
        long(("pool()", LIFESPAN, ASGI), f"{GUNICORN} {UVICORN_WORKER}", 1, id="uvicorn in gunicorn, at import"),
        long((START, WSGI, in_view("executor")), THREADS, 1, id="gunicorn threads"),
        slow((START, WSGI, in_view("fork")), f"{UWSGI} --master --processes 2", 2, id="uwsgi"),
        slow((START, WSGI, in_view("pool")), f"{UWSGI} --processes 2 --py-call-uwsgi-fork-hooks", 2, id="no master"),
        slow((START, CELERY, in_task("fork")), PREFORK, 1, id="celery prefork"),
        long((START, CELERY, in_task("billiard_process")), PREFORK, 1, id="celery prefork, billiard"),
        long((START, CELERY, in_task("pool")), SOLO, 1, id="celery solo"),
        slow((START, CELERY, in_task("billiard_process")), SOLO, 1, id="celery solo, billiard"),
        long((START, CELERY, in_task("executor")), f"{CELERY_WORKER} --pool threads", 1, id="celery threads"),
    ],
)
def test_a_child_of_a_servers_worker_is_a_standby(project, parts, command, workers):
    cluster = project.join()
    project.write(CLUSTER, SETTINGS, JOB, FORKS, *parts)
    project.start(command)
    if CELERY not in parts:
        project.get()
    project.wait_for_notes("child")
    assert 1 == candidates(cluster, workers + 1)


@pytest.mark.slow
def test_a_standby_runs_the_jobs_if_no_worker_does(project):
    project.write(CLUSTER, JOB, FORKS, "fork()", WSGI)
    project.start(GUNICORN)
    assert project.wait_for_notes("child") == project.wait_for_notes("run")


POOL_SCRIPT = """
    import concurrent.futures, fcntl, multiprocessing

    def start_cluster():
        cluster.start()

    fcntl.flock(os.open("notes", os.O_RDONLY), fcntl.LOCK_SH)  # held until this process exits

    if __name__ == "__main__":
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(os.environ["METHOD"])) as pool:
            pool.submit(start_cluster).result()
            note("ready")
            while not os.path.exists("finish"):
                time.sleep(0.05)
"""


@pytest.mark.parametrize(("method", "standbys"), [slow("forkserver", 2), long("spawn", 1)])
def test_only_the_main_process_runs_the_jobs_of_a_script_that_starts_its_cluster_at_import(project, method, standbys):
    """The fork server imports the script too, although ``multiprocessing`` does not count it as a child."""
    cluster = project.join()
    project.write(CLUSTER, SETTINGS, JOB, START, POOL_SCRIPT)
    script = project.start("python shop.py", METHOD=method)
    project.wait_for_notes("ready")
    assert standbys == candidates(cluster, standbys + 1)

    (project.directory / "finish").touch()
    assert 0 == script.wait(DEADLINE_S)
    wait_until(lambda: have_all_exited(project), DEADLINE_S)
    wait_until(lambda: not cluster.store.count("_replikv/leading/"))  # a crash would leave the keys for their TTL
    assert "Traceback" not in project.log


@pytest.mark.slow
def test_a_spawned_child_is_a_standby_while_it_imports_the_script(project):
    cluster = project.join()
    project.write(CLUSTER, JOB, START, "if __name__ != '__main__': time.sleep(600)", POOL_SCRIPT)
    project.start("python shop.py", METHOD="spawn")
    assert 1 == candidates(cluster, 2)


PRELOADING_FORK_SERVER = """
    import multiprocessing

    def preload():
        multiprocessing.set_forkserver_preload(["shop"])
        multiprocessing.get_context("forkserver").Process(target=int).start()
"""


@pytest.mark.slow
def test_a_fork_server_that_preloads_the_application_for_a_servers_worker_is_a_standby(project):
    cluster = project.join()
    project.write(CLUSTER, JOB, START, PRELOADING_FORK_SERVER, VIEW, in_view("preload"))
    server = project.start(GUNICORN)
    project.get()
    assert 1 == candidates(cluster, 2)
    stop(server)
    wait_until(lambda: not cluster.store.count("_replikv/leading/"))  # a crash would leave the keys for their TTL


DIRTY_APP = """
    from gunicorn.dirty import DirtyApp

    class Model(DirtyApp):
        pass
"""


@pytest.mark.parametrize(
    ("options", "standbys"),
    [
        slow("shop:Model --preload", 2, id="preload"),
        long("shop:Model", 2, id="the master imports the class to read its number of workers"),
        long("shop:Model:1", 1, id="only the workers import it"),
    ],
)
def test_gunicorns_dirty_arbiter_and_its_workers_are_standbys(project, options, standbys):
    cluster = project.join()
    project.write(CLUSTER, SETTINGS, JOB, START, DIRTY_APP, WSGI)
    server = project.start(f"{GUNICORN} --dirty-workers 1 --dirty-app {options}")
    assert standbys == candidates(cluster, standbys + 1)
    assert 0 == stop(server)


START_IN_CHILD = "signals.worker_process_init.connect(lambda **_: cluster.start(), weak=False)"

FORK_IN_CALLED_TASK = """
    @app.task
    def warm_up():
        if not os.fork():
            os._exit(0)

    signals.worker_ready.connect(lambda **_: (warm_up(), warm_up.apply()), weak=False)
"""


@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((START, CELERY), PREFORK, id="celery"),
        long((START, CELERY, FORK_IN_CALLED_TASK), PREFORK, id="celery, after the main process has forked in a task"),
        long((CELERY, START_IN_CHILD), PREFORK, id="celery, started in the child"),
        long((START, WSGI), f"{GUNICORN} --preload", id="gunicorn"),
        long((START, WSGI), f"{UWSGI} --master --py-call-uwsgi-fork-hooks", id="uwsgi"),
    ],
)
def test_the_replacement_of_a_worker_is_not_a_standby(project, parts, command):
    cluster = project.join()
    project.write(CLUSTER, JOB, *parts)
    project.start(command)
    if CELERY in parts:
        project.wait_for_notes("ready")
    [first] = project.wait_for_notes("run")
    os.kill(first, signal.SIGTERM)
    wait_until(lambda: project.pids("run")[-1] != first)
    assert 0 == candidates(cluster, 1)


# -- replikv.aio -------------------------------------------------------------------------------------------------------

ASYNC_SHOP = (CLUSTER.replace("blocking", "aio"), SETTINGS)

POOL_APP = """
    import asyncio, contextlib, fcntl, multiprocessing
    from replikv.aio.recipes import Schedule
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse

    multiprocessing.set_start_method(os.environ["METHOD"], force=True)

    from shop.cluster import cluster, live_settings
    from shop.pool import lifespan

    @cluster.on_change("settings/discount")
    async def changed():
        fcntl.flock(os.open("notes", os.O_RDONLY), fcntl.LOCK_SH)  # held until this process exits
        note("changed", discount=live_settings.discount)

    @Schedule(cluster).every(seconds=0.2)
    async def tick():
        note("run")

    def compute():
        return {"discount": live_settings.discount}

    async def endpoint(request):
        loop, pool = asyncio.get_running_loop(), request.app.state.pool
        # Two tasks at once, because a pool that does not fork creates its processes on demand.
        result, _ = await asyncio.gather(loop.run_in_executor(pool, compute), loop.run_in_executor(pool, compute))
        return JSONResponse(result)

    @contextlib.asynccontextmanager
    async def observed_lifespan(app):
        async with lifespan(app):
            yield
            children = multiprocessing.active_children()
        note("stopped", exit_codes=[child.exitcode for child in children])

    app = Starlette(lifespan=observed_lifespan)
    app.add_route("/", endpoint)
"""

START_METHODS = [slow("fork"), long("forkserver"), long("spawn")]


def serve_the_manuals_pool(project, method):
    """Return uvicorn's process, once both processes of its pool have started the cluster."""
    pytest.importorskip("pydantic")
    pytest.importorskip("starlette")
    (project.directory / "shop").mkdir()
    files = files_of("docs/frameworks.md", "FastAPI") | files_of("docs/host-process.md", "Process pools")
    for name, code in files.items():
        project.write(code, name=name)
    project.write(POOL_APP, name="shop/__init__.py")
    project.write()  # the package hides this shop.py, which the harness requires
    server = project.start(UVICORN, METHOD=method)
    project.get()
    project.wait_for_notes("changed", 3, discount=0)
    return server


def have_all_exited(project):
    """Return whether the server and its pool have exited. A pid would not tell, because an orphan may stay a zombie."""
    import fcntl  # noqa: PLC0415  # Windows has no such module

    with (project.directory / "notes").open() as notes, contextlib.suppress(BlockingIOError):
        fcntl.flock(notes, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


@pytest.mark.parametrize("method", START_METHODS)
def test_the_manuals_pool_follows_the_settings_and_exits_cleanly(project, method):
    cluster = project.join()
    server = serve_the_manuals_pool(project, method)

    cluster.store["settings/discount"] = 15
    assert 3 == len(project.wait_for_notes("changed", 3, discount=15))
    assert 15 == project.get()["discount"]
    assert 2 == candidates(cluster, 3)

    stop(server)
    assert [[0, 0]] == [note["exit_codes"] for note in project.notes("stopped")]
    wait_until(lambda: not cluster.store.count("_replikv/leading/"), 5)  # a crash would leave the keys for their TTL
    assert {server.pid} >= set(project.pids("run"))
    assert "Traceback" not in project.log


@pytest.mark.parametrize("method", START_METHODS)
def test_the_manuals_pool_exits_if_the_server_is_killed(project, method):
    server = serve_the_manuals_pool(project, method)
    project.wait_for_notes("run")

    stop(server, signal.SIGKILL)

    wait_until(lambda: have_all_exited(project), DEADLINE_S)
    assert {server.pid} == set(project.pids("run"))


IN_CHILD = """
    import asyncio, concurrent.futures, multiprocessing
    from replikv import ClusterClosedError

    def use(starts):
        blocking = getattr(cluster, "blocking", cluster)
        try:
            if starts:
                blocking.start()
            note("used", result=blocking.store.increment("uses"))
        except ClusterClosedError as error:
            note("used", result="forked" if "was forked" in str(error) else str(error))

    async def use_in_child(starts):
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            await asyncio.wrap_future(pool.submit(use, starts))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("constructor", "starts", "result"),
    [("Cluster.from_env()", True, 1), ("Cluster.from_env()", False, "forked"), ("Cluster('a')", True, "forked")],
)
def test_a_forked_child_can_use_an_asyncio_cluster_from_env_once_it_starts_it(project, constructor, starts, result):
    program = f"""
        async def main():
            async with cluster:
                await use_in_child({starts})
                await cluster.store.put("parent", "still works")

        asyncio.run(main())
    """
    project.write("from replikv.aio import Cluster", f"cluster = {constructor}", IN_CHILD, program)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)
    assert [result] == [note["result"] for note in project.notes("used")]


@pytest.mark.slow
@pytest.mark.parametrize("api", ["aio", "blocking"])
@pytest.mark.parametrize(
    "decorator", ["Schedule(cluster).every(hours=1)", "cluster.on_change('key')"], ids=["job", "callback"]
)
def test_a_child_that_a_job_or_a_callback_forks_can_start_the_cluster(project, api, decorator):
    program = f"""
        from replikv.{api}.recipes import Schedule

        @{decorator}
        async def function():
            if multiprocessing.parent_process() is None:
                await use_in_child(True)

        async def main():
            async with cluster.lifespan():
                await getattr(cluster, "aio", cluster).store.put("key", 1)
                await asyncio.Event().wait()

        asyncio.run(main())
    """
    project.write(CLUSTER.replace("blocking", api), IN_CHILD, program)
    project.start("python shop.py")
    project.wait_for_notes("used")
    assert 1 == project.notes("used")[0]["result"]


# -- copies ------------------------------------------------------------------------------------------------------------


@dataclasses.dataclass
class Settings:
    discount: int = 0


def test_a_pickled_settings_object_is_a_frozen_copy():
    with Cluster("a") as cluster:
        settings = cluster.bind("settings/", Settings())
        cluster.store["settings/discount"] = 15
        wait_until(lambda: settings.discount == 15)
        copy = pickle.loads(pickle.dumps(settings))
        cluster.store["settings/discount"] = 25
        wait_until(lambda: settings.discount == 25)
    assert 15 == copy.discount


@pytest.mark.slow
def test_a_process_that_imports_the_module_afresh_has_a_snapshot_until_it_starts_the_cluster(project):
    """This is how joblib starts its workers."""
    project.join().store["settings/discount"] = 15
    program = """
        import multiprocessing

        def read():
            before = settings.discount
            cluster.start()
            cluster.store["settings/discount"] = 20
            note("read", discounts=[before, settings.discount])

        if __name__ == "__main__":
            with cluster, multiprocessing.get_context("spawn").Pool(1) as pool:
                pool.apply(read)
    """
    project.write(CLUSTER, SETTINGS, program)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)
    assert [[15, 20]] == [note["discounts"] for note in project.notes("read")]
