"""Several processes on one host that use the same arguments: ``workers=True``."""

from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from support.clusters import peer_of
from support.workers import Start, Total, starter

from replikv import (
    Cluster,
    ConfigurationError,
    CorruptionError,
    MemoryNetwork,
    MemoryTransport,
    Settings,
    TcpTransport,
)
from replikv.cluster.workers.slots import VACANT_S
from replikv.peer.snapshots.taking import WORKER_ENTRIES


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery) -> Start:
    return starter(tmp_path, monkeypatch, nursery, MemoryNetwork())


def roles(cluster: Cluster) -> dict[str, str]:
    return {node_id: member.role for node_id, member in cluster.status().members.items()}


async def test_workers_on_one_host_share_a_map(autojump_clock: trio.abc.Clock, start: Start) -> None:
    """The host has one vote, and each worker has its own slot."""
    first, second = await start("one"), await start("one")
    await first.store.put("key", 1)
    assert 1 == await second.store.get("key")
    assert {"one": "voter", "one.1": "learner", "one.2": "learner"} == roles(first)
    assert ["one.1", "one.2"] == [cluster.status().node_id for cluster in (first, second)]
    assert [True, False] == [first.is_leader, second.is_leader]
    assert [[], []] == [first.doctor(), second.doctor()]


@pytest.mark.slow
async def test_a_worker_keeps_few_log_entries(autojump_clock, start):
    first, second = await start("one"), await start("one")
    for number in range(3 * WORKER_ENTRIES):
        await first.store.put("key", number)
    await trio.sleep(1)
    assert second.metrics().log_entries < WORKER_ENTRIES
    assert 0 == await second.store.get("key", revision=1)
    assert 3 * WORKER_ENTRIES - 1 == (await start("one")).store["key"]


async def test_a_write_costs_a_worker_one_frame(autojump_clock, start):
    first, second = await start("one"), await start("one")
    await first.store.put("key", 0)
    await trio.sleep(1)
    statistics = peer_of(second).supervisor.runtime.driver.transport.statistics

    def frames():
        return sum(link["sent_frames"] + link["received_frames"] for link in statistics().values())

    before = frames()
    for number in range(100):
        await first.store.put("key", number)
        await trio.testing.wait_all_tasks_blocked()
        assert number == second.store["key"]
    assert 100 == frames() - before


async def test_another_worker_takes_over_the_hosts_peer(autojump_clock: trio.abc.Clock, start: Start) -> None:
    """During a gunicorn reload, new workers start before the old ones exit. No data is lost, and the next worker takes
    the free slot.
    """
    old, new = await start("one"), await start("one")
    await old.store.put("key", 1)
    await old.shutdown()
    await new.store.put("other", 2)
    assert new.is_leader
    newest = await start("one")
    assert "one.1" == newest.status().node_id
    assert {"key": 1, "other": 2} == dict(newest.store.items())


async def test_data_is_kept_after_all_workers_have_stopped(autojump_clock: trio.abc.Clock, start: Start) -> None:
    """It does not matter which worker stopped last, or how many start again."""
    workers = [await start("one") for _ in range(3)]
    await workers[2].store.put("key", 1)
    for worker in workers:
        await worker.shutdown()
    assert 1 == (await start("one")).store["key"]


async def test_three_hosts_can_start_all_their_workers_at_once(autojump_clock: trio.abc.Clock, start: Start) -> None:
    """Each host has one vote. The cluster keeps working without one of them, which can then be removed."""
    workers: dict[str, Cluster] = {}

    async def work(machine: str) -> None:
        cluster = await start(machine)
        await cluster.store.increment("started")
        workers[cluster.status().node_id] = cluster

    async with trio.open_nursery() as starting:
        for machine in "aaabbbccc":
            starting.start_soon(work, machine)
    assert {f"{machine}.{number}" for machine in "abc" for number in (1, 2, 3)} == workers.keys()
    assert set("abc") == {node_id for node_id, role in roles(workers["a.1"]).items() if role == "voter"}
    async with trio.open_nursery() as ending:
        for number in (1, 2, 3):
            ending.start_soon(workers[f"c.{number}"].shutdown)
    assert 10 == await workers["a.1"].store.increment("started")
    await workers["a.1"].change_members(remove=["c", "c.1", "c.2", "c.3"])
    assert {"a", "b"} == {node_id.partition(".")[0] for node_id in roles(workers["a.1"])}


