"""The file system interface that storage uses for all reads and writes.

:class:`OsFileSystem` is the real implementation. Tests replace it with a simulated disk that injects faults. In both,
only ``fdatasync`` and ``fsync`` make file contents durable, and only ``sync_directory`` makes directory entries
durable. Every OSError is converted to a ``StorageError`` that names the file and says what to do, or to a
``StorageFullError`` if the disk is full.
"""

import abc
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from replikv.errors import InternalError, StorageError
from replikv.process.forks import register_at_fork
from replikv.storage import ownership, system_calls, volumes
from replikv.storage.base import NoDescriptorError, StorageFullError

__all__ = [
    "FULL_ERRNOS",
    "SECTOR_BYTES",
    "TEMPORARY_SUFFIX",
    "File",
    "FileSystem",
    "OsFile",
    "OsFileSystem",
    "ReadOnlyFileSystem",
    "directory_sync_error",
    "remove_temporaries",
    "storage_error",
]


SECTOR_BYTES: Final = 512
"""The number of bytes that a disk writes atomically. etcd and SQLite also assume 512. Disks with 4096-byte sectors give
a stronger guarantee."""

TEMPORARY_SUFFIX: Final = ".tmp"
"""The suffix of unfinished files. They contain no acknowledged data and are removed at the next startup."""

FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})
_DENIED: Final = frozenset({errno.EACCES, errno.EPERM})
_WRONG_PATH: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG})

DESCRIPTOR_WAIT_S: Final = 5.0
"""How long to wait for a free file descriptor when opening a directory."""
DESCRIPTOR_RETRY_S: Final = 0.05


class File(abc.ABC):
    """An open file with positional I/O. ``fdatasync`` makes its contents durable, but not its directory entry."""

    @abc.abstractmethod
    def size(self) -> int:
        """Return the file size in bytes."""

    @abc.abstractmethod
    def pread(self, length: int, offset: int) -> bytes:
        """Read ``length`` bytes at ``offset``. Fewer bytes are returned only at the end of the file."""

    @abc.abstractmethod
    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        """Write all of ``data`` at ``offset``. If this raises, any part of the data may have been written."""

    @abc.abstractmethod
    def fdatasync(self) -> None:
        """Make the contents durable. After an error their durability is unknown, so never sync the same file again."""

    @abc.abstractmethod
    def fsync(self) -> None:
        """Make the contents and the file size durable. See ``fdatasync`` for how to handle errors."""

    @abc.abstractmethod
    def is_at_path(self) -> bool:
        """Return whether the original path still refers to this file, or True if that cannot be determined."""

    @abc.abstractmethod
    def try_lock(self) -> bool:
        """Lock the file until it is closed. Return False if this or another process already holds the lock."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the file. This method is idempotent."""


class FileSystem(abc.ABC):
    """Opens, renames and removes files. Changes to directory entries are durable once the directory is synced."""

    open_files_are_pinned: bool = False
    """Whether the system forbids renaming or removing an open file or its parent directories, as Windows does."""
    creates_atomically: bool = False
    """Whether a new file appears, complete, only when it is synced, as in an object store."""

    @abc.abstractmethod
    def open(self, path: Path, *, create: bool = False) -> File:
        """Open a file for reading and writing. With ``create``, a missing file is created empty."""

    @abc.abstractmethod
    def rename(self, source: Path, target: Path) -> None:
        """Rename a file within its directory, replacing any existing file with the target name."""

    @abc.abstractmethod
    def unlink(self, path: Path) -> None:
        """Remove a file.

        If the file is open, it remains readable. However, if ``open_files_are_pinned`` is true, the call fails instead.
        """

    @abc.abstractmethod
    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names of the directory's entries."""

    def exists(self, path: Path) -> bool:
        """Return whether the file or directory exists, or True if that cannot be determined."""
        return path.name in self.list_directory(path.parent)

    @abc.abstractmethod
    def free_bytes(self, path: Path) -> int | None:
        """Return the free space in bytes on the directory's disk, or None if it cannot be determined."""

    @abc.abstractmethod
    def make_directory(self, path: Path) -> None:
        """Durably create the directory and any missing parents."""

    @abc.abstractmethod
    def sync_directory(self, path: Path) -> None:
        """Make the directory's entries durable.

        This never raises StorageFullError. After a failure it is unknown which entries are durable, so a successful
        retry would prove nothing.
        """


