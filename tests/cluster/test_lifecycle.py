"""How a cluster starts and stops: as a context manager or in a nursery, and on cancellation, failure or shutdown."""

# ruff: noqa: PT012  # a whole block raises

import functools
import itertools
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from support.clusters import addresses, id_of, peer_of, running
from support.disks import use_disk, using_disk
from support.faults import FailingDisk
from support.steps import CancelAtStep

from replikv import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    DataDirInUseError,
    MemoryNetwork,
    MemoryTransport,
    OutcomeUnknownError,
    Settings,
    StateMachine,
    StorageError,
)
from replikv.storage.disk import DiskStorage
from replikv.transport.base import Receiver


class BodyError(Exception):
    pass


class Unversioned(StateMachine):
    """A state machine with an invalid version."""

    version = 0

    def apply(self, position: int, command: bytes) -> bytes:
        return b""

    def snapshot(self) -> Iterator[bytes]:
        return iter(())

    def restore(self, chunks: Iterable[bytes]) -> None:
        pass


# -- the block and the nursery -----------------------------------------------------------------------------------------


async def test_a_cluster_run_in_a_nursery_stops_on_shutdown(autojump_clock: trio.abc.Clock) -> None:
    """A second ``shutdown`` does nothing, and other calls raise ClusterClosedError."""
    cluster = Cluster("a")
    async with trio.open_nursery() as nursery:
        await nursery.start(cluster.run)
        await cluster.store.put("key", 1)
        await cluster.shutdown()
        await cluster.shutdown()
        with pytest.raises(ClusterClosedError):
            cluster.status()


async def test_shutdown_inside_the_with_block_does_not_cancel_the_block(autojump_clock: trio.abc.Clock) -> None:
    """The code continues with a closed cluster, and the block exits normally."""
    async with Cluster("a") as cluster:
        await cluster.store.put("key", 1)
        await cluster.shutdown()
        with pytest.raises(ClusterClosedError):
            await cluster.store.put("key", 2)


async def test_a_stopped_driver_ignores_further_ticks(autojump_clock: trio.abc.Clock) -> None:
    """The transport has stopped too, so another iteration could neither send nor start anything."""
    async with running() as peers:
        follower = (await peers.followers())[0]
        driver = peer_of(follower).supervisor.driver
        driver.tick()
        await peers.shutdown(id_of(follower))
        ticks = driver.ticks
        driver.tick()
        await trio.testing.wait_all_tasks_blocked()
        assert ticks == driver.ticks


async def test_a_running_cluster_can_be_entered_but_not_run(autojump_clock: trio.abc.Clock) -> None:
    """A nested ``async with`` uses the same peer, and does not stop it. Once stopped, an in-memory peer
    restarts empty.
    """
    cluster = Cluster("a")
    async with cluster:
        async with cluster:
            assert 1 == await cluster.store.put("key", 1)
        with pytest.raises(ClusterClosedError, match="is already running"):
            await cluster.run()
        assert 2 == await cluster.store.put("key", 2)
    async with cluster:
        assert 1 == await cluster.store.put("key", 1)


async def test_a_cluster_shut_down_before_its_start_never_starts(autojump_clock: trio.abc.Clock) -> None:
    """This lets an application stop early without a flag of its own."""
    cluster = Cluster("a")
    await cluster.shutdown()
    with pytest.raises(ClusterClosedError):
        await cluster.run()


EVERY_USE: dict[str, Callable[[Cluster], object]] = {
    "status": lambda cluster: cluster.status(),
    "digest": lambda cluster: cluster.digest(),
    "read": lambda cluster: cluster.store["key"],
    "iteration": lambda cluster: list(cluster.store),
    "subscribe": lambda cluster: cluster.store.subscribe(print),
}
EVERY_AWAIT: dict[str, Callable[[Cluster], Awaitable[object]]] = {
    "put": lambda cluster: cluster.store.put("key", 1),
    "get": lambda cluster: cluster.store.get("key"),
    "barrier": lambda cluster: cluster.store.barrier(),
    "wait_leader": lambda cluster: cluster.wait_leader(),
    "snapshot": lambda cluster: cluster.snapshot(),
}


