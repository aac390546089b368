"""Sends snapshots to followers that need compacted entries (paper, section 7), each over its own channel.

Snapshots must not delay heartbeats and entries, so both the number of concurrent transfers and their total bandwidth
are limited.
"""

import collections
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import trio

from replikv.errors import ClusterClosedError, ReplikvError
from replikv.peer.network.protocol import SnapshotHeader, encode_snapshot_header
from replikv.peer.snapshots.channel import (
    CHANNEL_ERRORS,
    CHUNK,
    FRAGMENT,
    KEEPALIVE,
    KEEPALIVE_INTERVAL_S,
    RESPONSE_TIMEOUT_S,
    ChunkDigest,
    Transfer,
    TransferError,
    check_accepted,
    decode_resume,
    receive_frame,
    send_frame,
)
from replikv.peer.snapshots.slices import chunks_in_slices, read_chunks
from replikv.peer.snapshots.taking import call_storage
from replikv.process.logs import get_logger
from replikv.raft.entries import SnapshotMetadata
from replikv.settings import Settings
from replikv.storage.base import Storage, StorageFullError
from replikv.transport.base import Channel, Transport

__all__ = ["RateLimiter", "SendSlots", "SnapshotSender"]

Serialize = Callable[[], Awaitable[tuple[SnapshotMetadata, Iterator[bytes]]]]

READ_CHUNKS: Final = 16
"""The number of chunks to read and hash in each call to the worker thread. At the default chunk size, this is 1 MiB."""

RETRY_DELAY_MIN_S: Final = 0.25
RETRY_DELAY_MAX_S: Final = 16.0
"""The bounds of the exponential backoff after a failed transfer. The receiver keeps a partial snapshot for longer than
the maximum delay."""


class SendFailure(NamedTuple):
    """The most recent failed transfer to a follower."""

    reason: str
    at: float
    delay_s: float

    @property
    def repeated(self) -> bool:
        """Whether the previous transfer also failed."""
        return self.delay_s > RETRY_DELAY_MIN_S


