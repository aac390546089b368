"""Adapts a running cluster to the server that its process belongs to.

The server may start after the cluster, as in a script that ends with ``app.run()``, so the process is polled.
"""

from __future__ import annotations

from typing import Final

import trio

from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.states import State
from replikv.errors import ClusterClosedError
from replikv.jobs.eligibility import ServerState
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
    """Tells the lifecycle about this process's role, and stops the cluster when the process has no more use for it."""

    def __init__(self, lifecycle: Lifecycle) -> None:
        self._lifecycle = lifecycle
        self._started_at = self._unknown_since = trio.current_time()
        self._role = current_role()
        # Workers that were forked before the cluster started have not inherited it.
        self._has_heirs = lifecycle.has_heirs and self._role is not Role.MASTER
        self._has_run_jobs = False
        self._report()

    async def run(self, scope: trio.CancelScope) -> None:
        """Poll until the scope is cancelled."""
        lifecycle, (shortest_s, longest_s) = self._lifecycle, POLL_INTERVALS_S
        with scope:
            while (is_starting := lifecycle.state is State.STARTING) or self._role is not Role.RELOADER:
                elapsed_s = trio.current_time() - self._started_at
                if is_starting and elapsed_s >= STARTUP_GRACE_S and is_stopping():
                    reraise_at_exit()
                    lifecycle.abort_startup(
                        ServerStoppingError("the server was told to stop while the cluster was starting")
                    )
                    return
                await trio.sleep(shortest_s if is_starting else min(max(shortest_s, elapsed_s / 10), longest_s))
                hook_into_server()
                if self._role is not Role.UNKNOWN or is_starting:
                    self._unknown_since = trio.current_time()
                self._role = current_role()
                self._report()
            # The reloader's peer would keep validating settings against the old code. Its child runs its own.
            await lifecycle.shutdown()

    def _report(self) -> None:
        is_settling = trio.current_time() < self._unknown_since + SETTLE_S and may_become_supervisor()
        self._lifecycle.observe_server(
            ServerState(
                role=self._role, has_heirs=self._has_heirs, is_settling=is_settling, has_run_jobs=self._has_run_jobs
            )
        )
        self._has_run_jobs = self._has_run_jobs or self._lifecycle.jobs.hold is None
