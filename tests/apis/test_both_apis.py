"""``cluster.blocking`` and ``cluster.aio`` give the other API for the same peer."""

import asyncio
import os
import threading

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from support.projects import SMALL, project, python  # noqa: F401

from replikv import ClusterClosedError, StorageError, WrongThreadError, aio, blocking
from replikv.aio.recipes import Schedule


def test_the_blocking_and_aio_properties_round_trip():
    on_asyncio, on_threads = aio.Cluster("a"), blocking.Cluster("a")
    assert (blocking.Cluster, aio.Cluster) == (type(on_asyncio.blocking), type(on_threads.aio))
    assert on_asyncio.blocking.aio is on_asyncio
    assert on_threads.aio.blocking is on_threads
    for unstarted in (on_asyncio.blocking, on_threads.aio):
        with pytest.raises(ClusterClosedError):
            unstarted.store["key"]


def test_sync_and_async_fastapi_endpoints_share_a_cluster_across_lifespans():
    cluster = aio.Cluster("a")
    app = FastAPI(lifespan=cluster.lifespan)

    @app.post("/plain")
    def plain():
        with pytest.raises(TypeError, match=r"cluster\.blocking"), cluster.lock("orders"):
            pass
        with cluster.blocking.lock("orders"):
            return cluster.blocking.store.increment("orders")

    @app.post("/async")
    async def coroutine():
        with pytest.raises(WrongThreadError, match=r"cluster\.aio"):
            cluster.blocking.store.put("orders", 0)
        async with cluster.lock("orders"):
            return await cluster.store.increment("orders")

    for _ in range(2):
        with TestClient(app) as client:
            assert [1, 2, 3] == [client.post(path).json() for path in ("/plain", "/async", "/plain")]
        with pytest.raises(ClusterClosedError):
            cluster.blocking.store.put("orders", 0)


def test_async_views_use_a_blocking_cluster_from_any_event_loop():
    async def view():
        changed = asyncio.Event()
        subscription = cluster.aio.store.subscribe(lambda _: changed.set(), prefix="orders")
        async with cluster.aio.lock("orders"):
            count = await cluster.aio.store.increment("orders")
        await changed.wait()
        subscription.cancel()
        return count

    cluster = blocking.Cluster("a")
    for _ in range(2):
        with cluster:
            assert [*range(1, 11)] == [asyncio.run(view()) for _ in range(10)]
            assert len(cluster.aio._caller._mailboxes) == 1  # closed loops are forgotten
        with pytest.raises(ClusterClosedError):
            asyncio.run(view())


def test_the_peer_runs_until_both_apis_are_done_with_it():
    async def main():
        async with cluster:
            await asyncio.to_thread(cluster.blocking.start)
        await cluster.store.put("key", 1)

    cluster = aio.Cluster("a")
    asyncio.run(main())
    assert 1 == cluster.blocking.store.get("key")
    cluster.blocking.close()
    assert not cluster.healthy()


def test_an_async_job_runs_even_if_only_the_blocking_api_has_started_the_cluster():
    cluster, ran = aio.Cluster("a"), threading.Event()

    @Schedule(cluster).every(days=1)
    async def job():
        await cluster.store.put("key", 1)
        ran.set()

    with cluster.blocking:
        assert ran.wait(30)


@pytest.mark.usefixtures("project")
def test_the_asyncio_api_starts_a_cluster_on_first_use_or_for_a_lifespan():
    async def serve():
        async with cluster.aio.lifespan():
            await cluster.aio.store.put("key", 1)

    async def view():
        return await cluster.aio.store.get("key")

    cluster = blocking.Cluster.from_env(settings=SMALL)
    asyncio.run(serve())
    assert not cluster.healthy()
    assert 1 == asyncio.run(view())
    cluster.close()


@pytest.mark.portable
@pytest.mark.posix("deletes an open file")
def test_threads_learn_of_a_failure_through_lost(tmp_path):
    async def main():
        await cluster.start()
        os.unlink(tmp_path / "lock")
        assert await asyncio.to_thread(cluster.blocking.lost.wait, 30)
        await cluster.shutdown()

    cluster = aio.Cluster("a", data_dir=tmp_path, settings=SMALL)
    with pytest.raises(StorageError):
        asyncio.run(main())


FORKING = """
import asyncio, os, warnings
from replikv.aio import Cluster

warnings.simplefilter("ignore", DeprecationWarning)
cluster = Cluster.from_env()
cluster.blocking.start()

async def count():
    return await cluster.store.increment("count")

print(asyncio.run(count()), flush=True)
if os.fork():
    os.wait()
print(asyncio.run(count()), cluster.status().node_id[-1], flush=True)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("project")
@pytest.mark.posix("forks")
def test_both_apis_work_in_a_forked_worker():
    done = python("-c", FORKING)
    assert ("1\n2 2\n3 1\n", "") == (done.stdout, done.stderr)
