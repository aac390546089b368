"""The control socket protocol: JSON lines over a stream socket, as described in ``docs/format.md``.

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
from contextlib import contextmanager
from pathlib import Path
from typing import Final

__all__ = ["LINE_BYTES_MAX", "VERSION", "control_path", "short_path", "startup_path", "unix_socket", "worker_sockets"]

VERSION: Final = 1

LINE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum line length. A 1 MiB value can take up to 6 MiB as JSON."""

PATH_BYTES_MAX: Final = 107
"""The maximum length of a Unix socket path. Linux allows 108 bytes including the trailing null, and macOS 104."""


def unix_socket() -> socket.socket:
    """Return a new Unix socket. Raises OSError, always on Windows, where Python does not support them."""
    if (family := getattr(socket, "AF_UNIX", None)) is None:
        raise OSError("Python has no Unix sockets on this system")
    return socket.socket(family)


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
    """Resolve ``Settings.control_socket`` to a path. Return None if the peer has no control socket."""
    if not setting:
        return None
    path = Path(setting) if data_dir is None else data_dir.absolute() / setting
    return path if path.is_absolute() else None


def worker_sockets(data_dir: Path) -> list[Path]:
    """Return the control sockets of a directory's workers, including any that a killed worker left behind."""
    return sorted((data_dir / "workers").glob("[1-9]*/control.sock"))


def startup_path(path: Path) -> Path:
    """Return the socket that stands in for the control socket at ``path`` during a slow start, to explain the delay.

    It has its own name because programs wait for the control socket to find out that the cluster is open.
    """
    return path.with_name(path.name + ".tmp")
