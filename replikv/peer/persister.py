"""Group commit: one write to the disk at a time, and one sync covers all writes that came meanwhile.

The kernel does the writes in the background where it can (``storage/uring.py``), and a thread does the others: all on
other systems, and large ones and those that need a new file everywhere.
"""

from __future__ import annotations

import collections
import contextlib
import queue
import threading
import time
from collections.abc import Callable, Sequence

import trio

from replikv.errors import StorageError
from replikv.peer.monitoring.histograms import Distribution
from replikv.process.logs import get_logger
from replikv.process.threads import NoThreadError, run_in_thread, try_in_thread
from replikv.raft.stable import Write
from replikv.storage.base import NoDescriptorError, Storage, StorageFullError

__all__ = ["Persister"]

FULL_RETRY_S = 0.5
"""How often a write to a full disk is repeated. This is safe, because nothing was written."""

BATCH_BYTES_MAX = 16 * 1024 * 1024
"""How much one sync covers at most; later writes wait for the next one."""

CHECK_S = 0.5
"""How often the thread checks that the files still exist, even without writes."""

LOST_S = 2.0
"""The time between the loss of the files and the end of the peer. In it, a leader transfers leadership, and waiting
callers receive an error with the reason."""


class Persister:
    """Passes writes to the storage in order, and returns them when they are durable.

    Invariant: ``completed`` receives the writes in the order of ``submit``, each once, and only after its sync. After a
    failure no write completes any more, and ``run`` raises the error.
    """

    def __init__(self, storage: Storage, wake: Callable[[], None], shutdown_timeout_s: float) -> None:
        self._storage = storage
        self.stop_timeout_s = shutdown_timeout_s
        """How long to wait for the disk when the peer ends."""
        self._wake = wake
        # Writes, and indexes to release. Those in the kernel's hands, those in the thread's queue or hands, and those
        # that wait for the end of either. Invariant: the first two are never both in use, and without a ring, all go to
        # the thread at once.
        self._in_ring: list[Write] = []
        self._in_thread = 0
        self._waiting: collections.deque[Write | int] = collections.deque()
        self._queue: queue.SimpleQueue[Write | int | None] = queue.SimpleQueue()
        self._began_at = 0.0
        # Durable writes that the driver has not handled yet.
        self.completed: list[Write] = []
        self.full = False
        """Whether the disk is full: this peer acknowledges nothing until there is space."""
        self.no_descriptor = ""
        """The error text while writes fail for lack of a file descriptor; empty otherwise."""
        self.lost = ""
        """The error text once the files are lost: this peer acknowledges nothing, and ends. Empty otherwise."""
        self.outstanding = 0
        """Writes that are under way or wait. While there are any, writes without data wait as well."""
        self.syncs = Distribution()
        """The time of each write with its sync."""
        self._stopping = False
        self._thread_ended = threading.Event()
        self._thread_scope = trio.CancelScope(shield=True)
        self.abandoned = False
        """Whether the disk did not respond when the peer ended: the thread still uses the storage."""
        self._log = get_logger("persister")

    def submit(self, write: Write) -> None:
        """Queue a write. It is in ``completed`` at once if the storage is in memory, or if there is nothing to sync."""
        if not self._storage.blocking:
            self._storage.write([write])
        elif write.must_sync or self.outstanding:
            self.outstanding += 1
            self._enqueue(write)
            return
        self.completed.append(write)

    def release(self, index: int) -> None:
        """Let the storage delete files that only hold entries up to ``index``, after the writes in the queue."""
        if not self._storage.blocking:
            self._storage.release(index)
        else:
            self._enqueue(index)

    def _enqueue(self, item: Write | int) -> None:
        self._waiting.append(item)
        self._proceed()

    def _proceed(self) -> None:
        """Begin what waits, unless something is under way."""
        if self._in_ring or self.lost:
            return
        by_thread = self._storage.ring is None or self._stopping
        if by_thread or (self._waiting and not self._in_thread and not self._begin()):
            self._pass_to_thread()

    def _begin(self) -> bool:
        """Let the kernel write all that waits; whether it can."""
        writes = [item for item in self._waiting if isinstance(item, Write)]
        if len(writes) < len(self._waiting) or not self._storage.begin([write for write in writes if write.must_sync]):
            return False
        self._in_ring, self._began_at = writes, time.perf_counter()
        self._waiting.clear()
        return True

    def _pass_to_thread(self) -> None:
        self._in_thread += len(self._waiting)
        while self._waiting:
            self._queue.put(self._waiting.popleft())

    def _finish(self) -> None:
        """The kernel's write has ended."""
        writes, self._in_ring = self._in_ring, []
        try:
            durable = self._storage.finish()
        except BaseException:
            self._waiting.clear()  # no later write either: the log must not have a gap
            raise
        if self.lost:
            return
        if durable:
            self.syncs.add(time.perf_counter() - self._began_at)
            self._complete(writes)
        else:  # the disk may be full: the thread knows what to do then
            self._waiting.extendleft(reversed(writes))
            self._pass_to_thread()

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write until cancelled. Writes in the queue are still completed, within ``stop_timeout_s``.

        Raises StorageError.
        """
        if not self._storage.blocking:
            task_status.started()
            await trio.sleep_forever()
        token = trio.lowlevel.current_trio_token()
        # A separate limiter, because the application may use all threads of trio's default one.
        limiter = trio.CapacityLimiter(2)
        ring = self._storage.ring
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_thread, token, limiter)
            task_status.started()
            try:
                if ring is None:
                    await trio.sleep_forever()
                while True:
                    await trio.lowlevel.wait_readable(ring.fileno())
                    if ring.ended:
                        self._finish()
            finally:
                self._stopping = True
                with trio.CancelScope(shield=True):
                    await self._drain(limiter)

    async def _drain(self, limiter: trio.CapacityLimiter) -> None:
        """Complete what is under way or waits, within ``stop_timeout_s``.

        A thread waits for it, in real time: a mock clock would not wait for the disk.
        """
        deadline = time.monotonic() + self.stop_timeout_s
        try:
            if self._in_ring and self._storage.ring is not None:
                if await run_in_thread(self._storage.ring.wait, self.stop_timeout_s, limiter=limiter):
                    self._finish()
                else:
                    self.abandoned = True
        finally:
            self._proceed()
            self._queue.put(None)
            left_s = max(0.0, deadline - time.monotonic())
            if not await run_in_thread(self._thread_ended.wait, left_s, limiter=limiter):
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
                    return  # no later write either: the log must not have a gap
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

    def _next_batch(self) -> tuple[list[Write], list[int], bool]:
        """Wait for the queue, then empty it: the writes, the indexes to release, and whether to continue.

        After ``CHECK_S`` without input the result is empty.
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
        """Whether the batch is durable. It is not if the peer ends while the disk is full."""
        durable = [write for write in batch if write.must_sync]
        while durable:
            began = time.perf_counter()
            try:
                self._storage.write(durable)
            except StorageFullError as exc:
                if self._stopping:
                    return False
                token.run_sync_soon(self._report_full, exc)
                time.sleep(FULL_RETRY_S)  # blocks only this thread
            else:
                self.syncs.add(time.perf_counter() - began)
                break
        return True

    def _stopped_in_time(self) -> bool:
        """Whether the peer ends by itself within ``LOST_S``. Writes that are queued until then are dropped."""
        deadline = time.monotonic() + LOST_S
        with contextlib.suppress(queue.Empty):
            while self._queue.get(timeout=max(deadline - time.monotonic(), 0.0)) is not None:
                pass
            return True
        return False

    # -- on the loop ---------------------------------------------------------------------------------------------------

    def _written(self, batch: list[Write]) -> None:
        if self.full:
            self._log.warning("disk has room again")
        self.full = False
        self._in_thread -= len(batch)
        self._complete(batch)

    def _released(self, count: int) -> None:
        self._in_thread -= count
        self._proceed()

    def _complete(self, writes: list[Write]) -> None:
        if not self._in_thread:
            # Writes without data have only waited for those before them.
            while self._waiting and isinstance(write := self._waiting[0], Write) and not write.must_sync:
                writes.append(write)
                self._waiting.popleft()
        self.outstanding -= len(writes)
        self.completed += writes
        self._proceed()
        self._wake()

    def _report_lost(self, reason: str) -> None:
        self._log.error("files lost", reason=reason)
        self.lost = reason

    def _report_full(self, refusal: StorageFullError) -> None:
        self.full = True
        self.no_descriptor = str(refusal) if isinstance(refusal, NoDescriptorError) else ""
        self._log.warning("no file descriptor" if self.no_descriptor else "disk full", reason=str(refusal))
