"""The file system interface, through which storage does all its reads and writes.

:class:`OsFileSystem` is the real one. Tests replace it by a simulated disk, where they inject faults. In both, only
``fdatasync`` and ``fsync`` make the bytes of a file durable, and only ``sync_directory`` makes names durable.
Each OSError becomes a ``StorageError`` that names the file and says what to do, or a ``StorageFullError`` if the disk
is full.
"""

from __future__ import annotations

import abc
import errno
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from replikv.errors import InternalError, StorageError
from replikv.process.forks import register_at_fork
from replikv.storage import system_calls
from replikv.storage.base import NoDescriptorError, StorageFullError
from replikv.storage.uring import IoUring

__all__ = [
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

T = TypeVar("T")

SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically. etcd and SQLite assume 512, too; disks with sectors of 4096 promise more."""

TEMPORARY_SUFFIX: Final = ".tmp"
"""The suffix of unfinished files. No acknowledged data is in them, and the next start removes them."""

_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_DESCRIPTOR: Final = frozenset({errno.EMFILE, errno.ENFILE})
_DENIED: Final = frozenset({errno.EACCES, errno.EPERM})
_WRONG_PATH: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG})

DESCRIPTOR_WAIT_S: Final = 5.0
"""How long to wait until the process has a free file descriptor to open a directory."""
DESCRIPTOR_RETRY_S: Final = 0.05


class File(abc.ABC):
    """An open file, read and written at offsets. ``fdatasync`` makes the written bytes durable, but not the name."""

    @abc.abstractmethod
    def size(self) -> int:
        """The length in bytes."""

    @abc.abstractmethod
    def pread(self, length: int, offset: int) -> bytes:
        """``length`` bytes from ``offset``; fewer only at the end of the file."""

    @abc.abstractmethod
    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        """Write all of ``data``. If this raises, any part of the data may have been written."""

    @abc.abstractmethod
    def fdatasync(self) -> None:
        """Make the bytes durable. After an error it is unknown which are: never sync the same file again."""

    @abc.abstractmethod
    def fsync(self) -> None:
        """Make the bytes and the length durable. For errors, see ``fdatasync``."""

    @abc.abstractmethod
    def is_at_path(self) -> bool:
        """Whether the path that the file was opened by still leads to it. True if that cannot be found out."""

    @abc.abstractmethod
    def try_lock(self) -> bool:
        """Lock the file until it is closed. False if it is locked already, by another process or by this one."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the file. A second call does nothing."""


class FileSystem(abc.ABC):
    """Opens, renames and removes files. A change of names is durable once their directory was synced."""

    open_files_are_pinned: bool = False
    """Whether open files, and the directories above them, can be neither renamed nor removed (as on Windows)."""

    @abc.abstractmethod
    def open(self, path: Path, *, create: bool = False) -> File:
        """Open a file for reading and writing. With ``create``, a missing file is created empty."""

    @abc.abstractmethod
    def rename(self, source: Path, target: Path) -> None:
        """Rename a file within its directory. A file that has the new name is replaced."""

    @abc.abstractmethod
    def unlink(self, path: Path) -> None:
        """Remove a file. If it is open, it stays readable; with ``open_files_are_pinned`` this fails instead."""

    @abc.abstractmethod
    def list_directory(self, path: Path) -> list[str]:
        """The names in the directory, sorted."""

    def exists(self, path: Path) -> bool:
        """Whether a file or directory has this name. True if that cannot be found out."""
        return path.name in self.list_directory(path.parent)

    @abc.abstractmethod
    def free_bytes(self, path: Path) -> int | None:
        """Free bytes on the disk of the directory. None if that cannot be found out."""

    @abc.abstractmethod
    def make_directory(self, path: Path) -> None:
        """Create the directory and its parents, durably, unless they exist."""

    @abc.abstractmethod
    def sync_directory(self, path: Path) -> None:
        """Make the names in the directory durable.

        An error is never a StorageFullError: it is unknown which names are durable, so a retry would prove nothing.
        """


class OsFile(File):
    """A file of the operating system."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor
        register_at_fork(self)

    def size(self) -> int:
        """As :meth:`File.size`."""
        try:
            return os.fstat(self._descriptor).st_size
        except OSError as error:
            raise storage_error("read the size of", self.path, error) from error

    def pread(self, length: int, offset: int) -> bytes:
        """As :meth:`File.pread`."""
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
        """As :meth:`File.pwrite`."""
        try:
            written = system_calls.write_at(self._descriptor, data, offset)
            while written < len(data):
                written += system_calls.write_at(self._descriptor, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise storage_error("write to", self.path, error) from error

    def fdatasync(self) -> None:
        """As :meth:`File.fdatasync`."""
        try:
            system_calls.sync_data(self._descriptor)
        except OSError as error:
            raise storage_error("sync", self.path, error) from error

    def fsync(self) -> None:
        """As :meth:`File.fsync`."""
        try:
            system_calls.sync(self._descriptor)
        except OSError as error:
            raise storage_error("sync", self.path, error) from error

    def begin_write(self, ring: IoUring, data: bytearray, offset: int) -> bool:
        """As :meth:`IoUring.begin`."""
        try:
            return ring.begin(self._descriptor, data, offset)
        except OSError as error:
            raise storage_error("write to", self.path, error) from error

    def end_write(self, ring: IoUring) -> bool:
        """As :meth:`IoUring.end`."""
        try:
            return ring.end()
        except OSError as error:
            raise storage_error("sync", self.path, error) from error

    def is_at_path(self) -> bool:
        """As :meth:`File.is_at_path`."""
        try:
            return os.path.samestat(os.stat(self.path), os.fstat(self._descriptor))
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            return True

    def try_lock(self) -> bool:
        """As :meth:`File.try_lock`."""
        try:
            return system_calls.try_lock(self._descriptor)
        except OSError as error:
            raise storage_error("lock", self.path, error) from error

    def close(self) -> None:
        """As :meth:`File.close`."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _after_fork_in_child(self) -> None:
        """Called in a forked child. Closes its copy of the descriptor; the parent keeps the lock."""
        self.close()


class OsFileSystem(FileSystem):
    """The file system of the operating system."""

    open_files_are_pinned = system_calls.OPEN_FILES_ARE_PINNED

    def open(self, path: Path, *, create: bool = False) -> File:
        """As :meth:`FileSystem.open`."""
        flags = os.O_RDWR | system_calls.BINARY | (os.O_CREAT if create else 0)
        try:
            return OsFile(path, os.open(path, flags, 0o600))
        except OSError as error:
            raise storage_error("open", path, error) from error

    def free_bytes(self, path: Path) -> int | None:
        """As :meth:`FileSystem.free_bytes`. Quotas are not counted."""
        try:
            return shutil.disk_usage(path).free
        except OSError:
            return None

    def rename(self, source: Path, target: Path) -> None:
        """As :meth:`FileSystem.rename`."""
        try:
            source.replace(target)
        except OSError as error:
            raise storage_error(f"rename {source} to", target, error) from error

    def unlink(self, path: Path) -> None:
        """As :meth:`FileSystem.unlink`."""
        try:
            path.unlink()
        except OSError as error:
            raise storage_error("remove", path, error) from error

    def list_directory(self, path: Path) -> list[str]:
        """As :meth:`FileSystem.list_directory`."""
        try:
            return sorted(_wait_for_descriptor(os.listdir, path))
        except OSError as error:
            raise storage_error("list", path, error) from error

    def exists(self, path: Path) -> bool:
        """As :meth:`FileSystem.exists`. Takes no file descriptor."""
        try:
            os.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:
            pass
        return True

    def make_directory(self, path: Path) -> None:
        """As :meth:`FileSystem.make_directory`."""
        missing: list[Path] = []
        try:
            while not path.is_dir() and path != path.parent:  # a drive may be missing
                missing.append(path)
                path = path.parent
            for path in reversed(missing):
                path.mkdir(mode=0o700, exist_ok=True)
                self.sync_directory(path.parent)
        except StorageError:
            raise
        except OSError as error:
            raise storage_error("make the directory", path, error) from error

    def sync_directory(self, path: Path) -> None:
        """As :meth:`FileSystem.sync_directory`."""
        try:
            _wait_for_descriptor(system_calls.sync_directory, path)
        except OSError as error:
            raise directory_sync_error(path, error) from error


class ReadOnlyFileSystem(OsFileSystem):
    """The file system of the operating system, read-only: needs no write permission, and rejects every change."""

    def open(self, path: Path, *, create: bool = False) -> File:
        """As :meth:`FileSystem.open`, for reading only."""
        if create:
            raise InternalError(f"cannot create {path}: this file system is read-only")
        try:
            return OsFile(path, os.open(path, os.O_RDONLY | system_calls.BINARY))
        except OSError as error:
            raise storage_error("open", path, error) from error

    def rename(self, source: Path, target: Path) -> None:
        """Raises InternalError, as every call that would change something."""
        raise InternalError(f"cannot rename {source} to {target}: this file system is read-only")

    def unlink(self, path: Path) -> None:
        """As :meth:`rename`."""
        raise InternalError(f"cannot remove {path}: this file system is read-only")

    def make_directory(self, path: Path) -> None:
        """As :meth:`rename`."""
        raise InternalError(f"cannot create the directory {path}: this file system is read-only")

    def sync_directory(self, path: Path) -> None:
        """As :meth:`rename`."""
        raise InternalError(f"cannot sync {path}: this file system is read-only")


def remove_temporaries(filesystem: FileSystem, directory: Path) -> None:
    """Remove the unfinished files that a crash left in the directory."""
    for name in filesystem.list_directory(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            filesystem.unlink(directory / name)


def _wait_for_descriptor(call: Callable[[Path], T], path: Path) -> T:
    """Call a function that opens a directory. While no file descriptor is free, wait and try again.

    The caller may be in the middle of a change of names, which cannot be given up half-way.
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
    """The StorageError for an OSError. It says what was attempted, with which file, and what to do."""
    reason = f"cannot {attempt} {path}: {error.strerror or error}"
    if error.errno in _FULL:
        return StorageFullError(f"{reason}; free some space on that disk. No data was lost")
    if error.errno in _NO_DESCRIPTOR:
        return NoDescriptorError(
            f"{reason}; the application has opened as many files as the process may: close some, or raise the limit"
            " (ulimit -n, or LimitNOFILE= of systemd). No data was lost"
        )
    if error.errno == errno.EFBIG:
        return StorageError(
            f"{reason}; the file would exceed the size limit: raise the limit of the process (ulimit -f, or LimitFSIZE="
            " of systemd), or that of the file system, then restart this peer"
        )
    if error.errno == errno.EROFS:
        return StorageError(
            f"{reason}; the file system is mounted read-only, or the kernel has made it so after an error of the disk:"
            " check the mount and the kernel's log, then restart this peer"
        )
    if error.errno in _DENIED:
        denied = path if os.path.lexists(path) and not os.access(path, os.R_OK | os.W_OK) else path.parent
        return StorageError(
            f"{reason}; the process must be able to read and write {denied}: change its permissions, or its owner"
        )
    if error.errno in _WRONG_PATH:
        return StorageError(f"{reason}; check the path: a part of it is missing, or is not a directory")
    return StorageError(f"{reason}; check the disk and the kernel's log before you restart this peer")


def directory_sync_error(path: Path, error: OSError) -> StorageError:
    """The StorageError for a failed sync of a directory. It is fatal even if the disk is full."""
    if error.errno in _FULL | _NO_DESCRIPTOR:
        return StorageError(
            f"cannot sync the directory {path}: {error.strerror or error}; a failed sync is not repeated: remove the"
            " cause, then restart this peer"
        )
    return storage_error("sync the directory", path, error)
