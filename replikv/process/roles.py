"""Determines whether this process is a server's worker, or a supervisor that only imported the application.

Servers do not announce this, and the application's import looks the same in both. The role is therefore read from the
main thread's stack. An unrecognized process is treated like a worker, so a change in a server can at worst let its
supervisor run jobs, and can never stop jobs from running.
"""

from __future__ import annotations

import enum
import gc
import operator
import os
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

from replikv.process import uwsgi

__all__ = [
    "Role",
    "current_frames",
    "current_role",
    "is_command",
    "is_importing",
    "may_become_supervisor",
    "worker_owner",
]


class Role(enum.Enum):
    """What this process does for the server that it belongs to."""

    UNKNOWN = enum.auto()
    """No server is recognized yet. A script may still start one, as in ``app.run(debug=True)``."""
    LOADING = enum.auto()
    """A server or a framework's CLI is loading the application, and may go on to supervise other processes."""
    WORKER = enum.auto()
    MASTER = enum.auto()
    """The process has started workers, and serves no requests itself."""
    RELOADER = enum.auto()
    """The process restarts a child when the source changes, so its own copy of the application goes stale."""


SUPERVISORS: Final = ("celery", "django", "flask", "gunicorn", "uvicorn", "uwsgi", "werkzeug")

LAUNCHERS: Final = ("celery.bin", "django.core.management", "fastapi_cli", "flask.cli", "uvicorn.main")
"""The modules that import the application before they decide what to do with it."""

_final_roles: Final[dict[int, Role]] = {}
"""The role of this process once it can no longer change, keyed by pid so that a forked child does not inherit it."""


def may_become_supervisor() -> bool:
    """Return whether a package that can supervise other processes has been imported."""
    return any(name in sys.modules for name in SUPERVISORS)


def current_role() -> Role:
    """Return the role of this process. Can be called from any thread."""
    if (role := _final_roles.get(os.getpid())) is None:
        role = _read_role() if may_become_supervisor() else Role.UNKNOWN
        if role not in (Role.UNKNOWN, Role.LOADING):
            _final_roles[os.getpid()] = role
    return role


def is_command() -> bool:
    """Return whether this process is running a Django or Flask command, other than the development server."""
    calls = _main_calls()
    if "django.core.management:execute" in calls:
        return "runserver" not in " ".join(sys.argv[1:2])
    return "flask.cli:main" in calls and "flask.cli:run_command" not in calls


def is_importing() -> bool:
    """Return whether the main thread is executing an import."""
    return any(_module(frame) == "importlib._bootstrap" for frame in _main_stack())


def worker_owner() -> tuple[int, int] | None:
    """In a gunicorn master, return the user and group that its workers run as, if they switch to another user."""
    arbiter = _gunicorn_arbiter() if current_role() is Role.LOADING else None
    config = getattr(arbiter, "cfg", None)
    return None if config is None or config.uid == os.geteuid() else (config.uid, config.gid)


def _read_role() -> Role:
    calls = _main_calls()

    def runs(*prefixes: str) -> bool:
        return any(call.startswith(prefixes) for call in calls)

    if runs(
        "werkzeug._reloader:restart_with_reloader",
        "django.utils.autoreload:restart_with_reloader",
        "uvicorn.supervisors.basereload:run",
    ):
        return Role.RELOADER
    if runs("billiard.process:_bootstrap", "uvicorn.server:run"):
        return Role.WORKER
    if runs("uvicorn.supervisors.multiprocess:run"):
        return Role.MASTER
    if runs("gunicorn."):  # the master runs code from gunicorn.workers too, so only the pid tells the two apart
        arbiter = _gunicorn_arbiter()
        if getattr(arbiter, "pid", os.getpid()) != os.getpid():
            return Role.WORKER
        return Role.MASTER if getattr(arbiter, "WORKERS", None) else Role.LOADING
    if runs("celery.worker.consumer.consumer:start"):  # the pool has started; only the prefork pool has children
        return Role.MASTER if getattr(sys.modules.get("billiard.process"), "_children", None) else Role.WORKER
    if runs("celery.apps.worker:__init__", "celery.worker.worker:__init__", "celery.worker.worker:start"):
        return Role.LOADING
    if uwsgi.is_loaded():
        return Role.WORKER if not uwsgi.will_fork() else Role.LOADING if calls else Role.MASTER
    return Role.LOADING if runs(*LAUNCHERS) and runs("importlib._bootstrap") else Role.UNKNOWN


def _main_calls() -> set[str]:
    """Return the functions that the main thread is executing, each as ``module:function``."""
    return {f"{_module(frame)}:{frame.f_code.co_name}" for frame in _main_stack()}


def _gunicorn_arbiter() -> Any:
    frames = [frame for frame in _main_stack() if _module(frame) == "gunicorn.arbiter"]
    return frames[-1].f_locals.get("self") if frames else None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, keyed by the thread's identifier."""
    # Before Python 3.11.9, a garbage collection inside sys._current_frames can deadlock (CPython issue 106883).
    calls: list[Callable[[], dict[int, FrameType] | None]] = [sys._current_frames]
    if sys.version_info < (3, 11, 9) and gc.isenabled():
        calls = [gc.disable, *calls, gc.enable]
    # The loop and every call run in C, so no other thread can fork while the collector is disabled.
    (frames,) = filter(None, list(map(operator.call, calls)))
    return frames


def _main_stack() -> Iterator[FrameType]:
    """Yield the frames of the main thread, innermost first."""
    frame = current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        yield frame
        frame = frame.f_back
