"""Decides when a peer takes a snapshot and compacts its log, and installs the snapshots that it receives."""

from collections.abc import Callable, Iterator, Sequence

import trio

from replikv.errors import ClusterClosedError, InternalError, StorageError
from replikv.machine.custom import MachineSnapshotError
from replikv.machine.replica import Replica
from replikv.peer.applier import Applier
from replikv.peer.membership.admission import Admission
from replikv.peer.persister import Persister
from replikv.peer.snapshots.receiving import ReceivedSnapshot
from replikv.peer.snapshots.references import is_worth_referencing, reference_chunks
from replikv.peer.snapshots.slices import SLICE_S
from replikv.peer.snapshots.taking import SnapshotTaker, compactable_index, keepable_index
from replikv.process.logs import get_logger
from replikv.raft.entries import Entry, SnapshotMetadata
from replikv.raft.messages import InstallSnapshot
from replikv.raft.node import RawNode
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.base import Storage

__all__ = ["SnapshotCoordinator"]


class SnapshotCoordinator:
    """The snapshot state of one driver.

    Other tasks may call :meth:`install` and :meth:`take`, which only queue work and wake the driver. The methods that
    change the replica or step the Raft core run within a driver iteration.
    """

    def __init__(
        self,
        node: RawNode,
        storage: Storage,
        replica: Replica,
        admission: Admission,
        settings: Settings,
        *,
        applier: Applier,
        persister: Persister,
        make_taker: Callable[..., SnapshotTaker],
        wake: Callable[[], None],
        is_responsive: Callable[[str], bool],
    ) -> None:
        self._node = node
        self._storage = storage
        self._replica = replica
        self._admission = admission
        self._settings = settings
        self._applier = applier
        self._persister = persister
        self._wake = wake
        self._is_responsive = is_responsive
        self.write_lock = trio.Lock()
        """The lock held while a snapshot is being written, whether it was taken locally or received."""
        self.taker = make_taker(storage, settings, self.write_lock, self._compact, self._notify_finished)
        # A worker that is waiting for a snapshot may hurry it, but only until that would delay commands.
        self._commands_when_awaited = -1
        self.taker.is_urgent = lambda: applier.commands == self._commands_when_awaited
        self.requested = False
        """Whether to take a snapshot as soon as possible, even if none is due."""
        self.inbox: list[ReceivedSnapshot] = []
        """Received snapshots that are durable but have not yet been offered to the Raft core."""
        # The received snapshot that the Raft core has accepted and that is being recorded in the log.
        self._installing: ReceivedSnapshot | None = None
        # The size and number of the entries applied since the last snapshot started.
        self._log_bytes = 0
        self._log_entries = 0
        # The size of the entries applied since the last durable snapshot.
        self._unsaved_bytes = 0
        # The applier's command count when the last snapshot started, and when the last durable one did.
        self._started_commands = self._saved_commands = 0
        self.relies_on_snapshots = False
        """See :attr:`PeerConfig.relies_on_snapshots`."""
        # This event is set and replaced whenever a snapshot is taken, is installed or fails.
        self._finished = trio.Event()
        # The followers that were receiving a snapshot, or catching up after one, when the log was last compacted.
        self._catching_up: set[str] = set()
        self._closed = False
        self._log = get_logger("driver", node=node.raft.id)

    def close(self) -> None:
        """Wake any callers of :meth:`take` after the driver has stopped."""
        self._closed = True
        self._finished.set()

    def _notify_finished(self) -> None:
        self._commands_when_awaited = -1
        finished, self._finished = self._finished, trio.Event()
        finished.set()

    # -- taking snapshots ----------------------------------------------------------------------------------------------

    def count_applied(self, entries: Sequence[Entry]) -> None:
        """Count newly applied entries towards the next snapshot."""
        size = sum(entry.size for entry in entries)
        self._log_bytes += size
        self._unsaved_bytes += size
        self._log_entries += len(entries)

    def start_if_due(self) -> None:
        """Start a snapshot if one is due or was requested. Raises like :meth:`check_may_continue`."""
        if not self._applier.at_boundary or self.taker.busy or self._installing is not None:
            return
        is_wanted = self._node.snapshot_wanted
        if (failure := self.machine_failure) is not None:
            self.check_may_continue(failure)
            is_wanted = False  # it stays true until a snapshot succeeds, so wait for the retry
        if self.requested or is_wanted or self.taker.due(self._log_bytes, self._log_entries):
            self.requested = False
            self._log_bytes = self._log_entries = 0
            try:
                chunks = self._replica.snapshot(empty_chunks=True) if self._storage.keeps_snapshots else iter(())
            except MachineSnapshotError as exc:
                self.taker.retry_later(exc)
                self._notify_finished()
            else:
                self._started_commands = self._applier.commands
                self.taker.begin(self._applied(), chunks)

    @property
    def unsaved_commands(self) -> int:
        """The number of commands applied since the last durable snapshot."""
        return self._applier.commands - self._saved_commands

    @property
    def machine_failure(self) -> MachineSnapshotError | None:
        """The error from the last attempt, if the StateMachine made it fail."""
        return failure if isinstance(failure := self.taker.failure, MachineSnapshotError) else None

    def check_may_continue(self, failure: MachineSnapshotError) -> None:
        """Raise StorageError if the peer has to stop, given that the StateMachine's last snapshot failed."""
        if self.relies_on_snapshots:
            raise StorageError(
                f"{failure}; this peer has no permanent disk, so it stops instead of accepting writes that the next"
                " deployment would lose: deploy a corrected class"
            ) from failure
        if self.taker.is_log_too_large(self._unsaved_bytes, self._applier.index - self._storage.image.snapshot().index):
            raise StorageError(
                f"the log has reached its limit, because {failure}; if this peer has a data directory, restart it with"
                " a corrected class, or raise Settings.snapshot_log_entries and snapshot_log_bytes"
            ) from failure

    def _applied(self) -> SnapshotMetadata:
        """Return the metadata for a snapshot at the last fully applied entry."""
        return SnapshotMetadata(self._applier.index, self._applier.term, self._admission.membership)

    def _check_open(self) -> None:
        if self._closed:
            raise ClusterClosedError(f"{self._node.raft.id} was closed before the snapshot was taken")

    async def take(self, index: int) -> None:
        """Wait for a durable snapshot at ``index`` or later, taking one if needed. Cancelling does not abort it.

        Raises StorageError if the disk is full or the StateMachine fails, and ClusterClosedError if the driver stopped.
        """
        while self._storage.image.snapshot().index < index:
            self._check_open()
            if not self.taker.busy:  # the snapshot in progress may be new enough
                self.requested = True
                self._wake()
            await self._finished.wait()
            if self.taker.failure is not None and self._storage.image.snapshot().index < index:
                raise self.taker.failure

    async def serialize(self) -> tuple[SnapshotMetadata, Iterator[bytes]]:
        """Return a snapshot of the applied state without storing it. Some chunks are empty (``Replica.snapshot``)."""
        while not self._applier.at_boundary:
            self._check_open()
            await trio.sleep(SLICE_S)
        return self._applied(), self._replica.snapshot(empty_chunks=True)

    async def reference(self, index: int, *, replays: bool = False) -> tuple[SnapshotMetadata, Iterator[bytes]]:
        """Return a snapshot by reference (``references.py``) that covers ``index``, which must have been applied.

        A new snapshot is taken only if the log has grown considerably since the last one. Workers that start together
        therefore share a snapshot, and a worker that restarts rarely needs one. Raises like :meth:`take`, except
        that a worker that ``replays`` can do without the StateMachine's snapshot.
        """
        while True:
            self._check_open()  # a peer that rejoins has discarded its log
            image = self._storage.image
            snapshot = image.snapshot()
            if snapshot.index >= index:
                return snapshot, reference_chunks(snapshot, ())
            following = image.entries(snapshot.index + 1, self._applier.index + 1)
            if (replays and self.machine_failure) or (
                self._replica.custom is None and is_worth_referencing(self._storage.snapshot_bytes, following)
            ):
                return self._applied(), reference_chunks(snapshot, following)
            self._commands_when_awaited = self._applier.commands
            try:
                await self.take(snapshot.index + 1)
            except MachineSnapshotError:
                if not replays:
                    raise

    def _compact(self, metadata: SnapshotMetadata) -> None:
        image = self._storage.image
        if metadata.index <= image.snapshot().index:
            return  # a newer snapshot was received in the meantime
        image.record_snapshot(metadata)
        self._unsaved_bytes, self._saved_commands = self._log_bytes, self._started_commands
        index = metadata.index
        if self._storage.keeps_snapshots:  # otherwise this is a worker, which never leads and so never sends entries
            index = self._spare_followers(compactable_index(image, self._settings))
        if index >= image.first_index():
            image.compact(index)
            self._persister.release(index)

    def _spare_followers(self, index: int) -> int:
        """Lower the compaction index so that responsive followers can still catch up from the log.

        A follower that is receiving a snapshot needs the entries after it until it has caught up, or it would need one
        snapshot after another. ``settings.catch_up_log_bytes`` limits how much is kept. Any other follower may lag by
        at most ``settings.snapshot_log_entries`` entries.
        """
        raft, needed = self._node.raft, index
        if raft.role is not Role.LEADER:
            return index
        catching_up, self._catching_up = self._catching_up, set()
        for node_id, progress in raft.tracker.progress.items():
            has = max(progress.match, progress.pending_snapshot)
            if node_id == raft.id or not self._is_responsive(node_id):
                continue
            if progress.pending_snapshot or (node_id in catching_up and has < index):
                self._catching_up.add(node_id)
            else:
                has = max(has, index - self._settings.snapshot_log_entries)
            needed = min(needed, has)
        return keepable_index(self._storage.image, needed, index, self._settings)

    # -- installing received snapshots ---------------------------------------------------------------------------------

    def install(self, received: ReceivedSnapshot) -> None:
        """Queue a received, durable snapshot for installation."""
        self.inbox.append(received)
        self._wake()

    def step_received(self) -> None:
        """Offer the queued snapshots to the Raft core."""
        raft = self._node.raft
        received, self.inbox = self.inbox, []
        for snapshot in received:
            metadata = snapshot.metadata
            self._node.step(InstallSnapshot(to=raft.id, sender=snapshot.sender, term=snapshot.term, snapshot=metadata))
            if raft.log.unstable.snapshot == metadata and self._installing is None:
                self._installing = snapshot
            else:
                snapshot.done.set()  # the log already has these entries

    def finish_install(self, metadata: SnapshotMetadata, on_installed: Callable[[SnapshotMetadata], None]) -> None:
        """Swap in the received state, now that the log durably refers to its snapshot."""
        installing, self._installing = self._installing, None
        if installing is None or installing.restorer is None or installing.metadata != metadata:
            raise InternalError(f"the log has a snapshot at entry {metadata.index}, but its state was not received")
        installing.restorer.finish()
        self._storage.drop_snapshot_data()
        self._applier.installed(metadata.index, metadata.term)
        self._admission.applied_index = metadata.index
        self._node.installed(metadata.index)
        self._log_bytes = self._log_entries = self._unsaved_bytes = 0
        self._saved_commands = self._applier.commands
        on_installed(metadata)
        self._notify_finished()
        installing.done.set()
        self._log.info("snapshot installed", index=metadata.index, sender=installing.sender)
