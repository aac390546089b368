"""Peers and workers start on a full disk, serve reads, name the disk when a write fails, and recover."""

import dataclasses
import errno
import os
from functools import partial

import pytest
import trio
from structlog.testing import capture_logs
from support.polling import until
from support.tiers import slow
from support.workers import Total

from replikv import Cluster, MemoryNetwork, MemoryTransport, OutcomeUnknownError, Settings, UnavailableError
from replikv.cluster.workers.reserve import RESERVE_BYTES, STEP_BYTES
from replikv.peer import persister
from replikv.peer.snapshots.references import LOG_BYTES_MIN
from replikv.peer.system import SYSTEM
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import OsFileSystem, storage_error

SETTINGS = Settings(heartbeat_interval_s=0.02, election_timeout_s=0.3, wal_segment_bytes=2 * LOG_BYTES_MIN)
ITEMS = {f"key {number}": bytes(LOG_BYTES_MIN // 4) for number in range(5)}


class Quota(OsFileSystem):
    """While the quota is exceeded, existing files can be overwritten, but nothing can be created."""

    def __init__(self):
        self.is_exceeded = lambda path: False

    def check(self, path):
        if self.is_exceeded(path) and not path.exists():
            raise storage_error("create", path, OSError(errno.EDQUOT, os.strerror(errno.EDQUOT)))

    def open(self, path, *, create=False):
        self.check(path)
        return super().open(path, create=create)

    def make_directory(self, path):
        self.check(path)
        super().make_directory(path)


@pytest.fixture
def quota():
    return Quota()


@pytest.fixture
def start(tmp_path, nursery, quota):
    """Starts a worker. The clock is real, because a thread retries the writes."""
    disk, network = partial(DiskStorage, filesystem=quota, prepare_ahead=False), MemoryNetwork()
    SYSTEM.set(dataclasses.replace(SYSTEM.get(), disk=disk, filesystem=lambda: quota))

    async def run(name="a", **more):
        defaults = {"address": f"{name}:7000", "data_dir": tmp_path / name, "workers": True, "settings": SETTINGS}
        cluster = Cluster(name, transport=MemoryTransport(network), **defaults | more)
        with trio.fail_after(60):
            await nursery.start(cluster.run)
        return cluster

    return run


@pytest.mark.parametrize("machine", [lambda: None, slow(Total)], ids=["map", "machine"])
async def test_a_worker_starts_without_room_for_a_snapshot(start, quota, machine):
    first = await start(machine=machine())
    await first.store.update(ITEMS)
    if restored := machine():
        await first.propose(b"5")
    await first.shutdown()
    quota.is_exceeded = lambda path: True
    worker = await start(machine=restored)
    assert ITEMS == dict(worker.store.items())
    assert restored is None or 5 == restored.total
    assert 1 == await worker.store.increment("count")


async def test_a_single_process_restarts_at_a_new_address_and_another_host_joins_it(start, quota, tmp_path):
    first = await start(workers=False)
    await first.store.put("discount", 15)
    await first.shutdown()
    quota.is_exceeded = lambda path: path.is_relative_to(tmp_path / "a")
    assert 15 == (await start(workers=False, address="moved:7000")).store["discount"]
    assert 15 == await (await start("b", workers=False, join=["moved:7000"])).store.get("discount")


@pytest.mark.slow
async def test_workers_serve_reads_and_name_the_disk_when_the_log_cannot_grow(start, quota):
    first, joined = await start(), await start()
    await first.store.update(ITEMS)
    quota.is_exceeded = lambda path: "workers" not in path.parts

    async def fail_to_write(worker):
        with pytest.raises((OutcomeUnknownError, UnavailableError), match="the disk of a is full"):
            await worker.store.put("large", bytes(900_000))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail_to_write, joined)
        await until(lambda: "disk is full" in str(joined.doctor()))
        late = await start()
        assert ITEMS == dict(late.store.items())
        await fail_to_write(late)

    quota.is_exceeded = lambda path: False
    await late.wait_ready()
    assert 1 == await late.store.increment("count")
    await until(lambda: "disk is full" not in str(joined.doctor()))


async def test_a_shutdown_while_a_write_waits_for_space_releases_the_directory(start, quota, monkeypatch):
    monkeypatch.setattr(persister, "FULL_RETRY_S", 60)
    first = await start(workers=False, settings=dataclasses.replace(SETTINGS, shutdown_timeout_s=20))
    await first.store.update(ITEMS)
    quota.is_exceeded = lambda path: True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.store.put, "large", bytes(900_000))
        await until(lambda: "the disk of a is full" in str(first.doctor()))
        nursery.cancel_scope.cancel()
    await first.shutdown()
    assert ITEMS == dict((await start(workers=False)).store.items())


async def test_an_additional_worker_uses_the_reserve_and_a_later_one_refills_it(start, quota, tmp_path):
    reserve = tmp_path / "a" / "workers" / "reserve"
    await (await start()).store.put("discount", 15)
    quota.is_exceeded = lambda path: reserve.stat().st_size == RESERVE_BYTES
    assert 15 == (await start()).store["discount"]
    assert RESERVE_BYTES - STEP_BYTES == reserve.stat().st_size
    quota.is_exceeded = lambda path: False
    await start()
    assert RESERVE_BYTES == reserve.stat().st_size


@pytest.mark.portable
async def test_an_additional_worker_waits_for_space_if_the_reserve_does_not_help(start, quota):
    first = await start()
    quota.is_exceeded = lambda path: True
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start)
            await until(lambda: any(line["event"] == "disk full" for line in logs))
            quota.is_exceeded = lambda path: False
    await first.store.barrier()
    assert "a.2" in first.status().members
