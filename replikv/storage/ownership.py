"""Creates files and directories that belong to the owner of their parent directory, even when root creates them.

Root often runs commands against a service's data directory, with ``sudo`` or ``docker exec``. A file that only root
could open would stop the service from starting. Ownership is set as each file is created, so it is also correct while
the command is running and after the command is killed.

A service need not own the top of its data directory: with Kubernetes's ``fsGroup``, a volume belongs to root and is
group-writable. Entries there go to the owner of the log, who already has all of the data. That rule applies only within
:func:`data_directory`, or anyone could claim root's files in ``/tmp`` by creating ``/tmp/wal``.

With ``gunicorn --preload --user``, a new data directory belongs to the workers' user (``cluster/state_dir.py``).

The directory's owner may rename or replace entries at any time. Only entries that this process has just created are
therefore changed, through descriptors and without following symbolic links.
"""

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replikv.storage.system_calls import user_id

__all__ = ["create_directory", "data_directory", "give_to_parent_owner", "open_file", "write_file"]

_data_directories: Final[list[str]] = []


@contextlib.contextmanager
def data_directory(path: Path) -> Iterator[None]:
    """Treat the path as a data directory, in all threads, until the ``with`` block exits. Does no I/O."""
    _data_directories.append(str(path))
    try:
        yield
    finally:
        _data_directories.remove(str(path))


def open_file(path: str | os.PathLike[str], flags: int, mode: int = 0o600) -> int:
    """Like ``os.open``. Can be used as the ``opener`` of ``open``."""
    if user_id() != 0 or not flags & os.O_CREAT:
        return os.open(path, flags, mode)
    path = Path(path)
    with _opened(path.parent) as parent:
        try:
            descriptor = os.open(path.name, flags | os.O_EXCL, mode, dir_fd=parent)
        except FileExistsError:
            return os.open(path, flags, mode)
        _inherit(descriptor, parent, path.parent)
        return descriptor


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Like ``Path.write_bytes``."""
    with open(path, "wb", opener=lambda name, flags: open_file(name, flags, mode)) as file:
        file.write(data)


def create_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory unless it exists. Its parent must exist."""
    if sys.platform == "win32" or user_id() != 0:
        path.mkdir(mode, exist_ok=True)
    elif not path.is_dir():
        with _opened(path.parent) as parent:
            try:
                os.mkdir(path.name, mode, dir_fd=parent)
            except FileExistsError:
                if not path.is_dir():
                    raise
                return
            with _opened(path.name, os.O_NOFOLLOW, parent) as created:
                _inherit(created, parent, path.parent)


def give_to_parent_owner(socket: Path) -> None:
    """Change the owner of a Unix socket that this process has just bound. A socket cannot be opened like a file."""
    if sys.platform == "linux" and user_id() == 0 and hasattr(os, "O_PATH"):
        with (
            _opened(socket.parent) as parent,
            _closing(os.open(socket.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)) as bound,
        ):
            if (path := Path(f"/proc/self/fd/{bound}")).is_socket():
                _inherit(path, parent, socket.parent)


def _inherit(entry: int | Path, parent: int, parent_path: Path) -> None:
    owner = _service_owner(parent) if str(parent_path) in _data_directories else os.fstat(parent)
    if sys.platform != "win32" and owner.st_uid != 0:
        with contextlib.suppress(OSError):  # some file systems and containers do not allow even root to do this
            os.chown(entry, owner.st_uid, owner.st_gid)


def _service_owner(directory: int) -> os.stat_result:
    for name in ("wal", "snapshots"):  # either may be a link to another disk
        with contextlib.suppress(OSError):
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                return status if status.st_uid != 0 else os.fstat(directory)
    return os.fstat(directory)


def _opened(directory: Path | str, flags: int = 0, parent: int | None = None) -> contextlib.AbstractContextManager[int]:
    return _closing(os.open(directory, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0) | flags, dir_fd=parent))


@contextlib.contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)
