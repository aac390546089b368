"""Makes Python on Linux lack what Python on Windows lacks, and refuse to move or delete open files.

Python runs this file at startup when its directory is in PYTHONPATH, so it applies to child processes too. Signals and
sockets still behave as on Linux, and ``sys.platform`` stays "linux". ``.ci/release wine`` covers those.
"""

import errno
import fcntl
import importlib
import multiprocessing
import os
import shutil
import socket
import subprocess  # noqa: F401  # it takes fcntl where that is there, and this Python still needs it
import sys
import tempfile
import time
import types

flock = fcntl.flock
sys.modules["fcntl"] = None

# Its own module for locks, on the locks of Linux: a byte is as good as the whole file for whoever locks nothing else.
msvcrt = types.ModuleType("msvcrt")
msvcrt.LK_NBLCK = 2


def locking(descriptor, mode, length):
    assert (mode, length) == (msvcrt.LK_NBLCK, 1)
    try:
        flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise PermissionError(errno.EACCES, "Permission denied") from None


msvcrt.locking = locking
sys.modules["msvcrt"] = msvcrt

# Windows has no descriptors for directories. shutil checks that on import, to choose how rmtree() works.
os.supports_dir_fd.clear()
importlib.reload(shutil)

statvfs = os.statvfs


def disk_usage(path):
    room = statvfs(path)
    return types.SimpleNamespace(total=room.f_blocks * room.f_frsize, free=room.f_bavail * room.f_frsize)


shutil.disk_usage = disk_usage

socketpair, UNIX_FAMILY = socket.socketpair, socket.AF_UNIX

NAMES = {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_PATH chown fchmod fdatasync fork geteuid killpg posix_fallocate"
    " pread pwrite register_at_fork statvfs",
    socket: "AF_UNIX MSG_NOSIGNAL SO_REUSEPORT TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime",
}
for module, names in NAMES.items():
    for name in names.split():
        delattr(module, name)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
socket.SO_EXCLUSIVEADDRUSE = -5
socket.socketpair = lambda: socketpair(UNIX_FAMILY)
multiprocessing.set_start_method("spawn")
for name in ("resource", "pwd", "grp", "termios", "tty", "pty"):
    sys.modules[name] = None


# -- open files cannot be moved or deleted -----------------------------------------------------------------------------

open_file, directory_flag = os.open, 0o200000


def open_no_directory(path, flags, mode=0o777, *, dir_fd=None):
    if dir_fd is None and os.path.isdir(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)
    return open_file(path, flags, mode, dir_fd=dir_fd)


def refuse_if_open(path):
    """Raise PermissionError when this process has the file open, or one below the directory."""
    path = os.path.realpath(path)
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            opened = os.readlink(f"/proc/self/fd/{descriptor}")
        except OSError:
            continue
        if opened == path or opened.startswith(path + os.sep):
            raise PermissionError(errno.EACCES, "The process cannot access the file because it is being used", path)


def guarded(call):
    def guarded_call(path, *args, **options):
        if not options.get("dir_fd"):
            refuse_if_open(path)
            if args and os.path.exists(args[0]):  # a target that is replaced
                refuse_if_open(args[0])
        return call(path, *args, **options)

    return guarded_call


def rename(source, target, **options):
    if os.path.exists(target):
        raise FileExistsError(errno.EEXIST, "File exists", source, None, target)
    replace(source, target, **options)


replace = guarded(os.replace)
os.open, os.replace, os.rename = open_no_directory, replace, rename
os.unlink, os.remove, os.rmdir = map(guarded, (os.unlink, os.remove, os.rmdir))
tempfile.TemporaryFile = tempfile.NamedTemporaryFile