async def test_a_worker_that_does_not_return_is_removed(autojump_clock: trio.abc.Clock, start: Start) -> None:
    """Its slot stays vacant for a while first, so that a replacement worker can take it."""
    first, second, third = [await start("one") for _ in range(3)]
    await second.shutdown()
    await third.shutdown()
    await trio.sleep(VACANT_S / 2)
    assert {"one", "one.1", "one.2", "one.3"} == roles(first).keys()
    await start("one")
    await trio.sleep(Settings().voter_replace_after_s)
    assert {"one", "one.1", "one.2"} == roles(first).keys()
    assert [] == first.doctor()


async def test_a_failure_of_the_hosts_peer_stops_its_worker(
    autojump_clock: trio.abc.Clock, start: Start, tmp_path: Path
) -> None:
    """The worker raises the error instead of running without its disk."""
    (tmp_path / "one").mkdir()
    (tmp_path / "one" / "meta").write_bytes(b"nothing that a peer has written")
    with pytest.raises(CorruptionError, match="meta"):
        await start("one")


async def test_the_hosts_peer_gets_its_own_copy_of_the_state_machine(
    autojump_clock: trio.abc.Clock, start: Start
) -> None:
    """Each command is therefore applied only once to the application's instance."""
    machine = Total()
    cluster = await start("one", machine=machine)
    await cluster.propose(b"2")
    await cluster.propose(b"3")
    assert 5 == machine.total


@pytest.mark.parametrize("missing", ["node_id", "address", "data_dir"])
def test_workers_require_a_node_id_an_address_and_a_data_dir(missing: str) -> None:
    arguments: dict[str, Any] = {"node_id": "a", "address": "127.0.0.1:7001", "data_dir": "state"}
    with pytest.raises(ConfigurationError, match="workers=True needs"):
        Cluster(**{**arguments, missing: None}, workers=True)


def test_transports_and_state_machines_that_cannot_be_copied_are_refused() -> None:
    """A worker may run two peers, and each needs its own."""

    class Own(TcpTransport):
        __copy__ = property()  # type: ignore[assignment]  # as if it were missing

    class Locked(Total):
        def __init__(self) -> None:
            self.lock = trio.lowlevel.current_trio_token

        def __deepcopy__(self, memo: object) -> Locked:
            raise TypeError("cannot pickle '_thread.lock' object")

    for wrong in ({"transport": Own()}, {"machine": Locked()}):
        with pytest.raises(ConfigurationError, match="workers=True needs a second"):
            Cluster("a", address="127.0.0.1:7001", data_dir="state", workers=True, **wrong)  # type: ignore[arg-type]


@pytest.mark.portable
async def test_workers_skip_the_ports_of_other_members_on_the_same_host(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Three members run on one host with consecutive ports, as when someone tries replikv out."""
    network, members = MemoryNetwork(), {"a": "host:7001", "b": "host:7002", "c": "host:7003"}
    clusters = [
        Cluster(name, members=members, data_dir=tmp_path / name, workers=True, transport=MemoryTransport(network))
        for name in members
    ]
    async with trio.open_nursery() as starts:
        for cluster in clusters:
            starts.start_soon(nursery.start, cluster.run)
    await clusters[0].store.barrier()
    found = clusters[0].status().members
    assert ["host:7204", "host:7404", "host:7004"] == [found[f"{name}.1"].address for name in members]
