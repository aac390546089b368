"""Starting, running and stopping a cluster in an asyncio program."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import structlog.testing
import trio
from asyncio_runs import run, three_peers
from support.polling import aio_until
from support.tiers import slow

import replikv.etcd
import replikv.recipes
from replikv import (
    ClusterClosedError,
    ConfigurationError,
    DataDirInUseError,
    MemoryNetwork,
    RemovedError,
    WrongThreadError,
    aio,
    blocking,
)
from replikv.aio import Cluster, recipes
from replikv.aio.etcd import EtcdGateway
from replikv.bridge.loop import PeerLoop
from replikv.demo.ports import HOST, free_ports


async def work(cluster: Cluster) -> None:
    """Use a bit of everything."""
    async with recipes.Lock(cluster.store, "door"), cluster.store.watch("n") as changes:
        await asyncio.gather(*(cluster.store.increment("n") for _ in range(100)))
        assert list(range(1, 101)) == [(await anext(changes)).value for _ in range(100)]


def test_a_cluster_works_under_uvloop() -> None:
    uvloop = pytest.importorskip("uvloop")

    async def main() -> None:
        async with Cluster("a") as cluster:
            await work(cluster)

    run(main, uvloop.new_event_loop)


def test_clusters_run_in_several_event_loops_concurrently_and_sequentially() -> None:
    """The peers' thread exits when the last cluster stops."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            await work(cluster)

    threads = [threading.Thread(target=asyncio.run, args=(main(),)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    run(main)
    run(main)


# -- start and shutdown ------------------------------------------------------------------------------------------------


def test_start_and_shutdown_work_without_async_with(tmp_path: Path) -> None:
    """``start`` returns once the cluster is usable, and ``shutdown`` once everything is on disk."""

    async def main() -> None:
        for starts in (1, 2):
            cluster = Cluster("a", data_dir=tmp_path)
            await cluster.start()
            assert starts == await cluster.store.increment("starts")
            with pytest.raises(DataDirInUseError):
                await Cluster("a", data_dir=tmp_path).start()
            await cluster.shutdown()
            await cluster.shutdown()
            with pytest.raises(ClusterClosedError):
                await cluster.store.put("key", 1)

    run(main)


def test_run_returns_after_shutdown_and_cancelling_it_stops_the_peer() -> None:
    async def main() -> None:
        cluster = Cluster("a")
        async with asyncio.TaskGroup() as group:
            await cluster.start()
            group.create_task(cluster.run())
            await work(cluster)
            await cluster.shutdown()
        cluster = Cluster("a")
        running = asyncio.create_task(cluster.run())
        await aio_until(lambda: cluster.is_leader)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        with pytest.raises(ClusterClosedError):
            cluster.status()

    run(main)


@pytest.mark.parametrize("turns", [0, slow(2), slow(10), slow(100)])
@pytest.mark.parametrize("begin", [Cluster.__aenter__, Cluster.start, Cluster.run])
def test_a_cancelled_start_releases_the_data_directory(
    begin: Callable[[Cluster], object], turns: int, tmp_path: Path
) -> None:
    async def main() -> None:
        cluster = Cluster("a", data_dir=tmp_path)
        starting = asyncio.ensure_future(begin(cluster))  # type: ignore[call-overload]
        for _ in range(turns):
            await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait([starting])
        if not starting.cancelled():
            await cluster.shutdown()
            await cluster.__aexit__(None, None, None) if begin is Cluster.__aenter__ else None
        async with Cluster("a", data_dir=tmp_path):
            pass

    run(main)


def test_a_peer_stops_cleanly_if_shutdown_is_forgotten() -> None:
    """The peer shuts down gracefully when ``asyncio.run`` returns."""

    async def main() -> None:
        await Cluster("a").start()

    asyncio.run(main())
    assert PeerLoop._shared is None


# -- failures ----------------------------------------------------------------------------------------------------------


def joining(network: MemoryNetwork) -> Cluster:
    """A fourth peer."""
    return Cluster("d", address="memory-d", join=["memory-a"], transport=aio.MemoryTransport(network))


def test_a_peer_failure_cancels_the_async_with_block_and_is_raised_from_it() -> None:
    async def main() -> None:
        network = MemoryNetwork()
        async with three_peers(network) as [first, *_]:
            with pytest.raises(RemovedError):  # noqa: PT012
                async with joining(network) as cluster:
                    await cluster.wait_leader()
                    removing = asyncio.create_task(first.remove_member("d"))
                    await asyncio.Event().wait()
            await removing
            assert not asyncio.current_task().cancelling()  # type: ignore[union-attr]

    run(main)


@pytest.mark.portable
def test_a_peer_that_fails_after_start_is_logged() -> None:
    """``run`` and ``shutdown`` also raise the peer's error."""

    async def main() -> None:
        network = MemoryNetwork()
        async with three_peers(network) as [first, *_]:
            cluster = joining(network)
            await cluster.start()
            await cluster.wait_leader()
            with structlog.testing.capture_logs() as logs:
                await first.remove_member("d")
                with pytest.raises(RemovedError):
                    await cluster.run()
            assert "the peer has failed" in [line["event"] for line in logs]
            with pytest.raises(RemovedError):
                await cluster.shutdown()

    run(main)


# -- a blocked loop ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("busy", [False, slow(True)], ids=["sleeping", "computing"])
def test_a_blocked_loop_does_not_stop_the_peer(busy: bool) -> None:
    """While the application blocks its event loop, its peers still commit another member's writes."""

    async def main() -> None:
        network = MemoryNetwork()
        async with three_peers(network) as [leader, *_]:
            other = blocking.Cluster("d", address="memory-d", join=["memory-a"], transport=aio.MemoryTransport(network))

            def put() -> None:
                with other:
                    for _ in range(50):
                        other.store.increment("n")

            thread = threading.Thread(target=put)
            thread.start()
            while busy and thread.is_alive():
                pass
            thread.join()  # the loop is blocked
            assert 50 == leader.store["n"]

    run(main)


# -- the wrong world ---------------------------------------------------------------------------------------------------


def test_using_the_trio_api_on_asyncio_raises_an_error_that_points_to_replikv_aio() -> None:
    """This applies to clusters, recipes and the gateway. Starting a blocking cluster gets the same advice."""

    async def main() -> None:
        with pytest.raises(WrongThreadError, match=r"import everything from replikv\.aio"):
            async with replikv.Cluster("a"):
                pass
        with pytest.raises(WrongThreadError, match=r"import everything from replikv\.aio"):
            await replikv.Cluster("a").run()
        with pytest.raises(WrongThreadError, match=r"replikv\.aio"), replikv.stop_on_signal():
            pass
        async with Cluster("a") as cluster:
            for make in (
                replikv.recipes.Lock,
                replikv.recipes.Queue,
                replikv.recipes.Election,
                replikv.etcd.EtcdGateway,
            ):
                with pytest.raises(ConfigurationError, match=r"from replikv\.aio"):
                    make(cluster.store, "name")
            with pytest.raises(ConfigurationError, match=r"if you use replikv\.aio"):
                replikv.Contenders(cluster.store, "name/", 10.0)  # type: ignore[arg-type]
            with pytest.raises(WrongThreadError, match=r"from replikv\.aio"):
                blocking.Cluster("b").start()

    run(main)


async def test_using_the_asyncio_api_on_trio_raises_an_error_that_points_to_replikv(
    autojump_clock: trio.abc.Clock,
) -> None:
    """``replikv.aio`` also rejects a store or cluster from the trio API."""
    with pytest.raises(WrongThreadError, match="import everything from replikv,"):
        async with Cluster("a"):
            pass
    with pytest.raises(WrongThreadError, match="import everything from replikv,"), aio.stop_on_signal():
        pass
    async with replikv.Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match=r"expected a Store from a replikv\.aio Cluster"):
            recipes.Lock(cluster.store, "name")  # type: ignore[arg-type]
        with pytest.raises(ConfigurationError, match=r"expected a Cluster from a replikv\.aio Cluster"):
            EtcdGateway(cluster)  # type: ignore[arg-type]


def test_a_write_from_a_different_event_loop_raises_wrong_thread_error() -> None:
    """A cluster belongs to the loop in which it was opened. Local reads work from any loop."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            await cluster.store.put("key", 1)

            async def use() -> None:
                assert 1 == cluster.store["key"]
                with pytest.raises(WrongThreadError, match="run_coroutine_threadsafe"):
                    await cluster.store.put("key", 2)

            await asyncio.to_thread(lambda: asyncio.run(use()))

    run(main)


# -- clients of etcd ---------------------------------------------------------------------------------------------------


def test_the_gateway_runs_as_a_context_manager_or_as_a_task() -> None:
    async def main() -> None:
        [port] = free_ports(1)
        async with Cluster("a") as cluster:
            async with EtcdGateway(cluster, f"{HOST}:{port}") as gateway:
                assert f"{HOST}:{port}" == gateway.address
                assert gateway.is_serving
                _, writer = await asyncio.open_connection(HOST, port)
                writer.close()
                await writer.wait_closed()
            gateway = EtcdGateway(cluster, f"{HOST}:{port}")
            serving = asyncio.create_task(gateway.run())
            await aio_until(lambda: gateway.address)
            serving.cancel()
            await asyncio.wait([serving])

    run(main)
