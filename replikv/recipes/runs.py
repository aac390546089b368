"""The Run class, which tells a job's function about the run that it is performing."""

import dataclasses
import datetime
import math
import threading
from typing import Protocol

from replikv import Compare

__all__ = ["Run"]


class _Expiring(Protocol):
    @property
    def remaining_s(self) -> float: ...


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """Details of the current run, passed to job functions that take an argument. Shared by all three APIs.

    A run that returns after a timeout or a lost lease still counts as complete, unless it saw the loss in :attr:`lost`
    or :attr:`remaining_s`, or one of its fenced writes may have failed.
    """

    name: str
    """The name of the job."""
    due: datetime.datetime
    """The time at which the run was due, in UTC. A retried or repeated run keeps its original due time."""
    token: int
    """The fencing token, which is greater than that of every earlier run."""
    fence: Compare
    """A comparison that holds until the run finishes, times out or loses its lease.

    Use it as ``cluster.store.txn([run.fence], [...])``.
    """
    lost: threading.Event
    """An event that is set when the run times out, loses its lease, or outlasts its grace period at shutdown.

    When it is set, a synchronous job function should return, and its waits for an item, a change or a lock raise
    :class:`RunStopped`. An async job function is cancelled automatically. A function that returns after it has seen
    this event is assumed to have stopped early.
    """
    _lease: _Expiring | None = dataclasses.field(repr=False)
    attempt: int = 1
    """The number of this attempt at the run. It is 1 at first, and increases with each retry or repeat."""

    @property
    def remaining_s(self) -> float:
        """The number of seconds for which the run is sure to remain valid, or 0 once that time is up.

        After that, the run has timed out or its lease may have expired, and another run could start. The time is
        measured on this process's clock.
        """
        return 0.0 if self.lost.is_set() else math.inf if self._lease is None else self._lease.remaining_s
