"""The states and modes of a cluster, and the kinds of users that keep it running. See ``lifecycle.py``."""

import enum
from collections.abc import Mapping
from typing import Final

__all__ = ["TRANSITIONS", "Mode", "State", "Use"]


class State(enum.Enum):
    """How far a cluster has got in this process."""

    NEW = enum.auto()
    CANCELLED = enum.auto()
    """``shutdown`` was called before the first start, which therefore fails."""
    STARTING = enum.auto()
    OPEN = enum.auto()
    STOPPING = enum.auto()
    STOPPED = enum.auto()


TRANSITIONS: Final[Mapping[State, tuple[State, ...]]] = {
    State.NEW: (State.STARTING, State.CANCELLED),
    State.CANCELLED: (State.NEW,),
    State.STARTING: (State.OPEN, State.STOPPING, State.STOPPED),
    State.OPEN: (State.STOPPING, State.STOPPED),
    State.STOPPING: (State.STOPPED,),
    State.STOPPED: (State.STARTING,),
}
"""The states that can follow each state. In addition, a forked child that restarts the cluster begins at NEW."""


class Mode(enum.Enum):
    """Which cluster the peer belongs to."""

    MEMBER = enum.auto()
    """The configured cluster, which the peer creates if necessary."""
    CONNECTION = enum.auto()
    """The configured cluster, but only if it already exists."""
    ISOLATED = enum.auto()
    """A new in-memory cluster for one test, which keeps running without users (see ``replikv.testing.isolated``)."""


class Use(enum.Enum):
    """How the application uses the cluster."""

    BLOCK = enum.auto()
    """A ``with`` block, ``run()`` or ``start()``. The application is responsible for noticing a failure."""
    SERVICE = enum.auto()
    """A blocking cluster from ``from_env`` was started by ``start()``, its first use, a fork or uWSGI's hook. If the
    peer fails, the process's server is stopped."""
    COMMAND = enum.auto()
    """Like SERVICE, but the cluster started on first use in a command, and so does not run jobs."""
    LIFESPAN = enum.auto()
    """An ASGI lifespan, which surrounds a BLOCK. If the peer fails, the server is stopped."""
    CONNECTION = enum.auto()
    """``connect()``. A run that begins while there is such a user has the mode CONNECTION."""
