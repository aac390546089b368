"""Warns about a process that has bound settings but never starts its cluster, and so silently uses the defaults."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from replikv.cluster.environment import is_sandboxed
from replikv.process.exits import call_at_exit
from replikv.process.logs import get_logger
from replikv.process.main_thread import MainStack
from replikv.process.servers import Role, current_role, uwsgi
from replikv.storage.meta import META_NAME

__all__ = ["UnstartedWarning", "has_data"]

POLL_INTERVAL_S: Final = 1.0

GRACE_POLLS: Final = 5
"""How many polls a process has to start the cluster once it has finished its imports."""

_armed: Final[weakref.WeakSet[UnstartedWarning]] = weakref.WeakSet()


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
    """Logs one warning, after a few seconds or at exit, unless it is disarmed first.

    Reading a bound object runs no replikv code, so the check needs a thread of its own.
    """

    def __init__(self, data_dir: Path | None) -> None:
        self._data_dir = data_dir
        self._is_disarmed = data_dir is None or is_sandboxed(data_dir)
        self._wakeup = threading.Event()
        self._unregister: Callable[[], object] | None = None

    def arm(self) -> None:
        """Start waiting for the cluster to start. Does nothing if it already has."""
        if not self._is_disarmed and self not in _armed:
            _armed.add(self)
            self._start()

    def _start(self) -> None:
        self._wakeup = threading.Event()
        self._unregister = call_at_exit(self._check)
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
                self._check()

    def _check(self) -> None:
        if not self._is_disarmed and not _is_supervisor() and has_data(self._data_dir):
            self.disarm()
            get_logger("settings").warning(
                "settings are not live",
                reason=f"this process has not started its cluster, so it uses the default settings instead of those in"
                f" {self._data_dir}; use 'with cluster.connect():' in a command, or start the cluster in a server or"
                " worker",
            )


def _is_supervisor() -> bool:
    """Return whether this process leaves the use of the settings to its children."""
    return current_role() in (Role.MASTER, Role.RELOADER)


def _after_fork_in_child() -> None:
    for warning in list(_armed):
        warning._start()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