async def test_calls_raise_on_a_cluster_that_is_not_open(autojump_clock: trio.abc.Clock) -> None:
    """Before the start and after the shutdown, every call raises ClusterClosedError, and ``is_leader`` is False."""
    cluster = Cluster("a")
    for when in ("before", "after"):
        assert not cluster.is_leader
        for name, use in EVERY_USE.items():
            with pytest.raises(ClusterClosedError):
                pytest.fail(f"{name} {when}: {use(cluster)!r}")
        for name, call in EVERY_AWAIT.items():
            with pytest.raises(ClusterClosedError):
                pytest.fail(f"{name} {when}: {await call(cluster)!r}")
        if when == "before":
            async with cluster:
                pass


@pytest.mark.parametrize("name", ["put", "get", "barrier", "wait_leader"])
async def test_waiting_calls_fail_when_the_cluster_closes(autojump_clock: trio.abc.Clock, name: str) -> None:
    """There was no leader, so no command was sent, and the calls raise ClusterClosedError at once."""
    cluster = Cluster("a", members=addresses("abc"), transport=MemoryTransport())
    async with trio.open_nursery() as nursery:

        async def wait() -> None:
            with pytest.raises(ClusterClosedError):
                await EVERY_AWAIT[name](cluster)

        async with cluster:
            for _ in range(3):
                nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
        assert await settled(nursery)


async def test_a_put_in_flight_at_close_has_an_unknown_outcome(autojump_clock: trio.abc.Clock) -> None:
    """The command is in the log and may be applied, so the call raises OutcomeUnknownError."""
    async with running() as peers:
        leader = await peers.leader()
        await leader.store.put("key", 1)
        peers.network.isolate(id_of(leader))
        async with trio.open_nursery() as nursery:

            async def put() -> None:
                with pytest.raises(OutcomeUnknownError, match="closed"):
                    await leader.store.put("key", 2)

            nursery.start_soon(put)
            await trio.testing.wait_all_tasks_blocked()
            await peers.shutdown(id_of(leader))


async def test_a_watch_yields_its_pending_changes_and_then_raises_when_the_cluster_closes(
    autojump_clock: trio.abc.Clock,
) -> None:
    closing = trio.Event()
    async with trio.open_nursery() as nursery:
        async with Cluster("a") as cluster:

            async def watch() -> None:
                async with cluster.store.watch() as changes:
                    await closing.wait()
                    assert 1 == (await anext(changes)).value
                    with pytest.raises(ClusterClosedError):
                        await anext(changes)

            nursery.start_soon(watch)
            await trio.testing.wait_all_tasks_blocked()
            await cluster.store.put("key", 1)
        closing.set()
        assert await settled(nursery)


async def settled(nursery: trio.Nursery) -> bool:
    with trio.move_on_after(1.0):
        while nursery.child_tasks:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.1)
    return not nursery.child_tasks


# -- errors of the body ------------------------------------------------------------------------------------------------


async def test_an_exception_in_the_with_block_is_not_wrapped(autojump_clock: trio.abc.Clock) -> None:
    """The same object propagates, not an exception group, and the cluster is closed."""
    error = BodyError("mine")
    cluster = Cluster("a")
    with pytest.raises(BodyError) as caught:
        async with cluster:
            raise error
    assert error is caught.value
    with pytest.raises(ClusterClosedError):
        cluster.status()


async def test_an_exception_group_in_the_with_block_is_neither_flattened_nor_wrapped(
    autojump_clock: trio.abc.Clock,
) -> None:
    error = ExceptionGroup("mine", [BodyError("one"), BodyError("two")])
    with pytest.raises(ExceptionGroup) as caught:
        async with Cluster("a"):
            raise error
    assert error is caught.value


@pytest.mark.parametrize("nested", [False, True])
async def test_an_outer_cancellation_closes_the_cluster_and_propagates(
    autojump_clock: trio.abc.Clock, nested: bool
) -> None:
    """This holds even if the ``async with`` block contains a nursery, which raises its cancellations in a group."""
    cluster = Cluster("a")
    with trio.move_on_after(1.0) as scope:
        async with cluster:
            await cluster.store.put("key", 1)
            if nested:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(trio.sleep_forever)
                    nursery.start_soon(trio.sleep_forever)
            else:
                await trio.sleep_forever()
    assert scope.cancelled_caught
    with pytest.raises(ClusterClosedError):
        cluster.status()


