"""Checks that a peer is open, and that it is called from the right thread and process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from replikv.errors import ClusterClosedError, WrongThreadError
from replikv.process.forked import forked_error
from replikv.process.loop_thread import LoopThread

__all__ = ["Access"]

T = TypeVar("T")


class ClosedInOtherThreadError(ClusterClosedError, WrongThreadError):
    """The peer has stopped, and ran in a different thread from the caller. Programs catch either class."""


class Access:
    """Guards the calls into one peer. Every method works from any thread."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self.is_open = False
        """Whether the peer accepts operations."""
        self.has_stopped = False
        """Whether the peer has been open, and never will be again."""
        self.thread: LoopThread | None = None
        """The thread that runs the peer, or None before it starts."""
        self.failure: BaseException | None = None
        """The exception that stopped the peer, or None while it runs and after a normal shutdown."""

    @property
    def forked(self) -> bool:
        """Whether this process was forked from the process that runs the peer."""
        return self.thread is not None and self.thread.forked

    def check_open(self) -> None:
        """Raise ClusterClosedError unless the peer is open."""
        if not self.is_open:
            raise self.closed_error()

    def check_thread(self) -> None:
        """Raise WrongThreadError unless the caller is running in the peer's event loop."""
        if self.thread is not None:
            if self.has_stopped and not self.thread.is_current:  # a restarted cluster may run in another thread
                raise ClosedInOtherThreadError(str(self.closed_error()))
            self.thread.check()

    def check_same_thread(self) -> None:
        """Raise WrongThreadError unless the caller is running in the peer's thread, in any event loop."""
        if self.thread is not None:
            self.thread.check_same_thread()

    def check(self) -> None:
        """Combine :meth:`check_open` and :meth:`check_thread`."""
        if not self.is_open or self.thread is None:
            raise self.closed_error()
        self.thread.check()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the peer's thread.

        The call is immediate if that is the current thread. Otherwise it is scheduled on the peer's event loop.
        """
        if self.thread is not None:
            self.thread.call_soon(function)

    def call(self, function: Callable[[], T], timeout_s: float) -> T:
        """Call a function in the peer's thread and return its result. Raises UnavailableError on timeout."""
        return function() if self.thread is None else self.thread.call(function, timeout_s)

    def record_failure(self, failure: BaseException) -> None:
        """Remember why the peer stopped, so that later calls can report it. The first failure wins."""
        if self.failure is None:
            self.failure = failure

    def closed_error(self) -> ClusterClosedError:
        """Return the error that explains why the peer cannot be used."""
        if self.forked:
            return forked_error()
        if self.failure is not None:
            return ClusterClosedError(
                f"the cluster is not open on {self._node_id}: the peer failed with {type(self.failure).__name__}:"
                f" {self.failure}"
            )
        return ClusterClosedError(
            f"the cluster is not open on {self._node_id}; it can only be used inside its 'with' block or until it is"
            " shut down, and leases, held locks and watches do not survive a restart"
        )
