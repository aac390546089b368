"""Implements the subset of the file system interface that backups need, using fsspec. Writes must be sequential."""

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
from typing import Any, Final, NamedTuple

import fsspec

from replikv.errors import ConfigurationError, StorageError
from replikv.storage.filesystem import File, FileSystem

__all__ = ["RemoteFileSystem"]


BLOCK_BYTES: Final = 8 * 1024 * 1024
"""The size of one upload or download request. S3 needs at least 5 MiB."""

ATOMIC_PROTOCOLS: Final = frozenset({"s3", "s3a", "gs", "gcs"})
"""The protocols whose uploads are known to stay invisible until they are committed."""

RECONNECT_AFTER_S: Final = 15.0
"""The minimum age at which the fsspec client is replaced after a failed call. Replacing it picks up new credentials,
but takes a few tenths of a second of CPU time, which is too expensive to do on every retry."""


class _Connection(NamedTuple):
    pid: int
    created_at: float
    client: Any
    root: str
    """The path component of the URL."""


_inherited: Final[list[_Connection]] = []
"""The connections that a forked child inherited. Their sockets are shared with the parent, so they must not be used or
garbage-collected."""


class RemoteFileSystem(FileSystem):
    """A flat file system (no subdirectories) rooted at a URL.

    Only the last component of each path is used, and error messages show ``name`` instead of the URL. Raises
    ConfigurationError if fsspec does not support the protocol.
    """

    def __init__(self, url: str, name: str) -> None:
        self._url = url
        self._name = name
        self._protocol = url.partition("://")[0]
        if self._protocol not in {*fsspec.available_protocols(), *fsspec.registry}:
            raise ConfigurationError(f"the backup location {name} uses a protocol that fsspec does not support")
        self.creates_atomically = self._protocol in ATOMIC_PROTOCOLS
        self._connection: _Connection | None = None

    @contextlib.contextmanager
    def connected(self, action: str) -> Iterator[tuple[Any, str]]:
        """Yield the fsspec file system and the URL's path, converting any client error to a StorageError."""
        connection = self._connection
        try:
            if connection is not None and connection.pid != os.getpid():
                _inherited.append(connection)
                connection = self._connection = None
            if connection is None:
                connection = self._connection = self._connect()
            yield connection.client, connection.root
        except Exception as exc:  # each protocol raises its own exception types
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
            if hasattr(client, "close_session"):
                _close_only_when_collected(client)
            if "AWS_RETRY_MODE" not in os.environ:
                # The default retry mode keeps trying for up to 15 s, so the caller would time out without seeing the
                # underlying error.
                client.config_kwargs = {"retries": {"mode": "standard"}, **getattr(client, "config_kwargs", {})}
        return _Connection(os.getpid(), time.monotonic(), client, root.rstrip("/"))

    def open(self, path: Path, *, create: bool = False) -> File:
        """Implement :meth:`FileSystem.open`. The file is write-only with ``create``, and read-only otherwise."""
        if create and self.creates_atomically:
            return _Upload(self, path.name)
        with self.connected("write to" if create else "read from") as (client, root):
            if create and not client.async_impl:  # skipped for object stores, where makedirs would create a bucket
                client.makedirs(root, exist_ok=True)
            name = f"{root}/{path.name}"
            size = 0 if create else client.size(name)
            return _RemoteFile(self, client.open(name, "wb" if create else "rb", block_size=BLOCK_BYTES), size)

    def rename(self, source: Path, target: Path) -> None:
        """Implement :meth:`FileSystem.rename`."""
        with self.connected("write to") as (client, root):
            old, new = f"{root}/{source.name}", f"{root}/{target.name}"
            if client.async_impl:
                client.cp_file(old, new)
                client.rm_file(old)
            else:
                client.mv(old, new)

    def unlink(self, path: Path) -> None:
        """Implement :meth:`FileSystem.unlink`."""
        with self.connected("delete from") as (client, root):
            # In s3fs, rm sends a bulk request and silently ignores objects that the server refuses to delete.
            remove = client.rm_file if client.async_impl else client.rm
            remove(f"{root}/{path.name}")

    def list_directory(self, path: Path) -> list[str]:  # noqa: ARG002
        """Implement :meth:`FileSystem.list_directory`."""
        return sorted(self.sizes())

    def sizes(self) -> dict[str, int]:
        """Return the size of each file in bytes, by name. Object stores have no empty directories."""
        with self.connected("list") as (client, root):
            client.invalidate_cache()
            try:
                return {each["name"].rpartition("/")[2]: each.get("size") or 0 for each in client.ls(root, detail=True)}
            except FileNotFoundError as exc:
                # Some S3 servers create a bucket on the first write, so a misspelled bucket name would be mistaken for
                # an empty bucket.
                if _is_missing_bucket(exc):
                    raise
                return {}

    def free_bytes(self, path: Path) -> None:
        """Return None, because the free space of a remote location is unknown."""

    def make_directory(self, path: Path) -> None:
        """Do nothing, because :meth:`open` creates the directory."""

    def sync_directory(self, path: Path) -> None:
        """Do nothing, because the server controls when directory entries become durable."""


