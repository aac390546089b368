"""The outgoing frame queue for one peer. It has a size limit in bytes, and batches frames into a single send."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import trio

__all__ = ["FRAME_OVERHEAD_BYTES", "Outbox"]

FRAME_OVERHEAD_BYTES: Final = 64
"""The memory overhead of a queued frame. It counts towards the size limit, so even empty frames cannot pile up."""

BATCH_BYTES_MAX: Final = 512 * 1024
"""The maximum batch size for one ``send_all``. It is large enough for many small frames to share a system call, but
small enough that copying a batch takes well under 1 ms."""


class Outbox:
    """A bounded queue with one reader. When it is full, frames are dropped, since Raft retransmits lost messages.

    An empty outbox accepts a frame of any size.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._frames: deque[bytes] = deque()
        self._sending_bytes = 0
        """The size, including overhead, of the batch that ``take`` last returned. The batch counts as queued until the
        next call to ``take``."""
        self.queued_bytes = 0
        """The total size, including overhead, of ``_frames``, ``_remainder`` and the last batch taken."""
        self._remainder = b""
        """The unsent part of a frame that was partially written directly to the socket. It must be sent first."""
        self._wakeup: trio.Event | None = None
        """The event that wakes the reader on the next ``put``, or None if the reader is not waiting."""

    @property
    def empty(self) -> bool:
        """Whether the queue is empty and the reader has finished sending its last batch."""
        return not self.queued_bytes

    def put(self, frame: bytes) -> bool:
        """Queue a frame. Return False if the queue is full."""
        cost = len(frame) + FRAME_OVERHEAD_BYTES
        if self.queued_bytes and self.queued_bytes + cost > self._bytes_max:
            return False
        self.queued_bytes += cost
        self._frames.append(frame)
        self._wake()
        return True

    def put_remainder(self, remainder: bytes) -> None:
        """Queue the unsent part of an encoded frame. The outbox must be empty."""
        self.queued_bytes += len(remainder)
        self._remainder = remainder
        self._wake()

    async def take(self, encode: Callable[[Iterable[bytes]], bytes]) -> bytes:
        """Wait for frames and return the next batch, encoded. Cancellation does not lose any frames."""
        self._finish_sending()
        while (
            not self._frames and not self._remainder
        ):  # loop, because clear() may run after the wakeup but before this task resumes
            self._wakeup = trio.Event()
            await self._wakeup.wait()
        if self._remainder:
            remainder, self._remainder = self._remainder, b""
            self._sending_bytes = len(remainder)
            return remainder
        batch = [self._frames.popleft()]
        batch_bytes = len(batch[0])
        while self._frames and batch_bytes + len(self._frames[0]) <= BATCH_BYTES_MAX:
            frame = self._frames.popleft()
            batch_bytes += len(frame)
            batch.append(frame)
        self._sending_bytes = batch_bytes + len(batch) * FRAME_OVERHEAD_BYTES
        return encode(batch)

    def clear(self) -> int:
        """Drop all queued frames and return how many were dropped."""
        dropped = len(self._frames) + bool(self._remainder)
        self._frames.clear()
        self._remainder = b""
        self.queued_bytes = self._sending_bytes = 0
        return dropped

    def _wake(self) -> None:
        if self._wakeup is not None:
            self._wakeup.set()
            self._wakeup = None

    def _finish_sending(self) -> None:
        self.queued_bytes -= self._sending_bytes
        self._sending_bytes = 0