class SnapshotSender:
    """Sends snapshots, with at most one transfer per follower and a limit on the total number of transfers."""

    def __init__(
        self,
        storage: Storage,
        transport: Transport,
        settings: Settings,
        report: Callable[[str, bool], None],
        frame_bytes_of: Callable[[str], int],
        serialize: Serialize | None = None,
    ) -> None:
        self._storage = storage
        # Returns a snapshot of the replica. If it is given, it is used instead of the snapshots in the storage.
        self._serialize = serialize
        self._transport = transport
        self._read_bytes = READ_CHUNKS * settings.snapshot_chunk_bytes
        self._frame_bytes_max = settings.frame_bytes_max
        self._slots = SendSlots(settings.snapshot_sends_max)
        self._rate_limiter = RateLimiter(settings.snapshot_send_bytes_per_s)
        # Called when a transfer finishes, with the node id and whether the transfer failed.
        self._report = report
        # Returns a node's maximum frame size, or None if the node does not support fragmented chunks.
        self._frame_bytes_of = frame_bytes_of
        self.sending: dict[str, Transfer] = {}
        """The transfers to followers that are in progress or queued."""
        self.failures: dict[str, SendFailure] = {}
        """The followers whose last transfer failed. The health tracker removes those that no longer need a snapshot."""
        self.joining: dict[str, Transfer] = {}
        """Transfers to joining peers, which are not followers yet (:meth:`send_over`)."""
        self._log = get_logger("snapshots")

    @trio.lowlevel.enable_ki_protection
    async def send(self, node_id: str, term: int, index: int) -> None:
        """Send the newest snapshot, whose index is at least ``index``. Only local disk errors are raised.

        Every transfer's outcome is reported exactly once, even if it is cancelled. The call does nothing if a transfer
        to this follower is already in progress.
        """
        if node_id in self.sending:
            return
        transfer = self.sending[node_id] = Transfer(trio.current_time(), waiting=True)
        failed = True
        try:
            if (failure := self.failures.get(node_id)) is not None and failure.repeated:
                await trio.sleep_until(failure.at + failure.delay_s)
            async with self._slots.acquire():
                transfer.waiting = False
                channel = await self._transport.open_channel(node_id)
                try:
                    await self._send(channel, node_id, term, index, transfer, self._serialize)
                    failed = False
                    self.failures.pop(node_id, None)
                finally:
                    await channel.aclose()
        except ClusterClosedError:
            pass  # the runtime is stopping
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel, TransferError) as exc:
            if isinstance(exc, ReplikvError) and not isinstance(exc, StorageFullError):  # e.g. out of descriptors
                raise
            self._record_failure(node_id, exc)
        finally:
            del self.sending[node_id]
            self._report(node_id, failed)

    def _record_failure(self, node_id: str, error: Exception) -> None:
        reason, before = str(error) or type(error).__name__, self.failures.get(node_id)
        if before is None:
            self._log.info("snapshot sending failed", to=node_id, reason=reason)
        elif not before.repeated:
            self._log.warning("snapshot sending fails again", to=node_id, reason=reason)
        if isinstance(error, CHANNEL_ERRORS):
            reason += f" (check whether the disk of {node_id} is full, and whether the network passes large frames)"
        delay_s = RETRY_DELAY_MIN_S if before is None else min(2 * before.delay_s, RETRY_DELAY_MAX_S)
        self.failures[node_id] = SendFailure(reason, trio.current_time(), delay_s)

    async def send_over(
        self, channel: Channel, term: int, index: int, node_id: str, serialize: Serialize | None = None
    ) -> SnapshotMetadata:
        """Send the newest snapshot, whose index is at least ``index``, over a channel that ``node_id`` opened.

        The usual transfer limits apply, but the outcome is not reported. Returns the metadata once the snapshot is
        durable on the receiver. If the call is cancelled or fails, the caller must close the channel. With
        ``serialize``, the snapshot comes from that function instead of the storage.

        Raises InternalError if there is no such snapshot. May also raise TransferError, CorruptionError or a trio
        resource error.
        """
        transfer = self.joining[node_id] = Transfer(trio.current_time(), waiting=True)
        try:
            async with self._slots.acquire(lambda: send_frame(channel, KEEPALIVE), KEEPALIVE_INTERVAL_S):
                transfer.waiting = False
                return await self._send(channel, node_id, term, index, transfer, serialize or self._serialize)
        finally:
            if self.joining.get(node_id) is transfer:  # otherwise, the node retried and has a newer transfer
                del self.joining[node_id]

    async def send_reference(
        self, channel: Channel, header: SnapshotHeader, chunks: Iterator[bytes], node_id: str
    ) -> None:
        """Like :meth:`send_over`, but send the chunks, normally a snapshot by reference, to a worker on this host.

        The transfer limits do not apply, because the chunks do not leave the host.
        """
        transfer = Transfer(trio.current_time(), waiting=False)
        await self._stream(channel, node_id, header, partial(_encode, chunks), transfer, RateLimiter(math.inf))

    async def _send(
        self, channel: Channel, node_id: str, term: int, index: int, transfer: Transfer, serialize: Serialize | None
    ) -> SnapshotMetadata:
        with contextlib.ExitStack() as opened:
            read: Callable[[ChunkDigest], Awaitable[list[bytes]]]
            if serialize is None:
                metadata, chunks = opened.enter_context(self._storage.open_snapshot(index))
                read = partial(call_storage, self._storage, self._read, chunks)
            else:
                metadata, chunks = await serialize()
                read = partial(_encode, chunks)
            await self._stream(channel, node_id, SnapshotHeader(term, metadata), read, transfer, self._rate_limiter)
        return metadata

    async def _stream(
        self,
        channel: Channel,
        node_id: str,
        header: SnapshotHeader,
        read: Callable[[ChunkDigest], Awaitable[list[bytes]]],
        transfer: Transfer,
        rate_limiter: RateLimiter,
    ) -> None:
        """Send one snapshot. ``read`` returns the next chunks, after adding them to the digest."""
        await send_frame(channel, encode_snapshot_header(header))
        resume_from = decode_resume(await receive_frame(channel, RESPONSE_TIMEOUT_S))
        digest = ChunkDigest()
        passed = 0
        last_sent_at = trio.current_time()
        while batch := await read(digest):
            # Chunks that the receiver already has are still read, because the digest covers the whole snapshot.
            skipped = min(len(batch), resume_from - passed)
            passed += skipped
            for chunk in batch[skipped:]:
                await self._send_chunk(channel, node_id, chunk, rate_limiter)
                transfer.moved(len(chunk))
                last_sent_at = transfer.moved_at
            await trio.lowlevel.checkpoint()
            if trio.current_time() >= last_sent_at + KEEPALIVE_INTERVAL_S:
                await send_frame(channel, KEEPALIVE)
                last_sent_at = trio.current_time()
        await send_frame(channel, digest.end())
        check_accepted(await receive_frame(channel, RESPONSE_TIMEOUT_S))
        self._log.info(
            "snapshot sent", to=node_id, index=header.snapshot.index, size=transfer.moved_bytes, resumed=bool(passed)
        )

    async def _send_chunk(self, channel: Channel, node_id: str, chunk: bytes, rate_limiter: RateLimiter) -> None:
        fragment_bytes = min(self._frame_bytes_of(node_id), self._frame_bytes_max) - len(CHUNK)
        due = rate_limiter.reserve(len(chunk))
        while due > trio.current_time() + KEEPALIVE_INTERVAL_S:
            await trio.sleep(KEEPALIVE_INTERVAL_S)
            await send_frame(channel, KEEPALIVE)
        await trio.sleep_until(due)
        last = max(0, len(chunk) - 1) // fragment_bytes * fragment_bytes
        for start in range(0, last, fragment_bytes):
            await send_frame(channel, FRAGMENT + chunk[start : start + fragment_bytes])
        await send_frame(channel, CHUNK + chunk[last:])

    def _read(self, chunks: Iterator[bytes], digest: ChunkDigest) -> list[bytes]:
        batch = read_chunks(chunks, self._read_bytes)
        for chunk in batch:
            digest.add(chunk)
        return batch


