"""The zero-configuration single-host cluster, which keeps its name, port and secret in its data directory.

The first process to start picks a range of free ports and records it for the processes that start later.
"""

import contextlib
import json
import os
import secrets
import socket
import time
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from replikv.cluster.config import ClusterConfig
from replikv.cluster.variants import for_single_host
from replikv.cluster.workers.slots import acquire_slot, all_slots_free, open_lock
from replikv.cluster.workers.sockets import SocketFileTransport, remove_peer_sockets
from replikv.errors import ConfigurationError, StorageError
from replikv.process.logs import get_logger
from replikv.storage.base import Identity, StorageFullError
from replikv.storage.filesystem import TEMPORARY_SUFFIX, OsFileSystem, storage_error
from replikv.storage.meta import read_meta
from replikv.storage.ownership import open_file
from replikv.storage.socket_files import HOST
from replikv.transport.tcp import TcpTransport

__all__ = ["acquire_local_slot", "is_local"]

RANGES: Final = range(10240, 19968, 128)
"""The first port of each candidate range. All ranges lie above common server ports and below the ephemeral ports."""

FORMAT: Final = 1

_FILE: Final = Path("workers", "local.json")


def is_local(data_dir: Path, identity: Identity) -> bool:
    """Return whether the peer with this identity last ran as a single-host cluster. Blocks."""
    try:
        return bool(json.loads((data_dir / _FILE).read_bytes())["address"] == identity.address)
    except OSError, ValueError, KeyError:
        return False


def acquire_local_slot(
    data_dir: Path, config: ClusterConfig, held: contextlib.ExitStack, first: int = 1
) -> tuple[int, ClusterConfig]:
    """Lock a worker slot, and return its number and the completed configuration. Blocks.

    Cleanup is pushed onto ``held``.
    """
    path = data_dir / _FILE
    try:
        with contextlib.closing(open_lock(path.parent)) as choosing:
            while not choosing.try_lock():  # other processes hold this lock for only a few milliseconds
                time.sleep(0.005)
            if all_slots_free(data_dir):
                identity = read_meta(OsFileSystem(), data_dir)  # the hostname may have changed
                name = config.node_id or (socket.gethostname() if identity is None else identity.node_id)
                address = f"{HOST}:{_reserve_range(data_dir, held) + 1}"
                remove_peer_sockets(data_dir)
                _write(path, {"format": FORMAT, "node_id": name, "address": address, "secret": secrets.token_hex(32)})
            config = _complete(config, data_dir, json.loads(path.read_bytes()))
            return acquire_slot(data_dir, held, first), config
    except StorageError, ConfigurationError:
        raise
    except (OSError, ValueError, KeyError) as exc:
        raise StorageError(
            f"cannot use {path}: {exc}; all processes that share REPLIKV_DATA_DIR must run as the same user, and have"
            " the same REPLIKV_* variables; if they do, stop all processes of this cluster and restart them"
        ) from exc


def _complete(config: ClusterConfig, data_dir: Path, found: dict[str, str]) -> ClusterConfig:
    """Complete the configuration with the contents of ``local.json``."""
    if config.node_id not in (None, name := found["node_id"]):
        reason = (
            f"the processes that share {data_dir} are one host, which is named {name!r}, not {config.node_id!r};"
            " unset REPLIKV_NODE, or this process will fail when it is the first to start"
        )
        get_logger("startup").warning("node name ignored", reason=reason)
    config = for_single_host(replace(config, node_id=name), name, found["address"], found["secret"])
    tcp = config.transport or TcpTransport(secret=config.secret)
    if type(tcp) is not TcpTransport:
        return config
    return replace(config, transport=SocketFileTransport(data_dir, tcp), secret=None)


def _write(path: Path, fields: dict[str, Any]) -> None:
    """Write a JSON file that only the current user can read.

    No fsync is needed, because after a reboot the first process to start rewrites the file.
    """
    data, temporary = json.dumps(fields).encode(), path.with_name(path.name + TEMPORARY_SUFFIX)
    try:
        temporary.unlink(missing_ok=True)
        with open(temporary, "xb", opener=open_file) as new:
            new.write(data)
        temporary.replace(path)
    except OSError as exc:
        if not isinstance(full := storage_error("write to", path, exc), StorageFullError):
            raise
        try:
            with open(path, "r+b") as old:  # overwriting needs no space, and nobody else is reading the file
                old.write(data.ljust(path.stat().st_size))
        except OSError:
            raise full from exc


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
