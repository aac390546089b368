"""Backup files. A backup is the state of a cluster at one moment, in one file that may be copied anywhere.

It is written under a temporary name in the same directory, synced, then renamed. So a backup under its final name is
complete, unless it was damaged later. Each chunk has a checksum; the trailer has a digest of everything before it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import struct
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from replikv.errors import ConfigurationError, StorageError
from replikv.storage.chunkfile import ChunkFileReader, ChunkFileWriter, ChunkFormat
from replikv.storage.filesystem import TEMPORARY_SUFFIX, File, FileSystem, OsFile
from replikv.storage.system_calls import BINARY

__all__ = ["Backup", "BackupReader", "BackupWriter"]

_FORMAT: Final = ChunkFormat(
    b"replikvB",
    1,
    "backup",
    "take another copy of it, or an older backup",
    hashlib.sha256().digest_size,
)
_LENGTH: Final = struct.Struct(">Q")


@dataclasses.dataclass(frozen=True, slots=True)
class Backup:
    """The description in the head of a backup."""

    cluster_id: str
    """The cluster whose state this is."""
    node_id: str
    """The peer that wrote the backup."""
    created: datetime
    """By the clock of that peer, in UTC."""
    revision: int
    """The newest revision in it."""
    keys: int
    machine: bool
    """Whether the backup also has the state of the application's StateMachine."""

    def encode(self) -> bytes:
        """Canonical JSON."""
        fields = dataclasses.asdict(self) | {"created": self.created.astimezone(UTC).isoformat()}
        return json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()

    @classmethod
    def decode(cls, data: bytes) -> Backup:
        """The reverse of :meth:`encode`. Fields that a later version has added are ignored."""
        fields = json.loads(data)
        known: dict[str, Any] = {field.name: fields[field.name] for field in dataclasses.fields(cls)}
        known["created"] = datetime.fromisoformat(fields["created"])
        return cls(**known)


class BackupWriter:
    """A backup that is being written. Every call blocks, and raises StorageError."""

    def __init__(self, filesystem: FileSystem, path: str | os.PathLike[str], backup: Backup) -> None:
        self._filesystem = filesystem
        self._path = Path(path).absolute()
        if self._path.is_dir():
            raise ConfigurationError(f"{self._path} is a directory: give the name of a file for the backup")
        temporary = self._path.with_name(f"{self._path.name}.{uuid.uuid4().hex[:8]}{TEMPORARY_SUFFIX}")
        body = backup.encode()
        self._digest = _Digest()
        self._digest.add(body)
        self._file = ChunkFileWriter(filesystem, temporary, _FORMAT, body)

    def write(self, chunks: list[bytes]) -> None:
        """Append chunks."""
        for chunk in chunks:
            self._digest.add(chunk)
            self._file.write(chunk)

    def commit(self) -> None:
        """Make the backup durable, then rename it to its final name. A file that has this name is replaced.

        If the last step fails, the sync of the directory, the backup is complete, but a crash may undo the renaming.
        """
        self._file.finish(self._digest.value())
        self._filesystem.rename(self._file.path, self._path)
        self._file.close()
        self._filesystem.sync_directory(self._path.parent)

    def abort(self) -> None:
        """Delete the unfinished file. Does nothing after :meth:`commit`."""
        self._file.discard()


class BackupReader:
    """Reads a backup from beginning to end; a context manager. Needs only read permission.

    Raises CorruptionError for damage, here or in :meth:`chunks`. Raises StorageError if the file cannot be read or is
    not a backup.
    """

    def __init__(self, path: str | os.PathLike[str], file: File | None = None) -> None:
        """With ``file``, that is read and closed, and ``path`` only names it in errors."""
        self.path = Path(path)
        file = file or _open(self.path)
        if file.pread(1, 0) == b"{":
            file.close()
            raise StorageError(f"{self.path} is an export, not a backup: 'replikv import' creates a cluster from it")
        self._file = ChunkFileReader(file, self.path, _FORMAT)
        try:
            self.backup = Backup.decode(self._file.body)
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            self._file.close()
            raise self._file.corruption_error(0, f"its description is invalid: {exc}") from exc

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def chunks(self) -> Iterator[bytes]:
        """The chunks of the replica's snapshot. Do not use the state before the last chunk was read and checked."""
        digest = _Digest()
        digest.add(self._file.body)
        for chunk in self._file.chunks():
            digest.add(chunk)
            yield chunk
        if digest.value() != self._file.extra:
            raise self._file.trailer_error("the content does not match the digest in the trailer")


def _open(path: Path) -> File:
    if path.is_dir():
        raise StorageError(
            f"{path} is a directory, not a backup. If it is the data_dir of a stopped peer, 'replikv export'"
            " writes its keys as lines of JSON"
        )
    try:
        return OsFile(path, os.open(path, os.O_RDONLY | BINARY))
    except OSError as exc:
        raise StorageError(f"cannot open the backup {path}: {exc.strerror or exc}") from exc


class _Digest:
    """SHA-256 over pieces, each preceded by its length."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()

    def add(self, piece: bytes) -> None:
        self._sha256.update(_LENGTH.pack(len(piece)))
        self._sha256.update(piece)

    def value(self) -> bytes:
        return self._sha256.digest()
