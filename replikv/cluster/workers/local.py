"""The cluster of one machine that needs no arguments. Its directory has its name, its port and its secret.

The process that starts while no other one runs chooses a range of free ports. Later ones read its choice.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import socket
import time
import zlib
from pathlib import Path
from typing import Any, Final

from replikv.cluster.config import ClusterConfig
from replikv.cluster.workers.slots import acquire_slot, all_slots_free, open_lock
from replikv.errors import ConfigurationError, StorageError
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_meta

__all__ = ["LocalCluster", "acquire_local_slot"]

HOST: Final = "127.0.0.1"

RANGES: Final = range(10240, 19968, 128)
"""The first port of each range: above those of common servers, and below those of outgoing connections."""

FORMAT: Final = 1


@dataclasses.dataclass(frozen=True, slots=True)
class LocalCluster:
    """What the processes of a single-host cluster have agreed on."""

    node_id: str
    address: str
    secret: str = dataclasses.field(repr=False)

    def complete(self, config: ClusterConfig) -> ClusterConfig:
        """Fill in the arguments that the application left out. A custom transport brings its own secret."""
        secret = self.secret if config.secret is None and config.transport is None else config.secret
        return dataclasses.replace(
            config, node_id=config.node_id or self.node_id, address=config.address or self.address, secret=secret
        )


def acquire_local_slot(data_dir: Path, node_id: str | None, held: contextlib.ExitStack) -> tuple[int, LocalCluster]:
    """A place, and the node id, address and secret of the cluster. Blocks. ``held`` gets what the run must close."""
    path = data_dir / "workers" / "local.json"
    try:
        with contextlib.suppress(FileExistsError):
            data_dir.mkdir(mode=0o700, parents=True)
        with contextlib.closing(open_lock(path.parent)) as choosing:
            while not choosing.try_lock():  # another process holds it for some milliseconds
                time.sleep(0.005)
            if all_slots_free(data_dir):
                identity = read_meta(OsFileSystem(), data_dir)  # the name of the host may have changed
                name = node_id or (socket.gethostname() if identity is None else identity.node_id)
                address = f"{HOST}:{_reserve_range(data_dir, held) + 1}"
                _write(path, {"format": FORMAT, "node_id": name, "address": address, "secret": secrets.token_hex(32)})
            found = json.loads(path.read_bytes())
            return acquire_slot(data_dir, held), LocalCluster(found["node_id"], found["address"], found["secret"])
    except StorageError:
        raise
    except (OSError, ValueError, KeyError) as exc:
        raise StorageError(
            f"cannot use {path}: {exc}; set REPLIKV_DATA_DIR to a directory that this user may write and that no other"
            " cluster uses, or stop all processes of this cluster and start them again"
        ) from exc


def _write(path: Path, fields: dict[str, Any]) -> None:
    """Only this user may read it. It need not be durable: it is written anew when no process runs."""
    path.unlink(missing_ok=True)
    with open(path, "x", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        json.dump(fields, file)


def _reserve_range(data_dir: Path, held: contextlib.ExitStack) -> int:
    """The first port of a free range. It stays bound, so that a project that starts meanwhile takes another range."""
    start = zlib.crc32(os.fsencode(data_dir)) % len(RANGES)  # usually the range of the last start
    firsts = list(RANGES)
    for first in firsts[start:] + firsts[:start]:
        with contextlib.suppress(OSError), contextlib.ExitStack() as attempt:
            attempt.enter_context(socket.socket()).bind((HOST, first))
            for port in range(first + 1, first + RANGES.step):
                socket.create_server((HOST, port)).close()
            held.enter_context(attempt.pop_all())
            return first
    raise ConfigurationError(f"no {RANGES.step} ports in a row are free on {HOST}: set REPLIKV_ADDRESS")
