"""Support for writing to sockets without triggering SIGPIPE.

Python ignores this signal, but many programs restore the default action so that ``program | head`` exits quietly.
Writing to a connection that the remote end has closed then kills the process. The signal handler belongs to the
application, so replikv instead asks the OS to report an error on each of its writes. Trio's streams cannot do this, so
they are wrapped by ``transport/sending.py``.
"""

import contextlib
import signal
import socket
import sys
from collections.abc import Iterator
from typing import Final

__all__ = ["NO_SIGNAL", "without_sigpipe"]

NO_SIGNAL: Final = int(getattr(socket, "MSG_NOSIGNAL", 0))
"""The ``send`` flags that suppress SIGPIPE. Windows has neither the flag nor the signal, and builds of Python for older
versions of macOS lack the flag."""


@contextlib.contextmanager
def without_sigpipe() -> Iterator[None]:
    """Discard any SIGPIPE triggered inside the ``with`` block.

    Use this around writes made by third-party code, where there is no way to pass ``send`` flags.
    """
    if (
        sys.platform == "win32"
        or not hasattr(signal, "sigtimedwait")
        or signal.getsignal(signal.SIGPIPE) is signal.SIG_IGN
    ):
        yield
        return
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
    try:
        yield
    finally:
        signal.sigtimedwait([signal.SIGPIPE], 0)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
