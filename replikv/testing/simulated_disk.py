"""A disk in memory with faults: lost and torn writes, flipped bits, a full disk, and calls that fail on request.

It implements the interface of ``storage/filesystem.py``, and guarantees exactly what that guarantees:

1.  ``fdatasync`` makes the bytes of a file durable, ``fsync`` also its length. Neither makes its name durable.
2.  A created, changed or removed name is durable once ``sync_directory`` has returned for its directory.
3.  A sector of 512 bytes is written completely or not at all. A crash keeps any subset of the unsynced sectors, also
    an earlier version of one that was written twice. The same holds for changes of names; a rename is one change.
4.  After a failed sync, the system counts the unwritten data as written, and never writes it again ("fsyncgate":
    Rebello et al., ATC '20). Reads may return it from the page cache until the cache drops it. Changes of names stay
    pending: file systems with a journal write them later, or stop.

:meth:`SimulatedDisk.crash` cuts the power, :meth:`SimulatedDisk.kill` ends only the process. All choices come from the
random generator, and no real file is used. So a run is a function of its seed, and a call takes microseconds.
"""

from __future__ import annotations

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
"""A call (see :attr:`SimulatedDisk.calls`), and the name of the file or directory."""

_SYNCS: Final = frozenset({"fdatasync", "fsync", "sync_directory"})


class PowerCut(BaseException):
    """The process ends here. It is a BaseException, so that no code handles it as an error of the disk."""


