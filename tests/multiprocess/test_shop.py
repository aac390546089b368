"""The projects in the README and in the manual's first three pages work as printed, under real servers."""

import contextlib
import re
import subprocess
import sys
import time

import pytest
from support.fetching import fetch
from support.pages import blocks_of, environment, files_of
from support.tiers import long, slow

from replikv.demo.ports import HOST, free_ports


def project(*headings):
    return files_of("docs/frameworks.md", *headings, "Management commands")


def with_probes(project, name, imports=""):
    return project | {name: project[name] + imports + PROBES}


MAP, FASTAPI = ({"shop.py": block.code} for block in blocks_of("README.md"))
[SHORTEST] = [block.code for block in blocks_of("docs/choosing-an-api.md", "Threads")]

PROBES = """
import os, time

@app.get("/worker")
def worker():
    time.sleep(0.01)
    return f" {os.getpid()} {settings.discount} "

@schedule.every(hours=1)
def note():
    with open("runs", "a") as runs:
        runs.write("x")
"""

LIVE = "from shop.cluster import live_settings as settings\n"
FLASK = with_probes(project("Django", "Flask"), "shop/app.py", LIVE + "from shop.jobs import schedule\n")

UVICORN = with_probes(FASTAPI, "shop.py"), "uvicorn shop:app --workers 2 --port {}"
LIFESPAN = with_probes(project("FastAPI"), "shop/app.py", LIVE), "uvicorn shop.app:app --workers 2 --port {}"
GUNICORN = FLASK, f"gunicorn shop.app:app --workers 2 --bind {HOST}:{{}}"
PRELOADED = FLASK, GUNICORN[1] + " --preload"

CELERY_PROBE = """
@signals.worker_ready.connect
def send(**kwargs):
    quote.delay()

@signals.task_success.connect
def show(result, **kwargs):
    os.write(1, f"quoted {result} {has_run.wait(60)}\\n".encode())

import os, threading
from replikv.blocking.recipes import Schedule

has_run = threading.Event()
Schedule(cluster).every(seconds=0.2, name="tick")(has_run.set)
if "FORKED_BY_MULTIPROCESSING" in os.environ:
    import billiard
    billiard.set_start_method("spawn", force=True)
app.conf.worker_proc_alive_timeout = 60  # for a busy host
"""


def write(directory, project):
    for name, text in project.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, "utf-8")


