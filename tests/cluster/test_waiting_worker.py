"""A worker that starts without a quorum. test_every_state.py checks each public operation in one."""

import contextlib
import inspect
from functools import partial

import pytest
import trio
from support.clusters import peer_of
from support.polling import until
from support.workers import MEMBERS, Total, start_hosts, starter

from replikv import (
    Cluster,
    ClusterClosedError,
    Member,
    MemoryNetwork,
    MemoryTransport,
    ReplikvError,
    Settings,
    UnavailableError,
)
from replikv.cluster.workers.slots import open_lock
from replikv.control.local import discard
from replikv.control.operations import Operations, call
from replikv.peer.membership.readiness import STARTING_TIMEOUTS

HOST_C, OTHER_HOSTS = ["c", "c.1", "c.2"], ["a", "a.1", "a.2", "b", "b.1"]


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest.fixture
async def worker(tmp_path, monkeypatch, nursery, network):
    """An unstarted second worker of host c, which has just been partitioned."""
    workers = await start_hosts(starter(tmp_path, monkeypatch, nursery, network))
    await workers["c.1"].store.put("key", 1)
    await trio.sleep(2)
    network.partition(HOST_C, OTHER_HOSTS)
    await trio.sleep(8)
    transport = MemoryTransport(network)
    return Cluster("c", members=MEMBERS, data_dir=tmp_path / "c", workers=True, transport=transport, machine=Total())


async def test_the_status_lists_the_worker_and_counts_the_time_without_a_leader(autojump_clock, worker):
    async with worker:
        before = worker.status()
        await trio.sleep(5)
        assert Member("c:7002", "learner") == before.members["c.2"]
        assert None is before.leader
        assert pytest.approx(before.leader_for_s + 5) == worker.status().leader_for_s


async def test_the_metrics_describe_the_copy_and_count_failed_writes(autojump_clock, worker, network):
    async with worker:
        with pytest.raises(UnavailableError, match=r"c\.2 has had no majority since it started; joining for"):
            await worker.store.put("key", 2)
        metrics = worker.metrics()
        assert ("c.2", None, 3, 2) == (metrics.node_id, metrics.leader, metrics.voters, metrics.unreachable_voters)
        assert (1, 1) == (metrics.keys, metrics.failed_proposals)
        network.heal()
        await worker.wait_ready()
        assert 1 == worker.metrics().failed_proposals


async def test_no_control_call_says_that_the_cluster_is_closed(autojump_clock, worker):
    """This covers the calls that need no arguments. Those that stream forever are cancelled."""
    errors = {}

    async def attempt(name):
        try:
            await call(Operations(worker, discard), name, {})
        except ReplikvError as exc:
            errors[name] = type(exc)

    async with worker:
        with trio.move_on_after(30):
            async with trio.open_nursery() as nursery:
                for name, _ in inspect.getmembers(Operations, inspect.iscoroutinefunction):
                    nursery.start_soon(attempt, name)
    assert [] == [name for name, kind in errors.items() if kind is ClusterClosedError]
    assert set() == errors.keys() & {"status", "metrics", "doctor", "notices", "holders"}
    assert UnavailableError is errors["stranded_state"]


async def test_calls_work_at_every_step_of_the_join(autojump_clock, worker, network):
    """The peer has a runtime for a few steps before it opens. Polling would miss those, as they take no time."""
    seen, phases = set(), set()

    class Prober(trio.abc.Instrument):
        def after_task_step(self, task):
            try:
                seen.add((worker.store["key"], worker.metrics().keys > 0, worker.status().node_id))
                if (phase := (peer.supervisor.current is not None, peer.access.is_open)) not in phases:
                    phases.add(phase)
                    peer.start_soon(partial(worker.store.increment, "writes"), "write")
            except Exception as exc:  # trio would only log it
                seen.add(exc)

    async with worker:
        peer = peer_of(worker)
        network.heal()
        trio.lowlevel.add_instrument(prober := Prober())
        await worker.wait_ready()
        trio.lowlevel.remove_instrument(prober)
        assert {(1, True, "c.2")} == seen
        assert {(False, False), (True, False), (True, True)} == phases
        await until(lambda: worker.store.local.get("writes") == 3)


@pytest.mark.parametrize("joins", [False, True], ids=["never joins", "joins"])
async def test_a_task_that_starts_before_the_join_runs_until_the_peer_has_shut_down(
    autojump_clock, worker, network, joins
):
    """It must outlast the graceful shutdown, in which holders release their leases."""
    events = []

    async def task():
        try:
            await trio.sleep_forever()
        finally:
            events.append("task stopped")

    async def hold(task_status):
        with contextlib.suppress(ClusterClosedError):
            async with worker.store.lease(60):
                task_status.started()
                await trio.sleep_forever()
        events.append("lease released")

    async with trio.open_nursery() as nursery, worker:
        peer_of(worker).start_soon(task, "task")
        if joins:
            network.heal()
            await worker.wait_ready()
            await nursery.start(hold)
    assert ["lease released"] * joins + ["task stopped"] == events


async def test_a_waiting_call_fails_as_soon_as_the_worker_shuts_down(autojump_clock, worker):
    async def fail(function):
        with trio.fail_after(3), pytest.raises(ClusterClosedError):
            await function()

    async with trio.open_nursery() as nursery, worker:
        for function in (partial(worker.store.put, "key", 2), worker.store.barrier, worker.wait_ready):
            nursery.start_soon(fail, function)
        assert 1 == worker.store["key"]
        await trio.sleep(1)
    with pytest.raises(ClusterClosedError):
        worker.store["key"]


async def test_it_keeps_serving_while_the_previous_worker_holds_the_directory(
    autojump_clock, tmp_path, monkeypatch, nursery, network
):
    """A dying process loses its locks one by one, so its slot can be free while the directory is still locked."""
    start = starter(tmp_path, monkeypatch, nursery, network)
    workers = await start_hosts(start)
    await workers["c.1"].store.put("key", 1)
    await trio.sleep(2)
    network.partition(HOST_C, OTHER_HOSTS)
    await trio.sleep(8)
    waiting = await start("c", machine=Total())

    await workers["c.1"].shutdown()
    with contextlib.closing(open_lock(tmp_path / "c")) as lock:
        assert lock.try_lock()
        await trio.sleep(2 * STARTING_TIMEOUTS * Settings().connect_timeout_s)
        assert 1 == waiting.store["key"]
    network.heal()

    await waiting.wait_ready()
    assert await waiting.store.put("key", 2)