async def test_an_exception_in_a_cancelled_with_block_is_not_lost(autojump_clock: trio.abc.Clock) -> None:
    """It propagates unchanged, even if the cancellation reaches the peer during its shutdown."""
    error = BodyError("mine")
    with pytest.raises(BodyError) as caught, trio.CancelScope() as scope:
        async with Cluster("a"):
            scope.cancel()
            raise error
    assert error is caught.value


async def test_a_cancelled_start_leaves_no_open_file(tmp_path: Path) -> None:
    """The directory can be used again immediately."""
    with trio.CancelScope() as scope:
        scope.cancel()
        async with Cluster("a", data_dir=tmp_path):
            pytest.fail("entered")
    assert scope.cancelled_caught
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("key", 1)


@pytest.mark.portable
@pytest.mark.parametrize("attempt", range(5))  # tasks take turns in an order of chance
async def test_a_start_can_be_cancelled_at_any_step(autojump_clock: trio.abc.Clock, attempt: int) -> None:
    """If the ``async with`` block is entered, the cluster is open. Nothing but Cancelled is raised."""
    for step in itertools.count(1):
        cancelling = CancelAtStep(step)
        with cancelling.counting():
            async with Cluster("a") as cluster:
                assert "a" == cluster.status().node_id
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cluster.store.put, "key", 1)
                    cluster.store.subscribe(id)
        if cancelling.too_late:
            break
    assert step > 20


@pytest.mark.parametrize("on_disk", [False, True])
async def test_a_cancelled_with_block_can_still_use_the_cluster_to_clean_up(tmp_path: Path, on_disk: bool) -> None:
    """The cleanup runs in a shielded scope, and the cluster closes afterwards."""
    data_dir = tmp_path if on_disk else None
    with trio.CancelScope() as scope:
        async with Cluster("a", data_dir=data_dir) as cluster:
            await cluster.store.put("lock", "mine")
            try:
                scope.cancel()
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.testing.wait_all_tasks_blocked()
                    assert await cluster.store.delete("lock")
    assert scope.cancelled_caught
    with pytest.raises(ClusterClosedError):
        cluster.status()


# -- a failing peer ----------------------------------------------------------------------------------------------------


@pytest.fixture
def disk() -> Iterator[FailingDisk]:
    """The disk for every data directory that is opened from now on."""
    disk = FailingDisk()
    with using_disk(functools.partial(DiskStorage, filesystem=disk)):
        yield disk


class Alarm(logging.Handler):
    """Sets an event at the first log line."""

    def __init__(self) -> None:
        super().__init__()
        self.raised = threading.Event()
        self.text = ""

    def emit(self, record: logging.LogRecord) -> None:
        self.text = record.getMessage()
        self.raised.set()


