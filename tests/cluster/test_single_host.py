"""A single-host cluster: its name, its default directory, its socket files, and a second host beside it."""

import asyncio
import contextlib
import errno
import os
import re
import socket
import stat
import time

import pytest
import uvicorn  # noqa: F401  # only servers warn about a new directory
from structlog.testing import capture_logs
from support.projects import SMALL, Shop, project  # noqa: F401
from support.releases import ROOT

from replikv import ConfigurationError, RemovedError, TcpTransport, aio
from replikv.blocking import Cluster
from replikv.cli import main
from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.usefixtures("project")


def reasons(logs, event):
    return [line["reason"] for line in logs if line["event"] == event]


def run_script():
    with Cluster.from_env(settings=SMALL) as cluster:
        cluster.store["n"] = 1


def run_with_settings(**arguments):
    cluster = Cluster.from_env(settings=SMALL, **arguments)
    cluster.bind("settings/", Shop())
    with cluster:
        cluster.wait_ready()
        cluster.store["n"] = 1


def run_wsgi_server():
    with contextlib.closing(Cluster.from_env(settings=SMALL)) as cluster:
        cluster.start()


def run_asgi_server():
    async def serve():
        async with aio.Cluster.from_env(settings=SMALL).lifespan():
            pass

    asyncio.run(serve())


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "run",
    [
        run_wsgi_server,
        run_asgi_server,
        run_with_settings,
        pytest.param(lambda: run_with_settings(workers=False), id="one process"),
    ],
)
def test_a_new_default_directory_is_logged_once(run, tmp_path):
    with capture_logs() as logs:
        run()
        run()
    (reason,) = reasons(logs, "cluster bootstrapped empty")
    assert str(tmp_path / ".replikv" / "local") in reason
    assert "REPLIKV_DATA_DIR" in reason


@pytest.mark.parametrize(
    "run",
    [
        run_script,
        pytest.param(lambda: run_with_settings(data_dir=".replikv/chosen"), id="chosen directory"),
        pytest.param(lambda: run_with_settings(backup="backups"), id="backup location"),
    ],
)
def test_nothing_is_logged_if_no_settings_can_be_lost(run):
    with capture_logs() as logs:
        run()
    assert [] == reasons(logs, "cluster bootstrapped empty")


@pytest.mark.parametrize("workers", [False, True])
def test_the_name_survives_a_change_of_hostname(monkeypatch, workers):
    for count, hostname in enumerate(["before", "after"], 1):
        monkeypatch.setattr(socket, "gethostname", hostname.lower)
        with Cluster.from_env(workers=workers, settings=SMALL) as cluster:
            assert count == cluster.store.increment("n")
            assert "before" == cluster.status().leader


@pytest.mark.parametrize("workers", [False, True])
def test_a_different_node_id_is_refused_with_advice_to_use_the_old_one(workers):
    run_with_settings(node_id="old", workers=workers)
    with pytest.raises(ConfigurationError, match=r"set REPLIKV_NODE \(node_id=\) to 'old'") as raised:
        run_with_settings(node_id="new", workers=workers)
    assert "empty" not in str(raised.value)


def test_a_listen_address_from_an_earlier_configuration_is_replaced(tmp_path):
    (port,) = free_ports(1)
    arguments = {"data_dir": tmp_path / "data", "settings": SMALL}
    with Cluster("a", address=f"localhost:{port}", listen=f"{HOST}:{port}", **arguments) as cluster:
        cluster.store["n"] = 1
    with Cluster.from_env(**arguments) as first, Cluster.from_env(**arguments) as second:
        assert [2, 3] == [first.store.increment("n"), second.store.increment("n")]


def test_a_process_with_a_different_node_id_adopts_that_of_the_running_cluster():
    with contextlib.closing(Cluster.from_env("web", settings=SMALL)) as web, capture_logs() as logs:
        web.start()
        with Cluster.from_env("tasks", settings=SMALL) as tasks:
            web.close()
            assert 1 == tasks.store.increment("n")
    assert "'web', not 'tasks'" in reasons(logs, "node name ignored")[0]


@pytest.mark.linux("needs private Unix sockets")
@pytest.mark.parametrize("secret", [None, "sixteen bytes or more"])
def test_socket_files_are_private_and_none_is_left_behind(tmp_path, secret):
    (workers := tmp_path / "data/workers").mkdir(parents=True)
    (workers / "peer-1.sock").touch()
    with Cluster.from_env(data_dir="data", settings=SMALL, transport=secret and TcpTransport(secret=secret)):
        assert [stat.S_IFSOCK | 0o600] * 2 == [path.stat().st_mode for path in workers.glob("*.sock")]
    assert [] == list(workers.glob("*.sock"))


@pytest.mark.portable
@pytest.mark.linux("needs private Unix sockets")
def test_socket_files_appear_once_the_disk_has_room(tmp_path, monkeypatch):
    def bind(self, address, bind=socket.socket.bind):
        if self.family == socket.AF_UNIX:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        bind(self, address)

    with contextlib.ExitStack() as stack:
        with monkeypatch.context() as full:
            full.setattr(socket.socket, "bind", bind)
            stack.enter_context(Cluster.from_env(data_dir="data", settings=SMALL)).store["n"] = 1
        while len(list(tmp_path.glob("data/workers/peer-*.sock"))) < 2:
            time.sleep(0.05)


def test_a_variable_that_only_resembles_learner_is_accepted(monkeypatch):
    monkeypatch.setenv("REPLIKV_LEADER", "the application's own")
    assert not Cluster.from_env().ready()


@pytest.mark.parametrize("value", ["maybe", "true"])
def test_the_learner_variable_must_be_a_boolean_and_needs_a_cluster_to_join(monkeypatch, value):
    monkeypatch.setenv("REPLIKV_LEARNER", value)
    with pytest.raises(ConfigurationError, match="REPLIKV_LEARNER"):
        Cluster.from_env()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("was_voter", [False, True])
def test_a_learner_on_another_host_does_not_hold_up_writes(monkeypatch, capsys, was_voter):
    page = (ROOT / "docs/containers.md").read_text("utf-8").replace("=...", "=sixteen-bytes-or-more")
    for number, port in enumerate(free_ports(2), 1):
        page = page.replace(f"10.0.0.{number}:7100", f"{HOST}:{port}")
    first, second = (dict(re.findall(r"export (\w+)=(.*)", block)) for block in re.findall(r"(?s)```sh(.*?)```", page))

    def host(variables):
        with monkeypatch.context() as environment:
            for name, value in variables.items():
                environment.setenv(name, value)
            return Cluster.from_env(data_dir=variables["REPLIKV_NODE"], workers=False, settings=SMALL)

    def status():
        assert 0 == main(["status", "--data-dir", "web"])
        return capsys.readouterr().out

    run_with_settings(node_id="web", data_dir="web")
    with host(first) as web:
        if was_voter:
            with contextlib.suppress(RemovedError), host(second | {"REPLIKV_LEARNER": "false"}) as worker:
                worker.wait_ready()
                assert "Writes need both web and worker" in status()
                assert 0 == main(["member", "remove", "worker", "--data-dir", "web"])
                worker.lost.wait()
        with host(second) as worker:
            worker.wait_ready()
            assert 2 == worker.store.increment("n")
            assert "learner" == web.status().members["worker"].role
            assert "Writes need" not in status()
        assert 3 == web.store.increment("n")
