"""A process that shuts down gracefully lets the run in progress finish."""

import os
import signal

import pytest
from harness.serving import (
    ASGI,
    CELERY,
    CELERY_WORKER,
    CLUSTER,
    DEADLINE_S,
    GRANIAN,
    GUNICORN,
    HYPERCORN,
    LIFESPAN,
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

from replikv.blocking import Cluster
from replikv.jobs.state import JobHistory, JobKeys

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

ASYNC_JOB = """
    import asyncio, contextlib
    from replikv import Settings
    from replikv.aio import Cluster
    from replikv.aio.recipes import Schedule

    cluster = Cluster.from_env(settings=Settings(shutdown_timeout_s=30))
    stopping = asyncio.Event()

    @contextlib.asynccontextmanager
    async def lifespan(app):
        async with cluster.lifespan(app):
            yield
            stopping.set()

    @Schedule(cluster, ttl_s=600).every(days=1, cut_off="repeat")
    async def send_invoices(run):
        note("run")
        await stopping.wait()
        await asyncio.sleep(0.5)
        async with cluster.lock("invoices"):
            await cluster.store.put("sent", await asyncio.to_thread(os.getpid))
"""

# The run continues until a second after the shutdown timeout, counted from when the test creates the file "stopping".
PLAIN_JOB = """
    from concurrent.futures import ThreadPoolExecutor
    from replikv import Settings
    from replikv.blocking.recipes import Schedule

    @Schedule(cluster, ttl_s=600).every(days=1, cut_off="repeat", grace_s=600)
    def send_invoices(run):
        note("run")
        while not os.path.exists("stopping"):
            time.sleep(0.05)
        if not run.lost.wait(Settings().shutdown_timeout_s + 1):
            with cluster.lock("invoices"):
                cluster.store["sent"] = send()
"""

SEND = "send = os.getpid"

SEND_IN_THREAD_POOL = """
    def send():
        with ThreadPoolExecutor() as pool:
            return pool.submit(os.getpid).result()
"""

SCRIPT = """
    while not os.path.exists("stopping"):
        time.sleep(0.05)
"""

# Like the worker threads of AnyIO, this thread is still alive when the main thread finishes, and exits soon afterwards.
DEPARTING_THREAD = "threading.Thread(target=lambda: (threading.main_thread().join(), time.sleep(0.5))).start()"


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def assert_completed_once(project, cluster):
    key = JobKeys("send_invoices").history
    history = JobHistory.of(wait_until(lambda: cluster.store.get(key)))
    assert [("done", "")] == [(run.outcome, run.error) for run in history.runs]
    assert [cluster.store["sent"]] == project.pids("run")
    assert "Traceback" not in project.log


@pytest.mark.parametrize(
    "command",
    [
        slow(UVICORN, id="uvicorn"),
        long(f"{UVICORN} --workers 2", id="uvicorn workers"),
        long(f"{GUNICORN} {UVICORN_WORKER}", id="uvicorn worker in gunicorn"),
    ],
)
def test_sigterm_lets_an_async_run_finish_within_the_shutdown_timeout(project, command):
    cluster = project.join()
    project.write(ASYNC_JOB, ASGI)
    server = project.start(command)
    project.wait_for_notes("run")
    project.get()
    stop(server)
    assert_completed_once(project, cluster)


@pytest.mark.parametrize(
    ("app", "options"),
    [
        slow(WSGI, "", id="sync worker"),
        long(WSGI, "--threads 2", id="threads"),
        long(WSGI, "--preload", id="preload"),
        slow(ASGI, UVICORN_WORKER, id="uvicorn worker"),
    ],
)
def test_a_gunicorn_worker_that_reaches_max_requests_waits_for_the_grace_period(project, app, options):
    cluster = project.join()
    project.write(CLUSTER, SEND_IN_THREAD_POOL, PLAIN_JOB, START, app)
    project.start(f"{GUNICORN} --max-requests 1 {options}")
    [worker] = project.wait_for_notes("run")
    assert worker == project.get()["pid"]
    (project.directory / "stopping").touch()
    wait_until(lambda: project.get()["pid"] != worker)
    assert_completed_once(project, cluster)


@pytest.mark.slow_cases("gunicorn", "celery")
@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((SEND_IN_THREAD_POOL, PLAIN_JOB, START, WSGI), GUNICORN, id="gunicorn"),
        slow((SEND_IN_THREAD_POOL, PLAIN_JOB, START, ASGI), UVICORN, id="uvicorn"),
        long((SEND_IN_THREAD_POOL, PLAIN_JOB, START, ASGI), f"{UVICORN} --workers 2", id="uvicorn workers"),
        slow((SEND_IN_THREAD_POOL, PLAIN_JOB, START, WSGI), f"{UWSGI} --master", id="uwsgi"),
        slow((SEND_IN_THREAD_POOL, CELERY, PLAIN_JOB, START), f"{CELERY_WORKER} --concurrency 1", id="celery"),
    ],
)
def test_sigterm_waits_for_the_grace_period_of_a_plain_run(project, parts, command):
    cluster = project.join()
    project.write(CLUSTER, *parts)
    server = project.start(command)
    project.wait_for_notes("run")
    if CELERY in parts:
        project.wait_for_notes("ready")
    else:
        project.get()
    server.terminate()
    (project.directory / "stopping").touch()
    server.wait(DEADLINE_S)
    assert_completed_once(project, cluster)


