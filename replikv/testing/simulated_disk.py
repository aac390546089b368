"""An in-memory disk that simulates lost and torn writes, bit flips, running out of space, and I/O errors.

It implements the interface in ``storage/filesystem.py`` and provides exactly the guarantees of that interface:

1.  ``fdatasync`` makes a file's data durable, and ``fsync`` also makes its length durable. Neither makes its directory
    entry durable.
2.  Creating, renaming or removing a file is durable once ``sync_directory`` has returned for its directory.
3.  Each 512-byte sector is written atomically. Any subset of the unsynced sectors may survive a crash, including an
    earlier version of a sector that was written twice. The same applies to directory changes, and a rename counts as a
    single change.
4.  After a failed sync, the OS marks the unwritten data as clean and never retries the write ("fsyncgate": Rebello et
    al., ATC '20). Reads may still return the data until it is evicted from the page cache. Directory changes remain
    pending, because journaling file systems either write them later or halt.

:meth:`SimulatedDisk.crash` simulates a power failure, whereas :meth:`SimulatedDisk.kill` only kills the process. All
choices come from the given random number generator and no real files are used, so a run is reproducible from its seed
and each call takes microseconds.
"""

import copy
import dataclasses
import errno
import fnmatch
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from random import Random
from typing import Final

from replikv.errors import InternalError, StorageError
from replikv.storage.filesystem import SECTOR_BYTES, File, FileSystem, directory_sync_error, storage_error

__all__ = ["Call", "PowerCut", "SimulatedDisk"]

Call = tuple[str, str]
"""An operation name (see :attr:`SimulatedDisk.calls`) and the name of the file or directory that it applies to."""

_SYNCS: Final = frozenset({"fdatasync", "fsync", "sync_directory"})


class PowerCut(BaseException):
    """Simulates the sudden death of the process. It is a BaseException so that no code handles it as a disk error."""