class OsFile(File):
    """A real file, accessed through a file descriptor."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor
        register_at_fork(self)

    def size(self) -> int:
        """Implement :meth:`File.size`."""
        try:
            return os.fstat(self._descriptor).st_size
        except OSError as error:
            raise storage_error("read the size of", self.path, error) from error

    def pread(self, length: int, offset: int) -> bytes:
        """Implement :meth:`File.pread`."""
        parts: list[bytes] = []
        try:
            while length > 0:
                part = system_calls.read_at(self._descriptor, length, offset)
                if not part:
                    break
                parts.append(part)
                length -= len(part)
                offset += len(part)
        except OSError as error:
            raise storage_error("read", self.path, error) from error
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        """Implement :meth:`File.pwrite`."""
        try:
            written = system_calls.write_at(self._descriptor, data, offset)
            while written < len(data):
                written += system_calls.write_at(self._descriptor, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise storage_error("write to", self.path, error) from error

    def fdatasync(self) -> None:
        """Implement :meth:`File.fdatasync`."""
        try:
            system_calls.sync_data(self._descriptor)
        except OSError as error:
            raise storage_error("sync", self.path, error) from error

    def fsync(self) -> None:
        """Implement :meth:`File.fsync`."""
        try:
            system_calls.sync(self._descriptor)
        except OSError as error:
            raise storage_error("sync", self.path, error) from error

    def is_at_path(self) -> bool:
        """Implement :meth:`File.is_at_path`."""
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self._descriptor))
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            return True

    def try_lock(self) -> bool:
        """Implement :meth:`File.try_lock`."""
        try:
            return system_calls.try_lock(self._descriptor)
        except OSError as error:
            raise storage_error("lock", self.path, error) from error

    def close(self) -> None:
        """Implement :meth:`File.close`."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copy of the descriptor. The parent keeps the lock."""
        self.close()


class OsFileSystem(FileSystem):
    """The real file system.

    What root creates belongs to the owner of the parent directory (see ``ownership.py``). With ``private``, files
    belong to root instead.
    """

    open_files_are_pinned = system_calls.OPEN_FILES_ARE_PINNED
    _private = False

    def __init__(self, *, private: bool = False) -> None:
        self._private = private

    def open(self, path: Path, *, create: bool = False) -> File:
        """Implement :meth:`FileSystem.open`."""
        flags = os.O_RDWR | system_calls.BINARY | (os.O_CREAT if create else 0)
        try:
            return OsFile(path, (os.open if self._private else ownership.open_file)(path, flags, 0o600))
        except OSError as error:
            raise storage_error("open", path, error) from error

    def free_bytes(self, path: Path) -> int | None:
        """Implement :meth:`FileSystem.free_bytes`. Disk quotas are not taken into account."""
        return volumes.free_bytes(path)

    def rename(self, source: Path, target: Path) -> None:
        """Implement :meth:`FileSystem.rename`."""
        try:
            source.replace(target)
        except OSError as error:
            raise storage_error(f"rename {source} to", target, error) from error

    def unlink(self, path: Path) -> None:
        """Implement :meth:`FileSystem.unlink`."""
        try:
            path.unlink()
        except OSError as error:
            raise storage_error("remove", path, error) from error

    def list_directory(self, path: Path) -> list[str]:
        """Implement :meth:`FileSystem.list_directory`."""
        try:
            return sorted(_wait_for_descriptor(os.listdir, path))
        except OSError as error:
            raise storage_error("list", path, error) from error

    def exists(self, path: Path) -> bool:
        """Implement :meth:`FileSystem.exists`. This does not need a file descriptor."""
        try:
            os.stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError:
            pass
        return True

    def make_directory(self, path: Path) -> None:
        """Implement :meth:`FileSystem.make_directory`."""
        missing: list[Path] = []
        try:
            while not path.is_dir() and path != path.parent:  # stop at the root, which may be a nonexistent drive
                missing.append(path)
                path = path.parent
            for path in reversed(missing):
                ownership.create_directory(path)
                self.sync_directory(path.parent)
        except StorageError:
            raise
        except OSError as error:
            raise storage_error("create the directory", path, error) from error

    def sync_directory(self, path: Path) -> None:
        """Implement :meth:`FileSystem.sync_directory`."""
        try:
            _wait_for_descriptor(system_calls.sync_directory, path)
        except OSError as error:
            raise directory_sync_error(path, error) from error


