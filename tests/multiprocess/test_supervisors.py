"""Jobs and live settings belong to a server's workers, not to the master or reloader that also imports the app."""

import contextlib
import os
import signal
import socket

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
    SHOP,
    START,
    UVICORN,
    UVICORN_WORKER,
    UWSGI,
    VIEW,
    WSGI,
    open_project,
    stop,
)
from support.polling import wait_until
from support.tiers import long, slow

from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

NOT_LIVE = "settings are not live"

# A script's jobs wait for SETTLE_S in case it starts a server. A busy host may need longer to reach that line.
LONGER_SETTLING = """
    import replikv.bridge.supervision

    if not {"WERKZEUG_RUN_MAIN", "RUN_MAIN"} & os.environ.keys():  # not in a reloader's child
        replikv.bridge.supervision.SETTLE_S = 60
"""

GUNICORN_IMPORT = f"""{LONGER_SETTLING}
    import gunicorn
"""

GUNICORN_SCRIPT = """
    from gunicorn.app.base import BaseApplication
    from gunicorn.workers import base

    # The master constructs each worker. Linger there, so that it is seen running code from gunicorn.workers.
    base.WorkerTmp = lambda *arguments, make=base.WorkerTmp: time.sleep(1) or make(*arguments)

    class Server(BaseApplication):
        def load_config(self):
            self.cfg.set("bind", "127.0.0.1:" + os.environ["PORT"])

        def load(self):
            return app

    Server().run()
"""

FLASK = f"""{VIEW}
    from flask import Flask

    app = Flask(__name__)
    app.add_url_rule("/", "view", lambda: view("/"))

    if __name__ == "__main__":
        app.run("127.0.0.1", int(os.environ["PORT"]), debug=True)
"""

DJANGO_SETTINGS = """
    SECRET_KEY = "only for this test"
    DEBUG = True
    ROOT_URLCONF = "urls"
    INSTALLED_APPS = ["apps.Shop"]
"""

DJANGO_APPS = """
    from django.apps import AppConfig

    class Shop(AppConfig):
        name = "shop"

        def ready(self):
            import shop

            if "WSGI_STARTS_CLUSTER" not in os.environ:
                shop.cluster.start()
"""

DJANGO_URLS = """
    from django.http import HttpResponse
    from django.urls import path
    from shop import view

    urlpatterns = [path("", lambda request: HttpResponse(view("/")))]
"""

DJANGO_WSGI = """
    from django.core.wsgi import get_wsgi_application
    from shop import cluster

    application = get_wsgi_application()
    cluster.start()
"""

FLASK_RUN = "flask --app shop run --host {host} --port {port}"
RUNSERVER = "django-admin runserver {host}:{port} --pythonpath . --settings config"

