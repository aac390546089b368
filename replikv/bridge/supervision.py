"""Adapts a running cluster to the server that its process belongs to.

The server may start after the cluster, as in a script that ends with ``app.run()``, so the process is polled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import ClusterClosedError
from replikv.process.exits import hook_into_server, reraise_at_exit
from replikv.process.servers import Role, current_role, is_stopping, may_become_supervisor

__all__ = ["ServerStoppingError", "Supervision"]

POLL_INTERVALS_S: Final = (0.1, 2.0)
"""The shortest and the longest interval between polls. The interval grows with the time since the cluster started."""

SETTLE_S: Final = 1.0
"""How long jobs wait in a process that may be about to become a supervisor."""

STARTUP_GRACE_S: Final = 1.0
"""How long a startup may take in a server that is shutting down. A last request may still need the cluster."""


class ServerStoppingError(ClusterClosedError):
    """The server was told to stop while the cluster was starting."""


class Supervision:
    """Keeps jobs out of supervisor processes, and stops the cluster when the process no longer has a use for it.

    ``is_inherited`` says whether forked children restart this cluster. If they do not, a master that declares jobs is
    the only process that can run them. The same is true if the master starts the cluster after forking its workers.
    """

    def __init__(self, cluster: Cluster, *, is_inherited: bool) -> None:
        self._cluster = cluster
        self._started_at = self._unknown_since = trio.current_time()
        self._role = current_role()
        self._leaves_jobs_to_workers = is_inherited and self._role is not Role.MASTER
        # Once jobs may have started, only a definite role stops them. A command can import a module at any time.
        self._has_run_jobs = False
        self._hold_jobs()

    async def run(self, has_opened: Callable[[], bool], stop: Callable[[ServerStoppingError | None], None]) -> None:
        """Poll until cancelled. Calls ``stop`` to shut the cluster down.

        ``has_opened`` returns whether startup has finished, and stays true while the cluster shuts down.
        """
        while self._role is not Role.RELOADER or not has_opened():
            elapsed_s, is_starting = trio.current_time() - self._started_at, not has_opened()
            if is_starting and elapsed_s >= STARTUP_GRACE_S and is_stopping():
                reraise_at_exit()
                stop(ServerStoppingError("the server was told to stop while the cluster was starting"))
                return
            shortest_s, longest_s = POLL_INTERVALS_S
            await trio.sleep(shortest_s if is_starting else min(max(shortest_s, elapsed_s / 10), longest_s))
            hook_into_server()
            if self._role is not Role.UNKNOWN or is_starting:
                self._unknown_since = trio.current_time()
            self._role = current_role()
            self._hold_jobs()
        # The reloader's peer would keep validating settings against the old code. Its child runs its own.
        stop(None)

    def _hold_jobs(self) -> None:
        if self._role is Role.UNKNOWN:
            is_new = trio.current_time() < self._unknown_since + SETTLE_S
            hold = self._leaves_jobs_to_workers and is_new and may_become_supervisor() and not self._has_run_jobs
        elif self._role is Role.MASTER:
            hold = self._leaves_jobs_to_workers
        else:
            hold = self._role is Role.RELOADER or (self._role is Role.LOADING and not self._has_run_jobs)
        self._has_run_jobs = self._has_run_jobs or not hold
        self._cluster._background_tasks.is_server_worker = self._role is Role.WORKER
        self._cluster._background_tasks.hold_jobs("supervisor", hold=hold)