@pytest.mark.parametrize("threads", [slow("", id="no threads"), slow(DEPARTING_THREAD, id="departing thread")])
def test_a_script_that_reaches_its_end_waits_for_the_grace_period(project, threads):
    cluster = project.join()
    project.write(CLUSTER, SEND_IN_THREAD_POOL, PLAIN_JOB, START, threads, SCRIPT)
    script = project.start("python shop.py")
    project.wait_for_notes("run")
    (project.directory / "stopping").touch()
    assert 0 == script.wait(DEADLINE_S)
    assert_completed_once(project, cluster)


@pytest.mark.slow
def test_an_endless_run_does_not_block_a_thread_that_joins_the_main_thread(project):
    job = """
        from replikv.blocking.recipes import Schedule

        @Schedule(cluster).every(days=1, grace_s=0.5)
        def work(run):
            open("stopping", "w").close()
            run.lost.wait(600)
    """
    project.write(CLUSTER, job, START, DEPARTING_THREAD, SCRIPT)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)


@pytest.mark.slow
def test_an_exiting_gunicorn_worker_starts_no_run_while_its_other_threads_exit(project):
    job = """
        from concurrent.futures import ThreadPoolExecutor
        from replikv.blocking.recipes import Schedule

        @Schedule(cluster).every(seconds=0.05, grace_s=600)
        def work():
            note("run")
            send()
    """
    project.write(CLUSTER, SEND_IN_THREAD_POOL, job, START, DEPARTING_THREAD, ASGI)
    project.start(f"{GUNICORN} --max-requests 1 {UVICORN_WORKER}")
    project.wait_for_notes("run")
    worker = project.get()["pid"]
    wait_until(lambda: project.pids("run")[-1] != worker)
    assert "Traceback" not in project.log


@pytest.mark.slow
def test_jobs_keep_running_while_another_thread_outlives_the_main_thread(project):
    program = """
        from replikv.blocking.recipes import Schedule

        runs = threading.Semaphore(0)
        Schedule(cluster).every(seconds=0.05, name="tick")(lambda: threading.main_thread().is_alive() or runs.release())
        cluster.start()
        threading.Thread(target=lambda: [runs.acquire() for _ in range(5)]).start()
    """
    project.write(CLUSTER, program)
    assert 0 == project.start("python shop.py").wait(DEADLINE_S)


@pytest.mark.slow
def test_a_child_in_a_process_pool_gets_no_jobs_while_its_parent_can_run_them(project):
    program = """
        import multiprocessing
        from replikv.blocking.recipes import Schedule

        schedule = Schedule(cluster)
        for number in range(20):
            schedule.every(seconds=0.5, name=f"job {number}")(lambda: note("run"))

        def use_map():
            cluster.store["used"] = True
            while cluster.store.count("_replikv/leading/") < 40:
                time.sleep(0.05)
            time.sleep(1)

        cluster.start()
        while cluster.store.count("_replikv/leading/") < 20:
            time.sleep(0.05)
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(use_map)
    """
    project.write(CLUSTER, program)
    script = project.start("python shop.py")
    assert 0 == script.wait(DEADLINE_S)
    assert {script.pid} == {run["pid"] for run in project.notes("run")}


