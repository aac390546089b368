"""``cluster.connect()`` uses an existing cluster, and neither creates one nor runs jobs."""

import asyncio
import contextlib
import importlib
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
from support.clusters import running
from support.projects import SMALL, Shop, project, python  # noqa: F401

import replikv
from replikv import (
    ClusterClosedError,
    DataDirInUseError,
    MemoryNetwork,
    MemoryTransport,
    UnavailableError,
    aio,
    blocking,
)
from replikv.blocking import Cluster
from replikv.blocking.recipes import Schedule
from replikv.demo.ports import HOST, free_ports
from replikv.recipes import Schedule as TrioSchedule
from replikv.testing import isolated

pytestmark = pytest.mark.usefixtures("project")

MEMBERS = {"a": "a:1", "b": "b:1", "c": "c:1"}


def application(kind=Cluster, *node_id, **arguments):
    cluster = kind.from_env(*node_id, settings=SMALL, **arguments)
    return cluster, cluster.bind("shop/", Shop())


def leave_data():
    with Cluster.from_env(settings=SMALL) as server:
        server.store["shop/discount"] = 15


def test_a_command_in_a_subdirectory_shares_the_servers_settings_and_locks(monkeypatch):
    with Cluster.from_env(settings=SMALL) as server, server.lock("billing"):
        server.store["shop/discount"] = 15
        os.mkdir("scripts")
        monkeypatch.chdir("scripts")
        command, shop = application()
        with command.connect() as connected:
            assert (command, 15) == (connected, shop.discount)
            with pytest.raises(TimeoutError), command.lock("billing", timeout_s=0.2):
                pass
            command.store["written"] = True
        assert server.store.get("written")
    assert ([], False) == (os.listdir(), command.healthy())


@pytest.mark.portable
def test_a_command_uses_this_hosts_data_while_the_server_is_down_and_runs_no_job():
    leave_data()
    command, shop = application()
    ran = threading.Event()
    Schedule(command).every(days=1)(ran.set)
    with command.connect():
        with command, command.lock("billing"):  # a helper that enters the cluster does not turn jobs on
            assert 15 == shop.discount
        assert not ran.wait(0.3)
        assert [] == list(command.store.keys("_replikv/jobs/"))
    with command:
        assert ran.wait(30)


@pytest.mark.slow
def test_a_ttl_does_not_advance_between_commands_while_the_server_is_down():
    leave_data()
    command, _ = application()
    with command.connect():
        command.store.put("token", 1, ttl_s=600)
    time.sleep(1)
    began = time.monotonic()
    with command.connect():
        left_s = command.store.time_to_live(command.store.entry("token").lease).remaining_s
    assert left_s + time.monotonic() - began > 599


@pytest.mark.portable
def test_jobs_run_after_connect_exits_if_the_application_has_started_the_cluster():
    leave_data()
    cluster, ran = Cluster.from_env(settings=SMALL), threading.Event()
    Schedule(cluster).every(days=1)(ran.set)
    with cluster.connect():
        cluster.start()
    assert ran.wait(30)
    with cluster.connect():
        pass
    assert cluster.healthy()
    cluster.close()


def test_connect_creates_nothing_if_there_is_no_cluster_and_raises_unless_none_is_required(caplog):
    command, shop = application()
    with pytest.raises(ClusterClosedError, match=r"no data in .*REPLIKV_DATA_DIR.*required=False"), command.connect():
        pytest.fail("the block ran")
    with command.connect(required=False):
        assert 0 == shop.discount
        for use in (lambda: command.store["key"], command.lock("billing").__enter__, command.status, command.start):
            with pytest.raises(ClusterClosedError, match=r"no cluster|no data"):
                use()
    assert ([], []) == (os.listdir(), caplog.messages)
    command.store["key"] = 1  # it still starts on first use
    command.close()


