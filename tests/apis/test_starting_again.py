"""A Cluster object can be restarted, and entered while it is running. Startup errors say how to fix the problem."""

import asyncio
import contextlib
import gc
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest
import trio
from asyncio_runs import run
from structlog.testing import capture_logs
from support.projects import project  # noqa: F401

import replikv
from replikv import AddressError, DataDirInUseError, Settings, StateMachine, aio, blocking
from replikv.demo.ports import HOST, free_ports

SMALL = Settings(wal_segment_bytes=1 << 16)


class Tally(StateMachine):
    def __init__(self):
        self.marks = b""

    def apply(self, position, command):
        self.marks += command
        return self.marks

    def snapshot(self):
        return iter([self.marks])

    def restore(self, chunks):
        self.marks = b"".join(chunks)


@pytest.mark.parametrize("workers", [False, True])
def test_a_restarted_cluster_keeps_its_data(tmp_path, workers):
    """The commands of a StateMachine are not applied twice."""
    address = f"{HOST}:{free_ports(2)[0]}"
    cluster = blocking.Cluster(
        "a", address=address, data_dir=tmp_path, workers=workers, machine=Tally(), settings=SMALL
    )
    for count in (1, 2, 3):
        with cluster:
            assert (count, b"|" * count) == (cluster.store.increment("starts"), cluster.propose(b"|"))
        assert not cluster.healthy()


def test_exiting_a_with_block_does_not_stop_an_explicitly_started_cluster():
    """This happens when a Django view calls a management command. A second ``start`` does nothing."""
    cluster = blocking.Cluster("a")
    cluster.start()
    cluster.start()
    with cluster:
        cluster.store["key"] = 1
    assert 1 == cluster.store.get("key")
    cluster.close()
    assert not cluster.healthy()


def test_threads_can_enter_and_exit_a_shared_cluster_concurrently(tmp_path):
    """The peer runs as long as any thread is inside its ``with`` block."""
    cluster = blocking.Cluster("a", data_dir=tmp_path, settings=SMALL)

    def use(_):
        with cluster:
            return cluster.store.increment("uses")

    with ThreadPoolExecutor(3) as pool:
        assert list(range(1, 31)) == sorted(pool.map(use, range(30)))
    assert not cluster.healthy()


def test_an_asyncio_cluster_serves_several_loops_sequentially_and_concurrently(tmp_path):
    cluster, counts = aio.Cluster("a", data_dir=tmp_path, settings=SMALL), []

    async def use():
        async with cluster:
            counts.append(await cluster.store.increment("uses"))

    async def main():
        await cluster.start()
        await asyncio.to_thread(asyncio.run, use())
        await use()
        await cluster.shutdown()

    for program in (use, main, main):
        run(program)
    assert [1, 2, 3, 4, 5] == counts


@pytest.mark.slow
@pytest.mark.parametrize("error", [DataDirInUseError, AddressError])
def test_the_error_in_a_notebook_explains_how_to_stop_the_earlier_cluster(tmp_path, error):
    """The error also suggests ``workers=True`` for applications with several processes."""
    arguments = {"data_dir": tmp_path} if error is DataDirInUseError else {"address": f"{HOST}:{free_ports(1)[0]}"}

    async def main():
        await aio.Cluster("a", settings=SMALL, **arguments).start()
        cluster = aio.Cluster("a", settings=SMALL, **arguments)
        with pytest.raises(error, match=r"workers=True.*`await Cluster.shutdown_all\(\)`"):
            await cluster.start()
        await aio.Cluster.shutdown_all()
        async with cluster:
            assert 1 == await cluster.store.put("key", 1)

    run(main)


def test_start_times_out_and_can_be_retried():
    own, nobody = (f"{HOST}:{port}" for port in free_ports(2))
    cluster = blocking.Cluster("a", address=own, join=[nobody])
    for _ in range(2):
        with pytest.raises(TimeoutError):
            cluster.start(timeout_s=0.1)


def test_a_relative_data_dir_is_resolved_when_the_cluster_is_constructed(tmp_path, monkeypatch):
    """If there is no data there, but there is at the path as resolved at startup, that data is used with a warning."""

    def count(made_in, started_in):
        for name in (made_in, started_in):
            (tmp_path / name).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / made_in)
        cluster = blocking.Cluster("a", data_dir="state", settings=SMALL)
        monkeypatch.chdir(tmp_path / started_in)
        with capture_logs() as lines, cluster:
            return cluster.store.increment("starts"), "relative data_dir is ambiguous" in str(lines)

    assert [(1, False), (2, True)] == [count("one", "two"), count("three", "one")]
    assert [tmp_path / "one" / "state"] == list(tmp_path.glob("*/state"))
    assert [(1, False), (2, True)] == [count("two", "two"), count("two", "one")]


def test_the_pickling_error_suggests_plain_data_on_every_api():
    """This applies to the cluster, the map, and objects that refer to them."""

    def check(cluster, *more):
        for thing in (cluster, cluster.store, cluster.store.local, cluster.store.subscribe(print), *more):
            with pytest.raises(TypeError, match=r"cannot be pickled.*dict\(store.items\(\)\)"):
                pickle.dumps(thing)

    async def main(api):
        async with api.Cluster("a") as cluster, cluster.leading("job") as held, cluster.store.watch() as watch:
            check(cluster, held, watch)

    trio.run(main, replikv)
    asyncio.run(main(aio))
    with blocking.Cluster("a") as cluster, cluster.leading("job") as held, cluster.store.watch() as watch:
        check(cluster, held, watch)


async def test_using_a_stopped_cluster_from_another_thread_is_a_wrong_thread_and_closed_error():
    async with replikv.Cluster("a") as cluster:
        store = cluster.store

    with pytest.raises(replikv.WrongThreadError) as caught:
        await trio.to_thread.run_sync(store.check_thread)
    assert isinstance(caught.value, replikv.ClusterClosedError)


@pytest.mark.parametrize("in_pool", [False, True])
@pytest.mark.parametrize("how", ["start", "first use"])
def test_starting_does_not_keep_the_callers_locals_or_context_alive(project, how, in_pool):  # noqa: F811
    cluster, alive, variable = blocking.Cluster.from_env(settings=SMALL), weakref.WeakSet(), ContextVar("request")
    cluster.on_change("")(lambda: None)

    def handle(request):
        alive.add(request)
        token = variable.set(request)
        cluster.start() if how == "start" else cluster.store.put("key", 1)
        variable.reset(token)

    with contextlib.closing(cluster):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(handle, Tally()).result() if in_pool else handle(Tally())
        gc.collect()
        assert [] == list(alive)
