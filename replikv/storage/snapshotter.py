"""Snapshot files. Each is written under a temporary name and renamed once its contents are durable.

A snapshot with its final name is therefore never torn, and any error in it indicates damage. See ``docs/format.md`` for
the layout.
"""

import contextlib
import itertools
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replikv.errors import InternalError, StorageError
from replikv.raft.entries import SnapshotMetadata
from replikv.storage.base import REPAIR_ADVICE, SnapshotWriter, StorageFullError
from replikv.storage.chunkfile import ChunkFileReader, ChunkFileWriter, ChunkFormat
from replikv.storage.filesystem import TEMPORARY_SUFFIX, FileSystem, remove_temporaries
from replikv.storage.records import pack_snapshot, unpack_snapshot

__all__ = ["SnapshotReader", "Snapshotter", "snapshot_names", "snapshot_path"]

_FORMAT: Final = ChunkFormat(
    b"replikvS",
    1,
    "snapshot",
    f"`replikv verify` lists all damage. {REPAIR_ADVICE}",
)
_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.snap")


class Snapshotter:
    """Manages the snapshot files in one directory. This class is thread-safe."""

    def __init__(self, filesystem: FileSystem, directory: Path, *, kept: int) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._kept = max(kept, 1)
        self._numbers = itertools.count(1)
        # Held while files are renamed, deleted or looked up, so that no snapshot is deleted between lookup and open.
        self._lock = threading.Lock()
        filesystem.sync_directory(directory)  # after a crash, a directory entry may be visible but not yet durable
        remove_temporaries(filesystem, directory)
        self._newest: SnapshotMetadata | None = None
        self.newest_bytes = 0
        """The size of the newest snapshot, or 0 if there is none."""
        paths = self._paths()
        if paths:
            with contextlib.closing(SnapshotReader(filesystem, paths[-1])) as reader:
                self._newest, self.newest_bytes = reader.metadata, reader.size

    @property
    def newest(self) -> SnapshotMetadata | None:
        """The metadata of the newest durable snapshot."""
        return self._newest

    def create(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        """Start writing a snapshot."""
        temporary = self._directory / f"{_name(metadata)}.{next(self._numbers)}{TEMPORARY_SUFFIX}"
        return _Writer(self, self._filesystem, temporary, metadata)

    @contextlib.contextmanager
    def open(self, index: int) -> Iterator[tuple[SnapshotMetadata, Iterator[bytes]]]:
        """Open the newest snapshot. See ``Storage.open_snapshot``."""
        with self._lock:
            if self._newest is None or self._newest.index < index:
                newest = "there is none" if self._newest is None else f"the newest is at {self._newest.index}"
                raise InternalError(f"no snapshot at or after {index} in {self._directory}: {newest}")
            reader = SnapshotReader(self._filesystem, self._directory / _name(self._newest))
        with contextlib.closing(reader):
            yield reader.metadata, reader.chunks()

    def missing(self) -> list[Path]:
        """Return a list containing the newest snapshot's path if that file has disappeared, or else an empty list."""
        if not self._lock.acquire(blocking=False):
            return []  # another thread is renaming or deleting files, so skip this check
        try:
            paths = [] if self._newest is None else [self._directory / _name(self._newest)]
            return [path for path in paths if not self._filesystem.exists(path)]
        finally:
            self._lock.release()

    def remove_after(self, index: int) -> None:
        """Delete the snapshots after ``index``, which are left over from a failed initialization."""
        with self._lock:
            paths = self._paths()
            for path in paths:
                if _index(path.name) > index:
                    self._filesystem.unlink(path)
            self._filesystem.sync_directory(self._directory)
            if self._newest is not None and self._newest.index > index:
                self._newest, self.newest_bytes = None, 0

    def _publish(self, temporary: Path, metadata: SnapshotMetadata, size: int) -> None:
        with self._lock:
            self._filesystem.rename(temporary, self._directory / _name(metadata))
            self._filesystem.sync_directory(self._directory)
            if self._newest is None or metadata.index >= self._newest.index:
                self._newest, self.newest_bytes = metadata, size
            # Deleting an old snapshot can fail if the disk is full or, on Windows, if the file is open. This does not
            # affect the new snapshot, which is already durable. The deletion is retried after the next snapshot.
            temporary_errors = StorageError if self._filesystem.open_files_are_pinned else StorageFullError
            for path in self._paths()[: -self._kept]:
                with contextlib.suppress(temporary_errors):
                    self._filesystem.unlink(path)

    def _paths(self) -> list[Path]:
        """Return the paths of the snapshot files, oldest first."""
        return [self._directory / name for name in snapshot_names(self._filesystem.list_directory(self._directory))]


class _Writer(SnapshotWriter):
    def __init__(
        self, snapshotter: Snapshotter, filesystem: FileSystem, temporary: Path, metadata: SnapshotMetadata
    ) -> None:
        self._snapshotter = snapshotter
        self._metadata = metadata
        self._file = ChunkFileWriter(filesystem, temporary, _FORMAT, pack_snapshot(metadata))

    def write(self, chunk: bytes) -> None:
        self._file.write(chunk)

    def commit(self) -> None:
        self._file.finish()
        self._snapshotter._publish(self._file.path, self._metadata, self._file.size)
        self._file.close()

    def abort(self) -> None:
        self._file.discard()  # if this fails, the file is deleted at the next startup


class SnapshotReader:
    """Reads a snapshot file. Raises CorruptionError, or StorageError if the format is too new."""

    def __init__(self, filesystem: FileSystem, path: Path) -> None:
        self._file = ChunkFileReader(filesystem.open(path), path, _FORMAT)
        try:
            self.metadata = SnapshotMetadata(*unpack_snapshot(self._file.body))
            if _name(self.metadata) != path.name:
                raise self._file.corruption_error(
                    0, f"according to its header, its name must be {_name(self.metadata)}"
                )
        except BaseException:
            self._file.close()
            raise

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._file.size

    def close(self) -> None:
        """Close the file. This method is idempotent."""
        self._file.close()

    def chunks(self) -> Iterator[bytes]:
        """Iterate over the chunks in order, verifying their checksums."""
        return self._file.chunks()


def snapshot_names(names: list[str]) -> list[str]:
    """Return the snapshot file names in ``names``, oldest first."""
    return sorted((name for name in names if _NAME.fullmatch(name)), key=_index)


def snapshot_path(data_dir: Path, metadata: SnapshotMetadata) -> Path:
    """Return where a data directory stores the given snapshot."""
    return data_dir / "snapshots" / _name(metadata)


def _name(metadata: SnapshotMetadata) -> str:
    return f"{metadata.term:016x}-{metadata.index:016x}.snap"


def _index(name: str) -> int:
    match = _NAME.fullmatch(name)
    assert match is not None
    return int(match[2], 16)
