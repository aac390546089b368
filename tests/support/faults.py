"""Faults of the network and the disk for tests of clusters."""

import os
import random
from pathlib import Path

import trio
import trio.testing

from replikv import (
    StorageError,
)
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import File, OsFile, OsFileSystem
from replikv.storage.system_calls import BINARY
from support.clusters import Peers, id_of


async def disturb(peers: Peers, chance: random.Random) -> None:
    """Disconnect one peer at a time for a while."""
    while True:
        leaders = [cluster for cluster in peers.all if cluster.is_leader]
        victim = chance.choice(leaders if leaders and chance.random() < 0.6 else peers.all)
        peers.network.isolate(id_of(victim))
        await trio.sleep(chance.uniform(0.1, 6.0))
        peers.network.heal()
        await trio.sleep(chance.uniform(0.1, 3.0))


class FailingDisk(OsFileSystem):
    """A disk that can be full, or whose syncs fail from a certain moment on."""

    def __init__(self) -> None:
        self.broken = False
        self.full = False

    def open(self, path: Path, *, create: bool = False) -> File:
        super().open(path, create=create).close()
        return FailingFile(path, self)


class FailingFile(OsFile):
    def __init__(self, path: Path, disk: FailingDisk) -> None:
        super().__init__(path, os.open(path, os.O_RDWR | os.O_CREAT | BINARY, 0o600))
        self._disk = disk

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        if self._disk.full:
            raise StorageFullError(f"cannot write {self.path}: No space left on device")
        super().pwrite(data, offset)

    def fdatasync(self) -> None:
        if self._disk.broken:
            raise StorageError(f"cannot sync {self.path}: Input/output error")
        super().fdatasync()