class ReadOnlyFileSystem(OsFileSystem):
    """A read-only view of the real file system. It needs no write permission and rejects all changes."""

    def open(self, path: Path, *, create: bool = False) -> File:
        """Implement :meth:`FileSystem.open`. The file is opened read-only."""
        if create:
            raise InternalError(f"cannot create {path}: this file system is read-only")
        try:
            return OsFile(path, os.open(path, os.O_RDONLY | system_calls.BINARY))
        except OSError as error:
            raise storage_error("open", path, error) from error

    def rename(self, source: Path, target: Path) -> None:
        """Raise InternalError, because the file system is read-only."""
        raise InternalError(f"cannot rename {source} to {target}: this file system is read-only")

    def unlink(self, path: Path) -> None:
        """Raise InternalError, because the file system is read-only."""
        raise InternalError(f"cannot remove {path}: this file system is read-only")

    def make_directory(self, path: Path) -> None:
        """Raise InternalError, because the file system is read-only."""
        raise InternalError(f"cannot create the directory {path}: this file system is read-only")

    def sync_directory(self, path: Path) -> None:
        """Raise InternalError, because the file system is read-only."""
        raise InternalError(f"cannot sync {path}: this file system is read-only")


def remove_temporaries(filesystem: FileSystem, directory: Path, *, keep: str = "") -> None:
    """Remove the unfinished files that a crash left in the directory."""
    for name in filesystem.list_directory(directory):
        if name.endswith(TEMPORARY_SUFFIX) and name != keep:
            filesystem.unlink(directory / name)


def _wait_for_descriptor[T](call: Callable[[Path], T], path: Path) -> T:
    """Call a function that opens a directory, retrying while the process is out of file descriptors.

    Retrying is necessary because the caller may be in the middle of a directory update that it cannot abandon.
    """
    deadline = time.monotonic() + DESCRIPTOR_WAIT_S
    while True:
        try:
            return call(path)
        except OSError as error:
            if error.errno not in _NO_DESCRIPTOR or time.monotonic() >= deadline:
                raise
        time.sleep(DESCRIPTOR_RETRY_S)


def storage_error(attempt: str, path: Path, error: OSError) -> StorageError:
    """Convert an OSError to a StorageError that names the operation and the file, and says what to do."""
    reason = f"cannot {attempt} {path}: {error.strerror or error}"
    if error.errno in FULL_ERRNOS:
        return StorageFullError(f"{reason}; free some space on that disk. No data was lost")
    if error.errno in _NO_DESCRIPTOR:
        return NoDescriptorError(
            f"{reason}; the process has reached its open file limit: close some files, or raise the limit (ulimit -n,"
            " or LimitNOFILE= in systemd). No data was lost"
        )
    if error.errno == errno.EFBIG:
        return StorageError(
            f"{reason}; the file would exceed the size limit: raise the process's limit (ulimit -f, or LimitFSIZE= in"
            " systemd) or the file system's limit, then restart this peer"
        )
    if error.errno == errno.EROFS:
        return StorageError(
            f"{reason}; the file system is mounted read-only, or the kernel remounted it read-only after a disk error:"
            " check the mount and the kernel log, then restart this peer"
        )
    if error.errno in _DENIED:
        denied = path if os.path.lexists(path) and not os.access(path, os.R_OK | os.W_OK) else path.parent
        return StorageError(
            f"{reason}; the process must be able to read and write {denied}: change its permissions or owner, unless"
            " another process uses it: processes that share a data directory must run as the same user"
        )
    if error.errno in _WRONG_PATH:
        return StorageError(f"{reason}; check the path: one of its components is missing or is not a directory")
    return StorageError(f"{reason}; check the disk and the kernel log before you restart this peer")


def directory_sync_error(path: Path, error: OSError) -> StorageError:
    """Build the StorageError for a failed directory sync, which is fatal even if the cause is a full disk."""
    if error.errno in FULL_ERRNOS | _NO_DESCRIPTOR:
        return StorageError(
            f"cannot sync the directory {path}: {error.strerror or error}; a failed sync cannot be retried: fix the"
            " cause, then restart this peer"
        )
    return storage_error("sync the directory", path, error)
