"""Connects a store to the current run of its cluster.

Stores, scopes, typed maps and recipes belong to a Cluster, and outlive its runs. That rests on three rules:

1. They reach the peer only through the cluster's :class:`Link`, and keep nothing that came from a run.
2. A recipe that needs local state, such as a mutex, keeps it in the :class:`Run` (see ``run_local``).
3. Anything that is *held*, such as a lease or a delivery, uses a store that is pinned to the run that granted it (see
   ``pinned``). It therefore cannot act through a later run, or through that of a forked child.

Both functions are in ``lowlevel/runs.py``.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from replikv.errors import ClusterClosedError
from replikv.live_settings.bindings import Bindings
from replikv.machine.value_cache import Cell
from replikv.peer.replicator import Propose, Replicator
from replikv.process.loop_thread import in_trio
from replikv.settings import Settings
from replikv.store.contention import RetryQueues
from replikv.store.watches.hub import WatchHub

__all__ = ["Link", "Run"]


@dataclass(eq=False, slots=True)
class Run:
    """What a store needs from one run of the peer."""

    replicator: Replicator
    hub: WatchHub
    propose: Propose
    bindings: Bindings | None = None
    local_state: WeakKeyDictionary[object, Any] = field(default_factory=WeakKeyDictionary)
    retry_queues: RetryQueues = field(default_factory=dict)
    notices: list[str] = field(default_factory=list)
    """The notices that recipes have added to ``doctor()``. Other threads may copy the list."""


class Link:
    """Refers to the run that some stores use. Any thread may read it.

    Hot paths write ``link.run or link.resolve()``, which saves a call while the cluster is running.
    """

    __slots__ = ("_latest", "_start", "bindings", "closed_error", "run", "settings", "value_cache")

    def __init__(
        self,
        settings: Settings,
        bindings: Bindings | None = None,
        closed_error: Callable[[], ClusterClosedError] = ClusterClosedError,
    ) -> None:
        self.settings = settings
        self.bindings = bindings
        self._start: Callable[[], object] | None = None
        self.closed_error = closed_error
        """Explains why there is no run."""
        self.run: Run | None = None
        """The run in progress. A pinned link keeps its run forever."""
        self.value_cache: dict[str, Cell] = {}
        """The latest run's cache, which is empty once that run has stopped."""
        self._latest: Run | None = None

    @classmethod
    def pinned_to(cls, run: Run) -> Link:
        """Return a link that never moves to another run."""
        link = cls(run.replicator.settings, run.bindings)
        link.attach(run)
        return link

    def start_with(self, start: Callable[[], object]) -> None:
        """From now on, let a use without a run call ``start``, which starts a cluster that starts on first use."""
        self._start = start

    def attach(self, run: Run) -> None:
        """Switch to a run whose replica is ready for use."""
        self.value_cache = run.replicator.replica.keyspace.value_cache
        self._latest = self.run = run

    def detach(self, run: Run | None) -> None:
        """Record that a run has stopped. It stays the latest one, because its errors say why it stopped."""
        if run is self.run:  # otherwise, a forked child is finalizing its parent's tasks
            self.run = None

    def forget(self) -> None:
        """Discard the latest run, before a restart or after a fork."""
        self.run = self._latest = None
        self.value_cache = {}

    def latest(self) -> Run:
        """Return the latest run, even if it has stopped. Raise ClusterClosedError if there is none."""
        if (run := self._latest) is None:
            raise self.closed_error()
        return run

    def resolve(self) -> Run:
        """Like :meth:`latest`, but first start a cluster that starts on first use."""
        # The peer loop cannot wait for a start. Calls that run there have already tried in the application's thread.
        if self.run is None and self._start is not None and not in_trio():
            self._start()
        return self.latest()
