"""Preserves file ownership when root runs a command that writes to another user's data directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from replikv.errors import StorageError
from replikv.storage.system_calls import user_id

__all__ = ["preserve_ownership"]


@contextlib.contextmanager
def preserve_ownership(directory: Path) -> Iterator[None]:
    """Make the directory's owner the owner of every file in it when the ``with`` block exits.

    This applies only when running as root, and ensures that the peer, which runs as the directory's owner, can open the
    files. If the block creates the directory, the owner of the nearest existing parent is used. Raises StorageError.
    """
    if user_id() != 0:
        yield
        return
    top = directory = directory.absolute()
    while not directory.is_dir() and directory != directory.parent:
        top, directory = directory, directory.parent
    before = directory.stat()
    try:
        yield
    finally:
        if before.st_uid != 0 and top.is_dir():
            _change_owner(top, before.st_uid, before.st_gid)


def _change_owner(directory: Path, user: int, group: int) -> None:
    """Change the owner recursively, using directory descriptors and never following symbolic links.

    Both precautions are needed because the user may rename or replace entries concurrently.
    """
    try:
        for _, names, files, handle in os.fwalk(directory, follow_symlinks=False):
            if "lost+found" in names:  # the file system creates this if the directory is a mount point
                names.remove("lost+found")
            os.chown(handle, user, group)
            for name in (*names, *files):
                os.chown(name, user, group, dir_fd=handle, follow_symlinks=False)
    except OSError as exc:
        raise StorageError(
            f"cannot change the owner of the files in {directory} to user id {user}: {exc.strerror or exc}; use chown"
        ) from exc
