"""Detects a file lock that succeeded although another process holds it.

``flock`` is reported to do this on folders that Docker Desktop shares with the host (docker/for-mac issue 7004). A peer
serves its control socket only while it holds the lock, so an answer there proves that the lock does not exclude.

The control socket identifies the directory, whereas the peer's port does not: a copy of the directory has the same
address and identity, but its control socket leads nowhere. The exception is a ``control.sock`` that is a regular file:
a process that shares the peer's network but cannot see the original directory then mistakes the copy for it.
In that case, delete the ``control.sock`` files from the copy. The check also raises a false alarm if another peer has
an absolute ``Settings.control_socket`` inside the directory.

Peers, workers and offline commands run the check before opening the log, except on Windows. It misses a peer that:

- is starting or shutting down, as when a server starts several workers at once;
- is paused, or does not answer within two seconds;
- runs on another kernel, or in another network namespace if the folder does not support Unix sockets;
- has no control socket inside the directory, or has one under a name that the new process does not know.
"""

import contextlib
import os
import sys
from pathlib import Path
from typing import Final

from replikv.errors import DataDirInUseError
from replikv.storage.filesystem import TEMPORARY_SUFFIX, File, OsFile
from replikv.storage.socket_files import open_connection

__all__ = ["CONTROL_SOCKET", "peer_answers", "try_exclusive_lock"]

CONTROL_SOCKET: Final = "control.sock"

ANSWER_TIMEOUT_S: Final = 2.0
"""How long to wait for a listener that accepts but stays silent. A dead peer's socket refuses immediately."""

_GREETING: Final = b'{"replikv-control"'


def try_exclusive_lock(lock: File, control_socket: str = CONTROL_SOCKET) -> bool:
    """Like :meth:`File.try_lock`, for the lock file of a data directory or a worker slot. Blocks.

    Raises DataDirInUseError if the lock succeeds while a peer answers in that directory. The caller closes the file.
    """
    if not lock.try_lock():
        return False
    # Windows enforces its locks, and takes two seconds to refuse a connection, which would delay every takeover.
    if sys.platform != "win32" and isinstance(lock, OsFile) and peer_answers(lock.path.parent, control_socket):
        raise DataDirInUseError(
            f"{lock.path.parent} is in use by another process, although this process could lock it: either its lock"
            " file was deleted, or file locks do not work there, as on a folder that Docker Desktop shares with the"
            " host; stop the other process, and keep the data directory on a local file system (in a container, a"
            " named volume)"
        )
    return True


def peer_answers(directory: Path, control_socket: str = CONTROL_SOCKET) -> bool:
    """Return whether a peer answers on the directory's default or configured control socket. Blocks."""
    directory = Path(os.path.realpath(directory))
    names = [name + suffix for name in (CONTROL_SOCKET, control_socket) if name for suffix in ("", TEMPORARY_SUFFIX)]
    paths = dict.fromkeys(Path(os.path.realpath(directory / name)) for name in names)
    # A socket elsewhere may belong to the peer of a different directory.
    return any(_greets(path) for path in paths if path.is_relative_to(directory))


def _greets(path: Path) -> bool:
    # Connecting is not enough, because a dead peer's forked child may have kept the socket open.
    with contextlib.suppress(OSError), open_connection(path, ANSWER_TIMEOUT_S) as connection:
        return connection.recv(1024).startswith(_GREETING)
    return False
