"""The ``DIR/meta`` file, which identifies the directory's owner in one line of JSON followed by a checksum line.

The file is written last, once everything else is durable. If it is later lost, the identity is recovered from the log
(see ``assembly``).
"""

import contextlib
import dataclasses
import json
import zlib
from pathlib import Path
from typing import Final

from replikv.errors import CorruptionError, StorageError
from replikv.storage.base import REPAIR_ADVICE, Identity, StorageFullError
from replikv.storage.filesystem import TEMPORARY_SUFFIX, FileSystem

__all__ = [
    "FORMAT",
    "INCARNATION_NAME",
    "META_NAME",
    "UNFINISHED_OUTDATED_NAME",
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
"""The name of the file in which a joining peer keeps its incarnation (a random id) until ``meta`` is written."""
OUTDATED_NAME: Final = "outdated"
"""The name of the file that marks the peer's state as outdated because a disk rollback has lost some writes. The file
is kept until the peer rejoins the cluster or recovers its quorum."""
UNFINISHED_OUTDATED_NAME: Final = f"{OUTDATED_NAME}{TEMPORARY_SUFFIX}"
"""What a full disk or a crash leaves of the ``outdated`` file. It counts as the mark."""
FORMAT: Final = 1
"""The format version of the whole directory. In every version, ``meta`` is a JSON line followed by a checksum line."""


def read_meta(filesystem: FileSystem, directory: Path) -> Identity | None:
    """Return the stored identity, or None. Raises CorruptionError, or StorageError if the format is too new."""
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
    """Write the ``meta`` file durably and atomically."""
    line = json.dumps({"format": FORMAT, **dataclasses.asdict(identity)}, separators=(",", ":")).encode()
    _write(filesystem, directory, META_NAME, line)


def read_incarnation(filesystem: FileSystem, directory: Path) -> str | None:
    """Return the id stored in the ``incarnation`` file, or None if there is no such file.

    The id is used when the directory is next initialized. Raises CorruptionError.
    """
    if INCARNATION_NAME not in filesystem.list_directory(directory):
        return None
    return _read(filesystem, directory, INCARNATION_NAME).decode(errors="replace")


def write_incarnation(filesystem: FileSystem, directory: Path, incarnation: str) -> None:
    """Write the ``incarnation`` file durably and atomically."""
    _write(filesystem, directory, INCARNATION_NAME, incarnation.encode())


def remove_incarnation(filesystem: FileSystem, directory: Path) -> None:
    """Delete the ``incarnation`` file, which is no longer needed once ``meta`` exists.

    If the disk is full, the deletion is postponed until the next startup.
    """
    if INCARNATION_NAME in filesystem.list_directory(directory):
        with contextlib.suppress(StorageFullError):
            filesystem.unlink(directory / INCARNATION_NAME)


def read_outdated(filesystem: FileSystem, directory: Path) -> str | None:
    """Return the incarnation id in the ``outdated`` file, or None if there is no such file. Raises CorruptionError."""
    if OUTDATED_NAME not in filesystem.list_directory(directory):
        return None
    return _read(filesystem, directory, OUTDATED_NAME).decode(errors="replace")


def write_outdated(filesystem: FileSystem, directory: Path, incarnation: str) -> None:
    """Write the ``outdated`` file durably and atomically. On a full disk, an empty temporary file has to do."""
    try:
        _write(filesystem, directory, OUTDATED_NAME, incarnation.encode())
    except StorageFullError:
        filesystem.open(directory / UNFINISHED_OUTDATED_NAME, create=True).close()
        filesystem.sync_directory(directory)


def remove_outdated(filesystem: FileSystem, directory: Path) -> None:
    """Durably delete the ``outdated`` file, finished or not. At worst, a failure causes a needless rejoin."""
    for name in filesystem.list_directory(directory):
        if name in (OUTDATED_NAME, UNFINISHED_OUTDATED_NAME):
            with contextlib.suppress(StorageFullError):
                filesystem.unlink(directory / name)
                filesystem.sync_directory(directory)


def _read(filesystem: FileSystem, directory: Path, name: str) -> bytes:
    """Return the first line of a file. Raises CorruptionError unless the second line is its checksum."""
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
    # Do not reuse a file left by a failed attempt. It may be longer than the new contents, and after a failed sync, a
    # successful one does not guarantee durability.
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
    advice = REPAIR_ADVICE
    if path.name == META_NAME:
        advice = "Check the disk and move this file aside; the next startup recreates it from the log"
    return CorruptionError(f"{path} is damaged at byte 0: {problem}. {advice}", str(path), 0)
