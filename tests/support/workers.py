"""Workers that run in the test's event loop, on an in-memory network."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from replikv import Cluster, MemoryNetwork, MemoryTransport, StateMachine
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