async def test_a_start_on_a_hanging_disk_logs_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer logs a warning while its data directory cannot be opened, and starts when the disk answers."""
    alarm = Alarm()

    def hang(*args: Any, **options: Any) -> DiskStorage:
        assert alarm.raised.wait(60)
        return DiskStorage(*args, **options)

    monkeypatch.setattr("replikv.cluster.startup.SLOW_OPEN_S", 0.0)
    use_disk(hang)
    logger = logging.getLogger("replikv.startup")
    logger.addHandler(alarm)
    try:
        async with Cluster("a", data_dir=tmp_path) as cluster:
            await cluster.store.put("key", 1)
    finally:
        logger.removeHandler(alarm)
    assert alarm.text.startswith("waiting for the disk")
    assert str(tmp_path) in alarm.text


async def sleep_in_nursery(_: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        nursery.start_soon(trio.sleep_forever)


async def put_on(cluster: Cluster) -> None:
    while True:
        await cluster.store.put("key", 2)


async def read_on(cluster: Cluster) -> None:
    while True:
        assert 1 == cluster.store["key"]
        await trio.lowlevel.checkpoint()


async def put_in_nursery(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(put_on, cluster)
        nursery.start_soon(put_on, cluster)
        nursery.start_soon(read_on, cluster)


async def watch_on(cluster: Cluster) -> None:
    async with cluster.store.watch() as changes:
        async for _ in changes:
            pass


async def hold_on(cluster: Cluster) -> None:
    async with cluster.store.lease():
        await trio.sleep_forever()


async def put_on_under_a_lease(cluster: Cluster) -> None:
    async with cluster.store.lease():
        await put_in_nursery(cluster)


async def lead_on(cluster: Cluster) -> None:
    async with cluster.leading("job"):
        await trio.sleep_forever()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "body",
    [sleep_in_nursery, put_on, put_in_nursery, read_on, watch_on, hold_on, put_on_under_a_lease, lead_on],
)
async def test_a_disk_failure_cancels_the_with_block_and_is_raised_unwrapped(
    disk: FailingDisk, tmp_path: Path, body: Callable[[Cluster], Awaitable[None]]
) -> None:
    """This holds whatever the block is waiting for, even if that call also fails because of the disk."""
    async with trio.open_nursery() as nursery:
        with pytest.raises(StorageError, match="cannot sync"):
            async with Cluster("a", data_dir=tmp_path) as cluster:
                await cluster.store.put("key", 1)
                disk.broken = True
                nursery.start_soon(put_in_vain, cluster)
                await body(cluster)


async def put_in_vain(cluster: Cluster) -> None:
    with pytest.raises(OutcomeUnknownError):
        await cluster.store.put("key", 2)


async def test_errors_from_both_the_peer_and_the_with_block_are_raised_as_a_group(
    disk: FailingDisk, tmp_path: Path
) -> None:
    with pytest.raises(ExceptionGroup) as caught:
        async with Cluster("a", data_dir=tmp_path) as cluster:
            await cluster.store.put("key", 1)
            disk.broken = True
            try:
                await cluster.store.put("key", 2)
                await trio.sleep_forever()
            finally:
                raise BodyError
    assert [BodyError, StorageError] == [type(error) for error in caught.value.exceptions]


async def test_run_raises_a_disk_error_unwrapped(disk: FailingDisk, tmp_path: Path) -> None:
    """The only exception group around the error is that of the caller's nursery."""
    with pytest.raises(ExceptionGroup) as caught:
        async with trio.open_nursery() as nursery:
            cluster = Cluster("a", data_dir=tmp_path)
            await nursery.start(cluster.run)
            await cluster.store.put("key", 1)
            disk.broken = True
            await put_on(cluster)
    assert any(isinstance(error, StorageError) for error in caught.value.exceptions)
    with pytest.raises(ClusterClosedError):
        cluster.status()


async def test_nothing_is_acknowledged_once_a_sync_has_failed(disk: FailingDisk, tmp_path: Path) -> None:
    """Pending calls raise OutcomeUnknownError, and acknowledged writes are on the disk."""
    acknowledged = 0
    with pytest.raises(StorageError):
        async with Cluster("a", data_dir=tmp_path) as cluster:
            for number in range(20):
                disk.broken = number == 10
                await cluster.store.put("n", number)
                acknowledged = number
    assert 9 == acknowledged
    disk.broken = False
    async with Cluster("a", data_dir=tmp_path) as cluster:
        assert await cluster.store.get("n") in (9, 10)


async def test_a_full_disk_fails_the_snapshot_but_not_the_peer(disk: FailingDisk, tmp_path: Path) -> None:
    """The caller of ``snapshot`` gets an error. The peer continues, and takes a snapshot when there is room."""
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("key", 1)
        disk.full = True
        with trio.fail_after(10.0), pytest.raises(StorageError, match="No space"):
            await cluster.snapshot()
        disk.full = False
        assert 2 == await cluster.store.increment("key")
        with trio.fail_after(10.0):
            await cluster.snapshot()
    async with Cluster(data_dir=tmp_path) as cluster:
        assert 2 == await cluster.store.get("key")


class FailingTransport(MemoryTransport):
    """A transport with a bug that raises a second after the start."""

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        task_status.started(listen)
        await trio.sleep(1.0)
        raise RuntimeError("the transport is broken")