def test_an_asyncio_cluster_connects_with_and_without_an_event_loop():
    async def command():
        async with cluster.connect():
            return await cluster.store.increment("count")

    async def build():
        async with cluster.connect(required=False):
            return shop.discount

    cluster, shop = application(aio.Cluster)
    with pytest.raises(ClusterClosedError, match="required=False"):
        asyncio.run(command())
    with pytest.raises(ClusterClosedError, match="required=False"), cluster.connect():
        pass
    with cluster.connect(required=False):
        assert 0 == shop.discount
    assert 0 == asyncio.run(build())
    leave_data()
    assert (1, 15) == (asyncio.run(command()), shop.discount)
    with cluster.connect():
        assert (2, 3) == (cluster.blocking.store.increment("count"), asyncio.run(command()))
    assert not cluster.healthy()


def test_connecting_an_asyncio_cluster_under_trio_names_the_right_api():
    async def command():
        async with cluster.connect():
            pass

    cluster, _ = application(aio.Cluster)
    with isolated(cluster), pytest.raises(replikv.WrongThreadError, match="requires a running asyncio loop"):
        trio.run(command)


async def test_a_trio_cluster_connects():
    cluster, shop = application(replikv.Cluster)
    with pytest.raises(ClusterClosedError, match="required=False"):
        async with cluster.connect():
            pass
    async with cluster.connect(required=False):
        assert 0 == shop.discount
    await trio.to_thread.run_sync(leave_data)
    with pytest.raises(KeyError):
        async with cluster.connect():
            cluster.store[f"missing {shop.discount}"]
    assert 15 == shop.discount


async def test_a_process_without_data_connects_as_a_guest_and_leaves_no_member_behind(autojump_clock):
    network, runs = MemoryNetwork(), []
    async with replikv.Cluster("a", address="a:1", transport=MemoryTransport(network)) as server:
        await server.store.put("shop/discount", 15)
        guest = replikv.Cluster("job", address="job:1", join=["a:1"], transport=MemoryTransport(network))
        shop = guest.bind("shop/", Shop())
        TrioSchedule(guest).every(days=1, name="daily")(lambda: runs.append(1))
        async with guest.connect(), guest.lock("billing"):
            await trio.sleep(60)
            assert (15, ["voter", "learner"]) == (shop.discount, [m.role for m in server.status().members.values()])
        await trio.sleep(1)
        keys = [key for key in server.store if not key.startswith("_replikv/history/")]
        assert ([], ["a"], ["shop/discount"]) == (runs, list(server.status().members), keys)


async def test_connect_raises_instead_of_using_defaults_if_the_cluster_cannot_admit_the_guest(autojump_clock):
    async with running() as peers:
        address = peers["a"].status().members["a"].address
        await peers.kill("b")
        await peers.kill("c")
        transport = MemoryTransport(peers.network)
        guest = replikv.Cluster("job", address="job:1", join=[address], transport=transport)
        began = trio.current_time()
        with pytest.raises(UnavailableError, match="cannot connect to the cluster within 3 s"):
            async with guest.connect(timeout_s=3):
                pass
        assert trio.current_time() - began < 4


@pytest.mark.parametrize("arguments", [{"members": MEMBERS}, {"address": "a:1", "join": ["a:1"], "expect": 1}])
def test_connect_does_not_bootstrap_a_configured_cluster(arguments):
    command, _ = application(Cluster, "a", transport=MemoryTransport(MemoryNetwork()), **arguments)
    with pytest.raises(ClusterClosedError, match="no member of a cluster answers"), command.connect():
        pass
    assert [] == os.listdir()


@pytest.mark.parametrize("api", [replikv, aio, blocking], ids=["trio", "asyncio", "threads"])
def test_run_now_works_in_a_fresh_checkout_but_not_while_the_other_hosts_are_down(api, caplog):
    def run_now(*, is_build=False, **arguments):
        cluster, _ = application(api.Cluster, "a", **arguments)
        schedule = importlib.import_module(f"{api.__name__}.recipes").Schedule(cluster)
        schedule.every(days=1, name="bill")(lambda run: run.token)
        around = cluster.connect(required=False) if is_build else contextlib.nullcontext()

        async def command():
            async with around:
                return await schedule.run_now("bill")

        if api is blocking:
            with around:
                return schedule.run_now("bill")
        return asyncio.run(command()) if api is aio else trio.run(command)

    assert (0, []) == (run_now(), os.listdir())
    assert "no cluster to connect to" in caplog.text
    with pytest.raises(ClusterClosedError, match="no member of a cluster answers"):
        run_now(members=MEMBERS, transport=MemoryTransport(MemoryNetwork()))
    assert 0 == run_now(is_build=True, members=MEMBERS, transport=MemoryTransport(MemoryNetwork()))


