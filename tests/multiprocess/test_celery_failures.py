"""A Celery process whose cluster does not start, or fails during Celery's own startup, does not go on to run tasks."""

import os

import pytest
from harness.serving import (
    CELERY,
    CELERY_WORKER,
    CLUSTER,
    DEADLINE_S,
    SERVICE,
    SETTINGS,
    open_project,
    separate_hosts,
)
from support.pages import ROOT, files_of
from support.polling import wait_until
from support.tiers import long, slow

pytestmark = [pytest.mark.posix("uses Celery's prefork pool"), pytest.mark.slow]

[MANUAL] = files_of("docs/frameworks.md", "Celery").values()
MANUAL_HOOK = MANUAL[MANUAL.index("@signals") : MANUAL.index("@app.task")]

EXAMPLE = (ROOT / "examples/django_shop/config/celery.py").read_text("utf-8")
EXAMPLE_HOOK = EXAMPLE[EXAMPLE.index("@signals") :]

TASK = """
    app.conf.worker_proc_alive_timeout = 600

    @app.task
    def quote():
        note("quote", discount=settings.discount)

    signals.worker_ready.connect(lambda **_: quote.delay(), weak=False)
"""

BREAKING = """
    def break_cluster():
        if not os.path.exists("repaired"):
            os.environ["REPLIKV_JOBS"] = "perhaps"  # every start fails
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


@pytest.mark.parametrize(
    ("hook", "pool"),
    [
        slow(MANUAL_HOOK, "prefork", id="manual"),
        long(MANUAL_HOOK, "threads", id="manual, threads"),
        slow(EXAMPLE_HOOK, "solo", id="example"),
    ],
)
def test_the_worker_exits_with_the_reason_if_the_cluster_does_not_start(project, hook, pool):
    project.write(CLUSTER, SETTINGS, CELERY, hook, TASK, BREAKING, "break_cluster()")
    worker = project.start(f"{CELERY_WORKER} --concurrency 1 --pool {pool}")
    assert 1 == worker.wait(DEADLINE_S)
    assert "REPLIKV_JOBS" in project.log
    assert [] == project.notes("quote")


def test_a_pool_child_is_replaced_until_its_cluster_starts(project):
    project.join().store["settings/discount"] = 15
    in_children = "os.register_at_fork(after_in_child=break_cluster)"
    project.write(CLUSTER, SETTINGS, CELERY, MANUAL_HOOK, TASK, BREAKING, in_children)
    project.start(f"{CELERY_WORKER} --concurrency 1")
    wait_until(lambda: "exitcode 1" in project.log)
    assert "REPLIKV_JOBS" in project.log
    (project.directory / "repaired").touch()
    project.wait_for_notes("quote")
    assert [15] == [note["discount"] for note in project.notes("quote")]


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize("name", [slow("worker_process_init"), long("worker_init")])
def test_a_process_exits_if_its_peer_fails_before_celery_has_installed_a_sigterm_handler(project, name):
    hook = f"""
        @signals.{name}.connect
        def start_cluster(**kwargs):
            cluster.start()
            note("started")
            cluster.lost.wait()
    """
    hosts = separate_hosts("ab")
    project.write(CLUSTER, SETTINGS, SERVICE, name="service.py")
    project.write(CLUSTER, SETTINGS, CELERY, hook, TASK)
    project.start("python service.py", **hosts["a"])
    main = project.start(f"{CELERY_WORKER} --concurrency 1", **hosts["b"])
    service_and_worker = project.wait_for_notes("started", 2)

    wait_until(lambda: project.start("python -m replikv member remove b", **hosts["a"]).wait(DEADLINE_S) == 0)
    wait_until(lambda: main.poll() is not None or not all(map(is_alive, service_and_worker)))
