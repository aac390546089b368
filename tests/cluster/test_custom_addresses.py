"""The transport defines what an address is, including for ``from_env()``, workers and ``connect()``."""

import asyncio
import contextlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
from support.projects import SMALL

import replikv
from replikv import ConfigurationError, MemoryNetwork, MemoryTransport, TcpTransport, aio, blocking


class PathTransport(MemoryTransport):
    def check_address(self, address):
        if not address.startswith("/"):
            raise ConfigurationError(f"{address!r} is not an absolute path")


@pytest.fixture
def from_env(tmp_path, monkeypatch):
    """Return a function that creates a cluster from the given variables. By default, the clusters share a network."""
    network = MemoryNetwork()

    def create(api=blocking, *, workers=True, transport=None, **variables):
        for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
            monkeypatch.delenv(name)
        for name, value in {"DATA_DIR": str(tmp_path / variables["NODE"]), **variables}.items():
            monkeypatch.setenv(f"REPLIKV_{name}", value)
        return api.Cluster.from_env(transport=transport or MemoryTransport(network), workers=workers, settings=SMALL)

    return create


def addresses(cluster):
    return {node_id: member.address for node_id, member in cluster.status().members.items()}


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("workers", [False, True])
@pytest.mark.parametrize("api", [replikv, aio, blocking])
def test_a_peer_joins_at_an_address_without_a_port(from_env, api, workers):
    a = from_env(api, workers=workers, NODE="a", MEMBERS="a=mem://a")
    b = from_env(api, workers=workers, NODE="b", ADDRESS="@b", LISTEN="@b", JOIN="mem://a")

    async def replicate():
        async with a, b:
            await a.store.put("key", 1)
            return await b.store.get("key"), addresses(b)

    if api is blocking:
        with a, b:
            a.store.put("key", 1)
            value, members = b.store.get("key"), addresses(b)
    else:
        value, members = asyncio.run(replicate()) if api is aio else trio.run(replicate)
    assert 1 == value
    assert ({"a.1": "mem://a.1", "b.1": "@b.1"} if workers else {"a": "mem://a", "b": "@b"}).items() <= members.items()


@pytest.mark.parametrize("variables", [{"MEMBERS": "a=/run/a,b=b:1"}, {"EXPECT": "2", "JOIN": "/run/a,b:1"}])
def test_a_cluster_bootstraps_with_both_kinds_of_address(from_env, variables):
    a, b = from_env(NODE="a", ADDRESS="/run/a", **variables), from_env(NODE="b", ADDRESS="b:1", **variables)
    with ThreadPoolExecutor() as pool, contextlib.closing(a), contextlib.closing(b):
        list(pool.map(blocking.Cluster.start, (a, b)))
        a.store.put("key", 1)
        assert 1 == b.store.get("key")
        assert {"a": "/run/a", "a.1": "/run/a.1", "b": "b:1", "b.1": "b:2"} == addresses(b)


def test_a_command_connects_to_an_address_without_a_port(from_env):
    with from_env(workers=False, NODE="a", ADDRESS="/run/a") as server:
        server.store.put("key", 1)
        with from_env(workers=False, NODE="a", ADDRESS="/run/a").connect() as command:
            assert 1 == command.store.get("key")


@pytest.mark.parametrize("name", ["MEMBERS", "JOIN", "ADDRESS"])
def test_the_error_for_an_address_that_the_transport_rejects_names_the_variable(from_env, name):
    with pytest.raises(ConfigurationError, match=f"REPLIKV_{name}: .* is not an absolute path"):
        from_env(transport=PathTransport(), NODE="a", **{name: "a=relative"})
    with pytest.raises(ConfigurationError, match=f"REPLIKV_{name}") as caught:
        from_env(transport=PathTransport(), NODE="a", **{name: "a=ann:hunter2@relative"})
    assert "hunter2" not in str(caught.value)


def test_the_listen_address_need_not_be_one_that_peers_can_dial(from_env):
    from_env(transport=PathTransport(), NODE="a", ADDRESS="/run/a", LISTEN="*")


@pytest.mark.parametrize("name", ["MEMBERS", "JOIN", "ADDRESS", "LISTEN"])
def test_an_explicit_tcp_transport_requires_a_port(from_env, name):
    with pytest.raises(ConfigurationError, match=f"REPLIKV_{name}: .* lacks a host or a port"):
        from_env(transport=TcpTransport(), NODE="a", **{name: "a=127.0.0.1"})