def test_connect_does_not_complete_a_bootstrap_that_a_server_began():
    command, _ = application(Cluster, "a", members=MEMBERS, transport=MemoryTransport(MemoryNetwork()))
    with pytest.raises(TimeoutError):
        command.start(timeout_s=0.1)
    while not os.path.exists(".replikv/a/meta"):
        with pytest.raises(TimeoutError):
            command.start(timeout_s=1)
    with pytest.raises(ClusterClosedError, match="has never started"), command.connect():
        pass


@pytest.mark.portable
def test_connect_joins_as_a_guest_if_the_server_does_not_share_its_directory():
    arguments = {"data_dir": "state", "address": f"{HOST}:{free_ports(1)[0]}", "settings": SMALL}
    with Cluster("a", **arguments) as server:
        server.store["key"] = 1
        with Cluster("a", **arguments).connect() as command:
            assert 2 == command.store.increment("key")
    with Cluster("a", **arguments).connect() as command:
        assert ("a", 2) == (command.status().node_id, command.store["key"])
    alone = {"data_dir": "alone", "settings": SMALL}
    with Cluster("a", **alone), pytest.raises(DataDirInUseError), Cluster("a", **alone).connect():
        pass


@pytest.mark.slow
def test_connect_without_a_quorum_reads_this_hosts_data_and_logs_that(caplog):
    network = MemoryNetwork()
    servers = [application(Cluster, name, members=MEMBERS, transport=MemoryTransport(network))[0] for name in "abc"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(Cluster.start, servers))
        servers[0].store["shop/discount"] = 15
        servers[0].store["after"] = servers[0].store["that"] = 0  # the host's peer now knows that it is committed
        list(pool.map(Cluster.close, servers))
    command, shop = application(Cluster, "a", members=MEMBERS, transport=MemoryTransport(network))
    with command.connect():
        assert 15 == shop.discount
    assert "connected without a quorum" in caplog.text


LIVE = """
import sys, time
from dataclasses import dataclass
from replikv.blocking import Cluster

@dataclass
class Shop:
    discount: int = 0

cluster = Cluster.from_env()
shop = cluster.bind("shop/", Shop())
"""


@pytest.mark.slow
def test_a_process_that_never_starts_an_existing_cluster_warns_once():
    assert "" == python("-c", LIVE).stderr
    leave_data()
    assert "" == python("-c", LIVE + "with cluster.connect(): pass").stderr
    assert 1 == python("-c", LIVE).stderr.count("settings are not live")
    wait = """
import logging, threading
warned = threading.Event()
logging.getLogger("replikv.settings").addFilter(lambda record: warned.set() or True)
print(warned.wait(60))
"""
    began = time.monotonic()
    done = python("-c", LIVE + wait)
    assert ("True\n", 1) == (done.stdout, done.stderr.count("settings are not live"))
    assert time.monotonic() - began > 4  # a server has time to start


FLASK_COMMAND = """
import threading
from flask import Flask
from replikv.blocking.recipes import Schedule

app, ran = Flask(__name__), threading.Event()
Schedule(cluster).every(days=1, name="daily")(ran.set)

@app.cli.command()
def report():
    cluster.store["key"] = 1
    print(ran.wait(1.5))
    cluster.start()
    print(ran.wait(60))
"""


@pytest.mark.slow
def test_a_framework_command_that_only_uses_the_map_takes_no_job():
    Path("shop.py").write_text(LIVE + FLASK_COMMAND, "utf-8")
    done = python("-m", "flask", "--app", "shop", "report")
    assert ("False\nTrue\n", "") == (done.stdout, done.stderr)
