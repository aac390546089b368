"""The ``async with`` blocks of this process that hold leases, and their end when the peer stops."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

__all__ = ["LeaseHolders"]


class LeaseHolders:
    """All blocks that hold a lease: plain leases, locks, leaderships, services, jobs.

    When the peer stops, its leases should end at once, and not after their time to live. But another process may begin
    its work as soon as a lease is revoked. So the order is: the scope of the block's body is cancelled, the body ends,
    and only then the block revokes its lease. The peer continues to serve meanwhile.

    A body may take some time to end, for a shielded clean-up, and the peer waits for it. If the body still runs when
    the time for leaving is over, its lease is not revoked: two processes would work at the same time. The lease expires
    by itself, and until then no other process gets its keys.
    """

    def __init__(self, reliance_max_s: Callable[[], float] = lambda: math.inf) -> None:
        self.reliance_max_s = reliance_max_s
        """How long a holder may rely on a lease without an answer, whatever its TTL: quorum recovery ends leases."""
        # Lease -> the function that cancels the body of its block.
        self._stops: dict[int, Callable[[], None]] = {}
        self._stopping = False
        self._aborted = False
        # Set and replaced when a block ends, or when the peer cannot revoke leases any more.
        self._changed = trio.Event()

    def add(self, lease: int, stop: Callable[[], None]) -> None:
        """Add a block that holds this lease. ``stop`` cancels its body, and is called at once if the peer is ending."""
        self._stops[lease] = stop
        if self._stopping:
            stop()

    def remove(self, lease: int) -> None:
        """The block has ended, or its lease is revoked. Idempotent."""
        if self._stops.pop(lease, None) is not None:
            self._notify()

    @property
    def running(self) -> frozenset[int]:
        """The leases whose blocks have not ended."""
        return frozenset(self._stops)

    async def cancel_all(self, deadline: float) -> None:
        """Cancel all bodies. Return when their blocks have ended, at the deadline, or after :meth:`abort`."""
        self._stopping = True
        for stop in list(self._stops.values()):
            stop()
        with trio.CancelScope(deadline=deadline):
            while self._stops and not self._aborted:
                await self._changed.wait()

    def abort(self) -> None:
        """The peer cannot revoke leases any more: :meth:`cancel_all` returns without waiting."""
        self._aborted = True
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()
