"""The manual's steps for growing, shrinking and turning on TLS, followed with real servers."""

import contextlib
import os
import re
import signal

import pytest
import trustme
from harness.serving import (
    ASGI,
    CELERY,
    CELERY_WORKER,
    CLUSTER,
    DEADLINE_S,
    GUNICORN,
    LIFESPAN,
    SETTINGS,
    START,
    UVICORN,
    UVICORN_WORKER,
    UWSGI,
    WSGI,
    open_project,
    separate_hosts,
    stop,
)
from support.polling import wait_until
from support.tiers import long, slow

from replikv.demo.ports import HOST

pytestmark = pytest.mark.posix("stops servers with signals")

REPORTER = """
    from replikv.blocking import stop_on_signal

    with stop_on_signal(), cluster:
        last = None
        while True:
            voters = sorted(name for name, member in cluster.status().members.items() if member.role == "voter")
            state = {"discount": settings.discount, "ready": cluster.ready(), "voters": voters}
            if state != last:
                note("state", **state)
            last = state
            time.sleep(0.05)
"""

TLS_CLUSTER = """
    import ssl
    from replikv.blocking import Cluster, TcpTransport

    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in contexts:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations("ca.pem")
        context.load_cert_chain("host.pem")
    cluster = Cluster.from_env(transport=TcpTransport(tls=contexts))
"""

START_IN_POOL = """
    import signal

    def note_sigterm_handler():
        while not callable(signal.getsignal(signal.SIGTERM)):
            time.sleep(0.01)
        note("handles SIGTERM")

    @signals.worker_process_init.connect(weak=False)
    def start(**_):
        cluster.start()
        threading.Thread(target=note_sigterm_handler, daemon=True).start()
"""


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        project.write()
        project.write(CLUSTER, SETTINGS, REPORTER, name="plain.py")
        yield project


def wait_for_state(project, *processes, **state):
    """Wait until the latest report of each process matches."""

    def matches(process):
        return any(note.items() >= state.items() for note in project.notes("state", pid=process.pid)[-1:])

    wait_until(lambda: all(map(matches, processes)))


def set_discount(project, value, variables):
    wait_until(lambda: project.put("settings/discount", value, **variables))


def wait_for_finding(project, text, variables):
    """Run ``replikv doctor`` until it prints the text. Its lines, unlike the log's, have no ``reason`` field."""
    start = len(project.log)

    def is_reported():
        project.start("python -m replikv doctor", COLUMNS="1000", **variables).wait(DEADLINE_S)
        return any(text in line and "reason=" not in line for line in project.log[start:].splitlines())

    wait_until(is_reported)


@pytest.mark.slow
def test_one_host_grows_to_three_and_keeps_its_data(project):
    first = project.start("python plain.py")
    wait_for_state(project, first, ready=True)
    set_discount(project, 15, {})
    [name] = re.findall(r"^(\S+) +leader", project.cli("members", COLUMNS="1000"), re.MULTILINE)
    project.cli("backup before-growing.backup")
    stop(first)
    hosts = separate_hosts([name, "0-sorts-first", "z-sorts-last"])

    mistaken = hosts[name] | {"REPLIKV_DATA_DIR": "elsewhere"}
    first = project.start("python plain.py", **mistaken)
    wait_for_finding(project, "has no data", mistaken)
    stop(first)

    (project.directory / ".replikv" / "local").rename(project.directory / hosts[name]["REPLIKV_DATA_DIR"])
    first = project.start("python plain.py", **hosts[name])
    wait_for_state(project, first, ready=True, discount=15, voters=[name])
    set_discount(project, 20, hosts[name])
    others = [project.start("python plain.py", **hosts[other]) for other in hosts if other != name]
    wait_for_state(project, first, *others, ready=True, discount=20, voters=sorted(hosts))

    stop(first)
    set_discount(project, 25, hosts["z-sorts-last"])
    wait_for_state(project, *others, discount=25)


@pytest.mark.slow_cases("gunicorn with one worker")
@pytest.mark.parametrize(
    ("parts", "command", "workers"),
    [
        slow((LIFESPAN, ASGI), f"{UVICORN} --workers 2", 2, id="uvicorn"),
        slow((START, WSGI), GUNICORN, 1, id="gunicorn with one worker"),
        long((START, WSGI), f"{GUNICORN} --workers 2", 2, id="gunicorn"),
        long((START, WSGI), f"{GUNICORN} --workers 2 --preload", 3, id="preloaded gunicorn"),
        long((LIFESPAN, ASGI), f"{GUNICORN} --workers 2 {UVICORN_WORKER}", 2, id="uvicorn workers in gunicorn"),
        long((START, WSGI), f"{UWSGI} --master --processes 2", 2, id="uwsgi"),
        long((CELERY, START_IN_POOL), f"{CELERY_WORKER} --concurrency 2", 2, id="celery"),
    ],
)
def test_a_removed_host_stays_removed_until_its_server_is_restarted(project, parts, command, workers):
    hosts = separate_hosts("ab")
    project.write(CLUSTER, SETTINGS, *parts)
    a, b = project.start("python plain.py", **hosts["a"]), project.start(command, **hosts["b"])
    wait_for_state(project, a, ready=True, voters=["a", "b"])
    wait_until(lambda: f"b.{workers}" in project.cli("members", **hosts["a"]))
    if CELERY in parts:
        # A removed peer stops its process through the SIGTERM handler, which a child installs after its init hooks.
        project.wait_for_notes("handles SIGTERM", workers)

    wait_until(lambda: project.start("python -m replikv member remove b", **hosts["a"]).wait(DEADLINE_S) == 0)
    # Some servers give up when a new worker fails, while others keep replacing it.
    # Celery may replace only one child, because a child that it terminates can keep a lock that the next needs to exit.
    refusals = workers + 1 if CELERY in parts else 2 * workers
    wait_until(lambda: b.poll() is not None or project.log.count("its workers cannot run") >= refusals)
    with contextlib.suppress(ProcessLookupError, PermissionError):  # the server may have exited
        os.killpg(b.pid, signal.SIGKILL)  # Celery's shutdown can hang once its children have been replaced
    b.wait(DEADLINE_S)
    assert "this peer was removed earlier" not in project.log
    set_discount(project, 15, hosts["a"])
    wait_for_state(project, a, discount=15, voters=["a"])

    project.start(command, **hosts["b"])
    wait_for_state(project, a, voters=["a", "b"])


@pytest.mark.slow
def test_tls_is_turned_on_by_restarting_without_waiting_for_readiness(project):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(project.directory / "ca.pem")
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(project.directory / "host.pem")
    project.write(TLS_CLUSTER, SETTINGS, REPORTER, name="secure.py")
    hosts = separate_hosts("abc")
    a, b, c = (project.start("python plain.py", **variables) for variables in hosts.values())
    set_discount(project, 15, hosts["a"])
    wait_for_state(project, a, b, c, ready=True, discount=15)

    stop(a)
    a = project.start("python secure.py", **hosts["a"])
    set_discount(project, 20, hosts["b"])
    wait_for_state(project, a, ready=False, discount=15)
    for name in "ab":
        wait_for_finding(project, "only one side uses TLS", hosts[name])
    wait_until(lambda: re.search("waiting for a leader.*only one side uses TLS", project.log))

    stop(b)
    b = project.start("python secure.py", **hosts["b"])
    wait_for_state(project, a, b, discount=20)
    set_discount(project, 25, hosts["a"])

    stop(c)
    c = project.start("python secure.py", **hosts["c"])
    wait_for_state(project, a, b, c, ready=True, discount=25, voters=["a", "b", "c"])