class SimulatedDisk(FileSystem):
    """One disk, used by one process at a time, until :meth:`kill` or :meth:`crash` ends that process.

    ``files`` are durable from the beginning. ``capacity_bytes`` limits the sum of all file lengths; None is no limit.
    ``ignored`` names syncs that do nothing: with such a disk, a test proves that it detects missing syncs.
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
        """All calls except sizes, locks and closes: ``create``, ``open``, ``pread``, ``pwrite``, ``fdatasync``,
        ``fsync``, ``rename`` (with the new name), ``unlink``, ``list_directory``, ``make_directory`` (one for each
        missing directory) and ``sync_directory``. A test may clear it at any time."""
        self.syncs_after_failure: list[Call] = []
        """Syncs of a file after an earlier sync of it has failed in the same process. There must be none."""
        self.on_stop: Callable[[], None] = lambda: None
        """Called when :meth:`stop` ends the process, before the call raises."""
        self._ignored = frozenset(ignored)
        self._faults: list[_Fault] = []
        self._root = _Directory()
        self._root.ensure_directory("/")
        self._process = 0
        self._off = False
        for path, data in (files or {}).items():
            self.put(path, data)

    # -- for tests -----------------------------------------------------------------------------------------------------

    def fail(
        self, error: int, operation: str = "*", name: str = "*", *, after: int = 0, times: int | None = None
    ) -> None:
        """Make matching calls fail with this ``errno``: after the first ``after`` of them, ``times`` calls, or all if
        None.

        ``operation`` and ``name`` are patterns for the entries of :attr:`calls`. A failed ``pwrite`` has written some
        of its first sectors. A failed sync follows rule 4 above. Every other failed call has changed nothing.
        """
        self._faults.append(_Fault(operation, name, after, times, error))

    def stop(self, operation: str = "*", name: str = "*", *, after: int = 0) -> None:
        """End the process during a matching call, after the first ``after`` of them: the call raises PowerCut.

        :meth:`crash` draws at random whether the call took effect. Until :meth:`crash` or :meth:`kill`, all other calls
        raise PowerCut, too.
        """
        self._faults.append(_Fault(operation, name, after, 1, None))

    def heal(self) -> None:
        """Remove all faults that have not occurred yet."""
        self._faults.clear()

    def crash(self) -> None:
        """Cut the power and start again. Synced data is kept, and a random part of the rest."""
        self._end_process()
        # Often keep everything or nothing: separate draws for each sector would hardly ever give that.
        share = self.random.choice((0.0, 0.1, 0.5, 0.9, 1.0, self.random.random()))
        self._root.crash(self.random, share)

    def kill(self) -> None:
        """End the process but not the system. Only data of a failed sync can be lost."""
        self._end_process()
        self._root.evict(self.random)

    def read(self, path: Path) -> bytes:
        """Return what a reader would find. This is not recorded as a call."""
        return bytes(self._file(path).data)

    def put(self, path: Path, data: bytes) -> None:
        """Make this the durable content of a file, and create missing directories, without recorded calls.

        No process may have the file open, and no change of its name may be unsynced. The same holds for :meth:`remove`.
        """
        directory = self._root
        for part in path.parts[:-1]:
            directory = directory.ensure_directory(part)
        directory.names[path.name] = directory.durable[path.name] = _Content(data)

    def remove(self, path: Path) -> None:
        """Remove a file or a whole directory durably, without recorded calls."""
        directory = self._directory(path.parent)
        del directory.names[path.name]
        directory.durable.pop(path.name, None)

    def flip(self, path: Path, position: int, mask: int) -> None:
        """Flip the bits of ``mask`` in one byte of a file, on the disk and in the page cache."""
        content = self._file(path)
        content.data[position] ^= mask
        if position < len(content.durable):
            content.durable[position] ^= mask

    def rot(self, path: Path) -> int:
        """Flip one random bit of a file, and return the position of its byte."""
        position = self.random.randrange(len(self._file(path).data))
        self.flip(path, position, 1 << self.random.randrange(8))
        return position

    def files(self) -> dict[Path, bytes]:
        """Return path -> content of every file, as a reader would find it."""
        found: dict[Path, bytes] = {}
        self._root.collect(Path(), found)
        return found

    def copy(self, random: Random) -> SimulatedDisk:
        """Return a disk in the same state for another process, unsynced data included, without faults and recorded
        calls.
        """
        other = SimulatedDisk(random, capacity_bytes=self.capacity_bytes, ignored=self._ignored)
        other._root = copy.deepcopy(self._root)
        other._process = self._process + 1
        other._root.unlock()
        return other

    # -- the file system -----------------------------------------------------------------------------------------------

    def open(self, path: Path, *, create: bool = False) -> File:
        """As :meth:`FileSystem.open`."""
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
        """As :meth:`FileSystem.rename`."""
        fault = self._call("rename", target.name)
        if fault is None or fault.error is None:
            if source.parent != target.parent:
                raise InternalError(f"{source} was to be renamed to {target}, in another directory")
            directory = self._directory(source.parent, "rename")
            node = directory.names.get(source.name)
            if node is None:
                raise self._absent(fault, f"rename {source} to", target)
            directory.change((source.name, node), (target.name, node))
        if fault is not None:
            raise self._failure(fault, f"rename {source} to", target)

    def unlink(self, path: Path) -> None:
        """As :meth:`FileSystem.unlink`."""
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
        """As :meth:`FileSystem.list_directory`."""
        fault = self._call("list_directory", path.name)
        if fault is not None:
            raise self._failure(fault, "list", path)
        return sorted(self._directory(path, "list").names)

    def free_bytes(self, path: Path) -> int | None:  # noqa: ARG002  # one disk has all directories
        """As :meth:`FileSystem.free_bytes`."""
        return None if self.capacity_bytes is None else max(self.capacity_bytes - self._used_bytes(), 0)

    def make_directory(self, path: Path) -> None:
        """As :meth:`FileSystem.make_directory`."""
        directory, above = self._root, Path()
        for part in path.parts:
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
        """As :meth:`FileSystem.sync_directory`."""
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
        for part in path.parts:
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
        """Return how many of ``growth`` more bytes fit."""
        if self.capacity_bytes is None or growth <= 0:
            return growth
        return min(max(self.capacity_bytes - self._used_bytes(), 0), growth)


class _OpenFile(File):
    """An open file. It is valid until its process ends."""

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
    """The ``errno``; None ends the process."""


class _Content:
    """The content of a file, independent of its name."""

    __slots__ = ("data", "durable", "durable_length", "lengths", "locked_by", "lost", "sync_failed_in", "writes")

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)
        # The bytes on the disk. Those after durable_length become visible if the file's length grows.
        self.durable = bytearray(data)
        self.durable_length = len(data)
        # Unsynced: the sectors of each write with their offset, and the lengths that the file has had.
        self.writes: list[tuple[int, bytes]] = []
        self.lengths: list[int] = []
        # Sectors that count as written after a failed sync, but are not.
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
        """Fail a sync: write some sectors, and forget the others."""
        for start, sector in self._sectors():
            if random.random() < 0.5:
                self._settle(start, sector)
        self.lost.update(start // SECTOR_BYTES for start, _ in self._sectors())
        self.writes.clear()

    def evict(self, random: Random) -> None:
        """Drop all or some of the sectors that wrongly count as written from the page cache."""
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
        """Return each unsynced sector, once for each write."""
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
    """The names in a directory: as processes see them, and as the disk has them."""

    __slots__ = ("durable", "names", "pending", "sync_failed_in")

    def __init__(self) -> None:
        self.names: dict[str, _Node] = {}
        self.durable: dict[str, _Node] = {}
        # Changes since the last sync: the removed name and the added name; both for a rename.
        self.pending: list[tuple[tuple[str, _Node] | None, tuple[str, _Node] | None]] = []
        self.sync_failed_in: int | None = None

    def change(self, gone: tuple[str, _Node] | None, come: tuple[str, _Node] | None) -> None:
        _apply(self.names, gone, come)
        self.pending.append((gone, come))

    def ensure_directory(self, name: str) -> _Directory:
        """Return the directory of this name, and create it durably if it is missing."""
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
            # A file that was created and then renamed must not reappear under its first name.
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
