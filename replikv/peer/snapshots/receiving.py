"""Receives snapshots.

Chunks are written to storage while the new state is built alongside the old state, which the peer keeps using. Once the
snapshot is durable, the driver installs the snapshot and the new state in a single iteration.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from replikv.errors import InternalError
from replikv.machine.replica import Replica, Restorer
from replikv.peer.network.protocol import MalformedFrameError, SnapshotHeader, decode
from replikv.peer.snapshots.channel import (
    ACCEPTED,
    CHANNEL_ERRORS,
    CHUNK,
    FRAGMENT,
    IDLE_TIMEOUT_S,
    REFUSED,
    RESPONSE_TIMEOUT_S,
    ChunkDigest,
    Transfer,
    TransferError,
    TransferTimeoutError,
    encode_resume,
    receive_frame,
    send_frame,
)
from replikv.peer.snapshots.slices import WRITE_BYTES
from replikv.peer.snapshots.taking import call_storage
from replikv.process.logs import get_logger
from replikv.raft.entries import SnapshotMetadata
from replikv.settings import Settings
from replikv.storage.base import SnapshotWriter, Storage, StorageFullError
from replikv.transport.base import Channel

__all__ = ["PartialSnapshot", "ReceivedSnapshot", "SnapshotReceiver", "receive_initial_snapshot"]

DRAIN_S: Final = 1.0
"""How long to keep reading and discarding chunks after the disk fills up."""

_NOT_NEWER: Final = REFUSED + b"there is a snapshot at least as new here"
_NEWER_LEADER: Final = REFUSED + b"a newer leader sends another snapshot"
_SUPERSEDED: Final = REFUSED + b"another sender has taken the place"
_DISK_FULL: Final = REFUSED + b"the disk is full"


@dataclass(slots=True, eq=False)
class ReceivedSnapshot:
    """A snapshot that is durable on this peer and ready to be installed."""

    sender: str
    term: int
    metadata: SnapshotMetadata
    restorer: Restorer | None
    """The restorer that holds the new state, or None if this peer already has a snapshot at least as new."""
    done: trio.Event
    """The event that the driver sets once the snapshot is installed or turns out to be unnecessary."""


@dataclass(slots=True, eq=False)
class _Offer:
    """A sender and the snapshot that it offers."""

    node_id: str
    channel: Channel
    header: SnapshotHeader
    scope: trio.CancelScope = dataclasses.field(default_factory=trio.CancelScope)
    """The cancel scope that is cancelled if another sender replaces this one mid-transfer."""
    finished: trio.Event = dataclasses.field(default_factory=trio.Event)
    """The event that is set once the receiver has finished reading from the sender's channel."""
    answer: bytes = b""
    """The final response for the sender, or empty if the channel was lost."""


