"""Background writes using io_uring (Linux 5.17 or later).

Writing in a thread wakes that thread and then the event loop, and both have to wait for the GIL. On a fast disk, this
overhead takes as long as the sync. With io_uring, the kernel performs the write and the sync on its own, and then makes
a descriptor readable.

A process that is killed during a write keeps its locks until the write completes. As with threaded writes, the next
process to open the data directory therefore never sees a write in progress.

The kernel completes a write in the thread that submitted it, which interrupts a blocking system call there as a signal
would. docs/host-process.md describes the consequence for applications.

Many containers forbid io_uring. In that case, as on other platforms, :meth:`IoUring.open` returns None and writes are
done in a thread.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import select
import struct
import sys
from typing import Final

from replikv.process.forks import register_at_fork

__all__ = ["IoUring"]

# The kernel interface, using the names from include/uapi/linux/io_uring.h. See io_uring(7).
_SETUP: Final = 425
_ENTER: Final = 426
_PARAMETERS: Final = struct.Struct("=30I")
_REQUEST: Final = struct.Struct("=BBHiQQIIQ24x")
_RESULT: Final = struct.Struct("=Qi4x")
_IORING_OFF_SQES: Final = 0x10000000
_IORING_OP_WRITE: Final = 23
_IORING_OP_FSYNC: Final = 3
_IORING_FSYNC_DATASYNC: Final = 1
_IOSQE_IO_LINK: Final = 1 << 2
_IOSQE_ASYNC: Final = 1 << 4
# With this flag, a successful write posts no completion event. A failed write does post one, but then the sync that is
# linked to it does not.
_IOSQE_CQE_SKIP_SUCCESS: Final = 1 << 6
_IORING_FEAT_CQE_SKIP: Final = 1 << 11

_busy: Final[set[IoUring]] = set()
"""The rings that have a write in progress. Holding them here keeps their buffers alive while the kernel reads them."""


class IoUring:
    """Writes data to a file and syncs it, one write at a time. ``fileno()`` becomes readable on completion."""

    def __init__(self) -> None:
        """Set up the ring. Raises OSError if the kernel does not support or allow io_uring."""
        self._system_call = ctypes.CDLL(None, use_errno=True).syscall
        parameters = ctypes.create_string_buffer(_PARAMETERS.size)
        self._descriptor = self._call(_SETUP, 2, parameters)
        self._maps: list[mmap.mmap] = []
        self._numbers = memoryview(b"")
        register_at_fork(self)
        try:
            numbers = _PARAMETERS.unpack(parameters)
            if not numbers[5] & _IORING_FEAT_CQE_SKIP:
                raise OSError(errno.ENOSYS, "the kernel is older than Linux 5.17")
            # The submission queue and the completion queue share one memory mapping.
            _, tail, *_, requests = numbers[10:17]
            self._head, self._tail, *_, self._results = (offset // 4 for offset in numbers[20:26])
            self._request_tail = tail // 4
            size = max(requests + 4 * numbers[0], numbers[25] + _RESULT.size * numbers[1])
            self._rings = self._map(size, 0)
            self._requests = self._map(_REQUEST.size * numbers[0], _IORING_OFF_SQES)
            self._numbers = memoryview(self._rings).cast("I")
            self._numbers[requests // 4] = 0
            self._numbers[requests // 4 + 1] = 1
            self._result_mask = numbers[1] - 1
        except BaseException:
            self.close()
            raise
        self._data = bytearray()

    @classmethod
    def open(cls) -> IoUring | None:
        """Return a new ring, or None if the system does not support or allow io_uring."""
        if sys.platform != "linux":
            return None
        try:
            return cls()
        except OSError:
            return None

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when a write completes."""
        return self._descriptor

    def begin(self, descriptor: int, data: bytearray, offset: int) -> bool:
        """Start writing ``data`` at ``offset``, followed by a sync. Do not modify the data before calling :meth:`end`.

        Returns False, without writing anything, if the kernel is temporarily out of memory.
        """
        _busy.add(self)
        self._data = data
        address = ctypes.addressof(ctypes.c_char.from_buffer(data))
        flags = _IOSQE_IO_LINK | _IOSQE_ASYNC | _IOSQE_CQE_SKIP_SUCCESS
        requests, write, sync = self._requests, _IORING_OP_WRITE, _IORING_OP_FSYNC
        _REQUEST.pack_into(requests, 0, write, flags, 0, descriptor, offset, address, len(data), 0, write)
        _REQUEST.pack_into(requests, _REQUEST.size, sync, 0, 0, descriptor, 0, 0, 0, _IORING_FSYNC_DATASYNC, sync)
        tail = self._numbers[self._request_tail]
        self._numbers[self._request_tail] = (tail + 2) & 0xFFFFFFFF
        try:
            taken = self._call(_ENTER, self._descriptor, 2, 0, 0, None, 0)
        except OSError:
            self._numbers[self._request_tail] = tail
            _busy.discard(self)
            return False
        if taken != 2:
            raise OSError(errno.EIO, "the kernel accepted the write but not the sync")
        return True

    @property
    def ended(self) -> bool:
        """Whether a result is ready for :meth:`end` to collect."""
        return bool(self._numbers[self._head] != self._numbers[self._tail])

    def end(self) -> bool:
        """Collect the result. Return True if the data is durable, or False if the write was incomplete and not synced.

        Raises OSError if the sync failed, in which case it is unknown which bytes are durable.
        """
        head = self._numbers[self._head]
        request, result = _RESULT.unpack_from(
            self._rings, 4 * self._results + _RESULT.size * (head & self._result_mask)
        )
        self._numbers[self._head] = (head + 1) & 0xFFFFFFFF
        _busy.discard(self)
        if request == _IORING_OP_WRITE:
            return False
        if result < 0:
            raise OSError(-result, os.strerror(-result))
        return True

    def wait(self, timeout_s: float) -> bool:
        """Block until the result is ready. Return False on timeout."""
        if sys.platform != "linux":
            raise NotImplementedError
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        return self.ended or bool(poll.poll(timeout_s * 1000))

    def close(self) -> None:
        """Close the descriptors. This method is idempotent."""
        self._numbers.release()
        while self._maps:
            self._maps.pop().close()
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copies of the descriptors."""
        _busy.discard(self)
        self.close()

    def _map(self, size: int, offset: int) -> mmap.mmap:
        area = mmap.mmap(self._descriptor, size, offset=offset)
        self._maps.append(area)
        return area

    def _call(self, *arguments: object) -> int:
        result = int(self._system_call(*arguments))
        if result < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return result
