"""Writes a running peer's on-disk record of its leases (``storage/lease_notes.py``) outside the event loop."""

from collections.abc import Callable, Collection
from functools import partial

import trio

from replikv.peer.membership.admission import Admission
from replikv.process.threads import run_in_thread
from replikv.storage.lease_notes import LeaseNotes

__all__ = ["NoteKeeper"]


class NoteKeeper:
    """Runs blocking :class:`LeaseNotes` calls in a thread, one at a time. If ``notes`` is None, all are no-ops."""

    def __init__(self, notes: LeaseNotes | None, admission: Callable[[], Admission], host_id: str = "") -> None:
        """Wrap ``notes``. In a worker process, ``host_id`` is the node id of the host's peer.

        A worker's notes can outlive the cluster that granted the leases.
        """
        self._notes = notes
        self._admission = admission
        self._host_id = host_id
        self._claimed: str | None = None
        self._limiter = trio.CapacityLimiter(1)

    @property
    def orphaned(self) -> tuple[int, ...]:
        """The leases that the previous process did not revoke.

        Until :meth:`claim` is called, these may include leases from a different cluster.
        """
        return () if self._notes is None else self._notes.previous

    @property
    def is_ready(self) -> bool:
        """Whether a successor would trust new records. A worker's need the origin, which a new cluster lacks."""
        return not self._host_id or bool(self._admission().origin)

    async def add(self, lease: int, granted: Collection[int]) -> None:
        """See :meth:`LeaseNotes.add`."""
        if self._notes is not None:
            await self.claim()
            await run_in_thread(self._notes.add, lease, granted, limiter=self._limiter)

    async def erase(self, lease: int) -> None:
        """See :meth:`LeaseNotes.erase`."""
        if self._notes is not None:
            await run_in_thread(self._notes.erase, lease, limiter=self._limiter)

    @trio.lowlevel.enable_ki_protection
    async def pass_to(self, incarnation: str) -> None:
        """See :meth:`LeaseNotes.pass_to`. This is a no-op for a worker, whose notes are not tied to an incarnation."""
        if self._notes is not None and not self._host_id and self._notes.incarnation != incarnation:
            await run_in_thread(self._notes.pass_to, incarnation, limiter=self._limiter)

    def discard(self, lease: int) -> None:
        """See :meth:`LeaseNotes.discard`."""
        if self._notes is not None:
            self._notes.discard(lease)

    async def close(self, running: Collection[int]) -> None:
        """See :meth:`LeaseNotes.close`. This call is shielded from cancellation.

        It has no timeout, because the directory must stay locked until the file is up to date. Otherwise, a successor
        could revoke the ``running`` leases. If there is nothing to update or wait for, it does not touch the disk.
        """
        if self._notes is not None and (self._notes.may_have_records or self._limiter.borrowed_tokens):
            with trio.CancelScope(shield=True):
                await run_in_thread(self._notes.close, running, limiter=self._limiter)

    async def claim(self) -> None:
        """Call :meth:`LeaseNotes.claim` for the cluster that this peer has joined."""
        notes, admission = self._notes, self._admission()
        if notes is not None and self._host_id and self._claimed != (origin := admission.origin):
            # The oldest stored lease notes do not record which cluster they belong to. Trust them only on a durable
            # host, which stays in the same cluster across an upgrade.
            durable = admission.description_of(self._host_id).kind.is_durable
            await run_in_thread(partial(notes.claim, origin, trust_unnamed=durable), limiter=self._limiter)
            self._claimed = origin
