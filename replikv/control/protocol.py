"""The protocol of the control socket: lines of JSON on a Unix socket. ``docs/control.md`` describes it.

The peer begins with a line that has the version of the protocol. Each request is a line with an ``id``, the name of a
``call`` and its ``arguments``. Each answer has the id of its request, and one of

- ``item``: one of several results; more follow,
- ``result``: the call has ended,
- ``error``: the call has failed: the name of the error's class, and its ``message``.

A line with ``id`` and ``"cancel": true`` ends a call that lasts, such as a watch or a held lock.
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
"""The longest line. A value of 1 MiB takes up to 6 MiB in JSON."""

PATH_BYTES_MAX: Final = 107
"""Of the address of a Unix socket. Linux: 108 with the zero at its end. macOS has 104."""

STATE_DIR: Final = ".replikv"
LOCAL_NODE_DIR: Final = "local"
"""The default ``data_dir`` of ``Cluster.from_env()`` is in STATE: the node id, or LOCAL without any address."""


def default_data_dir() -> Path | None:
    """Where commands find the peer: REPLIKV_DATA_DIR, else the default of ``from_env`` in this directory or above it.

    Above it, only directories with the same owner count: anybody may put one into /tmp.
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
    """A path of the socket that the system accepts, also if the directory has a long name.

    Raises OSError if there is none.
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
    """The path of the socket by ``Settings.control_socket``; None without one, and on systems without Unix sockets."""
    if not setting or not hasattr(socket, "AF_UNIX"):
        return None
    path = Path(setting) if data_dir is None else data_dir.absolute() / setting
    return path if path.is_absolute() else None
