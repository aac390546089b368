"""What replikv knows about the server that its process belongs to. Each server has its own adapter module.

Servers do not announce whether a process is a worker or a supervisor, and the application's import looks the same in
both. The role is therefore read from the main thread's stack. An unrecognized process is treated like a worker, so a
change in a server may let its supervisor run jobs. If a worker is mistaken for a supervisor instead, the log and
``doctor()`` report that no process runs its jobs.

A child that a worker forks inherits the worker's stack, so the worker records the fork beforehand.
"""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from replikv.process.main_thread import MainStack
from replikv.process.servers import celery, frameworks, gunicorn, uvicorn, uwsgi
from replikv.process.servers.adapter import Adapter, Role

__all__ = [
    "Role",
    "current_role",
    "handles_sigterm",
    "hides_stopping",
    "is_exiting",
    "is_impatient",
    "is_server_loaded",
    "is_stopping",
    "may_become_supervisor",
    "stop_server",
    "stop_server_when_ready",
]

ADAPTERS: Final = (frameworks.ADAPTER, uvicorn.ADAPTER, celery.ADAPTER, gunicorn.ADAPTER, uwsgi.ADAPTER)
"""The first adapter that recognizes the process determines its role."""

SERVERS: Final = (
    "celery.apps.worker",
    "daphne",
    "granian",
    "gunicorn",
    "hypercorn",
    "mod_wsgi",
    "uvicorn",
    "uwsgi",
    "waitress",
)
"""The modules of the common production servers, including those that need no adapter."""

_final_roles: Final[dict[int, Role]] = {}
"""The role of this process once it can no longer change, keyed by pid so that a forked child does not inherit it."""

_worker_adapters: Final[dict[int, Adapter]] = {}
"""The adapter that recognized this process as a worker, keyed by pid."""

_forking_workers: Final[dict[int, Callable[[], bool]]] = {}
"""The result of ``Adapter.before_fork`` in each worker that has forked, keyed by pid. Its descendants inherit it."""

HANDLER_POLL_S: Final = 0.05
"""How often to check whether a server that is starting has installed its SIGTERM handler."""


def is_server_loaded() -> bool:
    """Return whether a production server has been imported."""
    return any(name in sys.modules for name in SERVERS)


def may_become_supervisor() -> bool:
    """Return whether a package that can supervise other processes has been imported."""
    return any(name in sys.modules for adapter in ADAPTERS for name in adapter.packages)


def current_role() -> Role:
    """Return the role of this process. Can be called from any thread."""
    if (role := _final_roles.get(os.getpid())) is None:
        role = _read_role(MainStack()) if may_become_supervisor() else Role.UNKNOWN
        if role not in (Role.UNKNOWN, Role.LOADING):
            _final_roles[os.getpid()] = role
    return role


def _read_role(stack: MainStack) -> Role:
    if any(pid != os.getpid() and not is_worker() for pid, is_worker in _forking_workers.copy().items()):
        return Role.WORKER_CHILD
    for adapter in ADAPTERS:
        if (role := adapter.role(stack)) is not None:
            if role is Role.WORKER:
                _worker_adapters[os.getpid()] = adapter
            return role
    is_launching = any(stack.runs(*adapter.launchers) for adapter in ADAPTERS)
    return Role.LOADING if is_launching and stack.is_importing else Role.UNKNOWN


def _before_fork() -> None:
    # The role is unknown if no cluster has started yet, and lags behind a server that is starting.
    if adapter := _worker_adapters.get(os.getpid()) or next((each for each in ADAPTERS if each.is_worker()), None):
        _forking_workers[os.getpid()] = adapter.before_fork()
    else:
        _forking_workers.pop(os.getpid(), None)


def is_stopping() -> bool:
    """Return whether the server has told this process to stop.

    The signal only sets a flag, which the server does not check until the application has started.
    """
    return any(adapter.is_stopping() for adapter in ADAPTERS)


def is_impatient() -> bool:
    """Return whether a developer is waiting if this process stops, because of a reloader or after Ctrl-C."""
    has_option = is_server_loaded() and "--reload" in sys.argv  # the only trace in Hypercorn's and Granian's workers
    return has_option or current_role() is Role.RELOADER or any(adapter.is_impatient() for adapter in ADAPTERS)


def hides_stopping() -> bool:
    """Return whether this process handles SIGTERM in a way that :func:`is_stopping` would miss."""
    return handles_sigterm() and not (uvicorn.handles_sigterm() or gunicorn.shows_stopping())


def handles_sigterm() -> bool:
    """Return whether SIGTERM would start a graceful shutdown, instead of killing this process."""
    return callable(signal.getsignal(signal.SIGTERM)) or uwsgi.is_loaded()  # uWSGI's handler is written in C


def is_exiting() -> bool:
    """Once the main thread has finished, return whether the server ends the process regardless of its other threads."""
    return (gunicorn.is_loaded() and current_role() is Role.WORKER) or is_stopping() or uwsgi.is_loaded()


def stop_server() -> bool:
    """Send SIGTERM to this process if it handles that signal, as servers do, and return whether it was sent."""
    if handled := handles_sigterm():
        if sys.platform == "win32":  # os.kill would terminate the process without running the handler
            signal.raise_signal(signal.SIGTERM)
        else:
            os.kill(os.getpid(), signal.SIGTERM)
    return handled


def stop_server_when_ready(is_needed: Callable[[], bool]) -> None:
    """Like :func:`stop_server`, but if a server is still starting, wait in a thread for it to install its handler.

    Celery installs its handlers only after the hooks that start the cluster. The wait ends if ``is_needed`` is false.
    """

    def wait() -> None:
        while is_needed() and not stop_server():
            time.sleep(HANDLER_POLL_S)

    if not stop_server() and current_role() in (Role.LOADING, Role.WORKER):
        with contextlib.suppress(RuntimeError):  # the process is exiting, or out of threads
            threading.Thread(target=wait, name="replikv stop", daemon=True).start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork)