async def test_a_transport_error_is_raised_unwrapped(autojump_clock: trio.abc.Clock) -> None:
    """The error stops the peer, which must not keep running without its transport."""
    with pytest.raises(RuntimeError, match="the transport is broken"):
        async with Cluster("a", transport=FailingTransport()):
            await trio.sleep_forever()


async def test_an_address_that_is_taken_fails_the_start(autojump_clock: trio.abc.Clock) -> None:
    network = MemoryNetwork()
    async with Cluster("a", transport=MemoryTransport(network)):
        with pytest.raises(OSError, match="listen"):
            async with Cluster("a", transport=MemoryTransport(network)):
                pytest.fail("entered")


# -- the disk and the arguments ----------------------------------------------------------------------------------------


async def test_a_directory_alone_is_enough_to_start_again(tmp_path: Path) -> None:
    """The data directory holds the identity, the members and the data."""
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("key", {"nested": [1, 2]})
        before = cluster.status()
        entries = [cluster.store.entry(key) for key in cluster.store]
    async with Cluster(data_dir=tmp_path) as cluster:
        assert "a" == await cluster.wait_leader()
        assert {"nested": [1, 2]} == await cluster.store.get("key")
        assert before.cluster_id == cluster.status().cluster_id
        assert before.members == cluster.status().members
        assert entries == [cluster.store.entry(key) for key in cluster.store]


async def test_a_peer_restarts_from_a_snapshot(tmp_path: Path) -> None:
    """Entries that the log no longer has are in the snapshot. Revisions and the history continue."""
    settings = Settings(trailing_entries=1)
    async with Cluster("a", data_dir=tmp_path, settings=settings) as cluster:
        for number in range(20):
            await cluster.store.put("key", number)
        await cluster.snapshot()
        await cluster.store.put("key", "last")
        assert cluster.status().first_index > 15
    async with Cluster(data_dir=tmp_path, settings=settings) as cluster:
        assert "last" == await cluster.store.get("key")
        assert 21 == cluster.store.revision
        assert 5 == await cluster.store.get("key", revision=6)
        assert 22 == await cluster.store.put("key", "more")


async def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    """The second cluster does not start, and the first one is not affected."""
    revision = 0
    async with Cluster("a", data_dir=tmp_path) as cluster:
        with pytest.raises(DataDirInUseError, match=re.escape(str(tmp_path))):
            async with Cluster("a", data_dir=tmp_path):
                pytest.fail("entered")
        revision = await cluster.store.put("key", 1)
    assert 1 == revision


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"node_id": "b", "members": {"b": "m-b", "c": "m-c"}}, ("'b'", "'a'")),
        ({"node_id": "b"}, ("'b'", "'a'")),
        ({"members": {"a": "m-a", "b": "m-b"}}, ("'b'", "cluster")),
        ({"members": {"a": "m-a", "x": "m-x", "y": "m-y"}}, ("'x'", "cluster")),
        ({"members": {"a": "m-a", "b": "m-b", "c": "m-c"}, "settings": Settings(cluster_name="x")}, ("'x'", "cluster")),
    ],
)
async def test_arguments_that_contradict_the_disk_are_refused(
    tmp_path: Path, arguments: dict[str, object], named: tuple[str, str]
) -> None:
    """The ConfigurationError names the directory, the argument and the value on disk."""
    members = {"a": "m-a", "b": "m-b", "c": "m-c"}
    async with Cluster("a", members=members, data_dir=tmp_path, transport=MemoryTransport()):
        pass
    with pytest.raises(ConfigurationError) as caught:
        async with Cluster(data_dir=tmp_path, join=False, transport=MemoryTransport(), **arguments):  # type: ignore[arg-type]  # by name
            pytest.fail("entered")
    for word in (*named, str(tmp_path)):
        assert word in str(caught.value)
    async with Cluster("a", members=members, data_dir=tmp_path, transport=MemoryTransport()):
        pass  # the directory is as it was, and not locked


