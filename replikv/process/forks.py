"""Closes inherited descriptors in a forked child.

A child created by ``fork`` inherits a copy of each of its parent's descriptors. These copies would keep the data
directory locked and the port bound after the parent exits. Objects that own descriptors therefore register here, and
the child closes its copies before doing anything else. This does not affect the parent, because a lock (flock), socket
or file stays open until its last descriptor is closed.

A signal that reached the child before this cleanup would be lost, either because its handler needs the parent's event
loop or because Python discards it during its own post-fork cleanup. Signals are therefore blocked until the child has
closed its descriptors.
"""

import contextlib
import os
import signal
import sys
import threading
import weakref
from typing import Final, NoReturn, Protocol, Self

__all__ = [
    "ForkAware",
    "ForkGuard",
    "ProcessLocal",
    "fork_count",
    "is_multiprocessing_child",
    "multiprocessing_parent",
    "register_at_fork",
]

FORK_WAIT_S: Final = 1.0
"""How long a fork waits for a ForkGuard. The thread that holds it may in turn be waiting for the thread that forks."""

_LAUNCHERS: Final = ("from multiprocessing.forkserver import ", "from multiprocessing.spawn import ")
"""Parts of the ``python -c`` commands with which ``multiprocessing`` starts its fork server and spawns a child."""


class ForkGuard:
    """Delays a fork while another thread holds ``lock``. A guard lasts as long as the process.

    Hold it around application code that may take locks of its own, for which the child would wait forever.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._forking = threading.local()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._acquire, after_in_parent=self._release, after_in_child=self._replace)

    def _acquire(self) -> None:
        self._forking.holds = self.lock.acquire(timeout=FORK_WAIT_S)

    def _release(self) -> None:
        if self._forking.holds:
            self.lock.release()

    def _replace(self) -> None:
        self.lock = threading.RLock()  # the thread that may have held it does not exist in the child


class ForkAware(Protocol):
    """An object that must not be used in a forked child."""

    def _after_fork_in_child(self) -> None:
        """Clean up in the child before any other code runs. Must not block or modify state shared with the parent."""
        ...


class ProcessLocal:
    """A mixin for objects that cannot be sent to another process. Pickling raises an error with advice."""

    __slots__ = ()

    def __copy__(self) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a replikv {type(self).__name__} cannot be pickled or copied, because it belongs to this process: pass"
            " plain data, such as dict(store.items()), or start a Cluster with workers=True in the other process"
        )


_registered: weakref.WeakSet[ForkAware] = weakref.WeakSet()
_thread = threading.local()
"""Thread-local state, whose ``mask`` attribute holds the thread's signal mask from before the fork."""
_forks = 0


def fork_count() -> int:
    """Return a number that increases whenever this process forks."""
    return _forks


def is_multiprocessing_child() -> bool:
    """Return whether ``multiprocessing`` started this process, or one that forked it.

    ``parent_process()`` is None in the fork server, and in a spawned child until it has imported the main script. Both
    run the application's code, and only their command lines identify them.
    """
    is_launched = any(launcher in argument for argument in sys.orig_argv for launcher in _LAUNCHERS)
    return is_launched or multiprocessing_parent() is not None


def multiprocessing_parent() -> int | None:
    """Return the pid of the process that started this one, or an ancestor, through ``multiprocessing``, if any."""
    # The module is slow to import, and is already loaded in such a child. Another thread may be importing it.
    parent_process = getattr(sys.modules.get("multiprocessing.process"), "parent_process", None)
    return None if parent_process is None or (parent := parent_process()) is None else int(parent.pid)


def register_at_fork(thing: ForkAware) -> None:
    """Call ``thing._after_fork_in_child()`` in every child forked while ``thing`` is alive. Holds a weak reference."""
    _registered.add(thing)


def _block_signals() -> None:
    if sys.platform != "win32":
        _thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()) if _registered else None


def _restore_signals() -> None:
    if sys.platform != "win32" and getattr(_thread, "mask", None) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _thread.mask)


def _after_fork_in_parent() -> None:
    global _forks  # noqa: PLW0603
    _forks += 1
    _restore_signals()


def _after_fork_in_child() -> None:
    for thing in list(_registered):
        with contextlib.suppress(OSError):
            thing._after_fork_in_child()
    _registered.clear()
    _restore_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
    )
