"""Workers that run in the test's event loop, on an in-memory network."""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from replikv import Cluster, MemoryNetwork, MemoryTransport, StateMachine
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.snapshotter import SnapshotReader
from support.clusters import QuickDisk, call_at_once
from support.disks import use_disk

MEMBERS = {"a": "a:7000", "b": "b:7000", "c": "c:7000"}

Start = Callable[..., Awaitable[Cluster]]


def starter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, network: MemoryNetwork) -> Start:
    """Return a function that starts a worker on a host. A host that is not in MEMBERS has a cluster of its own."""
    use_disk(QuickDisk)
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)

    async def worker(name: str, **more: Any) -> Cluster:
        cluster = Cluster(
            name,
            members=MEMBERS if name in MEMBERS else None,
            address=f"{name}:7000",
            data_dir=tmp_path / name,
            workers=True,
            transport=MemoryTransport(network),
            **more,
        )
        await nursery.start(cluster.run)
        return cluster

    return worker


def in_snapshot(data_dir: Path, key: str) -> bool:
    """Return whether the newest snapshot file in a data directory mentions a key."""
    if (newest := max(data_dir.glob("snapshots/*.snap"), default=None)) is None:
        return False
    with contextlib.closing(SnapshotReader(OsFileSystem(), newest)) as reader:
        return key.encode() in b"".join(reader.chunks())


async def start_hosts(start: Start) -> dict[str, Cluster]:
    """Start two workers on host a, which leads, and one on each other host. Return them by node ID."""
    workers = {}

    async def work(host: str) -> None:
        worker = await start(host, machine=Total())
        await worker.wait_ready()
        workers[worker.status().node_id] = worker

    async with trio.open_nursery() as nursery:
        for host in MEMBERS:
            nursery.start_soon(work, host)
    await workers["a.1"].transfer_leadership("a")
    await work("a")
    return workers


class Total(StateMachine):
    """Adds numbers."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, position: int, command: bytes) -> bytes:
        self.total += int(command)
        return b""

    def snapshot(self) -> Iterator[bytes]:
        yield str(self.total).encode()

    def restore(self, chunks: Any) -> None:
        self.total = int(b"".join(chunks))