NOTE_WHEN_THREAD_EXITS = """
    def note_when_thread_exits(name):
        def watch():
            for thread in threads:
                thread.join()
            note("exited", thread=name)

        threads = [thread for thread in threading.enumerate() if thread.name == name]
        threading.Thread(target=watch, daemon=True).start()
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


def add_django_files(project, *settings):
    project.write(DJANGO_SETTINGS, *settings, name="config.py")
    project.write(DJANGO_APPS, name="apps.py")
    project.write(DJANGO_URLS, name="urls.py")
    project.write(DJANGO_WSGI, name="wsgi.py")


# -- gunicorn ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow_cases(first=3)
@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((*SHOP, WSGI), f"{GUNICORN} --preload", id="preload"),
        slow((CLUSTER, JOB, START, WSGI), f"{GUNICORN} --preload", id="no settings"),
        slow((GUNICORN_IMPORT, *SHOP, WSGI, GUNICORN_SCRIPT), "python shop.py", id="custom application"),
        slow((*SHOP, "time.sleep(2)", WSGI), f"{GUNICORN} --preload", id="slow import"),
        slow((GUNICORN_IMPORT, CLUSTER, JOB, START, WSGI, GUNICORN_SCRIPT), "python shop.py", id="custom, no settings"),
        slow((CLUSTER, JOB, START, ASGI), f"{GUNICORN} --preload {UVICORN_WORKER}", id="uvicorn worker"),
    ],
)
def test_gunicorn_runs_jobs_in_a_worker_and_never_in_the_master(project, parts, command):
    project.write(*parts)
    project.start(command)
    worker = project.get()["pid"]
    assert {worker} == project.wait_for_notes("run", 3)


@pytest.mark.slow
def test_a_script_that_later_becomes_a_gunicorn_master_transfers_its_jobs_to_a_worker(project):
    project.write(*SHOP, WSGI, "while not os.path.getsize('notes'): time.sleep(0.05)", GUNICORN_SCRIPT)
    master = project.start("python shop.py")
    worker = project.get()["pid"]
    wait_until(lambda: worker in project.pids("run"))
    assert master.pid == project.pids("run")[0]


@pytest.mark.slow
def test_gunicorn_master_runs_the_jobs_of_a_cluster_that_workers_do_not_inherit(project):
    project.write(CLUSTER.replace("Cluster.from_env()", "Cluster(node_id='a')"), JOB, START, WSGI)
    master = project.start(f"{GUNICORN} --preload")
    project.get()
    assert {master.pid} == project.wait_for_notes("run", len(project.pids("run")) + 3)


# -- reloaders ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize(
    ("package", "command"),
    [
        slow("flask", f"{FLASK_RUN} --debug", id="flask run"),
        long("flask", "python shop.py", id="app.run"),
        slow("django", RUNSERVER, id="runserver"),
    ],
)
def test_a_reload_picks_up_new_job_code_and_new_settings(project, package, command):
    imports, rest = (LONGER_SETTLING, f"import {package}"), (START, FLASK) if package == "flask" else (VIEW,)
    add_django_files(project)
    project.write(*imports, CLUSTER, SETTINGS, JOB, *rest)
    parent = project.start(command)
    first_child = project.get()["pid"]
    project.wait_for_notes("run")

    project.write(*imports, CLUSTER, SETTINGS.replace("discount", "shipping"), JOB.replace("old", "newer"), *rest)

    def has_reloaded():
        if (page := project.get())["pid"] == first_child:  # the reloader may not have seen the original file yet
            os.utime(project.directory / "shop.py")
        return "shipping" in page

    wait_until(has_reloaded)
    project.wait_for_notes("run", code="newer")
    assert project.put("settings/shipping", 5)
    wait_until(lambda: project.get()["shipping"] == 5)
    assert parent.pid not in project.pids("run")
    assert NOT_LIVE not in project.log


@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((*SHOP, FLASK), FLASK_RUN, id="flask run"),
        slow((CLUSTER, SETTINGS, JOB, VIEW), f"{RUNSERVER} --noreload", id="runserver"),
    ],
)
def test_a_development_server_without_a_reloader_runs_jobs(project, parts, command):
    add_django_files(project)
    project.write(*parts)
    server = project.start(command)
    assert {server.pid} == project.wait_for_notes("run")


# -- Celery ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("parts", [slow(SHOP, id="settings"), slow((CLUSTER, JOB, START), id="no settings")])
def test_celery_runs_jobs_in_a_pool_child_and_never_in_the_parent(project, parts):
    project.write(*parts, CELERY)
    parent = project.start(f"{CELERY_WORKER} --concurrency 1")
    project.wait_for_notes("ready")
    assert parent.pid not in project.wait_for_notes("run", 3)


@pytest.mark.slow
def test_celery_runs_jobs_in_the_replacement_of_a_pool_child(project):
    project.write(CLUSTER, JOB, START, CELERY)
    parent = project.start(f"{CELERY_WORKER} --concurrency 1")
    project.wait_for_notes("ready")
    [child] = project.wait_for_notes("run")
    os.kill(child, signal.SIGTERM)
    wait_until(lambda: project.pids("run")[-1] != child)
    assert parent.pid not in project.pids("run")


@pytest.mark.parametrize("pool", [slow("solo", id="solo"), slow("threads", id="threads")])
def test_celery_runs_jobs_in_the_main_process_if_the_pool_does_not_fork(project, pool):
    project.write(*SHOP, CELERY)
    worker = project.start(f"{CELERY_WORKER} --pool {pool}")
    project.wait_for_notes("ready")
    assert {worker.pid} == project.wait_for_notes("run", len(project.pids("run")) + 3)


# -- the warning about settings that are not live ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "processes"), [slow("--concurrency 2", 2, id="prefork"), long("--pool solo", 1, id="solo")]
)
def test_each_celery_process_that_never_starts_the_cluster_warns_once(project, options, processes):
    project.join()
    project.write(CLUSTER, SETTINGS, CELERY)
    worker = project.start(f"{CELERY_WORKER} {options}")
    wait_until(lambda: project.log.count(NOT_LIVE) >= processes)
    stop(worker)
    assert processes == project.log.count(NOT_LIVE)


@pytest.mark.parametrize(
    ("parts", "command"),
    [
        slow((LIFESPAN, ASGI), f"{GUNICORN} --preload {UVICORN_WORKER}", id="gunicorn"),
        long((VIEW,), RUNSERVER, id="runserver"),
        long(
            (CELERY, "signals.worker_process_init.connect(lambda **_: cluster.start(), weak=False)"),
            f"{CELERY_WORKER} --concurrency 1",
            id="celery",
        ),
    ],
)
def test_a_supervisor_does_not_warn_if_its_children_start_the_cluster(project, parts, command):
    project.join()
    add_django_files(project, "WSGI_APPLICATION = 'wsgi.application'")
    project.write(CLUSTER, SETTINGS, JOB, NOTE_WHEN_THREAD_EXITS, "note_when_thread_exits('replikv unstarted')", *parts)
    supervisor = project.start(command, WSGI_STARTS_CLUSTER="1")
    project.wait_for_notes("run")
    wait_until(lambda: supervisor.pid in project.pids("exited"))
    stop(supervisor)
    assert NOT_LIVE not in project.log


# -- jobs that do not run ----------------------------------------------------------------------------------------------

NO_JOBS = "jobs do not run in this process"

START_IN_MAIN = """
    import uvicorn

    if __name__ == "__main__":
        cluster.start()
        uvicorn.run("shop:app", host="127.0.0.1", port=int(os.environ["PORT"]), {})
