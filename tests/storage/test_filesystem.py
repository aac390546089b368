"""The file system of the operating system: its errors and its guarantees."""

from collections.abc import Callable
from pathlib import Path

import pytest
from support.systems import WINDOWS

from replikv.errors import StorageError
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import OsFile, OsFileSystem, remove_temporaries

if not WINDOWS:
    import resource

FILESYSTEM = OsFileSystem()


def test_bytes_are_read_where_they_were_written(tmp_path: Path) -> None:
    """``pread`` returns fewer bytes than requested only at the end of the file."""
    file = FILESYSTEM.open(tmp_path / "file", create=True)
    file.pwrite(b"hello", 3)
    assert (8, b"\0\0\0he", b"lo", b"") == (file.size(), file.pread(5, 0), file.pread(5, 6), file.pread(5, 9))
    file.fdatasync()
    file.fsync()
    file.close()
    file.close()


@pytest.mark.linux("writes to /dev/full")
def test_a_full_disk_has_its_own_error() -> None:
    """A full disk raises StorageFullError (tested with ``/dev/full`` of the kernel)."""
    file = FILESYSTEM.open(Path("/dev/full"))
    with pytest.raises(StorageFullError, match=r"cannot write to /dev/full: .*; free some space") as caught:
        file.pwrite(b"x", 0)
    assert isinstance(caught.value.__cause__, OSError)
    file.close()


@pytest.mark.posix("lowers RLIMIT_FSIZE")
def test_exceeding_the_file_size_limit_has_its_own_error_message(tmp_path: Path) -> None:
    """The limit is set by the process (RLIMIT_FSIZE) or the file system, so the disk is neither full nor broken."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    file = FILESYSTEM.open(tmp_path / "file", create=True)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(StorageError, match=r"the file would exceed the size limit") as caught:
            file.pwrite(b"x" * 2000, 0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        file.close()
    assert not isinstance(caught.value, StorageFullError)


def test_errors_name_the_file_and_the_operation(tmp_path: Path) -> None:
    """Every OSError is wrapped in a StorageError, and chained as its cause."""
    missing = tmp_path / "missing"
    plain = tmp_path / "plain"
    plain.write_bytes(b"")
    broken = OsFile(plain, 1 << 20)  # a descriptor that is not open
    attempts: list[tuple[Callable[[], object], str, Path]] = [
        (lambda: FILESYSTEM.open(missing), "cannot open", missing),
        (lambda: FILESYSTEM.unlink(missing), "cannot remove", missing),
        (lambda: FILESYSTEM.rename(missing, plain), "cannot rename", plain),
        (lambda: FILESYSTEM.list_directory(missing), "cannot list", missing),
        (lambda: FILESYSTEM.make_directory(plain / "below"), "cannot create", plain),
        (lambda: broken.size(), "cannot read", plain),
        (lambda: broken.pread(1, 0), "cannot read", plain),
        (lambda: broken.pwrite(b"x", 0), "cannot write", plain),
        (lambda: broken.fdatasync(), "cannot sync", plain),
        (lambda: broken.fsync(), "cannot sync", plain),
        (lambda: broken.try_lock(), "cannot lock", plain),
    ]
    if not WINDOWS:  # Windows cannot sync a directory
        attempts.append((lambda: FILESYSTEM.sync_directory(missing), "cannot sync", missing))
    for attempt, words, path in attempts:
        with pytest.raises(StorageError, match=words) as caught:
            attempt()
        assert str(path) in str(caught.value)
        assert isinstance(caught.value.__cause__, OSError)


def test_make_directory_creates_missing_parents_and_is_idempotent(tmp_path: Path) -> None:
    deep = tmp_path / "a" / "b" / "c"
    FILESYSTEM.make_directory(deep)
    FILESYSTEM.make_directory(deep)
    assert deep.is_dir()


def test_lock_is_held_until_the_file_is_closed(tmp_path: Path) -> None:
    """The lock also excludes a second opening in the same process."""
    first, second = (FILESYSTEM.open(tmp_path / "lock", create=True) for _ in range(2))
    assert (True, False) == (first.try_lock(), second.try_lock())
    first.close()
    assert second.try_lock()
    second.close()


@pytest.mark.posix("deletes an open file")
def test_unlinked_file_stays_readable(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"still here")
    file = FILESYSTEM.open(path)
    FILESYSTEM.unlink(path)
    assert file.pread(10, 0) == b"still here"
    file.close()


def test_remove_temporaries_deletes_only_temporary_files(tmp_path: Path) -> None:
    for name in ("a.tmp", "b.wal", "tmp"):
        (tmp_path / name).write_bytes(b"")
    remove_temporaries(FILESYSTEM, tmp_path)
    assert FILESYSTEM.list_directory(tmp_path) == ["b.wal", "tmp"]