class SimulatedDisk(FileSystem):
    """A simulated disk, used by one process at a time until :meth:`kill` or :meth:`crash` terminates that process.

    ``files`` is the initial, durable content. ``capacity_bytes`` limits the total size of all files; None means no
    limit. ``ignored`` lists sync operations to turn into no-ops, which lets a test prove that it detects missing syncs.
    """

    def __init__(
        self,
        random: Random,
        *,
        files: Mapping[Path, bytes] | None = None,
        capacity_bytes: int | None = None,
        ignored: Collection[str] = (),
    ) -> None:
        if not _SYNCS.issuperset(ignored):
            raise ValueError(f"only syncs can be ignored, not {sorted(set(ignored) - _SYNCS)}")
        self.random = random
        self.capacity_bytes = capacity_bytes
        self.calls: list[Call] = []
        """A log of all calls except size queries, locks and closes: ``create``, ``open``, ``pread``, ``pwrite``,
        ``fdatasync``, ``fsync``, ``rename`` (with the new name), ``unlink``, ``list_directory``, ``make_directory``
        (once per missing directory) and ``sync_directory``. A test may clear the list at any time."""
        self.syncs_after_failure: list[Call] = []
        """The calls in which a process synced a file again after a failed sync. This list must stay empty."""
        self.on_stop: Callable[[], None] = lambda: None
        """Called when a :meth:`stop` fault terminates the process, just before PowerCut is raised."""
        self._ignored = frozenset(ignored)
        self._faults: list[_Fault] = []
        self._root = _Directory()
        self._root.ensure_directory(os.sep)
        self._process = 0
        self._off = False
        for path, data in (files or {}).items():
            self.put(path, data)

    # -- for tests -----------------------------------------------------------------------------------------------------

    def fail(
        self, error: int, operation: str = "*", name: str = "*", *, after: int = 0, times: int | None = None
    ) -> None:
        """Make matching calls fail with the errno ``error``.

        The first ``after`` matching calls succeed. Then ``times`` calls fail, or all of them if ``times`` is None.

        ``operation`` and ``name`` are glob patterns that are matched against the entries in :attr:`calls`. A failed
        ``pwrite`` may have written some of its leading sectors. A failed sync follows rule 4 in the module docstring.
        Any other failed call has no effect.
        """
        self._faults.append(_Fault(operation, name, after, times, error))

    def stop(self, operation: str = "*", name: str = "*", *, after: int = 0) -> None:
        """Terminate the process by raising PowerCut from a matching call, after skipping the first ``after`` matches.

        :meth:`crash` decides at random whether that call took effect. All further calls also raise PowerCut until
        :meth:`crash` or :meth:`kill` is called.
        """
        self._faults.append(_Fault(operation, name, after, 1, None))

    def heal(self) -> None:
        """Remove all faults that have not been triggered yet."""
        self._faults.clear()

    def crash(self) -> None:
        """Simulate a power failure and reboot. Synced data survives, along with a random subset of unsynced data."""
        self._end_process()
        # Make it likely that all sectors survive or none do. Deciding per sector would almost never produce either.
        share = self.random.choice((0.0, 0.1, 0.5, 0.9, 1.0, self.random.random()))
        self._root.crash(self.random, share)

    def kill(self) -> None:
        """Kill the process but leave the OS running. Only data from a failed sync can be lost."""
        self._end_process()
        self._root.evict(self.random)

    def read(self, path: Path) -> bytes:
        """Return a file's content as a reader would see it, without recording a call."""
        return bytes(self._file(path).data)

    def put(self, path: Path, data: bytes) -> None:
        """Durably set a file's content, creating any missing directories, without recording any calls.

        The file must not be open, and its directory entry must have no unsynced changes. The same applies to
        :meth:`remove`.
        """
        directory = self._root
        for part in _parts(path.parent):
            directory = directory.ensure_directory(part)
        directory.names[path.name] = directory.durable[path.name] = _Content(data)

    def remove(self, path: Path) -> None:
        """Durably remove a file or a whole directory, without recording any calls."""
        directory = self._directory(path.parent)
        del directory.names[path.name]
        directory.durable.pop(path.name, None)

    def flip(self, path: Path, position: int, mask: int) -> None:
        """Flip the bits in ``mask`` in one byte of a file, both on disk and in the page cache."""
        content = self._file(path)
        content.data[position] ^= mask
        if position < len(content.durable):
            content.durable[position] ^= mask

    def rot(self, path: Path) -> int:
        """Flip a random bit in a file and return the offset of the affected byte."""
        position = self.random.randrange(len(self._file(path).data))
        self.flip(path, position, 1 << self.random.randrange(8))
        return position

    def files(self) -> dict[Path, bytes]:
        """Return a dict that maps each file's path to its content, as a reader would see it."""
        found: dict[Path, bytes] = {}
        self._root.collect(Path(), found)
        return found

    def copy(self, random: Random) -> SimulatedDisk:
        """Return a copy of this disk for use by another process.

        The copy includes unsynced data, but not the pending faults or recorded calls.
        """
        other = SimulatedDisk(random, capacity_bytes=self.capacity_bytes, ignored=self._ignored)
        other._root = copy.deepcopy(self._root)
        other._process = self._process + 1
        other._root.unlock()
        return other

    # -- the file system -----------------------------------------------------------------------------------------------

    def open(self, path: Path, *, create: bool = False) -> File:
        """Implement :meth:`FileSystem.open`."""
        fault = self._call("create" if create else "open", path.name)
        if fault is not None and fault.error is not None:
            raise self._failure(fault, "open", path)
        directory = self._directory(path.parent, "open")
        content = directory.names.get(path.name)
        if content is None:
            if not create:
                raise self._absent(fault, "open", path)
            content = _Content()
            directory.change(None, (path.name, content))
        if isinstance(content, _Directory):
            raise storage_error("open", path, OSError(errno.EISDIR, os.strerror(errno.EISDIR)))
        if fault is not None:
            raise self._failure(fault, "open", path)
        return _OpenFile(self, path, content)

    def rename(self, source: Path, target: Path) -> None:
        """Implement :meth:`FileSystem.rename`."""
        fault = self._call("rename", target.name)
        if fault is None or fault.error is None:
            if source.parent != target.parent:
                raise InternalError(f"cannot rename {source} to {target}, which is in a different directory")
            directory = self._directory(source.parent, "rename")
            node = directory.names.get(source.name)
            if node is None:
                raise self._absent(fault, f"rename {source} to", target)
            directory.change((source.name, node), (target.name, node))
        if fault is not None:
            raise self._failure(fault, f"rename {source} to", target)

    def unlink(self, path: Path) -> None:
        """Implement :meth:`FileSystem.unlink`."""
        fault = self._call("unlink", path.name)
        if fault is None or fault.error is None:
            directory = self._directory(path.parent, "remove")
            node = directory.names.get(path.name)
            if node is None:
                raise self._absent(fault, "remove", path)
            directory.change((path.name, node), None)
        if fault is not None:
            raise self._failure(fault, "remove", path)

    def list_directory(self, path: Path) -> list[str]:
        """Implement :meth:`FileSystem.list_directory`."""
        fault = self._call("list_directory", path.name)
        if fault is not None:
            raise self._failure(fault, "list", path)
        return sorted(self._directory(path, "list").names)

    def free_bytes(self, path: Path) -> int | None:  # noqa: ARG002  # all directories are on the same disk
        """Implement :meth:`FileSystem.free_bytes`."""
        return None if self.capacity_bytes is None else max(self.capacity_bytes - self._used_bytes(), 0)

    def make_directory(self, path: Path) -> None:
        """Implement :meth:`FileSystem.make_directory`."""
        directory, above = self._root, Path()
        for part in _parts(path):
            found = directory.names.get(part)
            if found is None:
                fault = self._call("make_directory", part)
                if fault is None or fault.error is None:
                    found = _Directory()
                    directory.change(None, (part, found))
                if fault is not None:
                    raise self._failure(fault, "make the directory", above / part)
                self.sync_directory(above)
            if not isinstance(found, _Directory):
                raise storage_error("make the directory", path, OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR)))
            directory, above = found, above / part

    def sync_directory(self, path: Path) -> None:
        """Implement :meth:`FileSystem.sync_directory`."""
        fault = self._call("sync_directory", path.name)
        directory = self._directory(path, "sync the directory")
        if directory.sync_failed_in == self._process:
            self.syncs_after_failure.append(("sync_directory", path.name))
        if fault is None:
            if "sync_directory" not in self._ignored:
                directory.sync()
        elif fault.error is None:
            raise self._failure(fault, "sync the directory", path)
        else:
            directory.sync_failed_in = self._process
            raise directory_sync_error(path, OSError(fault.error, os.strerror(fault.error)))

    # -- internals -----------------------------------------------------------------------------------------------------

    def _call(self, operation: str, name: str) -> _Fault | None:
        """Record a call, and return the fault that applies to it."""
        if self._off:
            raise PowerCut
        self.calls.append((operation, name))
        for place, fault in enumerate(self._faults):
            if fnmatch.fnmatchcase(operation, fault.operation) and fnmatch.fnmatchcase(name, fault.name):
                if fault.after > 0:
                    fault.after -= 1
                    continue
                if fault.times is not None:
                    fault.times -= 1
                    if fault.times <= 0:
                        del self._faults[place]
                return fault
        return None

    def _failure(self, fault: _Fault, attempt: str, path: Path) -> BaseException:
        if fault.error is not None:
            return storage_error(attempt, path, OSError(fault.error, os.strerror(fault.error)))
        self._off = True
        self.on_stop()
        return PowerCut()

    def _absent(self, fault: _Fault | None, attempt: str, path: Path) -> BaseException:
        return self._failure(fault or _Fault("", "", 0, 1, errno.ENOENT), attempt, path)

    def _end_process(self) -> None:
        self._process += 1
        self._off = False
        self.heal()
        self._root.unlock()

    def _directory(self, path: Path, attempt: str = "find") -> _Directory:
        directory = self._root
        for part in _parts(path):
            found = directory.names.get(part)
            if not isinstance(found, _Directory):
                raise storage_error(attempt, path, OSError(errno.ENOENT, os.strerror(errno.ENOENT)))
            directory = found
        return directory

    def _file(self, path: Path) -> _Content:
        content = self._directory(path.parent).names.get(path.name)
        if not isinstance(content, _Content):
            raise storage_error("open", path, OSError(errno.ENOENT, os.strerror(errno.ENOENT)))
        return content

    def _used_bytes(self) -> int:
        return sum(map(len, self.files().values()))

    def _room_for(self, growth: int) -> int:
        """Return how many bytes a file can grow by, up to ``growth``, before the disk is full."""
        if self.capacity_bytes is None or growth <= 0:
            return growth
        return min(max(self.capacity_bytes - self._used_bytes(), 0), growth)


