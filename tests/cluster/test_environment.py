"""``Cluster.from_env()``: its environment variables, the single-host cluster, and starting without a quorum."""

import dataclasses
import os
import queue
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.systems import WINDOWS

from replikv import AuthenticationError, ConfigurationError, MemoryNetwork, MemoryTransport, Settings, UnavailableError
from replikv.blocking import Cluster
from replikv.cluster.environment import with_zone_from_env
from replikv.demo.ports import HOST, free_ports
from replikv.project.directory import default_data_dir

SMALL = Settings(wal_segment_bytes=1 << 16, heartbeat_interval_s=0.05, election_timeout_s=0.5)


@pytest.fixture(autouse=True)
def _empty_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
        monkeypatch.delenv(name)


def address_of(cluster):
    return next(member.address for member in cluster.status().members.values() if member.role == "voter")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("MEMBERS", "127.0.0.1:7001"),
        ("MEMBERS", "a=127.0.0.1:1,a=127.0.0.1:2"),
        ("MEMBERS", "not-this-host=127.0.0.1:1"),
        ("MEMBERS", f"{socket.gethostname()}=127.0.0.1:1,b=127.0.0.1:1"),
        ("MEMBER", "a=127.0.0.1:1"),
        ("ZONES", "a"),
        ("JOIN", "http://127.0.0.1:1"),
        ("ADDRESS", "127.0.0.1"),
        ("LISTEN", "127.0.0.1:port"),
        ("NODE", "a\nb"),
        ("DATA_DIR", __file__),
        ("SECRET", "short"),
    ],
    ids=lambda text: text[-8:],
)
def test_the_error_for_an_invalid_variable_names_it(monkeypatch, name, value):
    """Nothing is written to disk."""
    monkeypatch.setenv(f"REPLIKV_{name}", value)
    with pytest.raises(ConfigurationError, match=f"REPLIKV_{name}"):
        Cluster.from_env()
    assert [] == os.listdir()


def test_a_call_that_starts_the_cluster_on_first_use_honours_its_timeout(monkeypatch):
    """The other member never starts. A variable that the program has read itself is not reported as a misspelling."""
    monkeypatch.setenv("REPLIKV_NODE_ID", "a")
    cluster = Cluster.from_env(
        "a", members={"a": "a:1", "b": "b:1"}, transport=MemoryTransport(MemoryNetwork()), settings=SMALL
    )
    with pytest.raises(TimeoutError):
        cluster.wait_ready(timeout_s=0.1)


def test_arguments_override_environment_variables(monkeypatch, tmp_path):
    """Variables that Kubernetes and replikv's own commands set are not reported as misspellings."""
    for name, value in {
        "NODE": "b",
        "ADDRESS": "host:7",
        "DATA_DIR": "data",
        "PORT": "1",
        "TOKEN": "1",
        "SEED": "1",
    }.items():
        monkeypatch.setenv(f"REPLIKV_{name}", value)
    with Cluster.from_env("a", transport=MemoryTransport(MemoryNetwork()), settings=SMALL) as cluster:
        assert ("a.1", "host:7") == (cluster.status().node_id, address_of(cluster))
    assert (tmp_path / "data" / "meta").exists()


@pytest.mark.portable
def test_a_local_cluster_survives_a_new_host_name_and_a_taken_port(monkeypatch, tmp_path):
    """It starts on first use, and the CLI finds it from a subdirectory."""
    cluster = Cluster.from_env(settings=SMALL)
    cluster.store["greeting"] = "hello"
    host, port = address_of(cluster).split(":")
    cluster.close()
    assert HOST == host
    monkeypatch.setattr(socket, "gethostname", lambda: "another")
    with socket.create_server((host, int(port))), cluster, Cluster.from_env(settings=SMALL) as second:
        assert "hello" == cluster.store["greeting"] == second.store.get("greeting")
    (tmp_path / "below").mkdir()
    monkeypatch.chdir("below")
    assert tmp_path / ".replikv" / "local" == default_data_dir()


@pytest.mark.portable
def test_a_local_cluster_admits_neither_outsiders_nor_a_copy_of_its_project(tmp_path):
    """Only its owner can read the secret."""
    with Cluster.from_env(data_dir="one", settings=SMALL) as one:
        one.store["key"] = 1
    shutil.copytree("one", "two")
    with one, Cluster.from_env(data_dir="two", settings=SMALL) as two:
        two.store["key"] = 2
        assert 1 == one.store.get("key")
        assert WINDOWS or 0o600 == (tmp_path / "one" / "workers" / "local.json").stat().st_mode & 0o777
        with pytest.raises(AuthenticationError):
            Cluster("x", address=f"{HOST}:{free_ports(1)[0]}", join=[address_of(one)]).start()


@dataclasses.dataclass
class Shop:
    discount: int = 0


@pytest.mark.slow
def test_workers_serve_reads_without_a_quorum_and_resume_writes_with_one(monkeypatch):
    """Writes are refused in the meantime. A subscription made during the outage misses nothing."""
    monkeypatch.setenv("REPLIKV_MEMBERS", "a=a:1, b=b:1, c=c:1")
    network, settings = MemoryNetwork(), dataclasses.replace(SMALL, request_timeout_s=3.0)
    a, b, c, second = (Cluster.from_env(name, transport=MemoryTransport(network), settings=settings) for name in "abca")
    shop, changes = second.bind("shop/", Shop()), queue.Queue()
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(Cluster.start, (a, b, c)))
            a.store["shop/discount"] = 5
            a.store["after"] = a.store["that"] = 0  # now the peer of the machine knows that it is committed
            list(pool.map(Cluster.close, (a, b, c)))
            list(pool.map(Cluster.start, (a, second)))
        assert (5, 5) == (a.store["shop/discount"], shop.discount)
        assert (None, False, True) == (second.status().leader, second.ready(), second.healthy())
        second.store.subscribe(changes.put, prefix="shop/")
        with pytest.raises(UnavailableError, match="no majority"):
            a.store["shop/discount"] = 6
        b.start()
        second.wait_leader()
        second.store["shop/discount"] = 7
        assert (7, 7) == (shop.discount, changes.get().value)
    finally:
        for cluster in (second, a, b, c):
            cluster.close()


@pytest.mark.parametrize(("given", "expected"), [("", "node-1"), ("rack-2", "rack-2")])
def test_the_zone_comes_from_the_environment_unless_the_settings_have_one(monkeypatch, given, expected):
    """It applies to both the host's peer and the worker's."""
    monkeypatch.setenv("REPLIKV_ZONE", " node-1\n")
    with Cluster.from_env(settings=dataclasses.replace(SMALL, zone=given)) as cluster:
        zones, deadline = [], time.monotonic() + 30
        while len(zones) < 2 and time.monotonic() < deadline:  # the leader records zones shortly after its election
            time.sleep(0.01)
            zones = [member.zone for member in cluster.status().members.values() if member.zone]
    assert [expected] * 2 == zones


@pytest.mark.parametrize("start", ["n" * 252, "é" * 100, "n" + "é" * 100, "\udcff"], ids=["long", "even", "odd", "raw"])
def test_names_that_are_not_valid_zones_become_distinct_zones(monkeypatch, start):
    zones = []
    for last in "112":
        monkeypatch.setenv("REPLIKV_ZONE", start + last)
        zones.append(with_zone_from_env(Settings()).zone.encode())
    assert zones[0] == zones[1] != zones[2]
    assert len(zones[0]) <= 128
