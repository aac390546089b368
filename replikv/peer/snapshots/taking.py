"""Takes point-in-time snapshots of this peer's state, and writes them while commands continue to be applied."""

import math
from collections.abc import Callable, Iterator
from typing import Final

import trio

from replikv.errors import ClusterClosedError, StorageError
from replikv.machine.custom import MachineSnapshotError
from replikv.peer.snapshots.slices import chunks_in_slices
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import SnapshotMetadata, total_size
from replikv.raft.stable import MemoryStorage
from replikv.settings import Settings
from replikv.storage.base import SnapshotWriter, Storage, StorageFullError

__all__ = [
    "SnapshotTaker",
    "call_storage",
    "compactable_index",
    "keepable_index",
    "write_all",
]

FULL_RETRY_S = 10.0
"""The delay before retrying a snapshot that failed because the disk was full or the StateMachine raised."""

ENTRY_MEMORY_BYTES = 512
"""A generous estimate of the memory that a small entry takes, which is several times its ``size``."""

SMALL_STATE_ENTRIES: Final = 5_000
"""The fewest entries after which a small state is snapshotted early, because its log takes more memory than it does."""

UNSAVED_LOG_FACTOR: Final = 10
"""How many times the usual length or size the log may reach while the StateMachine's snapshots fail. The log is kept in
memory, so the peer then stops. With the default settings, that is after 500,000 entries or 640 MiB."""

WORKER_ENTRIES: Final = 256
WORKER_BYTES: Final = 1 << 20
"""How far a worker's log grows before it is compacted. That is free, because a worker stores no snapshots."""


