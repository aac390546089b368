"""Decides whether this process runs jobs. The decision is pure, and ``cluster/lifecycle.py`` supplies its inputs."""

import enum
from dataclasses import dataclass

from replikv.process.servers import Role

__all__ = ["Hold", "ServerState", "Situation", "reason_to_hold_jobs"]


class Hold(enum.Enum):
    """A reason why this process runs no jobs. Each value completes the sentence "It runs no jobs, because ..."."""

    STOPPING = "it is shutting down"
    TEST = "it is part of a test run"
    CONNECTION = "it is inside cluster.connect()"
    COMMAND = "it is a command that never asked to start the cluster"
    DISABLED = "REPLIKV_JOBS is false"
    RELOADER = "it is a server's reloader, which leaves jobs to the process that it reloads"
    MASTER = "it is a server's master, which leaves jobs to its workers"
    LOADING = "a server is still loading the application, and may go on to supervise other processes"


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerState:
    """This process's part in a server. The defaults describe a process that belongs to none."""

    role: Role = Role.UNKNOWN
    has_heirs: bool = False
    """Whether the workers that this process forks will restart its cluster, and so can run its jobs."""
    is_settling: bool = False
    """Whether a server has been imported and the cluster has only just started, so the server may start next."""
    has_run_jobs: bool = False
    """Whether jobs have been allowed since the cluster started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """Everything that the decision depends on."""

    is_stopping: bool = False
    is_isolated: bool = False
    is_sandboxed: bool = False
    """Whether the data directory is the temporary one of a test run."""
    variable: bool | None = None
    """The value of REPLIKV_JOBS, if it is set."""
    is_connection: bool = False
    is_command: bool = False
    """Whether the cluster is running only because a command used it. A command would abort a run when it exits."""
    server: ServerState = ServerState()


def reason_to_hold_jobs(situation: Situation) -> Hold | None:
    """Return why a process in this situation must not run jobs, or None if it runs them."""
    server = situation.server
    may_supervise = server.role is Role.LOADING or (
        server.role is Role.UNKNOWN and server.is_settling and server.has_heirs
    )
    applies = {
        Hold.STOPPING: situation.is_stopping,
        Hold.TEST: situation.is_isolated or (situation.is_sandboxed and situation.variable is None),
        Hold.CONNECTION: situation.is_connection,
        Hold.COMMAND: situation.is_command,
        Hold.DISABLED: situation.variable is False,
        Hold.RELOADER: server.role is Role.RELOADER,
        # Without heirs, a master that declares jobs is the only process that can run them.
        Hold.MASTER: server.role is Role.MASTER and server.has_heirs,
        # Once jobs may have started, only a definite role stops them. A command can import a module at any time.
        Hold.LOADING: may_supervise and not server.has_run_jobs,
    }
    return next((hold for hold in Hold if applies[hold]), None)