class SnapshotReceiver:
    """Receives one snapshot at a time, from several successive senders if necessary. :meth:`run` does the work.

    A suspended sender may keep its connection open, and the receiver must not wait for it forever. The receiver
    therefore gives up on a silent sender, and a new sender with the same or a later term replaces the current one.

    If a sender is lost, the chunks received so far are kept for ``snapshot_resume_s``, during which another sender of
    the same snapshot can resume the transfer. The snapshot lock is held from the first chunk until the snapshot is
    installed or discarded, for these reasons:

    - A storage writes one snapshot at a time, and this snapshot is already in progress.
    - A snapshot of this peer's own state would be older than the received snapshot.
    - This peer does not need its own snapshot in the meantime, because it is missing compacted entries and cannot apply
      anything. If another leader can catch it up without a snapshot, the only cost is that one log compaction is
      delayed by ``snapshot_resume_s``.
    """

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        settings: Settings,
        lock: trio.Lock,
        install: Callable[[ReceivedSnapshot], None],
    ) -> None:
        self._storage = storage
        self._replica = replica
        self._resume_s = settings.snapshot_resume_s
        self._lock = lock
        self._install = install
        # The incoming transfer that is waiting for the current transfer to finish.
        self._waiting: _Offer | None = None
        self._offered = trio.Event()
        # The incoming transfer that is in progress. This is reset to None once all chunks have arrived, so that another
        # sender can no longer take over.
        self._current: _Offer | None = None
        # The snapshot that has not been installed yet. It is None unless ``run`` holds the lock.
        self._partial_snapshot: PartialSnapshot | None = None
        self.receiving: dict[str, Transfer] = {}
        """Maps the node that is currently sending a snapshot, if any, to the transfer's progress."""
        # The index and error message of the last snapshot that did not fit on the disk.
        self._failure = 0, ""
        self._log = get_logger("snapshots")

    async def receive(self, node_id: str, channel: Channel, header: SnapshotHeader) -> None:
        """Receive or refuse the snapshot that ``node_id`` announced on the channel. ``run`` must be running.

        Returns after the channel's last frame. If the call is cancelled, the caller must close the channel, and the
        chunks received so far are kept for the next sender. Raises a trio resource error if the final response cannot
        be sent.
        """
        if header.term < self._term():
            await _send_answer(channel, _NEWER_LEADER)
            return
        if self._waiting is not None:
            self._waiting.answer = _SUPERSEDED
            self._waiting.finished.set()
        elif self._current is not None:
            self._current.scope.cancel()
        offer = self._waiting = _Offer(node_id, channel, header)
        self._offered.set()
        try:
            await offer.finished.wait()
        finally:
            if self._waiting is offer:
                self._waiting = None
        if offer.answer:
            await _send_answer(channel, offer.answer)
        if offer.answer == _DISK_FULL:
            await _drain(channel)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Receive offered snapshots until cancelled, and then discard any partial snapshot.

        Raises StorageError, or UpgradeRequiredError if the snapshot requires a newer replikv release or a StateMachine.
        """
        while await self._wait_offer(math.inf):
            async with self._lock:
                try:
                    await self._receive_one()
                finally:
                    self._drop()

    def failure_at(self, committed: int) -> str:
        """Return the reason that the last snapshot could not be stored.

        Return an empty string if the commit index ``committed`` shows that the snapshot is no longer needed.
        """
        index, reason = self._failure
        return reason if committed < index else ""

    def _term(self) -> int:
        """Return the lowest term that a new sender must have to be accepted."""
        offer = self._waiting or self._current
        if offer is not None:
            return offer.header.term
        return 0 if self._partial_snapshot is None else self._partial_snapshot.term

    async def _wait_offer(self, limit_s: float) -> bool:
        with trio.move_on_after(limit_s):
            while self._waiting is None:
                self._offered = trio.Event()
                await self._offered.wait()
        return self._waiting is not None

    async def _receive_one(self) -> None:
        """Receive chunks until the snapshot is installed, or until no sender resumes the transfer in time."""
        while await self._wait_offer(0.0 if self._partial_snapshot is None else self._resume_s):
            offer, self._waiting = self._waiting, None
            assert offer is not None
            transfer = self.receiving[offer.node_id] = Transfer(trio.current_time(), waiting=False)
            try:
                await self._receive_offer(offer, transfer)
            except StorageFullError as exc:
                if not self.failure_at(self._storage.image.last_index()):
                    self._log.bind(index=offer.header.snapshot.index).warning("disk full", reason=str(exc))
                self._failure = offer.header.snapshot.index, str(exc)
                self._drop()
                offer.answer = _DISK_FULL
            finally:
                self._current = None
                del self.receiving[offer.node_id]
                offer.finished.set()
            if self._partial_snapshot is None:
                return
        if self._partial_snapshot is not None:
            self._log.info(
                "partial snapshot discarded",
                index=self._partial_snapshot.metadata.index,
                chunks=self._partial_snapshot.chunks,
            )

    async def _receive_offer(self, offer: _Offer, transfer: Transfer) -> None:
        """Receive chunks from one sender. Keep the partial snapshot only if another sender can resume it."""
        metadata = offer.header.snapshot
        if self._partial_snapshot is not None and self._partial_snapshot.metadata != metadata:
            self._drop()
        if metadata.index <= self._storage.image.snapshot().index:
            self._drop()
            # The leader does not yet know that this peer has the snapshot, and would resend it. Let the Raft core
            # respond.
            self._install(ReceivedSnapshot(offer.node_id, offer.header.term, metadata, None, trio.Event()))
            offer.answer = _NOT_NEWER
            return
        if self._partial_snapshot is None:
            self._partial_snapshot = PartialSnapshot(self._storage, metadata, self._replica.restorer())
        partial_snapshot = self._partial_snapshot
        partial_snapshot.term = offer.header.term
        log = self._log.bind(index=metadata.index)
        try:
            self._current = offer
            with offer.scope:
                await partial_snapshot.receive_from(offer.channel, transfer)
        except CHANNEL_ERRORS as exc:
            log.bind(chunks=partial_snapshot.chunks).info(
                "snapshot interrupted", sender=offer.node_id, reason=str(exc) or type(exc).__name__
            )
        except TransferError as exc:
            log.warning("malformed snapshot", sender=offer.node_id, reason=str(exc))
            self._drop()
            offer.answer = REFUSED + str(exc).encode()
            return
        else:
            self._current = None
            if not offer.scope.cancelled_caught:
                await self._finish(offer, partial_snapshot)
                return
            log = log.bind(chunks=partial_snapshot.chunks)
            log.warning("snapshot interrupted", sender=offer.node_id, reason="superseded by another sender")
        if not partial_snapshot.chunks:
            self._drop()

    async def _finish(self, offer: _Offer, partial_snapshot: PartialSnapshot) -> None:
        await partial_snapshot.commit()
        restorer, partial_snapshot.restorer = partial_snapshot.restorer, None  # the driver now owns it
        assert restorer is not None
        received = ReceivedSnapshot(offer.node_id, offer.header.term, partial_snapshot.metadata, restorer, trio.Event())
        self._install(received)
        await received.done.wait()
        restorer.abandon()  # clean up in case the driver did not install the new state
        self._drop()
        offer.answer = ACCEPTED

    def _drop(self) -> None:
        if self._partial_snapshot is not None:
            self._partial_snapshot.abort()
            self._partial_snapshot = None


async def _send_answer(channel: Channel, answer: bytes) -> None:
    """Send the final response. A timeout is ignored, since a sender that is not reading does not need the response."""
    with contextlib.suppress(TransferTimeoutError):
        await send_frame(channel, answer)


async def _drain(channel: Channel) -> None:
    """Briefly discard incoming chunks so that the sender can read the refusal.

    A sender reads the response only after its last chunk, and simply closing the channel would not tell it the reason.
    """
    with trio.move_on_after(DRAIN_S), contextlib.suppress(*CHANNEL_ERRORS):
        while (await receive_frame(channel, IDLE_TIMEOUT_S))[:1] in (CHUNK, FRAGMENT):
            pass


async def receive_initial_snapshot(channel: Channel, storage: Storage) -> SnapshotMetadata:
    """Receive the first snapshot for an empty storage. The sending member must be running ``SnapshotSender.send_over``.

    Commits the snapshot and returns its metadata, which can then be passed to ``storage.initialize``. A cancelled or
    failed call leaves nothing in the storage, and the caller must then close the channel.

    Raises TransferError if the transfer fails, and StorageError if the snapshot cannot be stored.
    """
    if storage.identity is not None:
        raise InternalError(
            f"this storage belongs to {storage.identity.node_id}, so it already has an initial snapshot"
        )
    try:
        header = decode(await receive_frame(channel, RESPONSE_TIMEOUT_S), "the sender", "")
        if not isinstance(header, SnapshotHeader):
            raise TransferError(f"the remote peer sent {type(header).__name__} instead of a snapshot")
        partial_snapshot = PartialSnapshot(storage, header.snapshot, None)
        try:
            await partial_snapshot.receive_from(channel, Transfer(trio.current_time(), waiting=False))
            await partial_snapshot.commit()
        finally:
            partial_snapshot.abort()
    except MalformedFrameError as exc:
        raise TransferError(str(exc)) from exc
    except (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel) as exc:
        raise TransferError(f"the channel broke: {exc}" if str(exc) else "the channel broke") from exc
    with contextlib.suppress(*CHANNEL_ERRORS):  # the snapshot is complete even if this response is lost
        await send_frame(channel, ACCEPTED)
    return header.snapshot


class PartialSnapshot:
    """The chunks of a snapshot received so far. They are not visible to anything else until ``commit``.

    The object is consistent between method calls, so another sender can resume the transfer. After a storage error,
    only ``abort`` may be called.
    """

    def __init__(self, storage: Storage, metadata: SnapshotMetadata, restorer: Restorer | None) -> None:
        self.metadata = metadata
        self.restorer = restorer
        """The restorer that builds the new state, or None if there is no replica yet or the driver now owns it."""
        self.term = 0
        """The term of the most recent sender."""
        self.chunks = 0
        """The number of chunks received so far."""
        self._storage = storage
        self._writer: SnapshotWriter | None = None
        # The most recent chunks, which have not yet been written or added to the digest.
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._digest = ChunkDigest()

    async def receive_from(self, channel: Channel, transfer: Transfer) -> None:
        """Receive and verify the missing chunks. Raises TransferError, StorageError or a trio resource error."""
        if self._writer is None:
            self._writer = await call_storage(self._storage, self._storage.create_snapshot, self.metadata)
        await send_frame(channel, encode_resume(self.chunks))
        fragments: list[bytes] = []
        while (frame := await receive_frame(channel, IDLE_TIMEOUT_S))[:1] in (CHUNK, FRAGMENT):
            transfer.moved(len(frame) - 1)
            fragments.append(frame[1:])
            if frame[:1] == FRAGMENT:
                continue
            self._add(b"".join(fragments))
            fragments.clear()
            if self._pending_bytes >= WRITE_BYTES:
                await call_storage(self._storage, self._write)
            await trio.lowlevel.checkpoint()
        await call_storage(self._storage, self._write)
        if frame != self._digest.end():
            raise TransferError("the chunk count or digest does not match")
        if self.restorer is not None and not self.restorer.complete:
            raise TransferError("the chunks are not a complete snapshot")

    async def commit(self) -> None:
        """Make the complete snapshot durable. Raises StorageError."""
        assert self._writer is not None
        await call_storage(self._storage, self._writer.commit)

    def abort(self) -> None:
        """Discard the partial snapshot. After ``commit``, the file is kept."""
        if self.restorer is not None:
            self.restorer.abandon()
        if self._writer is not None:
            self._writer.abort()

    def _add(self, chunk: bytes) -> None:
        if self.restorer is not None:
            try:
                self.restorer.feed(chunk)
            except InternalError as exc:
                raise TransferError(f"the chunks are not a valid snapshot: {exc}") from exc
        self.chunks += 1
        self._pending.append(chunk)
        self._pending_bytes += len(chunk)

    def _write(self) -> None:
        """Hash and write the pending chunks. Both run in the worker thread, since hashing takes as long as writing."""
        assert self._writer is not None
        for chunk in self._pending:
            self._digest.add(chunk)
            self._writer.write(chunk)
        self._pending = []
        self._pending_bytes = 0
