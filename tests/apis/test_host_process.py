"""What a cluster changes in its host process, and that it undoes the changes (docs/host-process.md)."""

import asyncio
import contextlib
import os
import signal
import threading
import time

import pytest

from replikv import aio, blocking

uvicorn = pytest.importorskip("uvicorn")


@pytest.fixture
def original(monkeypatch):
    """Uvicorn's own shutdown method, which is restored after the test."""
    monkeypatch.setattr(uvicorn.Server, "shutdown", uvicorn.Server.shutdown)
    return uvicorn.Server.shutdown


def test_a_cluster_does_nothing_until_started_and_then_writes_only_its_data_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    threads = set(threading.enumerate())
    cluster = blocking.Cluster.from_env()
    assert (set(threading.enumerate()) - threads, os.listdir()) == (set(), [])
    with cluster:
        assert [thread.daemon for thread in threading.enumerate() if thread.name == "replikv peers"][-1]
    assert os.listdir() == [".replikv"]


def test_uvicorn_is_patched_only_while_a_cluster_needs_it(original):
    first, second = blocking.Cluster("a"), blocking.Cluster("b")
    assert uvicorn.Server.shutdown is original
    with contextlib.closing(second):
        with first:
            assert uvicorn.Server.shutdown is not original
            second.start()
        assert uvicorn.Server.shutdown is not original
    assert uvicorn.Server.shutdown is original


@pytest.mark.parametrize("api", [aio, blocking])
def test_a_lifespan_leaves_uvicorn_alone(api, original):
    async def main():
        async with api.Cluster("a").lifespan():
            assert uvicorn.Server.shutdown is original

    asyncio.run(main())


def test_uvicorn_is_patched_when_a_started_cluster_outlives_its_lifespan(original):
    cluster = blocking.Cluster("a")

    async def main():
        async with cluster.lifespan():
            await asyncio.to_thread(cluster.start)

    with contextlib.closing(cluster):
        asyncio.run(main())
        deadline = time.monotonic() + 30
        while uvicorn.Server.shutdown is original:
            assert time.monotonic() < deadline
            time.sleep(0.02)
    assert uvicorn.Server.shutdown is original


def test_a_later_patch_by_another_package_is_kept(original):
    with blocking.Cluster("a"):
        ours = uvicorn.Server.shutdown
        uvicorn.Server.shutdown = theirs = lambda *arguments: ours(*arguments)
    assert uvicorn.Server.shutdown is theirs

    uvicorn.Server.shutdown = ours  # the other package undoes its patch
    with blocking.Cluster("a"):
        assert uvicorn.Server.shutdown is ours
    assert uvicorn.Server.shutdown is original


@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_the_original_uvicorn(original):
    with blocking.Cluster("a"):
        if not (child := os.fork()):
            os._exit(uvicorn.Server.shutdown is not original)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.posix("sends a signal to one thread")
def test_a_signal_received_by_another_thread_stops_an_idle_asyncio_loop():
    """Such a signal does not interrupt the loop's wait."""

    def signal_this_thread():
        time.sleep(0.1)  # until the loop is idle
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

    async def main():
        with aio.stop_on_signal() as stop:
            threading.Thread(target=signal_this_thread).start()
            await asyncio.sleep(30)
        return stop.cancelled_caught

    began = time.monotonic()
    assert asyncio.run(main())
    assert time.monotonic() - began < 25