async def test_restarting_with_a_different_address_moves_the_peer(tmp_path: Path) -> None:
    """A different address does not contradict the disk. It is stored, and ``listen`` follows it."""
    async with Cluster("a", address="m-a", data_dir=tmp_path, transport=MemoryTransport()):
        pass
    async with Cluster(data_dir=tmp_path, address="elsewhere", transport=MemoryTransport()) as cluster:
        await cluster.store.put("key", 1)
    network = MemoryNetwork()
    async with Cluster(data_dir=tmp_path, transport=MemoryTransport(network)) as cluster:
        identity = peer_of(cluster).identity
        assert ("elsewhere", "elsewhere") == (identity.address, identity.listen)
        assert ["elsewhere"] == list(network._fabric.listeners)


async def test_a_separate_listen_address_survives_a_move(tmp_path: Path) -> None:
    """It can also be changed on its own."""
    async with Cluster("a", address="m-a", listen="any", data_dir=tmp_path, transport=MemoryTransport()):
        pass
    async with Cluster(data_dir=tmp_path, address="elsewhere", transport=MemoryTransport()) as cluster:
        assert ("elsewhere", "any") == (peer_of(cluster).identity.address, peer_of(cluster).identity.listen)
    async with Cluster(data_dir=tmp_path, listen="other", transport=MemoryTransport()) as cluster:
        assert ("elsewhere", "other") == (peer_of(cluster).identity.address, peer_of(cluster).identity.listen)


async def test_the_first_start_needs_a_node_id(tmp_path: Path) -> None:
    """An empty data directory cannot supply one, and the error says so."""
    with pytest.raises(ConfigurationError, match="first start"):
        async with Cluster(data_dir=tmp_path):
            pytest.fail("entered")


async def test_a_directory_that_is_a_file_is_refused(tmp_path: Path) -> None:
    """The error names the path, not the disk, as the cause."""
    (tmp_path / "file").touch()
    with pytest.raises(FileExistsError) as refused:
        (tmp_path / "file").mkdir()
    with pytest.raises(StorageError, match=re.escape(f"file: {refused.value.strerror}; check the path")):
        async with Cluster("a", data_dir=tmp_path / "file"):
            pytest.fail("entered")


@pytest.mark.parametrize(
    ("arguments", "match"),
    [
        ({}, "node_id is missing"),
        ({"node_id": ""}, "node id"),
        ({"node_id": 5}, "node id"),
        ({"node_id": "a" * 129}, "node id"),
        ({"node_id": "a", "members": {}}, "empty"),
        ({"node_id": "a", "members": {"b": "x"}}, "not among"),
        ({"node_id": "a", "members": {"a": ""}}, "address"),
        ({"node_id": "a", "members": {"a": 5}}, "address"),
        ({"node_id": "a", "members": {"a": "x", "b": "x"}}, "same address"),
        ({"node_id": "a", "members": {"a": "x"}, "address": "y"}, "conflicts with"),
        ({"node_id": "a", "members": ["a", "b"]}, r"members must be a dict.*not \['a', 'b'\]"),
        ({"node_id": "a", "settings": {"zone": "b"}}, "settings must be a Settings.*not {'zone': 'b'}"),
        ({"node_id": "a", "machine": list}, "machine must be an instance of a StateMachine subclass"),
        ({"node_id": "a", "machine": Unversioned()}, "version must be an int of at least 1, not 0"),
        ({"node_id": "a", "data_dir": 5}, "data_dir must be a path, not 5"),
    ],
)
def test_invalid_or_contradictory_arguments_are_refused(arguments: dict[str, object], match: str) -> None:
    """They are rejected when the cluster is created, before anything is opened."""
    with pytest.raises(ConfigurationError, match=match):
        Cluster(**arguments)  # type: ignore[arg-type]  # the mistakes under test


async def test_the_repr_of_a_started_cluster_shows_its_node_id(autojump_clock: trio.abc.Clock) -> None:
    """This tells peers apart in a notebook, a debugger or the output of a failed test."""
    cluster = Cluster("a")
    assert "<Cluster, not started>" == repr(cluster)
    async with cluster:
        assert "<Cluster a>" == repr(cluster)
    assert "<Cluster a>" == repr(cluster)
