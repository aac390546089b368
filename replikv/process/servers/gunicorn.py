"""gunicorn, whose master forks the workers. With ``--preload``, it imports the application first."""

import os
import sys
import threading
from dataclasses import dataclass
from typing import Any, Final

from replikv.process.forks import multiprocessing_parent
from replikv.process.main_thread import MainStack, outermost_self
from replikv.process.servers.adapter import Adapter, Role, sigterm_owner

__all__ = [
    "ADAPTER",
    "BOOT_ERROR",
    "Lifespan",
    "is_dirty",
    "is_loaded",
    "shows_stopping",
    "starting_lifespan",
    "worker_owner",
]

BOOT_ERROR: Final = 3
"""The exit status with which a worker makes its master stop, instead of starting another worker."""

_ARBITER: Final = "gunicorn.arbiter"
_ASGI_WORKER: Final = "gunicorn.workers.gasgi"


def _role(stack: MainStack) -> Role | None:
    if not stack.runs("gunicorn."):
        return None
    # The master runs code from gunicorn.workers too, so only the pid tells the two apart.
    arbiter = outermost_self(_ARBITER)
    if (master_pid := getattr(arbiter, "pid", os.getpid())) != os.getpid():
        if is_dirty(stack):
            return Role.WORKER_CHILD
        # An ASGI worker has no SIGTERM handler while it imports the application, so it may not have recorded a fork.
        return Role.WORKER_CHILD if multiprocessing_parent() == os.getppid() != master_pid else Role.WORKER
    return Role.MASTER if getattr(arbiter, "WORKERS", None) else Role.LOADING


def is_dirty(stack: MainStack) -> bool:
    """In a process that the master has forked, return whether it is the dirty arbiter or one of its descendants."""
    return stack.runs(f"{_ARBITER}:spawn_dirty_arbiter")


def shows_stopping() -> bool:
    """Return whether gunicorn handles SIGTERM in a way that can be observed.

    A worker sets a flag. A master closes its sockets, but has none with ``--reuse-port``.
    """
    owner = sigterm_owner("gunicorn")
    return hasattr(owner, "alive") or (hasattr(owner, "LISTENERS") and not owner.cfg.reuse_port)


def _is_stopping() -> bool:
    owner = sigterm_owner("gunicorn")
    if getattr(owner, "WORKERS", None):
        return not owner.LISTENERS and shows_stopping()
    return not getattr(owner, "alive", True)


ADAPTER: Final = Adapter(
    ("gunicorn",),
    _role,
    is_stopping=_is_stopping,
    is_impatient=lambda: getattr(getattr(sigterm_owner("gunicorn"), "cfg", None), "reload", False),
    is_worker=lambda: sigterm_owner("gunicorn.workers") is not None,
)


def is_loaded() -> bool:
    """Return whether gunicorn's server has been imported."""
    return _ARBITER in sys.modules


@dataclass(frozen=True, slots=True)
class Lifespan:
    """The lifespan of gunicorn's own ASGI worker."""

    _worker: Any

    @property
    def is_abandoned(self) -> bool:
        """Whether the worker has stopped waiting for a startup that did not complete."""
        return self._worker.lifespan is None

    @property
    def is_stopping(self) -> bool:
        """Whether the worker has been told to stop."""
        return not self._worker.alive


def starting_lifespan() -> Lifespan | None:
    """Return the lifespan whose startup gunicorn's ASGI worker is waiting for, if this is that worker's thread."""
    if _ASGI_WORKER not in sys.modules or threading.current_thread() is not threading.main_thread():
        return None
    # Neither the ASGI scope nor the cancellation tells gunicorn's timeout from one of the application's own.
    worker: Any = outermost_self(_ASGI_WORKER)
    if getattr(worker, "lifespan", None) is None or worker.servers or worker.pid != os.getpid():
        return None
    return Lifespan(worker)


def worker_owner() -> tuple[int, int] | None:
    """In a master that is loading the application, return its workers' user and group, unless the user is its own."""
    if sys.platform == "win32" or not is_loaded() or _role(MainStack()) is not Role.LOADING:
        return None
    config = getattr(outermost_self(_ARBITER), "cfg", None)
    return None if config is None or config.uid == os.geteuid() else (config.uid, config.gid)