class _RemoteFile(File):
    """A remote file. ``fsync`` and ``close`` both complete the upload, after which no more writes are possible."""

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


class _Upload(_RemoteFile):
    """A new object, which ``fsync`` publishes and ``close`` otherwise discards. A small one takes a single request."""

    def __init__(self, files: RemoteFileSystem, name: str) -> None:
        super().__init__(files, None, 0)
        self._name = name
        self._pending = bytearray()

    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        assert offset == self._size
        self._pending += data
        self._size += len(data)
        if self._size > BLOCK_BYTES:
            with self._files.connected("write to") as (client, root):
                if self._file is None:  # without autocommit, nothing but commit() can publish the upload
                    self._file = client.open(f"{root}/{self._name}", "wb", block_size=BLOCK_BYTES, autocommit=False)
                self._file.write(bytes(self._pending))
            self._pending.clear()

    def fsync(self) -> None:
        with self._files.connected("write to") as (client, root):
            if self._file is None:
                client.pipe_file(f"{root}/{self._name}", bytes(self._pending))
            else:
                self._file.close()
                self._file.commit()
                self._file = None

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.closed = True  # instead of close(), which would upload the buffer
            with contextlib.suppress(StorageError), self._files.connected("write to"):
                file.discard()

    def __del__(self) -> None:
        if self._file is not None:  # otherwise fsspec would upload the buffer, blocking whichever thread collects it
            self._file.closed = True


def _is_missing_bucket(error: FileNotFoundError) -> bool:
    response = getattr(error.__cause__, "response", None)
    return isinstance(response, dict) and response.get("Error", {}).get("Code") == "NoSuchBucket"


def _close_only_when_collected(client: Any) -> None:
    """Restrict when s3fs's finalizer may close its HTTP session.

    By default, the finalizer also runs at exit (possibly before the final backup), in forked children, and in whichever
    event loop happens to trigger the garbage collector.
    """
    close, loop, alive, pid = client.close_session, client.loop, weakref.ref(client), os.getpid()

    def close_session(*args: object) -> None:
        if alive() is None and os.getpid() == pid:
            loop.call_soon_threadsafe(close, *args)
        else:
            loop.left_open.append(args)

    client.close_session = close_session


class _InlineExecutor(ThreadPoolExecutor):
    """An executor that runs calls synchronously.

    Python shuts down real executors before running ``atexit`` handlers, which may write the final backup.
    """

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as exc:
            future.set_exception(exc)
        return future


class _EventLoop(asyncio.SelectorEventLoop):
    """A private event loop for fsspec's async clients.

    We need a custom executor, and must not install it on the loop that fsspec shares with the application.
    """

    def __init__(self) -> None:
        # Avoid epoll, because a forked child would share its state and could unregister the parent's sockets on exit.
        super().__init__(getattr(selectors, "PollSelector", selectors.SelectSelector)())
        self.set_default_executor(_InlineExecutor())
        self.left_open: list[object] = []
        """HTTP sessions kept alive until the process exits, because aiohttp warns if they are garbage-collected."""


@functools.cache
def _event_loop(pid: int) -> _EventLoop:  # noqa: ARG001  # a forked child needs its own loop
    loop = _EventLoop()
    threading.Thread(target=loop.run_forever, name="replikv backups", daemon=True).start()
    return loop
