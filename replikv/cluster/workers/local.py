"""The zero-configuration single-host cluster, which keeps its name, port and secret in its data directory.

The first process to start picks a range of free ports and records it for the processes that start later.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import time
import zlib
from pathlib import Path
from typing import Any, Final

from replikv.cluster.config import ClusterConfig
from replikv.cluster.variants import for_single_host
from replikv.cluster.workers.slots import acquire_slot, all_slots_free, open_lock
from replikv.errors import ConfigurationError, StorageError
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_meta
from replikv.storage.ownership import open_file

__all__ = ["acquire_local_slot"]

HOST: Final = "127.0.0.1"

RANGES: Final = range(10240, 19968, 128)
"""The first port of each candidate range. All ranges lie above common server ports and below the ephemeral ports."""

FORMAT: Final = 1


def acquire_local_slot(
    data_dir: Path, config: ClusterConfig, held: contextlib.ExitStack, first: int = 1
) -> tuple[int, ClusterConfig]:
    """Lock a worker slot, and return its number and the completed configuration. Blocks.

    Cleanup is pushed onto ``held``.
    """
    path = data_dir / "workers" / "local.json"
    try:
        with contextlib.closing(open_lock(path.parent)) as choosing:
            while not choosing.try_lock():  # other processes hold this lock for only a few milliseconds
                time.sleep(0.005)
            if all_slots_free(data_dir):
                identity = read_meta(OsFileSystem(), data_dir)  # the hostname may have changed
                name = config.node_id or (socket.gethostname() if identity is None else identity.node_id)
                address = f"{HOST}:{_reserve_range(data_dir, held) + 1}"
                _write(path, {"format": FORMAT, "node_id": name, "address": address, "secret": secrets.token_hex(32)})
            found = json.loads(path.read_bytes())
            config = for_single_host(config, found["node_id"], found["address"], found["secret"])
            return acquire_slot(data_dir, held, first), config
    except (StorageError, ConfigurationError):
        raise
    except (OSError, ValueError, KeyError) as exc:
        raise StorageError(
            f"cannot use {path}: {exc}; set REPLIKV_DATA_DIR to a directory that this user can write to and that no"
            " other cluster uses, or stop all processes of this cluster and restart them"
        ) from exc


def _write(path: Path, fields: dict[str, Any]) -> None:
    """Write a JSON file that only the current user can read.

    No fsync is needed, because after a reboot the first process to start rewrites the file.
    """
    path.unlink(missing_ok=True)
    with open(path, "x", encoding="utf-8", opener=open_file) as file:
        json.dump(fields, file)


def _reserve_range(data_dir: Path, held: contextlib.ExitStack) -> int:
    """Find a range of free ports and return the first one.

    That port stays bound, so that other clusters on this host skip the range.
    """
    start = zlib.crc32(os.fsencode(data_dir)) % len(RANGES)  # usually the same range as last time
    firsts = list(RANGES)
    for first in firsts[start:] + firsts[:start]:
        with contextlib.suppress(OSError), contextlib.ExitStack() as attempt:
            attempt.enter_context(socket.socket()).bind((HOST, first))
            for port in range(first + 1, first + RANGES.step):
                socket.create_server((HOST, port)).close()
            held.enter_context(attempt.pop_all())
            return first
    raise ConfigurationError(f"cannot find {RANGES.step} consecutive free ports on {HOST}; set REPLIKV_ADDRESS")
