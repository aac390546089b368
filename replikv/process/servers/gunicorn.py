"""gunicorn, whose master forks the workers. With ``--preload``, it imports the application first."""

import os
import sys
from typing import Final

from replikv.process.forks import multiprocessing_parent
from replikv.process.main_thread import MainStack, outermost_self
from replikv.process.servers.adapter import Adapter, Role, sigterm_owner

__all__ = ["ADAPTER", "is_loaded", "shows_stopping", "worker_owner"]

_ARBITER: Final = "gunicorn.arbiter"


def _role(stack: MainStack) -> Role | None:
    if not stack.runs("gunicorn."):
        return None
    # The master runs code from gunicorn.workers too, so only the pid tells the two apart.
    arbiter = outermost_self(_ARBITER)
    if (master_pid := getattr(arbiter, "pid", os.getpid())) != os.getpid():
        # An ASGI worker has no SIGTERM handler while it imports the application, so it may not have recorded a fork.
        return Role.WORKER_CHILD if multiprocessing_parent() == os.getppid() != master_pid else Role.WORKER
    return Role.MASTER if getattr(arbiter, "WORKERS", None) else Role.LOADING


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
    is_worker=lambda: sigterm_owner("gunicorn.workers") is not None,
)


def is_loaded() -> bool:
    """Return whether gunicorn's server has been imported."""
    return _ARBITER in sys.modules


def worker_owner() -> tuple[int, int] | None:
    """In a master that is loading the application, return its workers' user and group, unless the user is its own."""
    if sys.platform == "win32" or not is_loaded() or _role(MainStack()) is not Role.LOADING:
        return None
    config = getattr(outermost_self(_ARBITER), "cfg", None)
    return None if config is None or config.uid == os.geteuid() else (config.uid, config.gid)
