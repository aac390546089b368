"""The part of the file system interface that backups need, on top of fsspec. Files are written sequentially."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import selectors
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import fsspec

from replikv.errors import ConfigurationError, StorageError
from replikv.storage.filesystem import File, FileSystem

__all__ = ["RemoteFileSystem"]

T = TypeVar("T")

BLOCK_BYTES: Final = 8 * 1024 * 1024
"""The size of one upload or download request. S3 needs at least 5 MiB."""

RECONNECT_AFTER_S: Final = 15.0
"""A client this old is replaced when a call fails, so that new credentials are picked up. Creating one takes a few
tenths of a second of CPU time, which is too much for every retry."""


class _Connection(NamedTuple):
    pid: int
    created_at: float
    client: Any
    root: str
    """The path of the URL."""


_inherited: Final[list[_Connection]] = []
"""The parent's connections in a forked child. Their sockets are shared, so they must not be used or collected."""


class RemoteFileSystem(FileSystem):
    """The files directly below a URL. Only the last part of a path counts, and ``name`` stands for the URL in errors.

    Raises ConfigurationError if fsspec does not know the protocol.
    """

    def __init__(self, url: str, name: str) -> None:
        self._url = url
        self._name = name
        self._protocol = url.partition("://")[0]
        if self._protocol not in {*fsspec.available_protocols(), *fsspec.registry}:
            raise ConfigurationError(f"the backup location {name} has a protocol that fsspec does not know")
        self._connection: _Connection | None = None

    @contextlib.contextmanager
    def connected(self, action: str) -> Iterator[tuple[Any, str]]:
        """Yield fsspec's file system and the path of the URL. Turns any error of the client into a StorageError."""
        connection = self._connection
        try:
            if connection is not None and connection.pid != os.getpid():
                _inherited.append(connection)
                connection = self._connection = None
            if connection is None:
                connection = self._connection = self._connect()
            yield connection.client, connection.root
        except Exception as exc:  # each protocol has exceptions of its own
            if connection is not None and time.monotonic() > connection.created_at + RECONNECT_AFTER_S:
                self._connection = None
            reason = " ".join(str(exc).replace(self._url, self._name).split()) or "no details"
            raise StorageError(f"cannot {action} {self._name}: {type(exc).__name__}: {reason}") from exc

    def _connect(self) -> _Connection:
        options: dict[str, Any] = {"skip_instance_cache": True, "use_listings_cache": False}
        if fsspec.get_filesystem_class(self._protocol).async_impl:
            options["loop"] = _event_loop(os.getpid())
        client, root = fsspec.url_to_fs(self._url, **options)
        if self._protocol in ("s3", "s3a"):
            _close_only_when_collected(client)
            if "AWS_RETRY_MODE" not in os.environ:
                # The default mode retries for up to 15 s, so the caller would time out without learning the reason.
                client.config_kwargs = {"retries": {"mode": "standard"}, **client.config_kwargs}
        return _Connection(os.getpid(), time.monotonic(), client, root.rstrip("/"))

    def open(self, path: Path, *, create: bool = False) -> File:
        """As :meth:`FileSystem.open`: for writing with ``create``, otherwise for reading."""
        with self.connected("write to" if create else "read from") as (client, root):
            if create and not client.async_impl:  # not in object stores, where it would create a bucket
                client.makedirs(root, exist_ok=True)
            name = f"{root}/{path.name}"
            size = 0 if create else client.size(name)
            return _RemoteFile(self, client.open(name, "wb" if create else "rb", block_size=BLOCK_BYTES), size)

    def rename(self, source: Path, target: Path) -> None:
        """As :meth:`FileSystem.rename`."""
        with self.connected("write to") as (client, root):
            old, new = f"{root}/{source.name}", f"{root}/{target.name}"
            if client.async_impl:
                client.cp_file(old, new)
                client.rm_file(old)
            else:
                client.mv(old, new)

    def unlink(self, path: Path) -> None:
        """As :meth:`FileSystem.unlink`."""
        with self.connected("delete from") as (client, root):
            # In s3fs, rm is a bulk request, and ignores the objects that the server refuses to delete.
            remove = client.rm_file if client.async_impl else client.rm
            remove(f"{root}/{path.name}")

    def list_directory(self, path: Path) -> list[str]:  # noqa: ARG002
        """As :meth:`FileSystem.list_directory`. In an object store, an empty directory does not exist."""
        with self.connected("list") as (client, root):
            client.invalidate_cache()
            try:
                return sorted(name.rpartition("/")[2] for name in client.ls(root, detail=False))
            except FileNotFoundError as exc:
                # Some S3 servers create a bucket at the first write, so a misspelled name would pass for an empty one.
                if _is_missing_bucket(exc):
                    raise
                return []

    def free_bytes(self, path: Path) -> None:
        """As :meth:`FileSystem.free_bytes`: unknown."""

    def make_directory(self, path: Path) -> None:
        """Nothing to do: :meth:`open` creates the directory."""

    def sync_directory(self, path: Path) -> None:
        """Nothing to do: the server decides when names are durable."""


class _RemoteFile(File):
    """Its content is uploaded by the time that ``fsync`` or ``close`` returns. Either ends the writing."""

    def __init__(self, files: RemoteFileSystem, file: Any, size: int) -> None:
        self._files = files
        self._file = file
        self._size = size

    def size(self) -> int:
        return self._size

    def pread(self, length: int, offset: int) -> bytes:
        with self._files.connected("read from"):
            self._file.seek(offset)
            return bytes(self._file.read(length))

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        assert offset == self._size
        with self._files.connected("write to"):
            self._file.write(data)
        self._size += len(data)

    def fdatasync(self) -> None:
        pass

    def fsync(self) -> None:
        self.close()

    def is_at_path(self) -> bool:
        return True

    def try_lock(self) -> bool:
        raise NotImplementedError

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with self._files.connected("write to"):
                file.close()


def _is_missing_bucket(error: FileNotFoundError) -> bool:
    response = getattr(error.__cause__, "response", None)
    return isinstance(response, dict) and response.get("Error", {}).get("Code") == "NoSuchBucket"


def _close_only_when_collected(client: Any) -> None:
    """Restrict the finalizer that s3fs registers for its HTTP session.

    It would also run at exit, possibly before the last backup; in a forked child; and in whichever event loop happens
    to trigger the garbage collector.
    """
    close, loop, alive, pid = client.close_session, client.loop, weakref.ref(client), os.getpid()

    def close_session(*args: object) -> None:
        if alive() is None and os.getpid() == pid:
            loop.call_soon_threadsafe(close, *args)
        else:
            loop.left_open.append(args)

    client.close_session = close_session


class _InlineExecutor(ThreadPoolExecutor):
    """Runs calls at once. Python shuts real executors down before ``atexit``, where the last backup may be written."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as exc:
            future.set_exception(exc)
        return future


class _EventLoop(asyncio.SelectorEventLoop):
    """The loop for fsspec's async clients. It is not fsspec's shared one, whose executor is not ours to replace."""

    def __init__(self) -> None:
        # Not epoll: a forked child would share its state, and could unregister the parent's sockets as it exits.
        super().__init__(getattr(selectors, "PollSelector", selectors.SelectSelector)())
        self.set_default_executor(_InlineExecutor())
        self.left_open: list[object] = []
        """Sessions that last until the process exits. aiohttp would print a warning if they were collected."""


@functools.cache
def _event_loop(pid: int) -> _EventLoop:  # noqa: ARG001  # a forked child needs its own
    loop = _EventLoop()
    threading.Thread(target=loop.run_forever, name="replikv backups", daemon=True).start()
    return loop
