"""The control socket protocol: JSON lines over a Unix socket, as described in ``docs/control.md``.

The peer first sends a line with the protocol version. Each request is a line with an ``id``, the name of a ``call`` and
its ``arguments``. Each response carries its request's ``id`` and one of the following:

- ``item``: one result of a streaming call; more responses follow.
- ``result``: the call completed.
- ``error``: the call failed. This is the exception's class name, and ``message`` is its text.

A line with an ``id`` and ``"cancel": true`` cancels a long-running call, such as a watch or a held lock.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

__all__ = ["LINE_BYTES_MAX", "LOCAL_NODE_DIR", "STATE_DIR", "VERSION", "control_path", "default_data_dir", "short_path"]

VERSION: Final = 1

LINE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum line length. A 1 MiB value can take up to 6 MiB as JSON."""

PATH_BYTES_MAX: Final = 107
"""The maximum length of a Unix socket path. Linux allows 108 bytes including the trailing null, and macOS 104."""

STATE_DIR: Final = ".replikv"
LOCAL_NODE_DIR: Final = "local"
"""The default ``data_dir`` of ``Cluster.from_env()`` is a subdirectory of ``STATE_DIR``.

The subdirectory is named after the node id, or is ``LOCAL_NODE_DIR`` if no address is configured.
"""


def default_data_dir() -> Path | None:
    """Return the data directory that CLI commands use by default.

    This is REPLIKV_DATA_DIR if set. Otherwise, look for the default data directory of ``Cluster.from_env`` in the
    current directory and its parents. A data directory found in a parent must have the same owner as the current
    directory, because any user could have created it in a shared directory such as /tmp.
    """
    if named := os.environ.get("REPLIKV_DATA_DIR"):
        return Path(os.path.expanduser(named))
    with suppress(OSError):
        here, node = Path.cwd(), os.environ.get("REPLIKV_NODE")
        for state in (directory / STATE_DIR for directory in (here, *here.parents)):
            if state.is_dir() and (state.parent == here or state.stat().st_uid == here.stat().st_uid):
                found = [path for path in sorted(state.iterdir()) if path.is_dir()]
                return max(found, key=lambda path: (path.name == node, _started_at(path)), default=None)
    return None


def _started_at(data_dir: Path) -> float:
    try:
        return (data_dir / "control.sock").stat().st_mtime
    except OSError:
        return 0.0


@contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a path to the socket that fits the system's length limit, even if the directory's path is long.

    Raise OSError if no such path is available.
    """
    if len(os.fsencode(path)) <= PATH_BYTES_MAX - 4:
        yield str(path)
        return
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def control_path(data_dir: Path | None, setting: str) -> Path | None:
    """Resolve ``Settings.control_socket`` to a path.

    Return None if the peer has no control socket, or if the platform does not support Unix sockets.
    """
    if not setting or not hasattr(socket, "AF_UNIX"):
        return None
    path = Path(setting) if data_dir is None else data_dir.absolute() / setting
    return path if path.is_absolute() else None
