"""A uWSGI worker exits when it is told to, whenever the signal arrives and however many threads replikv has started.

A worker that misses the signal keeps the whole server alive for a minute, until the master kills it.
"""

import os
import signal

import pytest
from harness.serving import CLUSTER, SETTINGS, START, UWSGI, WSGI, open_project
from support.polling import wait_until
from support.tiers import slow

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

WORKER_DIED = "Respawned uWSGI worker"


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


# Exit functions run in reverse order, so this one runs after the cluster has shut down.
NOTE_EXIT = """
    import atexit, signal, uwsgi

    atexit.register(lambda: uwsgi.worker_id() and note("exited"))
"""

# While the main thread handles a signal, the kernel delivers the next one to any other thread that accepts it.
SECOND_SIGNAL = """
    uwsgi.atexit = lambda: (os.kill(os.getpid(), signal.{name}), time.sleep(0.2))
"""

CALLBACK = """
    def app(environ, start_response, serve=app):
        cluster.store.subscribe(lambda change: note("called"), key="key")
        cluster.store["key"] = 1
        return serve(environ, start_response)
"""


def wait_until_idle(project):
    """Return the worker's pid once it has finished a request. uWSGI skips the exit functions of a busy worker."""
    worker = project.get()["pid"]
    wait_until(lambda: "GET /" in project.log)
    return worker


@pytest.mark.parametrize(
    ("options", "number"),
    [
        slow("", signal.SIGINT, id="SIGINT"),
        slow("", signal.SIGTERM, id="SIGTERM"),
        slow("--lazy-apps", signal.SIGINT, id="lazy-apps"),
        slow("--py-call-uwsgi-fork-hooks", signal.SIGINT, id="fork hooks"),
    ],
)
def test_replikvs_threads_leave_stop_signals_to_the_main_thread(project, options, number):
    project.write(NOTE_EXIT, CLUSTER, SETTINGS, SECOND_SIGNAL.format(name=number.name), START, WSGI, CALLBACK)
    project.start(f"{UWSGI} --master {options}")
    worker = wait_until_idle(project)
    project.wait_for_notes("called")
    os.kill(worker, number)
    wait_until(lambda: WORKER_DIED in project.log)
    assert [worker] == project.pids("exited")


SUBPROCESSES = """
    import signal, subprocess

    from replikv.blocking.recipes import Schedule

    def terminate_a_child(kind):
        with subprocess.Popen(["sleep", "5"]) as child:
            child.terminate()
        note(kind, status=child.returncode)

    @Schedule(cluster).every(seconds=0.5)
    def job():
        terminate_a_child("job")
        cluster.store.subscribe(lambda change: terminate_a_child("callback"), key="key")
        cluster.store["key"] = 1
"""


@pytest.mark.slow
def test_jobs_and_callbacks_can_terminate_their_subprocesses(project):
    """A subprocess inherits the signal mask of the thread that starts it."""
    project.write(CLUSTER, SUBPROCESSES, START, WSGI)
    project.start(f"{UWSGI} --master")
    for kind in ("job", "callback"):
        project.wait_for_notes(kind)
        assert project.notes(kind)[0]["status"] == -signal.SIGTERM


# A finalizer, like several other places, would swallow a KeyboardInterrupt.
SIGNAL_WHILE_STARTING = """
    class Finalizer:
        def __del__(self):
            os.kill(os.getpid(), signal.{name})
            time.sleep(0.01)

    def on_call(frame, event, argument):
        if threading.active_count() > 1:
            sys.setprofile(None)
            Finalizer()

    vars(uwsgi)["post_fork_hook"] = lambda hook=vars(uwsgi)["post_fork_hook"]: (sys.setprofile(on_call), hook())
"""

SIGNAL_IN_OWN_HOOK = "uwsgi.post_fork_hook = lambda: (os.kill(os.getpid(), signal.{name}), time.sleep(600))"


@pytest.mark.parametrize(
    ("part", "name"),
    [
        slow(SIGNAL_WHILE_STARTING, "SIGINT", id="starting, SIGINT"),
        slow(SIGNAL_WHILE_STARTING, "SIGTERM", id="starting, SIGTERM"),
        slow(SIGNAL_WHILE_STARTING, "SIGHUP", id="starting, SIGHUP"),
        slow(SIGNAL_IN_OWN_HOOK, "SIGHUP", id="the application's hook, SIGHUP"),
        slow(SIGNAL_IN_OWN_HOOK, "SIGINT", id="the application's hook, SIGINT"),
    ],
)
def test_a_worker_that_is_signalled_during_its_post_fork_hook_shuts_down(project, part, name):
    project.write(NOTE_EXIT, CLUSTER, SETTINGS, START, WSGI, part.format(name=name))
    project.start(f"{UWSGI} --master")
    project.wait_for_notes("exited")
    assert "Traceback" not in project.log


@pytest.mark.slow
def test_a_worker_exits_if_it_is_signalled_just_before_uwsgi_installs_its_handlers(project):
    project.write(CLUSTER, START, WSGI)
    (project.directory / "uwsgi.ini").write_text(f"[uwsgi]\nhook-post-fork = callint:raise {signal.SIGINT:d}\n")
    project.start(f"{UWSGI} --master --ini uwsgi.ini")
    wait_until(lambda: WORKER_DIED in project.log)
