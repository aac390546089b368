"""Reports that a process has not started its cluster.

Using the map raises an error. Settings and jobs need a warning, or they would silently stay as they are or not run.
"""

import contextlib
import os
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

from replikv.cluster.environment import is_sandboxed, jobs_variable
from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.process.exits import call_at_exit
from replikv.process.logs import get_logger
from replikv.process.main_thread import MainStack
from replikv.process.servers import Role, current_role, uwsgi
from replikv.process.servers.frameworks import is_command
from replikv.project.sandbox import current_sandbox
from replikv.storage.meta import META_NAME

__all__ = ["Api", "UnstartedWarning", "has_data", "unstarted_error"]

type Api = Literal["trio", "asyncio", "threads"]

_HOW_TO_START: Final[dict[Api, str]] = {
    "trio": "use it inside 'async with cluster:', or after 'await nursery.start(cluster.run)'",
    "asyncio": (
        "in a server, pass lifespan=cluster.lifespan to the application, and use the cluster only after startup, not"
        " at import time; elsewhere, use it inside 'async with cluster:' or, in a command, cluster.connect()"
    ),
    "threads": (
        "use it inside 'with cluster:', or after cluster.start(). If a server hook is supposed to start it, check that"
        " the hook runs: Celery with --pool threads sends worker_init, not worker_process_init (docs/frameworks.md)"
    ),
}

POLL_INTERVAL_S: Final = 1.0

GRACE_POLLS: Final = 5
"""How many polls a process has to start the cluster once it has finished its imports."""

_armed: Final[weakref.WeakSet[UnstartedWarning]] = weakref.WeakSet()


def unstarted_error(api: Api) -> ClusterClosedError:
    """Build the error raised when a cluster is used before it has started."""
    return ClusterClosedError(
        "the cluster is not open yet: it was never started in this process, or it is still starting;"
        f" {_HOW_TO_START[api]}"
    )


def has_data(data_dir: Path | None) -> bool:
    """Return whether a peer has used this directory. Another user's directory is assumed to have been used."""
    if data_dir is None:
        return False
    try:
        os.stat(data_dir / META_NAME)
    except OSError as exc:
        return isinstance(exc, PermissionError)
    return True


class UnstartedWarning:
    """Warns once about jobs after a few seconds, and once about settings then or at exit, unless disarmed first.

    A short command that got all of its values from a running peer has done nothing wrong, and is not warned at exit.
    Reading a bound object runs no replikv code, so the check needs a thread of its own.
    """

    def __init__(self, data_dir: Path | None) -> None:
        self._data_dir = data_dir
        self._is_disarmed = current_sandbox() is not None and (data_dir is None or is_sandboxed(data_dir))
        self._has_settings = self._has_jobs = False
        self._has_loaded_values = self._has_defaults = False
        self._wakeup = threading.Event()
        self._unregister: Callable[[], object] | None = None

    def note_values(self, are_loaded: bool) -> None:
        """Record whether a new binding has the values of a running peer, as opposed to its defaults."""
        self._has_loaded_values |= are_loaded
        self._has_defaults |= not are_loaded

    @property
    def _has_all_values(self) -> bool:
        return self._has_loaded_values and not self._has_defaults

    def arm(self, *, for_jobs: bool = False) -> None:
        """Start waiting for the cluster to start, because of settings or jobs. Does nothing if it already has."""
        self._has_jobs = self._has_jobs or for_jobs
        self._has_settings = self._has_settings or (not for_jobs and self._data_dir is not None)
        if (self._has_jobs or self._has_settings) and not self._is_disarmed and self not in _armed:
            _armed.add(self)
            self._start()

    def _start(self) -> None:
        self._wakeup = threading.Event()
        self._unregister = call_at_exit(lambda: None if self._has_all_values else self._check_settings())
        if uwsgi.forks_without_hooks():
            uwsgi.call_after_fork(self._start)
        elif not self._is_disarmed:
            with contextlib.suppress(RuntimeError), uwsgi.stop_signals_blocked():  # the process may be out of threads
                threading.Thread(target=self._watch, name="replikv unstarted", daemon=True).start()

    def disarm(self) -> None:
        """Never warn in this process or its children."""
        self._is_disarmed = True
        _armed.discard(self)
        self._wakeup.set()
        if self._unregister is not None:
            self._unregister()

    def _watch(self) -> None:
        polls = 0
        while not self._wakeup.wait(POLL_INTERVAL_S):
            if _is_supervisor():
                return
            is_loading = polls < GRACE_POLLS and (MainStack().is_importing or current_role() is Role.LOADING)
            polls = 0 if is_loading else polls + 1
            if polls >= GRACE_POLLS:
                self._check_jobs()
                self._check_settings()

    def _check_jobs(self) -> None:
        has_jobs, self._has_jobs = self._has_jobs, False
        with contextlib.suppress(ConfigurationError):  # an invalid REPLIKV_JOBS is reported at startup
            if has_jobs and not self._is_disarmed and not is_command() and jobs_variable() is not False:
                get_logger("jobs").warning(
                    "jobs do not run in this process",
                    reason="it declares jobs, but has not started its cluster; if it is a server, start the cluster in"
                    " each worker, and note that Daphne and mounted applications never run a lifespan",
                )

    def _check_settings(self) -> None:
        if self._has_settings and not self._is_disarmed and not _is_supervisor() and has_data(self._data_dir):
            self.disarm()
            if self._has_all_values:
                effect = "its settings keep the values that they had when they were bound, and miss later changes"
            else:
                effect = f"it uses default settings instead of those in {self._data_dir}"
            get_logger("settings").warning(
                "settings are not live",
                reason=f"this process has not started its cluster, so {effect}; use 'with cluster.connect():' in a"
                " command, or start the cluster in a server or worker",
            )


def _is_supervisor() -> bool:
    """Return whether this process leaves the use of the settings to its children."""
    return current_role() in (Role.MASTER, Role.RELOADER)


def _after_fork_in_child() -> None:
    for warning in list(_armed):
        warning._start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
