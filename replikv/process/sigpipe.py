"""Writes to sockets that do not raise SIGPIPE.

Python ignores this signal, but many programs restore its default, so that ``program | head`` ends quietly. A write to a
connection that the other side has closed then ends the process. The handler is the application's, so each write of
replikv asks the system for an error in place of the signal. Trio's streams cannot do that: ``transport/sending.py``
writes to those.
"""

from __future__ import annotations

import contextlib
import signal
import socket
from collections.abc import Iterator
from typing import Final

__all__ = ["NO_SIGNAL", "without_sigpipe"]

NO_SIGNAL: Final = int(getattr(socket, "MSG_NOSIGNAL", 0))
"""The flags for ``send``. Windows has neither the flag nor the signal."""


@contextlib.contextmanager
def without_sigpipe() -> Iterator[None]:
    """Discard the SIGPIPE of a write in this block. For writes of other libraries, which take no flags."""
    if not hasattr(signal, "sigtimedwait") or signal.getsignal(signal.SIGPIPE) is signal.SIG_IGN:
        yield
        return
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
    try:
        yield
    finally:
        signal.sigtimedwait([signal.SIGPIPE], 0)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
