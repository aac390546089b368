"""``ThreadPeers``: peers with fault injection for testing threaded and asyncio programs. They run in real time."""

import asyncio
from collections.abc import Iterator

import pytest

from replikv import ClusterClosedError
from replikv.testing.thread_peers import AsyncioPeers, ThreadPeers


@pytest.fixture(scope="module")
def peers() -> Iterator[ThreadPeers]:
    with ThreadPeers(3, seed=1) as running:
        yield running


def test_the_blocking_api_injects_faults_with_context_managers(peers: ThreadPeers) -> None:
    former = peers.leader()
    with peers.partition(former):
        leader = peers.leader()
        assert leader != former
        peers[leader].store["key"] = 1
    assert peers[former].store.get("key") == 1

    killed = peers["a"]
    with peers.kill("a"):
        with pytest.raises(ClusterClosedError):
            killed.store.get("key")
        assert peers.start("a").store.get("key") == 1
    with peers.stop("b"), peers.slow_disk("c", 0.01):
        peers["a"].store["key"] = 2
    assert peers["b"].store.get("key") == 2


def test_the_asyncio_api_injects_faults_into_the_same_peers(peers: ThreadPeers) -> None:
    """Each fault is an async context manager."""

    async def test(peers: AsyncioPeers) -> None:
        former = await peers.leader()
        async with peers.partition(former):
            leader = await peers.leader()
            assert leader != former
            await peers[leader].store.put("key", 3)
        async with peers.kill("a"):
            started = await peers.start("a")
            assert await started.store.get("key") == 3
        async with peers.stop("b"), peers.slow_disk("c", 0.01):
            await peers["a"].store.put("key", 4)
        assert await peers["b"].store.get("key") == 4

    asyncio.run(test(peers.aio))
    assert peers["c"].store.get("key") == 4
    assert sorted(peers.aio) == sorted(peers) == ["a", "b", "c"]
    assert len(peers.aio) == 3
    assert peers.aio.random is peers.random


def test_an_exception_propagates_without_an_exception_group() -> None:
    with pytest.raises(ZeroDivisionError), ThreadPeers(1):
        _ = 1 // 0
