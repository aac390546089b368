"""Group commit: one disk write is in flight at a time, and one fsync covers all the writes queued behind it."""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import trio

from replikv.errors import StorageError
from replikv.peer.monitoring.histograms import Distribution
from replikv.process.logs import get_logger
from replikv.process.threads import NoThreadError, run_in_thread, try_in_thread
from replikv.raft.stable import Write
from replikv.storage.base import NoDescriptorError, Storage, StorageFullError

__all__ = ["Persister"]

FULL_RETRY_S = 0.5
"""The retry interval for a write to a full disk. Retrying is safe because nothing was written."""

BATCH_BYTES_MAX = 16 * 1024 * 1024
"""The most data that one fsync covers. Further writes wait for the next batch."""

CHECK_S = 0.5
"""How often the writer thread checks that the files still exist, even when it is idle."""

LOST_S = 2.0
"""How long a peer keeps running after its files disappear. This gives a leader time to transfer leadership, and lets
pending calls fail with the reason."""


class Persister:
    """Passes writes to the storage in order, and reports them once they are durable.

    Invariant: each write is added to ``completed`` exactly once, in submission order, and only after its fsync. After a
    failure no further write completes, and ``run`` raises the error.
    """

    def __init__(self, storage: Storage, wake: Callable[[], None], shutdown_timeout_s: float) -> None:
        self._storage = storage
        self.stop_timeout_s = shutdown_timeout_s
        """How long to wait for the disk during shutdown."""
        self._wake = wake
        # The writer thread's work: a write, a log index passed to ``release``, or None to stop.
        self._queue: queue.SimpleQueue[Write | int | None] = queue.SimpleQueue()
        # The number of writes and log indexes that the thread has not finished.
        self._in_thread = 0
        # Durable writes that the driver has not handled yet.
        self.completed: list[Write] = []
        self.full = False
        """Whether the disk is full. This peer acknowledges nothing until there is space again."""
        self.no_descriptor = ""
        """The error message if writes are failing because no file descriptor is available. Otherwise empty."""
        self.lost = ""
        """The error message if the storage files have disappeared. The peer then acknowledges nothing and stops."""
        self.outstanding = 0
        """The number of queued and in-flight writes. While this is nonzero, even writes that need no fsync must
        wait their turn."""
        self.syncs = Distribution()
        """The latency of each write, including its fsync."""
        self._stopping = False
        # Ends the writer thread's pause on a full disk, which a shutdown would otherwise mistake for a hung disk.
        self._stop_requested = threading.Event()
        self._thread_ended = threading.Event()
        self._thread_scope = trio.CancelScope(shield=True)
        self.abandoned = False
        """Whether the disk hung during shutdown, in which case the writer thread is still using the storage."""
        self.storage_unused: Future[None] = Future()
        """Done when the writer thread ends. Callbacks run in that thread, so they work after the event loop is gone."""
        self._log = get_logger("persister")

    @property
    def lacks_space(self) -> bool:
        """Whether writes are waiting for disk space, rather than for a file descriptor."""
        return self.full and not self.no_descriptor

    def submit(self, write: Write) -> None:
        """Queue a write. It completes immediately if the storage is in memory or there is nothing to sync."""
        if not self._storage.blocking:
            self._storage.write([write])
        elif write.must_sync or self.outstanding:
            self.outstanding += 1
            self._enqueue(write)
            return
        self.completed.append(write)

    def release(self, index: int) -> None:
        """Let the storage delete files that hold only entries up to ``index``, once the queued writes are done."""
        if not self._storage.blocking:
            self._storage.release(index)
        else:
            self._enqueue(index)

    def _enqueue(self, item: Write | int) -> None:
        if not self.lost:
            self._in_thread += 1
            self._queue.put(item)

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Perform writes until cancelled, then flush the queued ones for at most ``stop_timeout_s``.

        Raises StorageError.
        """
        if not self._storage.blocking:
            task_status.started()
            await trio.sleep_forever()
        token = trio.lowlevel.current_trio_token()
        # A separate limiter, because the application may use all threads of trio's default one.
        limiter = trio.CapacityLimiter(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_thread, token, limiter)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._stopping = True
                self._stop_requested.set()
                with trio.CancelScope(shield=True):
                    await self._drain(limiter)

    async def _drain(self, limiter: trio.CapacityLimiter) -> None:
        """Finish the queued and in-flight writes, waiting at most ``stop_timeout_s``.

        The wait happens in a thread and in real time, because a mock clock would not wait for the disk.
        """
        self._queue.put(None)
        if not await run_in_thread(self._thread_ended.wait, self.stop_timeout_s, limiter=limiter):
            self.abandoned = True
            self._thread_scope.cancel()

    @trio.lowlevel.enable_ki_protection
    async def _run_thread(self, token: trio.lowlevel.TrioToken, limiter: trio.CapacityLimiter) -> None:
        with self._thread_scope:
            try:
                await try_in_thread(
                    self._write_until_stopped,
                    token,
                    abandon_on_cancel=True,
                    limiter=limiter,
                    has_work=lambda: self._in_thread > 0,
                )
            except NoThreadError as exc:
                self._thread_ended.set()
                raise StorageError(f"the log cannot be written: {exc.strerror}; raise that limit") from exc

    # -- in the thread -------------------------------------------------------------------------------------------------

    def _write_until_stopped(self, token: trio.lowlevel.TrioToken) -> None:
        try:
            more = True
            checked_at = time.monotonic()
            while more:
                batch, released, more = self._next_batch()
                if batch and not self._write(batch, token):
                    return  # drop later writes too, because the log must not have a gap
                if more and time.monotonic() >= checked_at + CHECK_S:
                    try:
                        self._storage.check()
                    except StorageError as exc:
                        token.run_sync_soon(self._report_lost, str(exc))
                        if self._stopped_in_time():
                            return
                        raise
                    checked_at = time.monotonic()
                if batch:
                    token.run_sync_soon(self._written, batch)
                if released:
                    self._storage.release(max(released))
                    token.run_sync_soon(self._released, len(released))
        finally:
            self._thread_ended.set()
            self.storage_unused.set_result(None)

    def _next_batch(self) -> tuple[list[Write], list[int], bool]:
        """Wait for queued items, and return a tuple of (writes, log indexes to release, whether to keep running).

        Returns an empty batch if nothing arrives within ``CHECK_S``.
        """
        batch: list[Write] = []
        released: list[int] = []
        size = 0
        try:
            item = self._queue.get(timeout=CHECK_S)
        except queue.Empty:
            return batch, released, True
        while True:
            if item is None:
                return batch, released, False
            if isinstance(item, Write):
                batch.append(item)
                size += sum(len(entry.data) for entry in item.entries)
            else:
                released.append(item)
            if size >= BATCH_BYTES_MAX:
                return batch, released, True
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                return batch, released, True

    def _write(self, batch: Sequence[Write], token: trio.lowlevel.TrioToken) -> bool:
        """Write a batch and return True, or return False if the peer shuts down while the disk is full."""
        durable = [write for write in batch if write.must_sync]
        while durable:
            began = time.perf_counter()
            try:
                self._storage.write(durable)
            except StorageFullError as exc:
                if self._stopping:
                    return False
                token.run_sync_soon(self._report_full, exc)
                self._stop_requested.wait(FULL_RETRY_S)  # blocks only this thread
            else:
                self.syncs.add(time.perf_counter() - began)
                break
        return True

    def _stopped_in_time(self) -> bool:
        """Wait up to ``LOST_S`` for the peer to shut down, dropping any writes, and return whether it did."""
        deadline = time.monotonic() + LOST_S
        with contextlib.suppress(queue.Empty):
            while self._queue.get(timeout=max(deadline - time.monotonic(), 0.0)) is not None:
                pass
            return True
        return False

    # -- in the event loop ---------------------------------------------------------------------------------------------

    def _written(self, batch: list[Write]) -> None:
        if self.full:
            self._log.warning("disk has room again")
        self.full = False
        self._in_thread -= len(batch)
        self._complete(batch)

    def _released(self, count: int) -> None:
        self._in_thread -= count

    def _complete(self, writes: list[Write]) -> None:
        self.outstanding -= len(writes)
        self.completed += writes
        self._wake()

    def _report_lost(self, reason: str) -> None:
        self._log.error("files lost", reason=reason)
        self.lost = reason

    def _report_full(self, refusal: StorageFullError) -> None:
        self.full = True
        self.no_descriptor = str(refusal) if isinstance(refusal, NoDescriptorError) else ""
        self._log.warning("no file descriptor" if self.no_descriptor else "disk full", reason=str(refusal))