def _parts(path: Path) -> tuple[str, ...]:
    """Split a path, ignoring the drive that ``Path.absolute`` adds on Windows."""
    return (path.root, *path.parts[1:]) if path.drive else path.parts


class _OpenFile(File):
    """An open file, which remains valid until the process that opened it terminates."""

    def __init__(self, disk: SimulatedDisk, path: Path, content: _Content) -> None:
        self.path = path
        self._disk = disk
        self._name = path.name
        self._content = content
        self._process = disk._process
        self._open = True

    def size(self) -> int:
        self._expect_open()
        return len(self._content.data)

    def pread(self, length: int, offset: int) -> bytes:
        self._expect_open()
        fault = self._disk._call("pread", self._name)
        if fault is not None:
            raise self._disk._failure(fault, "read", self.path)
        return bytes(memoryview(self._content.data)[offset : offset + length])

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        self._expect_open()
        disk, content = self._disk, self._content
        fault = disk._call("pwrite", self._name)
        if fault is None:
            room = disk._room_for(offset + len(data) - len(content.data))
            missing = offset + len(data) - len(content.data) - room
            if missing <= 0:
                content.write(data, offset)
                return
            # Write the whole sectors that fit.
            fault = _Fault("", "", 0, 1, errno.ENOSPC)
            end = max((offset + len(data) - missing) // SECTOR_BYTES * SECTOR_BYTES, offset)
        elif fault.error is None:
            end = offset + len(data)
        else:
            first, last = offset // SECTOR_BYTES, -(-(offset + len(data)) // SECTOR_BYTES)
            end = max(disk.random.randint(first, last) * SECTOR_BYTES, offset)
        if end > offset:
            content.write(data[: end - offset], offset)
        raise disk._failure(fault, "write to", self.path)

    def fdatasync(self) -> None:
        self._sync("fdatasync")

    def fsync(self) -> None:
        self._sync("fsync")

    def _sync(self, operation: str) -> None:
        self._expect_open()
        disk, content = self._disk, self._content
        fault = disk._call(operation, self._name)
        if content.sync_failed_in == self._process:
            disk.syncs_after_failure.append((operation, self._name))
        if fault is None:
            if operation not in disk._ignored:
                content.sync(length=operation == "fsync")
            return
        if fault.error is not None:
            content.sync_failed_in = self._process
            content.lose(disk.random)
        raise disk._failure(fault, "sync", self.path)

    def is_at_path(self) -> bool:
        self._expect_open()
        try:
            return self._disk._file(self.path) is self._content
        except StorageError:
            return False

    def try_lock(self) -> bool:
        self._expect_open()
        if self._content.locked_by not in (None, id(self)):
            return False
        self._content.locked_by = id(self)
        return True

    def close(self) -> None:
        self._open = False
        if self._content.locked_by == id(self):
            self._content.locked_by = None

    def _expect_open(self) -> None:
        if self._process != self._disk._process:
            raise PowerCut
        if not self._open:
            raise InternalError(f"{self.path} was used after it was closed")


@dataclasses.dataclass(slots=True)
class _Fault:
    operation: str
    name: str
    after: int
    times: int | None
    error: int | None
    """The ``errno`` to fail with, or None to terminate the process."""


class _Content:
    """The content of a file, independent of its name."""

    __slots__ = ("data", "durable", "durable_length", "lengths", "locked_by", "lost", "sync_failed_in", "writes")

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)
        # The bytes on disk. Bytes beyond durable_length become visible if the file grows.
        self.durable = bytearray(data)
        self.durable_length = len(data)
        # Unsynced changes: the offset and sectors of each write, and each length that the file has had.
        self.writes: list[tuple[int, bytes]] = []
        self.lengths: list[int] = []
        # Sectors that were marked clean after a failed sync but were never written.
        self.lost: set[int] = set()
        self.sync_failed_in: int | None = None
        self.locked_by: int | None = None

    def write(self, data: bytes | bytearray, offset: int) -> None:
        end = offset + len(data)
        if offset > len(self.data):
            self.data += bytes(offset - len(self.data))
        grown = end > len(self.data)
        self.data[offset:end] = data
        if grown:
            self.lengths.append(end)
        start, stop = offset // SECTOR_BYTES * SECTOR_BYTES, -(-end // SECTOR_BYTES) * SECTOR_BYTES
        self.writes.append((start, bytes(memoryview(self.data)[start:stop])))
        if self.lost:
            self.lost.difference_update(range(start // SECTOR_BYTES, stop // SECTOR_BYTES))

    def sync(self, *, length: bool) -> None:
        for start, data in self.writes:
            self._settle(start, data)
        self.writes.clear()
        if length:
            self.durable_length = len(self.data)
            self.lengths.clear()

    def lose(self, random: Random) -> None:
        """Simulate a failed sync by writing some sectors and discarding the others."""
        for start, sector in self._sectors():
            if random.random() < 0.5:
                self._settle(start, sector)
        self.lost.update(start // SECTOR_BYTES for start, _ in self._sectors())
        self.writes.clear()

    def evict(self, random: Random) -> None:
        """Evict from the page cache a random subset of the sectors that a failed sync wrongly marked clean."""
        share = random.choice((0.0, 0.5, 1.0)) if self.lost else 0.0
        for number in sorted(self.lost):
            if random.random() < share:
                self.lost.remove(number)
                start = number * SECTOR_BYTES
                old = self.durable[start : start + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")
                self.data[start : start + SECTOR_BYTES] = old[: len(self.data) - start]

    def crash(self, random: Random, share: float) -> None:
        for start, sector in self._sectors():
            if random.random() < share:
                self._settle(start, sector)
        length = self.durable_length
        for later in self.lengths:
            if random.random() < share:
                length = later
        self.durable = self.durable[:length].ljust(length, b"\0")
        self.data = bytearray(self.durable)
        self.durable_length = length
        self.writes.clear()
        self.lengths.clear()
        self.lost.clear()

    def _sectors(self) -> list[tuple[int, bytes]]:
        """Return the unsynced sectors. A sector appears once for each write that touched it."""
        return [
            (start + at, data[at : at + SECTOR_BYTES])
            for start, data in self.writes
            for at in range(0, len(data), SECTOR_BYTES)
        ]

    def _settle(self, start: int, data: bytes) -> None:
        if start > len(self.durable):
            self.durable += bytes(start - len(self.durable))
        self.durable[start : start + len(data)] = data


class _Directory:
    """A directory's entries, both as processes see them and as they are stored on disk."""

    __slots__ = ("durable", "names", "pending", "sync_failed_in")

    def __init__(self) -> None:
        self.names: dict[str, _Node] = {}
        self.durable: dict[str, _Node] = {}
        # Changes since the last sync, as (removed entry, added entry). A rename has both.
        self.pending: list[tuple[tuple[str, _Node] | None, tuple[str, _Node] | None]] = []
        self.sync_failed_in: int | None = None

    def change(self, gone: tuple[str, _Node] | None, come: tuple[str, _Node] | None) -> None:
        _apply(self.names, gone, come)
        self.pending.append((gone, come))

    def ensure_directory(self, name: str) -> _Directory:
        """Return the subdirectory with this name, creating it durably if it does not exist."""
        found = self.names.get(name)
        if not isinstance(found, _Directory):
            found = self.names[name] = self.durable[name] = _Directory()
        return found

    def sync(self) -> None:
        self.durable = dict(self.names)
        self.pending.clear()

    def crash(self, random: Random, share: float) -> None:
        kept = [change for change in self.pending if random.random() < share]
        if random.random() < 0.5:
            random.shuffle(kept)
        for gone, come in kept:
            # A file that was created and then renamed must not reappear under its original name.
            if gone is not None or come is None or all(node is not come[1] for node in self.durable.values()):
                _apply(self.durable, gone, come)
        self.names = dict(self.durable)
        self.pending.clear()
        for _, node in sorted(self.names.items()):
            node.crash(random, share)

    def evict(self, random: Random) -> None:
        for _, node in sorted(self.names.items()):
            node.evict(random)

    def unlock(self) -> None:
        for node in self.names.values():
            if isinstance(node, _Directory):
                node.unlock()
            else:
                node.locked_by = None

    def collect(self, path: Path, found: dict[Path, bytes]) -> None:
        for name, node in self.names.items():
            if isinstance(node, _Directory):
                node.collect(path / name, found)
            else:
                found[path / name] = bytes(node.data)


_Node = _Content | _Directory


def _apply(names: dict[str, _Node], gone: tuple[str, _Node] | None, come: tuple[str, _Node] | None) -> None:
    if gone is not None and names.get(gone[0]) is gone[1]:
        del names[gone[0]]
    if come is not None:
        names[come[0]] = come[1]
