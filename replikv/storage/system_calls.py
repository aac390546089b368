"""System calls for files: those of Linux, and their replacements on macOS and Windows.

Each choice depends on which functions exist, not on the name of the system. ``docs/recovery.md`` says what that means
for durability. All functions raise OSError; ``filesystem.py`` turns it into StorageError.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]
    import msvcrt

__all__ = [
    "BINARY",
    "OPEN_FILES_ARE_PINNED",
    "read_at",
    "sync",
    "sync_data",
    "sync_directory",
    "try_lock",
    "user_id",
    "write_at",
]

BINARY: Final[int] = getattr(os, "O_BINARY", 0)
"""A flag for each ``os.open``. Without it, Windows converts line ends."""

OPEN_FILES_ARE_PINNED: Final = fcntl is None
"""Whether open files, and the directories above them, can be neither renamed nor removed. True on Windows, the only
system without ``fcntl``."""

_LOCKED_BYTE: Final = 1 << 30
"""The byte to lock on Windows. Others cannot read a locked byte there, so it lies far behind the end of the file."""

_NOT_SUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})


if hasattr(os, "pread"):

    def read_at(descriptor: int, length: int, offset: int) -> bytes:
        """Up to ``length`` bytes from ``offset``."""
        return os.pread(descriptor, length, offset)

    def write_at(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write from ``offset`` on; how many bytes were written."""
        return os.pwrite(descriptor, data, offset)

else:
    # Seek and read are two calls. That is safe, because storage never uses a descriptor in two threads at a time.

    def read_at(descriptor: int, length: int, offset: int) -> bytes:
        """Up to ``length`` bytes from ``offset``."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, length)

    def write_at(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write from ``offset`` on; how many bytes were written."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)


def sync(descriptor: int) -> None:
    """Make the bytes and the length durable.

    On macOS, ``fsync`` hands them to the drive, which may keep them in its volatile cache and write them in another
    order (see its manual page). F_FULLFSYNC also makes the drive flush that cache. Some file systems, network shares
    among them, do not support F_FULLFSYNC: there ``fsync`` must do.
    """
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:
        try:
            fcntl.fcntl(descriptor, full)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise  # a failed sync is not repeated, not even with fsync
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the bytes durable."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the names in the directory durable. Does nothing on Windows, which has no such call."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def try_lock(descriptor: int) -> bool:
    """Lock the file until it is closed. False if another descriptor has it locked, also one of this process."""
    try:
        if fcntl is not None:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
    except BlockingIOError:
        return False
    os.lseek(descriptor, _LOCKED_BYTE, os.SEEK_SET)
    try:
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
    except PermissionError:
        return False
    return True


def user_id() -> int | None:
    """The user id that this process runs as. None on Windows, where users have no numeric ids."""
    return os.geteuid() if hasattr(os, "geteuid") else None
