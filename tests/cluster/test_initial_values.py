"""An object that is bound before its cluster starts gets the values of a peer that runs on the same host."""

import contextlib
import datetime
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from pydantic import BaseModel, Field, SecretStr
from support.polling import wait_until
from support.projects import SMALL, Shop, project, python  # noqa: F401
from support.releases import LATEST, source_of

import replikv
from replikv import aio
from replikv.blocking import Cluster
from replikv.cluster import initial_values
from replikv.cluster.instances import early_observers, isolate_for_check
from replikv.control.client import ControlClient
from replikv.project import sandbox
from replikv.testing import isolated

DATA_DIR = Path(".replikv/local")


class Mail(BaseModel):
    host: str = "localhost"
    password: SecretStr = SecretStr("")


class Site(BaseModel):
    discount: int = Field(0, le=50)
    api_token: str = ""
    holidays: set[datetime.date] = set()
    mail: Mail = Mail()


@pytest.fixture(autouse=True)
def application(project, monkeypatch):  # noqa: F811
    """Creates clusters as a new process does that is not a test run."""
    monkeypatch.setattr(sandbox, "_opened", [])
    monkeypatch.setattr(initial_values, "BUDGET_S", 60)  # for a busy machine
    monkeypatch.setattr(initial_values, "_budget", initial_values._Budget())
    clusters = []

    def create(kind=Cluster):
        clusters.append(kind.from_env(settings=SMALL))
        return clusters[-1]

    yield create
    for cluster in clusters:
        cluster._lifecycle.registrations.unstarted_warning.disarm()


@pytest.fixture
def server(application):
    with application() as cluster:
        cluster.store["shop/discount"] = 15
        yield cluster


def test_an_object_starts_with_unmasked_values_in_every_api_and_nothing_else_starts(application, server):
    server.bind("shop/", Site())
    day = datetime.date(2030, 1, 1)
    server.store.update({"shop/api_token": "t0ken", "shop/mail/password": "hunter22", "shop/holidays": {day}})
    server.snapshot()  # the host's peer has caught up
    for kind in (Cluster, aio.Cluster, replikv.Cluster):
        site = (command := application(kind)).bind("shop/", Site())
        assert Site(discount=15, api_token="t0ken", holidays={day}, mail=Mail(password="hunter22")) == site
        assert "**********" in command._lifecycle.registrations.bindings.redact("hunter22")
        assert not command._lifecycle.is_running
    assert not (DATA_DIR / "workers/2").exists()
    with ControlClient(DATA_DIR / "control.sock") as peer:
        assert "hunter22" not in str(list(peer.items("list", prefix="shop/")))


def test_a_later_start_replaces_the_values_and_a_deleted_key_gives_the_real_default(application, server):
    server.store.update({"shop/api_token": "t0ken", "shop/mail/host": "smtp"})
    server.snapshot()
    worker, calls = application(), []
    site = worker.bind("shop/", Site(discount=5))
    worker.on_change("shop/discount")(lambda change: calls.append((change.value, change.previous)))
    server.store.delete("shop/mail/host")
    server.store["shop/api_token"] = "new"
    assert (15, "t0ken", "smtp", []) == (site.discount, site.api_token, site.mail.host, calls)
    with worker:
        worker.store.barrier()
        assert Site(discount=15, api_token="new") == site
        worker.store.delete("shop/discount")
        wait_until(lambda: len(calls) == 2)
        assert (5, [(15, None), (5, 15)], []) == (site.discount, calls, worker.doctor())


@pytest.mark.parametrize("source", ["history", "copy"])
def test_an_invalid_value_gives_the_last_valid_one(application, server, caplog, source):
    server.store.update({"shop/discount": 90, "shop/api_token": "t0ken"})
    if source == "copy":
        server.bind("shop/", Site())
        wait_until(lambda: "_replikv/last-right/shop/discount" in server.store)
        server.store.compact(server.store.revision)
    server.snapshot()
    assert Site(discount=15, api_token="t0ken") == application().bind("shop/", Site())
    assert "shop/discount: Site rejects what is stored" in caplog.text


def test_each_tenant_gets_its_own_values_and_only_those_of_live_fields(application, server, monkeypatch):
    """The later tenants come from a batch, which has an invalid value and lacks the last keys."""
    monkeypatch.setattr(initial_values, "BATCH_KEYS_MAX", 30)
    server.store.update({f"tenants/{number:02}/discount": number for number in range(1, 40)})
    server.store.update({"tenants/01/banner": "sale", "tenants/20/banner": "sale", "tenants/21/discount": "invalid"})
    server.snapshot()
    command = application()
    tenants = [command.bind(f"tenants/{number:02}/", Shop(), fields=["discount"]) for number in range(40)]
    assert [Shop(number) for number in range(40)] == tenants
    assert 15 == command.bind("shop/", Shop()).discount


