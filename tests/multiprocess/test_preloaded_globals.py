"""What workers get from an application that their master has imported."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.serving import ASGI, CELERY, CELERY_WORKER, CLUSTER, GUNICORN, START, UWSGI, WSGI, open_project, stop
from support.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.posix("forks")]

PRELOAD = f"{GUNICORN} --preload --workers 2 --threads 2"
WARNING = "workers do not inherit subscriptions"

COUNTER = """
    counts = cluster.store.scoped("counts/")
    lock = cluster.lock("counts")

    def view(path):
        with lock:
            counts["views"] = counts.local.get("views", 0) + 1
            return json.dumps({"views": counts["views"]})
"""

SUBSCRIBE = """
    subscriptions = [cluster.store.subscribe(print, prefix=prefix) for prefix in ("flags/", "limits/")]
"""

ON_CHANGE = """
    cluster.on_change("flags/")(print)
    hold_lock()
"""

CANCEL = """
    subscription = cluster.store.subscribe(print)
    subscription._replicator.call_soon(lambda: time.sleep(0.5))  # keeps the peer's thread busy until after the fork
    subscription.cancel()
"""

SPAWN = """
    if __name__ == "__main__":
        import uvicorn

        uvicorn.run("shop:app", port=int(os.environ["PORT"]), workers=2)
"""

NOTE_MASTER = """
    def note_master():
        while cluster._lifecycle._run.server.role.name != "MASTER":
            time.sleep(0.05)
        cluster.status()  # waits for the peer's thread to finish its check
        note("master")

    threading.Thread(target=note_master, daemon=True).start()
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        yield project


@pytest.mark.parametrize("command", [PRELOAD, f"{UWSGI} --master --processes 2 --threads 2"], ids=["gunicorn", "uwsgi"])
def test_workers_share_a_global_scope_and_lock(project, command):
    project.write(CLUSTER, WSGI, COUNTER, START)
    project.start(command)
    with ThreadPoolExecutor(4) as pool:
        assert list(range(1, 41)) == sorted(pool.map(lambda _: project.get()["views"], range(40)))
    assert "Traceback" not in project.log


@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize(
    ("app", "command"), [(WSGI, PRELOAD), (CELERY, f"{CELERY_WORKER} --concurrency 2")], ids=["gunicorn", "celery"]
)
def test_forking_workers_with_a_subscription_open_warns_once(project, app, command):
    project.write(CLUSTER, START, SUBSCRIBE, app)
    server = project.start(command)
    wait_until(lambda: WARNING in project.log)
    assert project.put("flags/search", 1)
    stop(server)
    [line] = [line for line in project.log.splitlines() if WARNING in line]
    assert "flags/" in line
    assert "on_change" in line


@pytest.mark.parametrize(
    ("parts", "command"),
    [((ON_CHANGE, WSGI), PRELOAD), ((CANCEL, WSGI), PRELOAD), ((SUBSCRIBE, ASGI, SPAWN), "python shop.py")],
    ids=["on_change", "cancelled", "spawned"],
)
def test_there_is_no_warning_if_the_workers_miss_no_callback(project, parts, command):
    project.write(CLUSTER, START, NOTE_MASTER, *parts)
    project.start(command)
    project.wait_for_notes("master")
    assert WARNING not in project.log
