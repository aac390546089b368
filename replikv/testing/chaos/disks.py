"""Disks that a chaos run can fill up or stall.

Each disk is a small in-memory file system, if the OS allows mounting one. Otherwise, the process's filesystem layer
simulates a full disk by rejecting writes. Stalls are always simulated in that layer.
"""

import contextlib
import errno
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

import trio

from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import File, OsFile, OsFileSystem
from replikv.storage.system_calls import BINARY

__all__ = ["Disk", "FlaggedFileSystem"]

DISK_BYTES: Final = 24 * 1024 * 1024
"""The disk size: enough for a few log segments and snapshots, but small enough to fill in milliseconds."""

BALLAST_BYTES: Final = 64 * 1024
"""The size of each write used to fill the disk. The last write is truncated to the remaining space."""


HANG_POLL_INTERVAL_S: Final = 0.01
"""How often a blocked call checks whether it may continue."""


class Disk:
    """The disk of one node. It exists until :meth:`close` is called.

    The disk is a separate tmpfs. It is filled by writing a file next to the node's data directory, after which every
    write fails with a real kernel error. The file system has no mount point and is reachable only through a file
    descriptor of this process, so it disappears no matter how the process exits. If mounting is not allowed, or with
    ``mount=False``, the node's processes instead check for a flag file before each write and reject the write
    themselves.
    """

    def __init__(self, path: Path, *, mount: bool = True) -> None:
        self._path = path
        path.mkdir(parents=True)
        self._descriptor = _mount(path) if mount else None
        root = path if self._descriptor is None else Path(f"/proc/{os.getpid()}/fd/{self._descriptor}")
        self.data_dir = root / "data"
        self.flag = root / "full"
        """This file exists while the disk is full."""
        self.hangs = path.with_suffix(".hangs")
        """The path of a flag file that exists while I/O calls are blocked. The file is stored outside the test disk,
        because that disk may be full."""
        self._room = trio.Event()
        self._room.set()

    @property
    def mounted(self) -> bool:
        """Whether the disk is a separate file system."""
        return self._descriptor is not None

    def fill(self) -> None:
        """Fill the disk. This blocks for a few milliseconds, so call it in a thread."""
        self._room = trio.Event()
        with contextlib.suppress(OSError), self.flag.open("wb", buffering=0) as ballast:
            while self.mounted:
                ballast.write(bytes(BALLAST_BYTES))

    def drain(self) -> None:
        """Free the space that :meth:`fill` used."""
        self.flag.unlink(missing_ok=True)
        self._room.set()

    async def wait_for_space(self) -> None:
        """Wait until the disk is no longer full."""
        await self._room.wait()

    def hang(self) -> None:
        """Block all writes and syncs until :meth:`resume` is called."""
        self.hangs.touch()

    def resume(self) -> None:
        """Let blocked calls continue."""
        self.hangs.unlink(missing_ok=True)

    def change(self) -> bool:
        """Replace all files with copies, as if they were moved to another host. Return False if the disk is full."""
        if not self._room.is_set():
            return False
        aside = self._path.with_suffix(".copy")
        _copy(self.data_dir, aside)
        shutil.rmtree(self.data_dir)
        _copy(aside, self.data_dir)
        shutil.rmtree(aside)
        return True

    def wipe(self) -> None:
        """Remove all data."""
        self.drain()
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def close(self) -> None:
        """Copy the file system's contents to a regular directory, then remove the file system."""
        self.resume()
        if self._descriptor is None:
            return
        self.drain()
        _copy(self.data_dir.parent, self._path)
        os.close(self._descriptor)
        self._descriptor = None


def _copy(source: Path, target: Path) -> None:
    """Copy a directory, skipping any control socket left by a killed peer, because sockets cannot be copied."""

    def sockets(directory: str, names: list[str]) -> list[str]:
        return [name for name in names if (Path(directory) / name).is_socket()]

    shutil.copytree(source, target, ignore=sockets, dirs_exist_ok=True)


def _mount(path: Path) -> int | None:
    """Mount a new file system and return a file descriptor for it, or None if mounting is not allowed."""
    mount, unmount = shutil.which("mount"), shutil.which("umount")
    if mount is None or unmount is None:
        return None
    command = [mount, "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "tmpfs", str(path)]
    if subprocess.run(command, capture_output=True, check=False).returncode:  # noqa: S603
        return None
    try:
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY)  # type: ignore[attr-defined, unused-ignore]
    finally:
        # After the lazy unmount, the file system has no path and is freed when its last descriptor is closed.
        subprocess.run([unmount, "-l", str(path)], check=True)  # noqa: S603


class FlaggedFileSystem(OsFileSystem):
    """A file system that rejects writes while the ``full`` file exists and blocks them while ``hangs`` exists."""

    def __init__(self, *, full: Path | None, hangs: Path) -> None:
        self._full = full
        self._hangs = hangs

    def open(self, path: Path, *, create: bool = False) -> File:
        """Implement :meth:`FileSystem.open`."""
        if create and not path.exists():
            self._check(path)
        super().open(path, create=create).close()
        return _FlaggedFile(path, self._full, self._hangs)

    def free_bytes(self, path: Path) -> int | None:
        """Implement :meth:`FileSystem.free_bytes`."""
        return 0 if self._full is not None and self._full.exists() else super().free_bytes(path)

    def _check(self, path: Path) -> None:
        if self._full is not None and self._full.exists():
            raise StorageFullError(f"cannot create {path}: {os.strerror(errno.ENOSPC)}")


class _FlaggedFile(OsFile):
    def __init__(self, path: Path, full: Path | None, hangs: Path) -> None:
        super().__init__(path, os.open(path, os.O_RDWR | BINARY))
        self._full = full
        self._hangs = hangs

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        """Implement :meth:`File.pwrite`."""
        self._hang()
        if self._full is not None and self._full.exists():
            raise StorageFullError(f"cannot write {self.path}: {os.strerror(errno.ENOSPC)}")
        super().pwrite(data, offset)

    def fdatasync(self) -> None:
        """Implement :meth:`File.fdatasync`."""
        self._hang()
        super().fdatasync()

    def fsync(self) -> None:
        """Implement :meth:`File.fsync`."""
        self._hang()
        super().fsync()

    def _hang(self) -> None:
        while self._hangs.exists():
            time.sleep(HANG_POLL_INTERVAL_S)
