"""Destinations for continuous backups: a directory, or any URL that fsspec can open."""

import contextlib
import importlib.util
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from replikv.errors import ConfigurationError, StorageError
from replikv.storage.backups import BackupReader
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.fingerprints import Fingerprints
from replikv.storage.ownership import create_directory

if TYPE_CHECKING:
    from replikv.storage.remote import RemoteFileSystem

__all__ = ["BackupLocation"]


class BackupLocation:
    """A flat collection of backup files. The constructor does no I/O. The methods block and may raise StorageError.

    Raises ConfigurationError if the location is malformed or requires a package that is not installed.
    """

    def __init__(self, location: object) -> None:
        text: object = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
        if not isinstance(text, str) or not text.strip() or not text.isprintable():
            raise ConfigurationError(
                f"backup must be a directory or a URL such as s3://bucket/app, not {location!r:.100}"
            )
        text = re.sub(r"^file://(/(?=[A-Za-z]:))?" if os.name == "nt" else "^file://", "", text)  # file:///C:/backups
        self._remote: RemoteFileSystem | None = None
        if "://" in text:
            self.name = re.sub(r"//[^/]*@|\?.*", lambda match: "//" if match[0][0] == "/" else "", text).rstrip("/")
            """The location as shown in messages, without credentials."""
            self._remote = _remote(text, self.name)
            self.path = Path(self.name)
        elif re.match(r"[a-z][a-z0-9]+:/", text.replace(os.sep, "/")):  # a URL in which pathlib has collapsed "//"
            raise ConfigurationError(f"backup={text!r} looks like a URL with a slash missing: pass a URL as a str")
        else:
            self.path = Path(os.path.expanduser(text)).absolute()
            self.name = str(self.path)
        self.files: FileSystem = self._remote or OsFileSystem()
        """The file system used to read and write the files under ``path``."""

    def names(self) -> list[str]:
        """Return the names of the files in the location.

        Some URL protocols report a missing location as empty. Use :meth:`touch` to verify that the location works.
        """
        if self._remote is not None:
            return self._remote.list_directory(self.path)
        try:
            # Do not create parent directories. A missing parent probably indicates a typo or an unmounted volume.
            create_directory(self.path, 0o777)
            return os.listdir(self.path)
        except OSError as exc:
            reason = "its parent directory does not exist" if isinstance(exc, FileNotFoundError) else exc.strerror
            raise StorageError(f"cannot read the directory {self.path}: {reason}") from exc

    def sizes(self) -> dict[str, int]:
        """Do the same as :meth:`names`, but also return the size of each file in bytes."""
        if self._remote is not None:
            return self._remote.sizes()
        return {name: self._size(name) for name in self.names()}

    def _size(self, name: str) -> int:
        try:
            return (self.path / name).stat().st_size
        except OSError:  # another peer has just deleted the file
            return 0

    def touch(self, name: str) -> None:
        """Durably create an empty file, and check that it appears in the directory listing."""
        with contextlib.closing(self.files.open(self.path / name, create=True)) as file:
            file.fsync()
        self.files.sync_directory(self.path)
        if name not in self.names():
            raise StorageError(f"{self.name} does not list a file that was just written to it")

    def remove(self, name: str) -> None:
        """Delete a file, unless another peer has already deleted it."""
        try:
            self.files.unlink(self.path / name)
        except StorageError:
            if name in self.names():
                raise

    def read(self, name: str) -> BackupReader:
        """Open a backup for reading."""
        path = self.path / name
        return BackupReader(path, None if self._remote is None else self._remote.open(path))

    def fingerprints(self, name: str) -> Fingerprints | None:
        """Return the fingerprints in a backup's header, if it has any."""
        with self.read(name) as reader:
            return reader.fingerprints


def _remote(url: str, name: str) -> RemoteFileSystem:
    extra, package = ("s3", "s3fs") if url.startswith(("s3://", "s3a://")) else ("backup", "fsspec")
    if importlib.util.find_spec(package) is None:
        raise ConfigurationError(f"the backup location {name} needs the package {package}: install replikv[{extra}]")
    from replikv.storage.remote import RemoteFileSystem  # noqa: PLC0415  # requires an optional extra

    return RemoteFileSystem(url, name)