def test_many_tenants_do_not_need_a_request_each(application, server):
    server.store.update({f"tenants/{number}/discount": number for number in range(40)})
    server.snapshot()
    command = application()
    for number in range(initial_values.SINGLE_READS):
        command.bind(f"tenants/{number}/", Shop())
    server.close()
    assert 39 == command.bind("tenants/39/", Shop()).discount


def test_a_worker_answers_while_the_hosts_peer_has_no_socket(application, server):
    (DATA_DIR / "control.sock").unlink()
    assert 15 == application().bind("shop/", Shop()).discount


def test_without_a_peer_an_object_keeps_its_defaults_and_nothing_is_created(application):
    assert (Shop(), []) == (application().bind("shop/", Shop()), os.listdir())


@pytest.mark.posix("listens on a Unix socket")
def test_a_silent_peer_uses_up_one_budget_for_all_objects_and_clusters(application, monkeypatch):
    monkeypatch.setattr(initial_values, "BUDGET_S", 0.1)
    DATA_DIR.mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(DATA_DIR / "control.sock"))
        silent.listen(100)
        for number in range(10):
            assert Shop() == application().bind(f"tenants/{number}/", Shop())
        silent.setblocking(False)
        with contextlib.suppress(BlockingIOError):  # a stalled process may never get as far as connecting
            silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_tests_checks_and_explicit_clusters_keep_the_defaults(application, server):
    server.snapshot()
    explicit = Cluster(data_dir=DATA_DIR)
    assert 0 == explicit.bind("shop/", Shop()).discount
    explicit._lifecycle.registrations.unstarted_warning.disarm()
    shop = (command := application()).bind("shop/", Shop())
    with isolated(command):
        assert (0, 0) == (shop.discount, command.bind("shop/", Shop()).discount)
    with contextlib.ExitStack() as undo:
        early_observers.append(isolate_for_check)
        undo.callback(early_observers.remove, isolate_for_check)
        undo.callback((checked := application()).shutdown)
        assert 0 == checked.bind("shop/", Shop()).discount
    with contextlib.ExitStack() as undo:
        undo.callback(sandbox.open_sandbox([]))
        assert 0 == application().bind("shop/", Shop()).discount


APPLICATION = """
import os, sys, threading, time
from pydantic import BaseModel, SecretStr
from replikv.blocking import Cluster

class Shop(BaseModel):
    discount: int = 0
    password: SecretStr = SecretStr("")

cluster = Cluster.from_env()
descriptors, began = len(os.listdir("/dev/fd")), time.monotonic()
shop = cluster.bind("shop/", Shop())
"""

PATIENT = "from replikv.cluster import initial_values; initial_values.BUDGET_S = 60  # for a busy machine"

SERVER = """
with cluster:
    cluster.store.update({"shop/discount": 15, "shop/password": "hunter22"})
    cluster.snapshot()
    print(flush=True)
    sys.stdin.read()
"""

COMMAND = """
tenants = [cluster.bind(f"tenants/{number}/", Shop()) for number in range(5)]
print(shop.discount, shop.password.get_secret_value(), len(os.listdir("/dev/fd")) - descriptors)
"""


@pytest.mark.slow
@pytest.mark.posix("sends signals")
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("release", ["current", "previous"])
def test_a_command_gets_the_servers_secrets_and_is_warned_only_if_the_server_is_paused(release):
    variables = dict(os.environ)
    if release == "previous":
        variables["PYTHONPATH"] = str(source_of(LATEST))
    command = [sys.executable, "-c", APPLICATION + SERVER]
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        try:
            server.stdout.readline()
            done = python("-c", PATIENT + APPLICATION + COMMAND)
            assert ("15 hunter22 0\n", "") == (done.stdout, done.stderr)
            server.send_signal(signal.SIGSTOP)
            os.waitpid(server.pid, os.WUNTRACED)
            done = python("-c", APPLICATION + COMMAND)
            assert ("0  0\n", 1) == (done.stdout, done.stderr.count("it uses default settings"))
        finally:
            server.kill()


def test_a_long_running_process_is_told_that_the_values_are_not_live(application, server, caplog, monkeypatch):
    monkeypatch.setattr("replikv.cluster.unstarted.POLL_INTERVAL_S", 0.01)
    server.snapshot()
    assert 15 == application().bind("shop/", Shop()).discount
    wait_until(lambda: "settings are not live" in caplog.text)
    assert "miss later changes" in caplog.text
