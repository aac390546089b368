"""Linux file system calls, and their equivalents on macOS and Windows.

Implementations are chosen by feature detection, and the checks of ``sys.platform`` are for type checkers. All functions
may raise OSError, which ``filesystem.py`` converts to StorageError. A failed sync must never be retried, because Linux
may then report success without writing anything. The peer stops instead, and rewrites the end of its log at the next
start.

macOS and Windows are supported for development only:

- macOS syncs with the slower ``F_FULLFSYNC``, and Windows with ``FlushFileBuffers``.
- Windows has no call that makes file names durable, so whether they survive a power failure depends on the file system.
- Windows locks a byte of the ``lock`` file instead of using ``flock``.
- Windows cannot delete an old snapshot while it is being read, so a later snapshot deletes it.
- Neither has ``TCP_USER_TIMEOUT``, so only keep-alive closes a connection to a host that has vanished.

See ``docs/disks.md`` for what replikv requires of a disk.
"""

import errno
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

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
"""The flag to pass to every ``os.open`` call so that Windows does not translate line endings."""

OPEN_FILES_ARE_PINNED: Final = fcntl is None
"""Whether the system forbids renaming or removing an open file or its parent directories. This is true on Windows, the
only platform without ``fcntl``."""

_LOCKED_BYTE: Final = 1 << 30
"""The offset of the byte to lock on Windows. The offset is far past the end of the file, because other processes cannot
read a locked byte."""

_NOT_SUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})


if sys.platform != "win32" and hasattr(os, "pread"):

    def read_at(descriptor: int, length: int, offset: int) -> bytes:
        """Read up to ``length`` bytes at ``offset``."""
        return os.pread(descriptor, length, offset)

    def write_at(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write at ``offset``, and return the number of bytes written."""
        return os.pwrite(descriptor, data, offset)

else:
    # Seeking and reading are separate calls. This is safe because storage never uses a descriptor from two threads
    # concurrently.

    def read_at(descriptor: int, length: int, offset: int) -> bytes:
        """Read up to ``length`` bytes at ``offset``."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, length)

    def write_at(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> int:
        """Write at ``offset``, and return the number of bytes written."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)


def sync(descriptor: int) -> None:
    """Make the file's contents and size durable.

    On macOS, ``fsync`` only passes the data to the drive, which may keep it in a volatile cache and reorder the writes
    (see the man page). F_FULLFSYNC also makes the drive flush that cache. On file systems that do not support
    F_FULLFSYNC, such as network shares, this falls back to ``fsync``.
    """
    full = getattr(fcntl, "F_FULLFSYNC", None)
    if sys.platform != "win32" and full is not None:
        try:
            fcntl.fcntl(descriptor, full)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise  # never retry a failed sync, not even with fsync
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the file's contents durable."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the directory's entries durable. Does nothing on Windows, which has no such call."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def try_lock(descriptor: int) -> bool:
    """Lock the file until it is closed. Return False if another descriptor holds the lock, even in this process."""
    if sys.platform == "win32" or (not TYPE_CHECKING and fcntl is None):
        os.lseek(descriptor, _LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
        return True
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def user_id() -> int | None:
    """Return the process's effective user id, or None on Windows, which has no numeric user ids."""
    return os.geteuid() if hasattr(os, "geteuid") else None
