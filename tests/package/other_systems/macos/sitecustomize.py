"""Python on Linux that lacks what Python on macOS lacks, and has what it has instead, as far as replikv uses it.

Python runs this file at each start when its directory is in PYTHONPATH, so child processes are like that, too. What
this cannot show is what macOS does differently with the same names.
"""

import errno
import fcntl
import multiprocessing
import os
import socket
import time

del os.fdatasync, os.posix_fallocate, time.CLOCK_BOOTTIME
for name in ("TCP_KEEPIDLE", "TCP_USER_TIMEOUT"):
    delattr(socket, name)
    socket.__all__.remove(name)
socket.TCP_KEEPALIVE = 4  # the number that Linux has for TCP_KEEPIDLE
fcntl.F_FULLFSYNC = 51
linux_fcntl, linux_fsync = fcntl.fcntl, os.fsync
multiprocessing.set_start_method("spawn")


def call(descriptor, command, argument=0):
    if command != fcntl.F_FULLFSYNC:
        return linux_fcntl(descriptor, command, argument)
    if os.readlink(f"/proc/self/fd/{descriptor}").startswith("/dev/"):
        raise OSError(errno.ENOTSUP, "Operation not supported")
    linux_fsync(descriptor)
    return 0


fcntl.fcntl = call
