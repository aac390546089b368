"""Inspects the file system that a directory is on: how full it is, and whether it outlives a container."""

import contextlib
import os
import shutil
import sys
from pathlib import Path

__all__ = ["free_bytes", "is_out_of_inodes", "is_read_only", "may_be_ephemeral"]


def free_bytes(directory: Path) -> int | None:
    """Return the free space, or None if it is unknown. Some file systems, such as ramfs, report no size."""
    with contextlib.suppress(OSError):
        usage = shutil.disk_usage(directory)
        if usage.free or usage.total:
            return usage.free
    return None


def is_out_of_inodes(directory: Path) -> bool:
    """Return whether all inodes are in use. File systems without a limit, such as Btrfs, report a total of 0."""
    if sys.platform != "win32" and hasattr(os, "statvfs"):
        with contextlib.suppress(OSError):
            usage = os.statvfs(directory)
            return usage.f_files > 0 and usage.f_favail == 0
    return False


def is_read_only(directory: Path) -> bool:
    """Return whether the file system is mounted read-only."""
    if sys.platform != "win32" and hasattr(os, "statvfs"):
        with contextlib.suppress(OSError):
            return bool(os.statvfs(directory).f_flag & os.ST_RDONLY)
    return False


def may_be_ephemeral(directory: Path) -> bool:
    """Return whether a directory is in memory or on a container's root file system. If in doubt, return True."""
    try:
        mount_point, kind = _mount_of(directory)
    except OSError, LookupError:
        return True
    # No marker is common to all container runtimes, so recognize a host instead: systemd has booted it from a disk.
    is_container_root = mount_point == b"/" and (b"overlay" in kind or not os.path.isdir("/run/systemd/system"))
    return is_container_root or kind in (b"tmpfs", b"ramfs")


def _mount_of(directory: Path) -> tuple[bytes, bytes]:
    """Return the mount point and the file system type. Device numbers cannot tell a bind mount from its source."""
    descriptor = os.open(directory, getattr(os, "O_PATH", os.O_RDONLY))
    try:
        details = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
    finally:
        os.close(descriptor)
    mount_id = details.partition(b"mnt_id:")[2].split()[0]
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
        if (fields := line.split(b" "))[0] == mount_id:
            return fields[4], fields[fields.index(b"-", 6) + 1]
    raise LookupError(f"{directory} is not on a visible mount")
