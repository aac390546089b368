"""Makes Python on Linux follow the documented rules of macOS, as far as replikv and its tests may run into them.

Python runs this file at startup when its directory is in PYTHONPATH, so it applies to child processes too. It does not
imitate kqueue, APFS or the TCP stack, and ``sys.platform`` stays "linux".
"""

import errno
import fcntl
import multiprocessing
import os
import resource
import signal
import socket
import stat
import sys
import time

LINUX_ONLY = {
    os: "O_DIRECT O_PATH O_TMPFILE eventfd fdatasync memfd_create pipe2 posix_fadvise posix_fallocate"
    " sched_getaffinity sched_setaffinity",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "SO_PEERCRED TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
LINUX_PATHS = ("/proc", "/sys/", "/dev/full", "/dev/shm")
SOCKET_PATH_BYTES_MAX = 103

linux_fchmod, linux_fcntl, linux_fsync = os.fchmod, fcntl.fcntl, os.fsync


def fail(number):
    raise OSError(number, os.strerror(number))


def fchmod(descriptor, mode):
    if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        fail(errno.EINVAL)
    linux_fchmod(descriptor, mode)


def control_file(descriptor, command, argument=0):
    if command != fcntl.F_FULLFSYNC:
        return linux_fcntl(descriptor, command, argument)
    if stat.S_ISCHR(os.fstat(descriptor).st_mode):
        fail(errno.ENOTSUP)
    linux_fsync(descriptor)
    return 0


if not hasattr(os, "pidfd_open"):
    # Trio still takes the system for Linux. On a Python build without this function, such as conda-forge's, it would
    # look up syscall() itself, which audit() forbids.
    import ctypes

    syscall = ctypes.CDLL(None, use_errno=True).syscall
    SYS_PIDFD_OPEN = 434

    def pidfd_open(pid, flags=0):
        descriptor = syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, flags)))
        if descriptor < 0:
            fail(ctypes.get_errno())
        return descriptor

    os.pidfd_open = pidfd_open


def audit(event, arguments):
    if event in ("socket.bind", "socket.connect") and arguments[0].family == socket.AF_UNIX:
        path = os.fsencode(arguments[1])
        if path.startswith((b"/proc/", b"\0")):
            fail(errno.ENOENT)
        if len(path) > SOCKET_PATH_BYTES_MAX:
            raise OSError("AF_UNIX path too long")
    elif event == "socket.bind" and arguments[0].family == socket.AF_INET:
        host = os.fsdecode(arguments[1][0])
        if host.startswith("127.") and host != "127.0.0.1":
            fail(errno.EADDRNOTAVAIL)
    elif event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(LINUX_PATHS):
        fail(errno.ENOENT)
    elif event == "ctypes.dlsym" and arguments[1] in ("syscall", "prctl"):
        fail(errno.ENOSYS)


for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
os.process_cpu_count = os.cpu_count  # on Linux, it calls sched_getaffinity()
socket.TCP_KEEPALIVE = 4  # the number that Linux has for TCP_KEEPIDLE
socket.gethostname = lambda: "Office-MacBook-Pro.local"
fcntl.F_FULLFSYNC = 51
fcntl.fcntl, os.fchmod = control_file, fchmod
multiprocessing.set_start_method("spawn")
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
sys.addaudithook(audit)