class SnapshotTaker:
    """Takes one snapshot at a time, in a dedicated task."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        lock: trio.Lock,
        taken: Callable[[SnapshotMetadata], None],
        ended: Callable[[], None],
    ) -> None:
        self._storage = storage
        self._settings = settings
        # Held while a local or received snapshot is being written, because the storage writes only one at a time.
        self._lock = lock
        # _taken is called when a snapshot is durable. _ended is called after each attempt, whether or not it succeeded.
        self._taken = taken
        self._ended = ended
        self.failure: StorageFullError | MachineSnapshotError | ClusterClosedError | None = None
        """The error from the last finished attempt, if it failed."""
        self._retry_at = math.inf
        self._begin: trio.MemorySendChannel[tuple[SnapshotMetadata, Iterator[bytes]]]
        self._begin, self._begun = trio.open_memory_channel(1)
        self.busy = False
        """Whether a snapshot is in progress."""
        self.is_urgent: Callable[[], bool] = lambda: False
        """Returns whether to use all of the event loop's spare time, instead of half of it."""
        self.last_bytes = 0
        """The size of the last snapshot. The log's size does not trigger a new snapshot until the log is at least this
        large."""
        self._log = get_logger("snapshots")

    def due(self, log_bytes: int, log_entries: int) -> bool:
        """Return whether the log has grown enough for a new snapshot, or a failed snapshot is due for a retry."""
        entries_max = self._settings.snapshot_log_entries
        bytes_max = max(self._settings.snapshot_log_bytes, self.last_bytes)
        if self._storage.keeps_snapshots:
            early = max(SMALL_STATE_ENTRIES, entries_max // 10, self.last_bytes // ENTRY_MEMORY_BYTES)
        else:
            early, bytes_max = WORKER_ENTRIES, min(bytes_max, WORKER_BYTES)
        return trio.current_time() >= self._retry_at or log_bytes >= bytes_max or log_entries >= min(entries_max, early)

    def begin(self, metadata: SnapshotMetadata, chunks: Iterator[bytes]) -> None:
        """Start writing the chunks, which hold the state as of ``metadata``. Must not be called while ``busy``."""
        self.busy = True
        self._retry_at = math.inf
        self._begin.send_nowait((metadata, chunks))

    def retry_later(self, failure: StorageFullError | MachineSnapshotError) -> None:
        """Record that an attempt failed, and schedule the next one."""
        self.failure = failure
        self._retry_at = trio.current_time() + FULL_RETRY_S

    def is_log_too_large(self, log_bytes: int, log_entries: int) -> bool:
        """Return whether the log after the last snapshot has reached the limit of ``UNSAVED_LOG_FACTOR``."""
        bytes_max = max(self._settings.snapshot_log_bytes, self.last_bytes)
        return max(log_bytes / bytes_max, log_entries / self._settings.snapshot_log_entries) >= UNSAVED_LOG_FACTOR

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Write the snapshots passed to ``begin`` until cancelled, and then discard any partial snapshot.

        If the disk is full or the StateMachine fails, the snapshot is retried later. Any other StorageError is raised.
        """
        async for metadata, chunks in self._begun:
            started = trio.current_time()
            try:
                async with self._lock:
                    if metadata.index > self._storage.image.snapshot().index:
                        await self._take(metadata, chunks)
            except MachineSnapshotError as exc:
                self.retry_later(exc)
            except StorageFullError as exc:
                self.retry_later(exc)
                self._log.bind(index=metadata.index, reason=str(exc)).warning("disk full")
            except StorageError as exc:
                self.failure = ClusterClosedError(f"this peer is stopping because the snapshot failed: {exc}")
                raise
            else:
                self.failure = None
                seconds = round(trio.current_time() - started, 3)
                self._log.debug("snapshot taken", index=metadata.index, size=self.last_bytes, seconds=seconds)
            del chunks  # an unfinished iterator pins the map's history
            self.busy = False
            self._ended()

    async def _take(self, metadata: SnapshotMetadata, chunks: Iterator[bytes]) -> None:
        writer = await call_storage(self._storage, self._storage.create_snapshot, metadata)
        try:
            self.last_bytes = await self._write(writer, chunks)
            await call_storage(self._storage, writer.commit)
        finally:
            writer.abort()
        self._taken(metadata)

    async def _write(self, writer: SnapshotWriter, chunks: Iterator[bytes]) -> int:
        written = 0
        while batch := await chunks_in_slices(chunks, self.is_urgent):
            await call_storage(self._storage, write_all, writer, batch)
            written += sum(len(chunk) for chunk in batch)
        return written


async def call_storage[T](storage: Storage, call: Callable[..., T], *args: object) -> T:
    """Call a storage function, in a thread if it may block. Cancellation waits for the call to finish."""
    return await run_in_thread(call, *args) if storage.blocking else call(*args)


def write_all(writer: SnapshotWriter, chunks: list[bytes]) -> None:
    """Write all of the chunks to the snapshot."""
    for chunk in chunks:
        writer.write(chunk)


def compactable_index(image: MemoryStorage, settings: Settings) -> int:
    """Return the index to compact up to once the snapshot is durable, keeping some entries for lagging followers."""
    index = image.snapshot().index
    kept_bytes = 0
    lowest = max(image.first_index(), index - settings.trailing_entries + 1)
    while index >= lowest:
        kept_bytes += image.entries(index, index + 1)[0].size
        if kept_bytes > settings.trailing_bytes:
            break
        index -= 1
    return index


def keepable_index(image: MemoryStorage, needed: int, index: int, settings: Settings) -> int:
    """Return the index up to which to compact the log, given that a follower still needs the entries after ``needed``.

    The result never exceeds ``index``. At most ``settings.catch_up_log_bytes`` bytes are kept for the follower. That
    setting also limits the number of entries, so that frequent snapshots cannot keep a follower from catching up.
    """
    count_max = max(settings.snapshot_log_entries, settings.catch_up_log_bytes // ENTRY_MEMORY_BYTES)
    first = image.first_index()
    low = max(first - 1, needed, index - count_max)
    if low >= index:
        return index
    # Measure the entries on either side, because those in between may be kept through many snapshots.
    others = image.entries(first, low + 1) + image.entries(index + 1, image.last_index() + 1)
    kept_bytes = image.log_bytes - total_size(others)
    while kept_bytes > settings.catch_up_log_bytes:
        low += 1
        kept_bytes -= image.entries(low, low + 1)[0].size
    return low
