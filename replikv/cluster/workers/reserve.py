"""Lets a worker start on a full disk, by giving up part of the space that ``workers/reserve`` occupies.

A worker needs a slot directory, a lock file and sockets. On a full disk, ext4 cannot create a directory, and XFS cannot
create anything. The reserve is released in steps, because whatever filled the disk soon takes the rest of each step.
"""

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

import trio

from replikv.cluster.unstarted import has_data
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.storage.base import NoDescriptorError, StorageFullError
from replikv.storage.ownership import open_file

__all__ = ["acquire_with_reserve"]


STEP_BYTES: Final = 512 * 1024
"""The free space that starting workers need. XFS demands a few hundred KiB to create a file, but uses little of it."""

RESERVE_BYTES: Final = 4 * STEP_BYTES

RETRY_S: Final = 0.5


async def acquire_with_reserve[T](
    data_dir: Path, held: contextlib.ExitStack, acquire: Callable[[contextlib.ExitStack], T], *, wait: bool
) -> T:
    """Call ``acquire``, which locks a worker slot, in a thread. Its cleanup ends up in ``held``.

    If the reserve does not help, raise StorageFullError. With ``wait``, a worker of an existing cluster instead waits
    for space or for a vacant slot, because some servers stop all of their workers if one fails to start.
    """

    def attempt() -> T:
        with contextlib.ExitStack() as undo:
            slot = acquire(undo)
            held.enter_context(undo.pop_all())
            return slot

    has_warned = False
    while True:
        try:
            return await run_in_thread(_acquire, data_dir / "workers" / "reserve", attempt)
        except StorageFullError as exc:
            if not wait or isinstance(exc, NoDescriptorError) or not await run_in_thread(has_data, data_dir):
                raise
            if not has_warned:
                get_logger("startup").warning("disk full", reason=f"this worker is waiting to start: {exc}")
            has_warned = True
        await trio.sleep(RETRY_S)


def _acquire[T](reserve: Path, acquire: Callable[[], T]) -> T:
    has_released = False
    with contextlib.suppress(OSError):
        has_released = shutil.disk_usage(reserve.parent).free < STEP_BYTES and _release(reserve)
    try:
        slot = acquire()
    except StorageFullError:  # the free space does not reflect quotas
        if not _release(reserve):
            raise
        return acquire()
    if not has_released:
        _refill(reserve)
    return slot


def _release(reserve: Path) -> bool:
    """Free one step of the reserve, and return whether anything was left."""
    with contextlib.suppress(OSError), _open(reserve) as file:
        size = file.seek(0, os.SEEK_END)
        file.truncate(max(0, size - STEP_BYTES))
        return size > 0
    return False


def _refill(reserve: Path) -> None:
    with contextlib.suppress(OSError):
        if shutil.disk_usage(reserve.parent).free >= 2 * RESERVE_BYTES:
            with _open(reserve, os.O_CREAT) as file:
                size = file.seek(0, os.SEEK_END)
                # Zeros would occupy no space on a file system that compresses.
                missing = os.urandom(max(0, RESERVE_BYTES - size))
                if missing and file.write(missing) < len(missing):
                    file.truncate(size)  # do not take the last of a quota


def _open(reserve: Path, more_flags: int = 0) -> BinaryIO:
    more_flags |= getattr(os, "O_NOFOLLOW", 0)  # root may run this in another user's directory
    return open(reserve, "r+b", buffering=0, opener=lambda name, flags: open_file(name, flags | more_flags))
