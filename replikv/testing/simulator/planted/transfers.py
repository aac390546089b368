"""Bugs of the transfer of snapshots."""

# ruff: noqa: ARG005 - a replacement has the parameters of the original

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

from replikv.machine.replica import Restorer
from replikv.peer.driver import Driver
from replikv.peer.snapshots.receiving import PartialSnapshot
from replikv.peer.snapshots.sending import Turns
from replikv.raft.entries import SnapshotMetadata
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.planted.catalogue import SMALL, bug

__all__: list[str] = []

_LAGGING: Final = SMALL | {"snapshot_log_entries": 8, "trailing_entries": 1, "think_s": 0.1, "partitions": 0.7}


@bug(_LAGGING, loss=0.15)
def report_no_failed_transfer(patch: Patch) -> None:
    """A leader waits for ever for a snapshot whose connection has broken."""
    right: Any = patch.set(
        Driver, "snapshot_sent", lambda self, node_id, failed: failed or right(self, node_id, failed)
    )


@bug(_LAGGING, loss=0.15)
def keep_the_turn_of_a_failed_transfer(patch: Patch) -> None:
    """Each failed transfer lowers the number of snapshots that may be sent at a time."""

    @contextlib.asynccontextmanager
    async def wrong(self: Turns, *arguments: Any) -> AsyncIterator[None]:
        try:
            async with right(self, *arguments):
                yield
        except Exception:
            self._free = max(0, self._free - 1)
            raise

    right = patch.set(Turns, "turn", wrong)


@bug(_LAGGING)
def install_a_snapshot_without_its_state(patch: Patch) -> None:
    """The log continues after a received snapshot, but the replica keeps its old state."""

    def wrong(self: Driver, metadata: SnapshotMetadata) -> None:
        with Patch() as inner:
            inner.set(Restorer, "finish", lambda self: None)
            right(self, metadata)

    right = patch.set(Driver, "_finish_install", wrong)


@bug(_LAGGING, crashes=0.5, spares=1, changes=0.5)
def store_a_received_snapshot_without_its_end(patch: Patch) -> None:
    """The last chunk of a received snapshot reaches the replica, but not the disk."""

    def wrong(self: PartialSnapshot) -> None:
        last, self._pending = self._pending[-1:], self._pending[:-1]
        right(self)
        for chunk in last:
            self._digest.add(chunk)

    right = patch.set(PartialSnapshot, "_write", wrong)
