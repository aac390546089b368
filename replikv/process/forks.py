"""Closes inherited descriptors in a forked child.

A child made by ``fork`` has a copy of every descriptor of its parent. Open copies keep the parent's data directory
locked and its port bound after the parent has ended. So objects with descriptors are registered here, and the child
closes its copies before it does anything else. This does not affect the parent: a lock (flock), a socket and a file
stay open until the last copy is closed.

A signal that reaches the child before that would be lost: its handler needs the parent's event loop, or Python discards
it during its own part of the fork. So signals are blocked until the child has closed its copies.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import weakref
from typing import NoReturn, Protocol, Self

__all__ = ["ForkAware", "ProcessLocal", "register_at_fork"]


class ForkAware(Protocol):
    """An object that must not be used in a forked child."""

    def _after_fork_in_child(self) -> None:
        """Called in the child, before its other code. Must not block, and must not change what the parent shares."""
        ...


class ProcessLocal:
    """An object that cannot be sent to another process, and says what to do instead."""

    __slots__ = ()

    def __copy__(self) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} of replikv cannot be pickled or copied, since it belongs to this process: pass"
            " plain data, such as dict(store.items()), or start a Cluster with workers=True in the other process"
        )


_registered: weakref.WeakSet[ForkAware] = weakref.WeakSet()
_thread = threading.local()
"""``mask``: the signal mask of this thread before it began to fork."""


def register_at_fork(thing: ForkAware) -> None:
    """Call ``thing._after_fork_in_child()`` in each child forked while ``thing`` exists. Keeps a weak reference."""
    _registered.add(thing)


def _block_signals() -> None:
    _thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()) if _registered else None


def _restore_signals() -> None:
    if getattr(_thread, "mask", None) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _thread.mask)


def _after_fork_in_child() -> None:
    for thing in list(_registered):
        with contextlib.suppress(OSError):
            thing._after_fork_in_child()
    _registered.clear()
    _restore_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_signals, after_in_child=_after_fork_in_child)
