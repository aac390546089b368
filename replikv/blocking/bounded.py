"""Uses a cluster with a hard time limit, from any thread, even one that is running an event loop.

This is only for ``replikv.limits``, which slowapi calls synchronously from its event loop. It cannot deadlock, because
the calling thread enforces the limit, and never waits for a cancellation to finish.
"""

import math
import os
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Final, cast

import replikv
from replikv.blocking.calls import ThreadCall
from replikv.blocking.cluster import Cluster
from replikv.blocking.store import Store
from replikv.bridge.loop import NO_ARGUMENTS
from replikv.cluster.states import State
from replikv.errors import OutcomeUnknownError, UnavailableError
from replikv.process.servers import uwsgi
from replikv.store.lowlevel.runs import pinned

__all__ = ["BoundedAccess"]


STARTUP_POLL_S: Final = 0.01

RESTART_GRACE_S: Final = 5.0
"""The extra time that a forked worker gets, once, to restart its cluster. It serves requests in the meantime, so
reloading a healthy server would otherwise look like an outage."""


class BoundedAccess:
    """Thread-safe access to a cluster. Deadlines are on the clock of ``time.monotonic``."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._starter: _Starter | None = None
        # When the grace period ends, by process id, because a forked child inherits its parent's.
        self._grace_until: dict[int, float] = {}

    def deadline(self, timeout_s: float) -> float:
        """Return the deadline for a call that begins now."""
        lifecycle, start = self._cluster._lifecycle, time.monotonic()
        if lifecycle.is_heir and lifecycle.runner.link.run is None:
            start = max(start, self._grace_until.setdefault(os.getpid(), start + RESTART_GRACE_S))
        return start + timeout_s

    def store(self, deadline: float) -> replikv.Store:
        """Return the trio store of the current run. This counts as a first use, and waits for a startup."""
        cluster, lifecycle = self._cluster, self._cluster._lifecycle
        link = lifecycle.runner.link
        if link.run is None and lifecycle.starts_on_first_use:
            if (starter := self._starter) is None or not starter.is_alive():
                starter = _Starter(cluster)
                with uwsgi.stop_signals_blocked():
                    starter.start()
                self._starter = starter
            starter.join(deadline - time.monotonic())
            if starter.error is not None:
                raise starter.error
        while link.run is None and lifecycle.state is State.STARTING and not lifecycle.runs_in_parent:
            if time.monotonic() >= deadline:
                raise UnavailableError("the cluster is still starting; try again, and check for a quorum if this lasts")
            time.sleep(STARTUP_POLL_S)
        return Store(cluster._caller, pinned(cluster._wrapped.store))._for_read()

    def fresh_store(self, deadline: float) -> replikv.Store:
        """Like :meth:`store`, but unless the replica is following a leader, wait until it has caught up."""
        store = self.store(deadline)
        if not self._cluster._wrapped.ready():
            self.call(deadline, store.barrier)
        return store

    def call[T](self, deadline: float, function: Callable[..., Awaitable[T]], *args: object) -> T:
        """Run an async function in the peer loop, and cancel it at the deadline. Call :meth:`store` first."""
        peer_loop, call = self._cluster._caller.peer_loop, ThreadCall(function, args, NO_ARGUMENTS, math.inf)
        try:
            peer_loop.submit(call)
            call.wait(peer_loop, deadline - time.monotonic())
        finally:
            if not (is_answered := call.answered):
                call.abandoned = True
                peer_loop.cancel(call)
        if not is_answered:
            message = "no response within timeout_s: the cluster is overloaded or has no quorum; run 'replikv doctor'"
            raise UnavailableError(message) if call.is_repeatable else OutcomeUnknownError(message, (0, 0))
        if call.error is not None:
            raise call.error
        return cast("T", call.value)


class _Starter(threading.Thread):
    """Starts a cluster on first use. If a timeout aborted the startup instead, a slow one would never finish."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(name="replikv start", daemon=True)
        self._cluster = cluster
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            self._cluster._start_on_first_use()
        except Exception as exc:
            self.error = exc
            self._cluster._lifecycle.log_failure(exc)  # the caller may have stopped waiting
