"""The interface between the store and the peer. The store knows nothing else of consensus."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from replikv.machine.replica import Replica
from replikv.peer.leases.blocks import LeaseHolders
from replikv.peer.shutdown import ShutdownDeadline
from replikv.settings import Settings

__all__ = ["Propose", "Replicator"]


class Propose(Protocol):
    """:meth:`Replicator.propose`, or a function that checks a command before it calls that."""

    def __call__(self, kind: int, payload: bytes, deadline: float | None = None) -> Awaitable[bytes]:
        """As :meth:`Replicator.propose`."""
        ...


class Replicator(Protocol):
    """The part of a peer that the store uses. Called in the thread of the event loop, with the exceptions below."""

    settings: Settings
    replica: Replica
    """The replica of this process. Installing a snapshot replaces ``replica.keyspace`` by another object."""
    lease_holders: LeaseHolders
    """The blocks of this process that hold leases. Each block adds itself."""
    shutdown_deadline: ShutdownDeadline
    """How long a block may wait when it is left."""

    def check_open(self) -> None:
        """Raise ClusterClosedError unless the cluster is open. From any thread.

        When the cluster closes, this raises first, and then ``replica.keyspace.value_cache`` is cleared.
        """
        ...

    def check_thread(self) -> None:
        """Raise WrongThreadError unless the caller runs in the event loop of the cluster. From any thread."""
        ...

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function that does not raise in the loop's thread: at once from there, soon from any other one."""
        ...

    async def propose(self, kind: int, payload: bytes, deadline: float | None = None) -> bytes:
        """Have a command applied exactly once. Returns its result when the replica of this process has applied it.

        The result begins with its Status byte: OK, or the reason why all replicas rejected the command. ``deadline``,
        in trio's time, is for several calls that share one ``request_timeout_s``.

        Raises:
            UnavailableError: surely not applied within ``settings.request_timeout_s``.
            OutcomeUnknownError: handed to the log, but without an answer in that time.
            ClusterClosedError: the cluster is not open.

        If this is cancelled, the command may have been applied, or may be applied later, but never twice.
        """
        ...

    async def wait_commands(self, version: int) -> None:
        """Return when map commands up to this version take effect: every member knows them.

        Raises UnavailableError after ``settings.request_timeout_s``, and ClusterClosedError. Cancelling it leaves
        nothing behind.
        """
        ...

    async def barrier(self) -> None:
        """Return when this replica has applied everything that was committed anywhere before the call.

        Raises UnavailableError and ClusterClosedError. Cancelling it leaves nothing behind.
        """
        ...

    async def query_lease(self, lease: int, *, renew: bool) -> tuple[float, int, int]:
        """Ask the leader for the state of a lease, and with ``renew`` keep the lease alive.

        Returns the time when the request was sent (on trio's clock); the milliseconds for which the lease is granted
        from then on, 0 if it is not there; and the milliseconds that it has left, as the leader counts.

        Raises UnavailableError and ClusterClosedError. If it is cancelled, the lease may have been kept alive.
        """
        ...

    async def hold_lease(self, lease: int) -> None:
        """Record that a block of this process holds the lease, so that it is revoked after a crash, too."""
        ...

    def lease_revoked(self, lease: int) -> None:
        """Record that the lease is gone."""
        ...

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Call ``listener()`` after commands were applied or a snapshot was installed.

        It is called in a turn of the driver: it must be quick, must not raise, and must not call code of the
        application, other than the validators of bound settings.
        """
        ...

    def remove_listener(self, listener: Callable[[], None]) -> None:
        """The reverse of :meth:`add_listener`."""
        ...

    def start_soon(self, task: Callable[[], Awaitable[None]], name: str) -> None:
        """Run a task for as long as the cluster is open; it is cancelled when the cluster closes."""
        ...