"""

MOUNTED = """
    inner, app = app, Starlette()
    app.mount("", inner)
"""

QUICK_CHECKS = """
    import replikv.cluster.unstarted, replikv.jobs.idle

    replikv.cluster.unstarted.POLL_INTERVAL_S = replikv.jobs.idle.CHECK_INTERVAL_S = 0.1
"""


@pytest.mark.slow
def test_uvicorns_master_and_workers_say_why_nobody_runs_the_jobs(project):
    project.write(QUICK_CHECKS, LONGER_SETTLING, CLUSTER, JOB, ASGI, START_IN_MAIN.format("workers=2"))
    project.start("python shop.py")
    wait_until(lambda: project.log.count(NO_JOBS) >= 2 and "no process runs a job" in project.log)
    assert "has not started its cluster" in project.log

    def doctor_blames_the_master():
        before = len(project.log)
        project.start("python -m replikv doctor").wait(DEADLINE_S)
        lines = [line for line in project.log[before:].splitlines() if "reason=" not in line]  # not the server's log
        return "master, which leaves jobs" in " ".join(" ".join(lines).split())

    wait_until(doctor_blames_the_master)
    assert [] == project.notes("run")


@pytest.mark.slow
def test_uvicorns_reloader_and_its_child_say_why_they_run_no_jobs(project):
    project.write(QUICK_CHECKS, LONGER_SETTLING, CLUSTER, JOB, ASGI, START_IN_MAIN.format("reload=True"))
    project.start("python shop.py")
    wait_until(lambda: "uvicorn's reloader" in project.log and "has not started its cluster" in project.log)


@pytest.mark.slow
def test_a_mounted_application_whose_lifespan_never_runs_says_so_once(project):
    project.write(QUICK_CHECKS, CLUSTER, JOB, LIFESPAN, ASGI, MOUNTED)
    server = project.start(UVICORN)
    project.get()
    wait_until(lambda: NO_JOBS in project.log)
    stop(server)
    assert 1 == project.log.count(NO_JOBS)


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        slow("flask --app shop wait", {}, id="command"),
        slow("python -c __import__('shop').time.sleep(2)", {"REPLIKV_JOBS": "false"}, id="disabled"),
    ],
)
def test_a_process_that_is_not_meant_to_run_jobs_need_not_start_its_cluster(project, command, variables):
    project.write(QUICK_CHECKS, CLUSTER, JOB, FLASK, "app.cli.command('wait')(lambda: time.sleep(2))")
    assert 0 == project.start(command, **variables).wait(DEADLINE_S)
    assert "" == project.log


# -- uWSGI -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow_cases("master", "lazy-apps", "fork hooks")
@pytest.mark.parametrize(
    ("options", "workers"),
    [
        slow("--master --processes 2", 2, id="master"),
        slow("--processes 2", 2, id="no master"),
        slow("", 1, id="single process"),
        slow("--master", 1, id="master with one worker"),
        slow("--master --processes 2 --threads 2", 2, id="threads"),
        slow("--master --processes 2 --lazy-apps", 2, id="lazy-apps"),
        slow("--master --processes 2 --py-call-uwsgi-fork-hooks", 2, id="fork hooks"),
        slow("--master --set py-call-uwsgi-fork-hooks=false", 1, id="fork hooks turned off"),
        slow("--master --set py-call-fork-hooks=true", 1, id="option that uWSGI 2.0 ignores"),
        slow("--processes 2 --py-call-uwsgi-fork-hooks", 2, id="fork hooks, no master"),
    ],
)
def test_uwsgi_workers_see_changes_and_run_jobs(project, options, workers):
    project.write(*SHOP, WSGI)
    project.start(f"{UWSGI} {options}")
    project.get()
    assert project.put("settings/discount", 15)
    updated = set()

    def all_workers_are_updated():
        if (page := project.get())["discount"] == 15:
            updated.add(page["pid"])
        return len(updated) == workers

    wait_until(all_workers_are_updated)
    assert project.wait_for_notes("run", 3) <= updated
    assert "Traceback" not in project.log


@pytest.mark.slow
def test_uwsgi_master_runs_the_jobs_of_a_cluster_that_workers_do_not_inherit(project):
    project.write(CLUSTER.replace("Cluster.from_env()", "Cluster(node_id='a')"), JOB, START, WSGI)
    master = project.start(f"{UWSGI} --master --py-call-uwsgi-fork-hooks")
    assert {master.pid} == project.wait_for_notes("run")


OWN_HOOK = "import uwsgi; uwsgi.post_fork_hook = lambda: note('hook')"
DECORATED_HOOK = "import uwsgidecorators; uwsgidecorators.postfork(lambda: note('hook'))"
CHAINED_HOOK = """
    import uwsgi

    previous = getattr(uwsgi, "post_fork_hook", lambda: None)
    uwsgi.post_fork_hook = lambda: (previous(), note("hook"))
