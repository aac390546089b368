"""Disks that a chaos run can fill, either as mounted file systems or emulated without mounting."""

import contextlib
import errno
import os
import socket
from pathlib import Path

import pytest
import trio
import trio.testing
from support.systems import LINUX

from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.testing.chaos.disks import Disk, FlaggedFileSystem


@pytest.mark.parametrize("mount", [pytest.param(True, marks=pytest.mark.linux("mounts a tmpfs")), False])
def test_a_full_disk_rejects_writes_until_it_is_drained(tmp_path: Path, mount: bool) -> None:
    """Existing data stays readable, even after the disk is closed."""
    disk = Disk(tmp_path / "n1", mount=mount)  # without the right to mount, both cases are the same
    filesystem: FileSystem = OsFileSystem() if disk.mounted else FlaggedFileSystem(full=disk.flag, hangs=disk.hangs)
    filesystem.make_directory(disk.data_dir)
    file = filesystem.open(disk.data_dir / "log", create=True)
    file.pwrite(b"first", 0)
    disk.fill()
    assert 0 == filesystem.free_bytes(disk.data_dir)
    with pytest.raises(StorageFullError):
        file.pwrite(bytes(1 << 20), 5)
    assert b"first" == file.pread(5, 0)
    disk.drain()
    file.pwrite(b" second", 5)
    file.close()
    disk.close()
    kept = (tmp_path / "n1" / "data" / "log").read_bytes()
    assert b"first second" == kept.rstrip(b"\0")  # a failed write may be done in part


async def test_wait_for_space_blocks_only_while_the_disk_is_full(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "n1", mount=False)
    with trio.fail_after(60):
        await disk.wait_for_space()
        disk.fill()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disk.wait_for_space)
            await trio.testing.wait_all_tasks_blocked()
            assert 1 == len(nursery.child_tasks)
            disk.drain()


@pytest.mark.linux("reads /proc/self/mounts")
def test_a_disk_leaves_no_mount_point_behind(tmp_path: Path) -> None:
    """The file system is not attached to a path, so a killed run leaves nothing to unmount."""
    disk = Disk(tmp_path / "n1")
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
    (disk.data_dir).mkdir()
    disk.wipe()
    assert not disk.data_dir.exists()
    disk.close()
    with pytest.raises(OSError) as caught:  # noqa: PT011 - the number is checked below
        (disk.data_dir / "x").touch()
    assert errno.ENOENT == caught.value.errno


async def test_a_hanging_disk_blocks_writes_until_resumed(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "n1", mount=LINUX)
    filesystem = FlaggedFileSystem(full=None, hangs=disk.hangs)
    filesystem.make_directory(disk.data_dir)
    file = filesystem.open(disk.data_dir / "log", create=True)
    disk.hang()
    written = trio.Event()

    async def write() -> None:
        await trio.to_thread.run_sync(file.pwrite, b"late", 0)
        await trio.to_thread.run_sync(file.fdatasync)
        written.set()

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            with trio.move_on_after(0.1):
                await written.wait()
            assert b"" == file.pread(4, 0)
            disk.resume()
    assert b"late" == file.pread(4, 0)
    file.close()
    disk.close()


@pytest.mark.posix("binds a Unix socket, and replaces an open file")
def test_change_replaces_files_with_copies_unless_the_disk_is_full(tmp_path: Path) -> None:
    """A control socket left by a killed peer is not copied."""
    disk = Disk(tmp_path / "n1", mount=LINUX)
    disk.data_dir.mkdir()
    file = disk.data_dir / "meta"
    file.write_bytes(b"1")
    with contextlib.chdir(disk.data_dir), socket.socket(socket.AF_UNIX) as control:
        control.bind("control.sock")  # a relative path, because the length is limited
    with file.open("rb") as former:
        assert disk.change()
        assert ["meta"] == os.listdir(disk.data_dir)
        assert b"1" == file.read_bytes()
        assert not os.path.samestat(os.fstat(former.fileno()), file.stat())
    disk.fill()
    assert not disk.change()
    disk.close()
    assert ["n1"] == [path.name for path in tmp_path.iterdir()]
