"""Adapts a running cluster to the server that its process belongs to.

The server may start after the cluster, as in a script that ends with ``app.run()``, so the process is polled.
"""

from typing import Final

import trio

from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.states import State
from replikv.errors import ClusterClosedError
from replikv.jobs.eligibility import ServerState
from replikv.process.exits import hook_into_celery, reraise_at_exit, reraise_sigterm
from replikv.process.forks import fork_count, register_at_fork
from replikv.process.logs import get_logger
from replikv.process.servers import Role, current_role, is_stopping, may_become_supervisor, uvicorn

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
        self._has_run_jobs = self._has_warned = self._was_stopping = False
        self._began_in_uvicorn = uvicorn.handles_sigterm()
        self._scope = trio.CancelScope()
        register_at_fork(self)
        self._adapt()

    def close(self) -> None:
        """Stop polling, and undo any change to the server."""
        self._scope.cancel()
        uvicorn.stop_delaying_sigterm(self)

    def _after_fork_in_child(self) -> None:
        uvicorn.stop_delaying_sigterm(self)

    async def run(self) -> None:
        """Poll until closed."""
        lifecycle, (shortest_s, longest_s) = self._lifecycle, POLL_INTERVALS_S
        with self._scope:
            while (is_starting := lifecycle.state is State.STARTING) or self._role is not Role.RELOADER:
                elapsed_s = trio.current_time() - self._started_at
                if is_starting and elapsed_s >= STARTUP_GRACE_S and is_stopping():
                    reraise_at_exit()
                    lifecycle.abort_startup(
                        ServerStoppingError("the server was told to stop while the cluster was starting")
                    )
                    return
                await trio.sleep(shortest_s if is_starting else min(max(shortest_s, elapsed_s / 10), longest_s))
                if self._scope.cancel_called:  # closed after the sleep had already finished
                    return
                hook_into_celery()
                if self._role is not Role.UNKNOWN or is_starting:
                    self._unknown_since = trio.current_time()
                self._role = current_role()
                self._adapt()
                if self._role is Role.MASTER and self._has_heirs and not self._has_warned:
                    self._check_subscriptions()
                self._follow_stopping_master()
            if lifecycle.jobs.has_jobs:
                uvicorn.warn_about_jobs_in_reloader()
            # The reloader's peer would keep validating settings against the old code. Its child runs its own.
            await lifecycle.shutdown()

    def _follow_stopping_master(self) -> None:
        """A master that runs the host's peer waits for its workers' jobs before it shuts that peer down."""
        was_stopping, self._was_stopping = self._was_stopping, self._role is Role.MASTER and is_stopping()
        if was_stopping and self._was_stopping and self._lifecycle.jobs.has_jobs:
            self._lifecycle.runner.prepare_for_kill()

    def _check_subscriptions(self) -> None:
        """Warn if a subscription was open during a fork. A server that spawns its workers imports them afresh."""
        hub, forks = self._lifecycle.runner.hub, fork_count()
        if hub is None or not (relayed := hub.relayed.copy()):  # other threads remove entries
            return
        selection, forks_before = next(iter(relayed.values()))
        if forks_before < forks:
            self._has_warned = True
            get_logger("subscriptions").warning(
                "workers do not inherit subscriptions",
                reason=f"the subscription to {selection} was opened before the server forked, so its callback runs only"
                " in the master; to run it in every worker, register it with @cluster.on_change(key) instead",
            )

    def _adapt(self) -> None:
        # uvicorn exits a lifespan before it kills its process, unless the lifespan's block surrounds the server.
        if self._lifecycle.ends_with_lifespan and (self._began_in_uvicorn or not uvicorn.handles_sigterm()):
            uvicorn.stop_delaying_sigterm(self)
        else:
            uvicorn.delay_sigterm(self, reraise_sigterm)
        is_settling = trio.current_time() < self._unknown_since + SETTLE_S and may_become_supervisor()
        self._lifecycle.observe_server(
            ServerState(
                role=self._role, has_heirs=self._has_heirs, is_settling=is_settling, has_run_jobs=self._has_run_jobs
            )
        )
        self._has_run_jobs = self._has_run_jobs or self._lifecycle.jobs.hold is None
