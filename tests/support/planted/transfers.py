"""Planted bugs in snapshot transfers."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from replikv.machine.replica import Restorer
from replikv.peer.driver import Driver
from replikv.peer.snapshots import sending
from replikv.peer.snapshots.coordinator import SnapshotCoordinator
from replikv.peer.snapshots.receiving import PartialSnapshot, SnapshotReceiver
from replikv.peer.snapshots.sending import SendSlots
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import LAGGING, Original, bug, replaces


@bug()
def report_no_failed_transfer(patch: Patch) -> None:
    """Bug: a leader waits forever for a snapshot transfer whose connection has broken."""
    original: Original = patch.set(
        Driver, "snapshot_sent", lambda self, node_id, failed: failed or original(self, node_id, failed)
    )


@bug()
def keep_the_turn_of_a_failed_transfer(patch: Patch) -> None:
    """Bug: each failed snapshot transfer leaks a send slot, so fewer snapshots can be sent concurrently."""

    @contextlib.asynccontextmanager
    async def replacement(self: SendSlots, *arguments: Any) -> AsyncIterator[None]:
        try:
            async with original(self, *arguments):
                yield
        except Exception:
            self._free = max(0, self._free - 1)
            raise

    original = patch.set(SendSlots, "acquire", replacement)


@bug()
@replaces(SnapshotCoordinator, "finish_install")
def install_a_snapshot_without_its_state(original: Original, self: SnapshotCoordinator, *arguments: Any) -> None:
    """Bug: a received snapshot is installed in the log, but the replica keeps its old state."""
    with Patch() as inner:
        inner.set(Restorer, "finish", lambda self: None)
        original(self, *arguments)


@bug()
@replaces(PartialSnapshot, "_write")
def store_a_received_snapshot_without_its_end(original: Original, self: PartialSnapshot) -> None:
    """Bug: the last chunk of a received snapshot reaches the replica, but not the disk."""
    last, self._pending = self._pending[-1:], self._pending[:-1]
    original(self)
    for chunk in last:
        self._digest.add(chunk)


@bug(LAGGING, slow_transfers=1, loss=0.15, peers=5, chaos_s=15, seeds=40)
@replaces(sending, "decode_resume")
def resume_a_transfer_after_the_next_chunk(original: Original, frame: bytes) -> int:
    """Bug: the sender skips one chunk when it resumes a snapshot transfer."""
    return (had := original(frame)) + bool(had)


@bug(LAGGING, slow_transfers=1, loss=0.2, seeds=40)
@replaces(SnapshotReceiver, "_receive_offer")
def resume_a_transfer_with_another_snapshot(
    original: Original, self: SnapshotReceiver, offer: Any, transfer: Any
) -> Any:
    """Bug: a receiver resumes a partial snapshot with chunks from a newer snapshot."""
    if self._partial_snapshot is not None:
        self._partial_snapshot.metadata = offer.header.snapshot
    return original(self, offer, transfer)