"""


@pytest.mark.slow_cases("assigned before", "decorator after")
@pytest.mark.parametrize(
    "parts",
    [
        slow((OWN_HOOK, *SHOP), id="assigned before"),
        slow((*SHOP, OWN_HOOK), id="assigned after"),
        slow((DECORATED_HOOK, *SHOP), id="decorator before"),
        slow((*SHOP, DECORATED_HOOK), id="decorator after"),
        slow((*SHOP, CHAINED_HOOK), id="chained"),
    ],
)
def test_uwsgi_still_calls_the_applications_own_post_fork_hook(project, parts):
    project.write(*parts, WSGI)
    project.start(f"{UWSGI} --master")
    worker = project.get()["pid"]
    assert [worker] == project.pids("hook")
    assert {worker} == project.wait_for_notes("run")


@pytest.mark.slow
def test_using_the_map_in_the_uwsgi_master_fails_and_names_the_option(project):
    project.write(*SHOP, "cluster.store['visits'] = 0", WSGI)
    assert 0 != project.start(f"{UWSGI} --master").wait(DEADLINE_S)
    assert "--lazy-apps" in project.log


# -- a forked worker that cannot start ---------------------------------------------------------------------------------


def take_worker_port(project, slot, retry_delays_s):
    """Write the application, and return a socket that occupies the port of the given worker slot."""
    ports = free_ports(12)
    first = next(port for port in ports if {port + 1, port + 2, port + 3} <= set(ports))
    preamble = f"""
        import replikv.blocking.children, replikv.transport.tcp

        os.environ.update(REPLIKV_NODE="a", REPLIKV_ADDRESS="{HOST}:{first}")
        replikv.blocking.children.RETRY_DELAYS_S = {retry_delays_s}
        replikv.transport.tcp.BIND_RETRY_S = 0
    """
    project.write(preamble, *SHOP, WSGI)
    return socket.create_server((HOST, first + slot))


# The gunicorn master takes the first slot. The uWSGI master does not start a peer.
FORKING_SERVERS = [slow(f"{GUNICORN} --preload", 2, id="gunicorn"), slow(f"{UWSGI} --master", 1, id="uwsgi")]


@pytest.mark.parametrize(("command", "slot"), FORKING_SERVERS)
def test_a_forked_worker_whose_port_is_taken_retries_on_the_next_one(project, command, slot):
    with take_worker_port(project, slot, retry_delays_s=[0.2] * 300):
        project.start(command)
        worker = project.get()["pid"]
        wait_until(lambda: "the peer has failed" in project.log)
        assert {worker} == project.wait_for_notes("run")


@pytest.mark.parametrize(("command", "slot"), FORKING_SERVERS)
def test_a_forked_worker_that_keeps_failing_is_replaced(project, command, slot):
    with (
        take_worker_port(project, slot, retry_delays_s=[0.2]) as taken,
        contextlib.ExitStack() as others,
    ):
        for step in range(1, 4 - slot):  # every port that the worker will try; under uWSGI, it makes one more attempt
            others.enter_context(socket.create_server((HOST, taken.getsockname()[1] + step)))
        project.start(command)
        worker = project.get()["pid"]
        wait_until(lambda: project.get()["pid"] != worker)
    assert worker not in project.wait_for_notes("run")
