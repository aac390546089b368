"""``DIR/meta``: the identity of the peer that the directory belongs to. One line of JSON, and one with its checksum.

The file is written last, once everything else is durable. If it is lost later, the log has the identity (``assembly``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import zlib
from pathlib import Path
from typing import Final

from replikv.errors import CorruptionError, StorageError
from replikv.storage.base import Identity, StorageFullError
from replikv.storage.filesystem import TEMPORARY_SUFFIX, FileSystem

__all__ = [
    "FORMAT",
    "INCARNATION_NAME",
    "META_NAME",
    "read_incarnation",
    "read_meta",
    "read_outdated",
    "remove_incarnation",
    "remove_outdated",
    "write_incarnation",
    "write_meta",
    "write_outdated",
]

META_NAME: Final = "meta"
INCARNATION_NAME: Final = "incarnation"
"""The file with the incarnation of a peer that has begun to join and has no ``meta`` yet."""
OUTDATED_NAME: Final = "outdated"
"""The file with an incarnation whose data went back in time. It stays until the peer has joined again."""
FORMAT: Final = 1
"""The version of all files in the directory. In every version, ``meta`` is a line of JSON and one with its checksum."""


def read_meta(filesystem: FileSystem, directory: Path) -> Identity | None:
    """The identity in the directory, or None. Raises CorruptionError, and StorageError for a newer format."""
    if META_NAME not in filesystem.list_directory(directory):
        return None
    line = _read(filesystem, directory, META_NAME)
    path = directory / META_NAME
    try:
        fields = json.loads(line)
        version = fields.pop("format")
        if version != FORMAT:
            raise StorageError(
                f"{directory} was written in format {version}; this version of replikv reads format {FORMAT}: upgrade"
                " replikv"
            )
        return Identity(**fields)
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise _corruption_error(path, f"the first line is invalid ({error})") from error


def write_meta(filesystem: FileSystem, directory: Path, identity: Identity) -> None:
    """Write the file, durably and atomically."""
    line = json.dumps({"format": FORMAT, **dataclasses.asdict(identity)}, separators=(",", ":")).encode()
    _write(filesystem, directory, META_NAME, line)


def read_incarnation(filesystem: FileSystem, directory: Path) -> str | None:
    """The incarnation that was drawn for the directory, or None. Raises CorruptionError."""
    if INCARNATION_NAME not in filesystem.list_directory(directory):
        return None
    return _read(filesystem, directory, INCARNATION_NAME).decode(errors="replace")


def write_incarnation(filesystem: FileSystem, directory: Path, incarnation: str) -> None:
    """Write the file, durably and atomically."""
    _write(filesystem, directory, INCARNATION_NAME, incarnation.encode())


def remove_incarnation(filesystem: FileSystem, directory: Path) -> None:
    """Delete the file, because ``meta`` has the incarnation now. If the disk is full, the next start deletes it."""
    if INCARNATION_NAME in filesystem.list_directory(directory):
        with contextlib.suppress(StorageFullError):
            filesystem.unlink(directory / INCARNATION_NAME)


def read_outdated(filesystem: FileSystem, directory: Path) -> str | None:
    """The incarnation that is outdated, or None. Raises CorruptionError."""
    if OUTDATED_NAME not in filesystem.list_directory(directory):
        return None
    return _read(filesystem, directory, OUTDATED_NAME).decode(errors="replace")


def write_outdated(filesystem: FileSystem, directory: Path, incarnation: str) -> None:
    """Write the file, durably and atomically."""
    _write(filesystem, directory, OUTDATED_NAME, incarnation.encode())


def remove_outdated(filesystem: FileSystem, directory: Path) -> None:
    """Delete the file. If it stays, it does no harm: ``meta`` has another incarnation now."""
    if OUTDATED_NAME in filesystem.list_directory(directory):
        with contextlib.suppress(StorageFullError):
            filesystem.unlink(directory / OUTDATED_NAME)


def _read(filesystem: FileSystem, directory: Path, name: str) -> bytes:
    """The first line of a file. Raises CorruptionError unless the second line is its checksum."""
    path = directory / name
    file = filesystem.open(path)
    try:
        data = file.pread(file.size(), 0)
    finally:
        file.close()
    line, _, rest = data.partition(b"\n")
    if rest != _checksum(line):
        raise _corruption_error(path, "the second line is not the checksum of the first")
    return line


def _write(filesystem: FileSystem, directory: Path, name: str, line: bytes) -> None:
    temporary = directory / f"{name}{TEMPORARY_SUFFIX}"
    # Do not reuse the file of an attempt that failed: it may be longer, and a second sync of it would prove nothing.
    if temporary.name in filesystem.list_directory(directory):
        filesystem.unlink(temporary)
    file = filesystem.open(temporary, create=True)
    try:
        file.pwrite(line + b"\n" + _checksum(line), 0)
        file.fsync()
    finally:
        file.close()
    filesystem.rename(temporary, directory / name)
    filesystem.sync_directory(directory)


def _checksum(line: bytes) -> bytes:
    return b"crc32 %08x\n" % zlib.crc32(line)


def _corruption_error(path: Path, problem: str) -> CorruptionError:
    advice = "Remove this peer from the cluster, and let it join again with an empty directory"
    if path.name == META_NAME:
        advice = "Check the disk, and delete this file: the next start writes it again from the log"
    return CorruptionError(f"{path} is damaged at byte 0: {problem}. {advice}", str(path), 0)
