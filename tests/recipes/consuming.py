"""Queues under test, and consumers that record which items they hold."""

import contextlib
from typing import Any

import trio
from support.clusters import peer_of

from replikv import Cluster, Store
from replikv.recipes import Queue

VISIBILITY_S = 3.0
"""Three election timeouts: a change of leader alone costs nobody an item."""
EXPIRED_S = 2 * VISIBILITY_S + 3.0
"""Within this time the item of a consumer that is cut off or dead can be had, even if it led the cluster."""


def queue_of(store: Store, *, max_deliveries: int | None = None, retry_after_s: float = 0.0) -> Queue:
    """A queue without pauses after failures, unless the test sets them."""
    return Queue(store, "mails", visibility_s=VISIBILITY_S, max_deliveries=max_deliveries, retry_after_s=retry_after_s)


def left_behind(cluster: Cluster) -> tuple[list[str], int]:
    """The remaining keys, except the last number, and the number of leases, in this replica."""
    keys = [key for key in cluster.store if key != "queues/mails/number"]
    return keys, len(peer_of(cluster).replica.map.leases)


async def take_all(queue: Queue) -> list[Any]:
    """Take and acknowledge items until the queue is empty."""
    taken = []
    with contextlib.suppress(trio.WouldBlock):
        while True:
            async with queue.take_nowait() as item:
                taken.append(item)
    return taken


async def fail(queue: Queue) -> None:
    """Take the next item, and raise an exception while holding it."""
    with contextlib.suppress(ZeroDivisionError):
        async with queue.take_nowait():
            raise ZeroDivisionError


class Hands:
    """Consumers that record which items they hold."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        self.may_finish = trio.Event()

    async def hold(self, queue: Queue) -> None:
        """Take an item, and hold it until the event."""
        async with queue.take() as item:
            self.items.append(item)
            await self.may_finish.wait()

    async def until(self, count: int) -> None:
        """Wait until so many items were taken."""
        with trio.fail_after(EXPIRED_S):
            while len(self.items) < count:  # noqa: ASYNC110  # a test may look
                await trio.sleep(0.01)
