"""The line in which a queue's idle consumers wait, so that a new item does not cause a thundering herd.

A consumer that loses the race for an item keeps its lease, and attaches the key ``waiting/GROUP/LEASE`` to it. With n
keys before its own, the consumer competes again once more than n items are free, or the head of the line has ignored
an item for ``GRACE_S``. Its claim deletes its key and all earlier ones, whose owners are either claiming too or hung.

GROUP begins with a revision's last 13 digits, so keys sort roughly by arrival, and begin with ``PADDING`` even after a
restore. The waiting tasks of one Queue object share a group, which keeps their keys together. A hung process is
therefore overtaken only once.

The line decides only *when* a consumer sends a claim, so no delivery guarantee depends on it. A consumer's first
attempt ignores the line, as does ``take_nowait``.
"""

import contextlib
import math
from typing import Final

import trio

from replikv import DeleteRange, Lease, QuotaExceededError, Store, ValueTooLargeError
from replikv.process.stopping import stoppable
from replikv.recipes.changes import wait_changed
from replikv.recipes.queue_items import PADDED_BELOW, PADDING, FreeItems

__all__ = ["WaitingLine"]

GRACE_S: Final = 0.1
"""How long a free item is left to the consumers that are ahead in line. A healthy one needs a single write."""

WRITE_MAX_S: Final = 0.5
"""The cap on a measured write latency, since the write may have spanned an election."""


class WaitingLine:
    """One Queue object's view of the line."""

    def __init__(self, store: Store, queue_prefix: str, free: FreeItems) -> None:
        self._store = store
        self._queue_prefix = queue_prefix
        self._prefix = queue_prefix + "waiting/"
        self._free = free
        self._group = ""
        # This object's waiting tasks, by key. Only the first watches the map, and it wakes the next when it leaves.
        self._tasks: dict[str, trio.Event] = {}

    @property
    def joined(self) -> bool:
        """Whether any task is inside :meth:`wait_turn`."""
        return bool(self._tasks)

    def length(self) -> int:
        """Return the number of consumers in line, across all processes."""
        return self._store.count(self._prefix + PADDING)

    async def wait_turn(self, lease: Lease) -> DeleteRange:
        """Join the line, wait until the caller should claim an item, and return the operation that leaves the line.

        If the call fails or is cancelled, its key is deleted with the lease.
        """
        if not self._tasks:
            self._group = f"{self._prefix}{self._store.revision % PADDED_BELOW:020}-{lease.id}/"
        key = f"{self._group}{lease.id:020}"
        first = self._tasks[key] = trio.Event()
        try:
            started = trio.current_time()
            with contextlib.suppress(QuotaExceededError, ValueTooLargeError):  # waiting also works without the key
                await self._store.put(key, None, lease=lease)
            write_s = min(trio.current_time() - started, WRITE_MAX_S)
            if key != min(self._tasks):
                with stoppable():
                    await first.wait()
            await self._wait_for_item(key, write_s)
        finally:
            del self._tasks[key]
            if self._tasks:
                self._tasks[min(self._tasks)].set()
        return DeleteRange(self._prefix + PADDING, stop=key + "\0")

    async def _wait_for_item(self, key: str, write_s: float) -> None:
        store = self._store
        while True:
            while not self._free:
                await wait_changed(store, self._queue_prefix, since=store.revision, wanted=self._free.may_grow)
            if await self._defer(key, GRACE_S):
                continue
            # The cluster may just be slow. Overtake in waves that double in size, with time for a write in between.
            groups = {ahead.rpartition("/")[0] for ahead in store.keys(self._prefix + PADDING, stop=key)}
            if len(groups) < 2 or not await self._defer(key, 2 * write_s * math.log2(len(groups))):
                return

    async def _defer(self, key: str, timeout_s: float) -> bool:
        """Leave the free items to the consumers ahead of ``key``, and return True once the line moves or none is left.

        Return False on timeout, or as soon as there are more items than those consumers need.
        """
        store, prefix = self._store, self._prefix + PADDING
        head = next(store.keys(prefix, limit=1), None)
        with trio.move_on_after(timeout_s):
            while store.count(prefix, stop=key) >= max(1, self._free.count()):
                await wait_changed(store, self._queue_prefix, since=store.revision)
                if head not in store or not self._free:
                    return True
        return False