# The run outlasts the short grace period, which is 0.5 s here, and needs the default one.
DEFAULT_JOB = """
    import asyncio, signal
    from replikv import Settings, {api}
    from replikv.{api}.recipes import Schedule

    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # a shell has started the tests in the background
        signal.signal(signal.SIGINT, signal.default_int_handler)

    cluster = {api}.Cluster.from_env(settings=Settings(shutdown_timeout_s=0.5))
    schedule = Schedule(cluster, ttl_s=600)

    @schedule.every(days=1)
    def send_invoices(run):
        note("run")
        while not os.path.exists("stopping"):
            time.sleep(0.05)
        note("end", aborted=run.lost.wait({takes_s}))
"""
ASYNCIO_PROGRAM = """
    async def main():
        with {guard}:
            async with cluster:
                await asyncio.Event().wait()

    import contextlib
    asyncio.run(main())
"""
FLASK_PROGRAM = """
    from flask import Flask

    Flask("shop").run(port=int(os.environ["PORT"]))
"""
PROGRAMS = {
    "asyncio.run": ("aio", "python shop.py", ASYNCIO_PROGRAM.format(guard="contextlib.nullcontext()")),
    "stop_on_signal": ("aio", "python shop.py", ASYNCIO_PROGRAM.format(guard="aio.stop_on_signal()")),
    "with block": ("blocking", "python shop.py", "with cluster:\n    while True: time.sleep(0.1)"),
    "script": ("blocking", "python shop.py", START, "while True: time.sleep(0.1)"),
    "flask": ("blocking", "python shop.py", START, FLASK_PROGRAM),
    "uvicorn": ("aio", UVICORN, LIFESPAN, ASGI),
    "uvicorn import": ("blocking", UVICORN, START, ASGI),
    "uvicorn reload": ("aio", f"{UVICORN} --reload", LIFESPAN, ASGI),
    "gunicorn": ("blocking", GUNICORN, START, WSGI),
    "gunicorn asgi": ("aio", f"{GUNICORN} --worker-class asgi", LIFESPAN, ASGI),
    "gunicorn reload": ("blocking", f"{GUNICORN} --reload", START, WSGI),
    "hypercorn": ("aio", HYPERCORN, LIFESPAN, ASGI),
    "granian": ("aio", GRANIAN, LIFESPAN, ASGI),
    "uwsgi": ("blocking", f"{UWSGI} --master", START, WSGI),
    "celery": ("blocking", f"{CELERY_WORKER} --concurrency 1", CELERY, START),
}


@pytest.mark.parametrize(
    ("program", "number", "is_aborted"),
    [
        slow("uvicorn", signal.SIGTERM, False),
        *(
            long(program, signal.SIGTERM, False)
            for program in ("stop_on_signal", "gunicorn", "gunicorn asgi", "hypercorn", "granian", "uwsgi", "celery")
        ),
        slow("asyncio.run", signal.SIGINT, True),
        *(
            long(program, signal.SIGINT, True)
            for program in ("stop_on_signal", "with block", "script", "flask", "uvicorn", "uvicorn import")
        ),
        *(long(program, signal.SIGTERM, True) for program in ("uvicorn reload", "gunicorn reload")),
    ],
)
def test_a_deploy_waits_for_a_run_by_default_but_ctrl_c_and_reloaders_do_not(project, program, number, is_aborted):
    api, command, *parts = PROGRAMS[program]
    takes_s = 15 if is_aborted else 2 if program == "uvicorn" else 12
    project.write(DEFAULT_JOB.format(api=api, takes_s=takes_s), *parts)
    server = project.start(command)
    project.wait_for_notes("run")
    if program == "celery":
        project.wait_for_notes("ready")
    elif "shop:app" in command:
        project.get()
    (project.directory / "stopping").touch()
    server.send_signal(number)
    server.wait(DEADLINE_S)
    assert ([] if is_aborted else [False]) == [end["aborted"] for end in project.notes("end", aborted=False)]


ENDLESS_JOB = """
    import asyncio, contextlib
    from replikv import Settings
    from replikv.blocking import Cluster
    from replikv.blocking.recipes import Schedule

    cluster = Cluster.from_env(settings=Settings(backup_interval_s=3600))
    schedule = Schedule(cluster, ttl_s=600)

    @schedule.every(days=1, grace_s=600)
    def send_invoices(run):
        note("run")
        run.lost.wait(600)
"""
STOPPING_LIFESPAN = """
    @contextlib.asynccontextmanager
    async def lifespan(app):
        async with cluster.aio.lifespan():
            yield
            await asyncio.to_thread(schedule.stop)
"""


@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((STOPPING_LIFESPAN, ASGI), UVICORN, id="schedule.stop"),
        long((START, WSGI), f"{GUNICORN} --workers 2", id="gunicorn"),
        long((START, WSGI), f"{GUNICORN} --preload", id="preload"),
    ],
)
def test_a_server_that_is_killed_while_it_waits_for_a_run_has_written_a_backup(project, parts, command):
    (location := project.directory / "backups").mkdir()
    project.write(ENDLESS_JOB, *parts)
    server = project.start(command, REPLIKV_BACKUP=str(location))
    project.wait_for_notes("run")
    project.get()
    assert project.put("discount", 15)
    before = set(location.glob("*.backup"))
    server.terminate()
    wait_until(lambda: set(location.glob("*.backup")) - before)
    assert server.poll() is None
    os.killpg(server.pid, signal.SIGKILL)

    with Cluster.from_env(data_dir=project.directory / "new", backup=location) as restored:
        assert 15 == restored.store["discount"]