async def _encode(chunks: Iterator[bytes], digest: ChunkDigest) -> list[bytes]:
    """Return the next chunks of a snapshot that is produced in the event loop, after adding them to the digest."""

    def hashed() -> Iterator[bytes]:
        for chunk in chunks:
            if chunk:
                digest.add(chunk)
            yield chunk

    return await chunks_in_slices(hashed())


BURST_S: Final = 0.1
"""The rate limiter's burst size, in seconds' worth of bytes. Without a burst, oversleeping would lower the rate."""


class RateLimiter:
    """A token bucket that limits bytes per second. It holds ``BURST_S`` seconds' worth of tokens and may go negative.

    A chunk can therefore be larger than the bucket, in which case the next chunk waits longer.
    """

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        # The time by which all reserved bytes will have been sent at the configured rate.
        self._next_send_at = -math.inf

    def reserve(self, size: int) -> float:
        """Irrevocably reserve bandwidth, and return the trio clock time at which to send, which may be in the past."""
        due = max(self._next_send_at, trio.current_time() - BURST_S)
        self._next_send_at = due + size / self._bytes_per_s
        return due


class SendSlots:
    """A FIFO semaphore that lets ``count`` tasks run at a time."""

    def __init__(self, count: int) -> None:
        # The number of free slots. No task waits while a slot is free.
        self._free = count
        # One event per waiting task, in arrival order. An event is removed and set when its task is granted a slot.
        self._waiters: collections.deque[trio.Event] = collections.deque()

    @contextlib.asynccontextmanager
    async def acquire(
        self, keepalive: Callable[[], Awaitable[None]] | None = None, every_s: float = math.inf
    ) -> AsyncIterator[None]:
        """Hold a slot during the ``async with`` block. While queued, call ``keepalive`` every ``every_s`` seconds.

        A waiting task leaves the queue if it is cancelled or if its ``keepalive`` raises.
        """
        granted = trio.Event()
        if self._free:
            self._free -= 1
            granted.set()
        else:
            self._waiters.append(granted)
        try:
            while not granted.is_set():
                with trio.move_on_after(every_s):
                    await granted.wait()
                if keepalive is not None and not granted.is_set():
                    await keepalive()
            yield
        finally:
            if not granted.is_set():
                self._waiters.remove(granted)
            elif self._waiters:
                self._waiters.popleft().set()
            else:
                self._free += 1