@contextlib.contextmanager
def running(directory, project, command, **variables):
    write(directory, project)
    words = [sys.executable, "-u", "-m", *command.split()]
    with subprocess.Popen(
        words, cwd=directory, env=environment(directory, **variables), stdout=subprocess.PIPE
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def serving(directory, server, **variables):
    [port] = free_ports(1)
    with running(directory, server[0], server[1].format(port) + " --log-level warning", **variables):
        yield port


def run(directory, words):
    command = [sys.executable, "-m", *words.split()]
    return subprocess.run(
        command, cwd=directory, env=environment(directory), capture_output=True, text=True, check=False
    )


def shell(directory, words):
    return run(directory, f"replikv {words}")


def wait_for_price(port, price):
    while True:
        with contextlib.suppress(OSError), fetch(f"http://{HOST}:{port}/price") as answer:
            if int(answer.read()) == price:
                return
        time.sleep(0.05)


def wait_for_both_workers(port, discount):
    workers = set()
    while len(workers) < 2:
        try:
            with fetch(f"http://{HOST}:{port}/worker") as answer:
                pid, seen = re.findall(rb"\d+", answer.read())
        except OSError:
            time.sleep(0.05)
            continue
        if int(seen) == discount:
            workers.add(pid)


@pytest.mark.slow
@pytest.mark.slow_cases("readme")
@pytest.mark.parametrize(
    "server", [UVICORN, LIFESPAN, PRELOADED, GUNICORN], ids=["readme", "uvicorn", "preload", "gunicorn"]
)
def test_all_workers_see_a_setting_and_one_runs_the_job(tmp_path, server):
    """No configuration is needed. The CLI rejects a value that the settings class rejects."""
    with serving(tmp_path, server) as port:
        wait_for_both_workers(port, 0)
        assert 0 == shell(tmp_path, "put settings/discount 15").returncode
        assert "settings/discount: at most 90" in shell(tmp_path, "put settings/discount 95").stderr
        assert "settings/discount: " in shell(tmp_path, "put settings/discount many").stderr
        wait_for_price(port, 85)
        wait_for_both_workers(port, 15)
        while not (tmp_path / "runs").exists():
            time.sleep(0.05)
    assert "x" == (tmp_path / "runs").read_text()


@pytest.mark.slow
def test_the_shortest_program_joins_the_readmes_first_program(tmp_path):
    """They run in the same directory."""
    with running(tmp_path, MAP, "shop") as first:
        assert {b"hello\n", b"greeting is now hello\n"} == {first.stdout.readline() for _ in range(2)}
        subprocess.run([sys.executable, "-c", SHORTEST], cwd=tmp_path, env=environment(tmp_path), check=True)
        assert b"greeting is now hello\n" == first.stdout.readline()


@pytest.mark.slow
def test_three_hosts_running_different_kinds_of_program_form_one_cluster(tmp_path):
    """One host is then restarted alone, and still has the setting."""
    members = ",".join(f"{name}={HOST}:{port}" for name, port in zip("abc", sorted(free_ports(15))[::5], strict=True))
    shared = {"REPLIKV_MEMBERS": members, "REPLIKV_SECRET": "sixteen or more bytes"}
    with (
        running(tmp_path / "c", MAP, "shop", REPLIKV_NODE="c", **shared) as c,
        serving(tmp_path / "b", GUNICORN, REPLIKV_NODE="b", **shared) as b,
        serving(tmp_path / "a", UVICORN, REPLIKV_NODE="a", **shared) as a,
    ):
        assert c.stdout.readline()
        assert 0 == shell(tmp_path / "c", "put settings/discount 15").returncode
        wait_for_both_workers(a, 15)
        wait_for_both_workers(b, 15)
    with serving(tmp_path / "a", UVICORN, REPLIKV_NODE="a", **shared) as a:
        wait_for_both_workers(a, 15)


@pytest.mark.slow
def test_the_fastapi_command_sees_the_setting_with_and_without_the_server(tmp_path):
    with serving(tmp_path, LIFESPAN) as port:
        wait_for_both_workers(port, 0)
        assert 0 == shell(tmp_path, "put settings/discount 15").returncode
        assert "billing with a discount of 15%\n" == run(tmp_path, "shop.bill").stdout
    assert "billing with a discount of 15%\n" == run(tmp_path, "shop.bill").stdout


def create_django_project(tmp_path):
    pytest.importorskip("django")
    run(tmp_path, "django startproject config .").check_returncode()
    run(tmp_path, "manage startapp shop").check_returncode()
    with (tmp_path / "config/settings.py").open("a") as settings:
        settings.write('INSTALLED_APPS += ["shop"]\nSTATIC_ROOT = "static"\n')


@pytest.mark.slow
def test_django_commands_import_the_globals_without_starting_the_cluster(tmp_path):
    create_django_project(tmp_path)
    write(tmp_path, project("Django"))
    for command in ("migrate", "collectstatic --noinput"):
        result = run(tmp_path, f"manage {command}")
        assert (0, "") == (result.returncode, result.stderr)
    assert not (tmp_path / ".replikv").exists()


FAILING_FEED = """
import os

def print(text):
    with open("attempts", "a") as attempts:
        attempts.write("x")
    if (attempt := os.path.getsize("attempts")) <= 3:
        raise ConnectionError(f"the feed is down ({attempt})")  # identical errors are logged only once
    os.write(1, f"{os.getpid()}\\n".encode())
"""


@pytest.mark.parametrize("server", [slow("uvicorn"), long("gunicorn"), long("gunicorn --preload")])
def test_a_background_task_survives_more_errors_than_there_are_workers(tmp_path, capfd, server):
    [port] = free_ports(1)
    if server == "uvicorn":
        files, arguments = project("FastAPI", "Background tasks"), f"shop.feed_task:app --port {port}"
        files["shop/feed_task.py"] += (
            FAILING_FEED + "import fastapi\napp = fastapi.FastAPI(lifespan=cluster.lifespan)\n"
        )
    else:
        create_django_project(tmp_path)
        files, arguments = project("Django", "Background tasks"), f"config.wsgi --bind {HOST}:{port}"
        files["shop/feed_thread.py"] += FAILING_FEED
        files["shop/jobs.py"] = "import shop.feed_thread\n"
    with running(tmp_path, files, f"{server} {arguments} --workers 2") as process:
        assert process.pid != int(process.stdout.readline())
        process.terminate()
        assert 0 == process.wait()
    log = capfd.readouterr().err
    assert 3 == log.count("a job has failed") == log.count("ConnectionError: the feed is down"), log


@pytest.mark.slow
def test_the_django_files_add_a_setting_a_job_and_a_command_to_a_new_project(tmp_path):
    create_django_project(tmp_path)
    [port] = free_ports(1)
    with running(tmp_path, project("Django"), f"gunicorn config.wsgi --workers 2 --bind {HOST}:{port}") as server:
        assert b"refreshing rates\n" == server.stdout.readline()
        assert 0 == shell(tmp_path, "put settings/discount 15").returncode
        wait_for_price(port, 85)
        assert "billing with a discount of 15%\n" == run(tmp_path, "manage bill").stdout
    assert "billing with a discount of 15%\n" == run(tmp_path, "manage bill").stdout
    assert "CommandError: settings/discount: at most 90\n" == run(tmp_path, "manage discount 95").stderr
    run(tmp_path, "manage discount 20").check_returncode()
    assert "billing with a discount of 20%\n" == run(tmp_path, "manage bill").stdout


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("pool", ["prefork", "threads", "spawn"])
def test_a_celery_worker_sees_the_setting_and_runs_jobs(tmp_path, pool):
    pytest.importorskip("celery")
    tasks = project("Django", "Celery")
    tasks["shop/tasks.py"] += CELERY_PROBE
    tasks["seed.py"] = "from shop.cluster import cluster\ncluster.store['settings/discount'] = 15\n"
    write(tmp_path, tasks)
    run(tmp_path, "seed").check_returncode()
    command = f"celery -q -b memory:// -A shop.tasks worker -c 1 --pool {pool.replace('spawn', 'prefork')}"
    variables = {"FORKED_BY_MULTIPROCESSING": "1"} if pool == "spawn" else {}
    with running(tmp_path, tasks, command, **variables) as worker:
        assert b"quoted 85 True\n" == worker.stdout.readline()


@pytest.mark.slow
def test_copies_of_the_quickstart_share_a_counter_that_survives_a_restart(tmp_path):
    visits = files_of("docs/quickstart.md", "A first program")
    with running(tmp_path, visits, "visits") as first:
        assert b"visits: 1\n" == first.stdout.readline()
        with running(tmp_path, {}, "visits"):
            assert b"visits: 2\n" == first.stdout.readline()
            assert "2\n" == shell(tmp_path, "get visits").stdout
    assert 0 == first.returncode
    with running(tmp_path, {}, "visits") as again:
        assert b"visits: 3\n" == again.stdout.readline()


@pytest.mark.slow
def test_the_standalone_service_stops_gracefully_on_sigterm(tmp_path):
    with running(tmp_path, files_of("docs/host-process.md", "Shutdown"), "service") as service:
        assert b"running\n" == service.stdout.readline()
        service.terminate()
        assert (b"stopped\n", 0) == (service.stdout.read(), service.wait())
