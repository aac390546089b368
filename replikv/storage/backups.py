"""Backup files. A backup is a point-in-time copy of a cluster's state in a single portable file.

A backup is written under a temporary name in the target directory, synced, and then renamed, unless the target is an
object store whose uploads are atomic. A file with the final name is therefore complete unless it was damaged later.
Each chunk has a checksum, and the trailer contains a digest of everything before it.

A one-off backup is readable only by its owner, and a crash leaves at most a ``*.tmp`` file, which can be deleted.
Taking it does not block the event loop, but keeps the old values of changed keys in memory until it finishes.
"""

import dataclasses
import hashlib
import json
import os
import struct
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from replikv.errors import ConfigurationError, StorageError
from replikv.introspection.dates import datetime
from replikv.storage.chunkfile import ChunkFileReader, ChunkFileWriter, ChunkFormat
from replikv.storage.filesystem import TEMPORARY_SUFFIX, File, FileSystem, OsFile
from replikv.storage.fingerprints import Fingerprints
from replikv.storage.system_calls import BINARY

__all__ = ["Backup", "BackupReader", "BackupWriter"]

_FORMAT: Final = ChunkFormat(
    b"replikvB",
    1,
    "backup",
    "use another copy of this file, or an older backup",
    hashlib.sha256().digest_size,
)
_LENGTH: Final = struct.Struct(">Q")


@dataclass(frozen=True, slots=True)
class Backup:
    """The metadata stored in a backup's header."""

    cluster_id: str
    """The id of the cluster that was backed up."""
    node_id: str
    """The node id of the peer that wrote the backup."""
    created: datetime
    """The creation time in UTC, according to the clock of the peer that wrote the backup."""
    revision: int
    """The newest revision in the backup."""
    keys: int
    machine: bool
    """Whether the backup includes the state of the application's StateMachine."""

    def encode(self) -> bytes:
        """Encode the metadata as canonical JSON."""
        fields = dataclasses.asdict(self) | {"created": self.created.astimezone(UTC).isoformat()}
        return _canonical(fields)

    @classmethod
    def decode(cls, data: bytes) -> Backup:
        """Decode the output of :meth:`encode`, ignoring fields added by later releases."""
        fields = json.loads(data)
        known: dict[str, Any] = {field.name: fields[field.name] for field in dataclasses.fields(cls)}
        known["created"] = datetime.fromisoformat(fields["created"])
        return cls(**known)


class BackupWriter:
    """Writes a backup file. Every method blocks and may raise StorageError."""

    def __init__(
        self,
        filesystem: FileSystem,
        path: str | os.PathLike[str],
        backup: Backup,
        fingerprints: Fingerprints | None = None,
    ) -> None:
        self._filesystem = filesystem
        self._path = Path(path).absolute()
        if self._path.is_dir():
            raise ConfigurationError(f"{self._path} is a directory; specify a file name for the backup")
        temporary = self._path.with_name(f"{self._path.name}.{uuid.uuid4().hex[:8]}{TEMPORARY_SUFFIX}")
        body = backup.encode()
        if fingerprints is not None:
            body = _canonical(json.loads(body) | {"fingerprints": fingerprints.to_json()})
        self._digest = _Digest()
        self._digest.add(body)
        self._file = ChunkFileWriter(
            filesystem, self._path if filesystem.creates_atomically else temporary, _FORMAT, body
        )

    def write(self, chunks: list[bytes]) -> None:
        """Append chunks to the backup."""
        for chunk in chunks:
            self._digest.add(chunk)
            self._file.write(chunk)

    def commit(self) -> None:
        """Make the backup durable, then rename it to its final name, replacing any existing file.

        If the final directory sync fails, the backup is complete, but a crash may undo the rename.
        """
        self._file.finish(self._digest.value())
        if self._file.path != self._path:
            self._filesystem.rename(self._file.path, self._path)
        self._file.close()
        self._filesystem.sync_directory(self._path.parent)

    def abort(self) -> None:
        """Delete the unfinished file. Does nothing after :meth:`commit`."""
        self._file.discard()


class BackupReader:
    """A context manager that reads a backup sequentially. It needs only read permission.

    The constructor and :meth:`chunks` raise CorruptionError if the file is damaged, and StorageError if it cannot be
    read or is not a backup.
    """

    def __init__(self, path: str | os.PathLike[str], file: File | None = None) -> None:
        """Open the backup. If ``file`` is given, the reader takes ownership of it, and ``path`` only labels errors."""
        self.path = Path(path)
        file = file or _open(self.path)
        if file.pread(1, 0) == b"{":
            file.close()
            raise StorageError(
                f"{self.path} is an export, not a backup; use 'replikv import' to create a cluster from it"
            )
        self._file = ChunkFileReader(file, self.path, _FORMAT)
        try:
            self.backup = Backup.decode(self._file.body)
            recorded = json.loads(self._file.body).get("fingerprints")
            self.fingerprints = None if recorded is None else Fingerprints.from_json(recorded)
            """The secrets of which a cluster needs one to restore this backup from a location, or None."""
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            self._file.close()
            raise self._file.corruption_error(0, f"its metadata is invalid: {exc}") from exc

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
        """Yield the chunks of the snapshot stored in the backup.

        Do not use the restored state until every chunk has been read and verified.
        """
        digest = _Digest()
        digest.add(self._file.body)
        for chunk in self._file.chunks():
            digest.add(chunk)
            yield chunk
        if digest.value() != self._file.extra:
            raise self._file.trailer_error("the content does not match the digest in the trailer")


def _canonical(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _open(path: Path) -> File:
    if path.is_dir():
        raise StorageError(
            f"{path} is a directory, not a backup. If it is the data_dir of a stopped peer, 'replikv export' can dump"
            " its keys as JSON lines"
        )
    try:
        return OsFile(path, os.open(path, os.O_RDONLY | BINARY))
    except OSError as exc:
        raise StorageError(f"cannot open the backup {path}: {exc.strerror or exc}") from exc


class _Digest:
    """A SHA-256 digest over length-prefixed byte strings."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()

    def add(self, piece: bytes) -> None:
        self._sha256.update(_LENGTH.pack(len(piece)))
        self._sha256.update(piece)

    def value(self) -> bytes:
        return self._sha256.digest()
