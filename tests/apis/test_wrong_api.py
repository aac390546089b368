"""A program that cannot run a cluster, or imports the wrong API, gets an error that says what to do."""

import asyncio
import errno
import select
import threading

import pytest
import trio

import replikv
from replikv import ConfigurationError, aio, blocking


@pytest.mark.parametrize("api", [replikv, aio])
def test_a_plain_with_on_an_async_cluster_points_to_replikv_blocking(api):
    with pytest.raises(TypeError, match=r"needs 'async with'[:;] .* replikv\.blocking"), api.Cluster("a"):
        pass


@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), trio.run])
def test_async_with_on_a_blocking_cluster_points_to_the_async_apis(run):
    async def main():
        with pytest.raises(TypeError, match=r"needs a plain 'with': .* replikv\.aio"):
            async with blocking.Cluster("a"):
                pass

    run(main)


@pytest.mark.posix("removes epoll and kqueue, which trio does not use on Windows")
def test_a_gevent_process_gets_advice_to_use_threads(monkeypatch):
    """Gevent removes ``epoll`` from the ``select`` module. The cluster starts once it is restored."""
    cluster = blocking.Cluster("a")
    with monkeypatch.context() as patches:
        for name in ("epoll", "kqueue"):
            patches.delattr(select, name, raising=False)
        with pytest.raises(ConfigurationError, match=r"gevent or eventlet .* gthread"):
            cluster.start()
    with cluster:
        assert 1 == cluster.store.put("key", 1)


@pytest.mark.linux("makes epoll fail")
def test_start_raises_the_error_that_prevents_creating_the_event_loop(monkeypatch):
    """Here, too many files are open. No thread leaks, and the cluster starts once the error has cleared."""

    def epoll():
        raise OSError(errno.EMFILE, "Too many open files")

    before = threading.enumerate()  # the thread of an earlier test may be ending
    cluster = blocking.Cluster("a")
    with monkeypatch.context() as patches:
        patches.setattr(select, "epoll", epoll)
        with pytest.raises(OSError, match="Too many open files"):
            cluster.start()
    assert set() == set(threading.enumerate()) - set(before)
    with cluster:
        assert 1 == cluster.store.put("key", 1)
