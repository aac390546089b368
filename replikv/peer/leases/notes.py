"""The lease notes of a running peer (``storage/lease_notes.py``), written outside the event loop."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

import trio

from replikv.peer.membership.admission import Admission, is_durable
from replikv.process.threads import run_in_thread
from replikv.storage.lease_notes import LeaseNotes

__all__ = ["NoteKeeper"]


class NoteKeeper:
    """Makes one blocking call on the notes at a time. Without notes, every method does nothing."""

    def __init__(self, notes: LeaseNotes | None, admission: Callable[[], Admission], host_id: str = "") -> None:
        """``host_id`` is the node id of the host's peer if this peer is a worker, whose notes outlast clusters."""
        self._notes = notes
        self._admission = admission
        self._host_id = host_id
        self._claimed: str | None = None
        self._limiter = trio.CapacityLimiter(1)

    @property
    def orphaned(self) -> tuple[int, ...]:
        """The leases that the previous process did not revoke. Until :meth:`claim`, they may be another cluster's."""
        return () if self._notes is None else self._notes.previous

    async def add(self, lease: int, granted: Collection[int]) -> None:
        """As :meth:`LeaseNotes.add`."""
        if self._notes is not None:
            await self.claim()
            await run_in_thread(self._notes.add, lease, granted, limiter=self._limiter)

    @trio.lowlevel.enable_ki_protection
    async def pass_to(self, incarnation: str) -> None:
        """As :meth:`LeaseNotes.pass_to`. The notes of a worker do not depend on its incarnation."""
        if self._notes is not None and not self._host_id and self._notes.incarnation != incarnation:
            await run_in_thread(self._notes.pass_to, incarnation, limiter=self._limiter)

    def discard(self, lease: int) -> None:
        """As :meth:`LeaseNotes.discard`."""
        if self._notes is not None:
            self._notes.discard(lease)

    async def close(self, running: Collection[int]) -> None:
        """As :meth:`LeaseNotes.close`. Not cancellable."""
        if self._notes is not None:
            with trio.CancelScope(shield=True):
                await run_in_thread(self._notes.close, running, limiter=self._limiter)

    async def claim(self) -> None:
        """As :meth:`LeaseNotes.claim`, for the cluster that this peer has joined."""
        notes, admission = self._notes, self._admission()
        if notes is not None and self._host_id and self._claimed != (origin := admission.origin):
            # A durable host keeps its cluster across an upgrade. Pods of earlier versions did not.
            durable = is_durable(admission.attributes_of(self._host_id))
            await run_in_thread(partial(notes.claim, origin, trust_unnamed=durable), limiter=self._limiter)
            self._claimed = origin
