"""Which operating system the tests run on. To skip a test, use the ``linux``, ``posix`` or ``not_in_wine`` marker."""

import ctypes
import errno
import os
import signal
import stat
import sys

LINUX = sys.platform == "linux" and hasattr(os, "O_PATH")
"""False under the imitations of other systems too. They cannot change ``sys.platform``, which trio depends on."""

WINDOWS = sys.platform == "win32"

WINE = WINDOWS and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")

TERMINATED = 1 if WINDOWS else 0
"""The exit code after ``Popen.terminate()`` of a program that handles SIGTERM. On Windows, the call kills it."""

INTERRUPTED = 0xC000013A if WINDOWS else -signal.SIGINT
"""The exit code of a Python program that does not catch KeyboardInterrupt."""


def refuse_unix_sockets(monkeypatch):
    """Make ``fchmod`` fail on sockets, as it does on macOS, so that peers fall back to TCP for the control socket."""
    if LINUX:
        fchmod = os.fchmod

        def refuse(descriptor, mode):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
            fchmod(descriptor, mode)

        monkeypatch.setattr(os, "fchmod", refuse)
