"""The questions that every server's adapter answers."""

import enum
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from replikv.process.main_thread import MainStack

__all__ = ["Adapter", "Role", "sigterm_owner"]


class Role(enum.Enum):
    """What this process does for the server that it belongs to."""

    UNKNOWN = enum.auto()
    """No server is recognized yet. A script may still start one, as in ``app.run(debug=True)``."""
    LOADING = enum.auto()
    """A server or a framework's CLI is loading the application, and may go on to supervise other processes."""
    WORKER = enum.auto()
    WORKER_CHILD = enum.auto()
    """A worker, or one of its descendants, forked this process for the application, as a process pool does.

    gunicorn's dirty arbiter and its workers count as such a pool.
    """
    MASTER = enum.auto()
    """The process has started workers, and serves no requests itself."""
    RELOADER = enum.auto()
    """The process restarts a child when the source changes, so its own copy of the application goes stale."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """How to recognize one server. An adapter never imports its server."""

    packages: tuple[str, ...]
    """The packages whose presence means that the process may become a supervisor."""
    role: Callable[[MainStack], Role | None]
    """Return the role of this process, or None if it does not belong to this server."""
    launchers: tuple[str, ...] = ()
    """The modules that import the application before they decide what to do with it."""
    is_stopping: Callable[[], bool] = lambda: False
    is_impatient: Callable[[], bool] = lambda: False
    """Return whether this is a development server or a reloader's child, or has seen Ctrl-C."""
    is_worker: Callable[[], bool] = lambda: False
    """Return True if the server's own state shows that this is a worker. It may miss some, and must be cheap."""
    before_fork: Callable[[], Callable[[], bool]] = lambda: lambda: False
    """Called in a worker that is about to fork. In the child, the result says whether it is a worker too."""


def sigterm_owner(package: str) -> Any:
    """Return the object whose method handles SIGTERM, if its class is, or derives from, one in this package."""
    owner = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return owner if any(base.__module__.startswith(f"{package}.") for base in type(owner).__mro__) else None
