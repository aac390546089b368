"""Tracks the ``async with`` blocks that hold leases in this process, and cancels them when the peer stops."""

import itertools
import math
from collections.abc import Awaitable, Callable, Container
from typing import Final

import trio

from replikv.process.holders import HolderWatchdog

__all__ = ["PEER_CHOSEN_IDS", "LeaseHolders"]

PEER_CHOSEN_IDS: Final = range(1 << 52, 1 << 53)
"""The IDs that a peer chooses for leases whose grant shares a round with a write. JavaScript represents them exactly.

Each process counts up from a random ID. After a billion leases, a new process starts on a used ID with a probability of
1 in 4 million, and even that is harmless unless both processes use the same ID at the same time.
"""


class LeaseHolders:
    """All ``async with`` blocks that hold a lease: plain leases, locks, leaderships, services and jobs.

    When the peer stops, its leases should be revoked immediately instead of expiring. However, another process may
    start working as soon as a lease is revoked. The code inside the block is therefore cancelled first, and the context
    manager revokes the lease only after that code has exited. The peer keeps serving requests in the meantime.

    The code may be slow to exit, for example during shielded cleanup, and the peer waits for it. If it is still running
    when the shutdown timeout expires, its lease is not revoked, because two processes could then work at the same time.
    The lease expires normally instead, and no other process can acquire its keys until then.
    """

    def __init__(
        self,
        reliance_max_s: Callable[[], float] = lambda: math.inf,
        id_offset: int = 0,
        watchdog: HolderWatchdog | None = None,
    ) -> None:
        self.reliance_max_s = reliance_max_s
        """Returns the maximum time for which a holder may rely on a lease without renewing it, regardless of the TTL.
        The limit exists because quorum recovery revokes all leases."""
        self.ungranted: dict[int, Callable[[], Callable[[], Awaitable[None]]]] = {}
        """Maps each lazy lease that is not confirmed yet to a function that proposes its grant, unless that was already
        done. The function returns another one, which waits for the confirmation."""
        self.new_leader = trio.Event()
        """Set and replaced when there is a new leader. Holders then renew at once, to show that they are alive."""
        self.watchdog = watchdog or HolderWatchdog()
        """Reports holders that do not stop. A Cluster passes its own, which outlives this peer."""
        self._id_offsets = itertools.count(id_offset)
        # Maps each lease to the function that cancels its ``async with`` block.
        self._stops: dict[int, Callable[[], None]] = {}
        # The leases that are being revoked in the background. Their blocks may have exited.
        self._revoking: set[int] = set()
        self._stopping = False
        self._aborted = False
        # Set and replaced when a block exits, or when the peer can no longer revoke leases.
        self._changed = trio.Event()

    def leader_found(self) -> None:
        """Wake the tasks that wait for :attr:`new_leader`."""
        found, self.new_leader = self.new_leader, trio.Event()
        found.set()

    def choose_id(self, taken: Container[int]) -> int:
        """Return an ID for a new lease, skipping those in ``taken``."""
        ids = (PEER_CHOSEN_IDS.start + offset % PEER_CHOSEN_IDS.start for offset in self._id_offsets)
        return next(lease for lease in ids if lease not in taken)

    def add(self, lease: int, stop: Callable[[], None]) -> None:
        """Register a lease holder. ``stop`` cancels the holder, and is called immediately if the peer is stopping."""
        self._stops[lease] = stop
        if self._stopping:
            stop()

    def remove(self, lease: int) -> None:
        """Unregister a holder after it has exited or its lease was revoked. This is idempotent."""
        self.ungranted.pop(lease, None)
        if self._stops.pop(lease, None) is not None:
            self._notify()

    def revocation_started(self, lease: int) -> None:
        """Make a shutdown wait for a revocation that runs in the background."""
        self._revoking.add(lease)

    def revocation_ended(self, lease: int) -> None:
        """Undo :meth:`revocation_started`."""
        self._revoking.discard(lease)
        self._notify()

    @property
    def running(self) -> frozenset[int]:
        """The leases whose holders are still running."""
        return frozenset(self._stops)

    async def cancel_all(self, deadline: float) -> None:
        """Cancel all holders, and wait for their leases to be revoked, until the deadline or :meth:`abort`."""
        self._stopping = True
        for stop in list(self._stops.values()):
            stop()
        with trio.CancelScope(deadline=deadline):
            while (self._stops or self._revoking) and not self._aborted:
                await self._changed.wait()

    def abort(self) -> None:
        """Make :meth:`cancel_all` return without waiting, because the peer can no longer revoke leases."""
        self._aborted = True
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()
