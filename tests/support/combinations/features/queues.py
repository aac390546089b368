"""The rows for queues."""

import contextlib
import itertools
from typing import ClassVar

import pytest
import trio

from replikv.recipes import Queue
from support.combinations.features.base import TTL_S, Feature
from support.polling import until


async def fail(queue):
    with contextlib.suppress(ConnectionError):
        async with queue.take():
            raise ConnectionError


class Queues(Feature, row="queue"):
    """The pending items of a queue, and its dead letters."""

    states: ClassVar = {
        "old": (["b", "c"], ["a"]),
        "new": (["d", "e"], ["a", "c"]),
        "edit": (["d", "edited"], ["a", "c"]),
        "gone": ([], []),
    }

    def queue(self, worker=None):
        return Queue((worker or self.site).store, "mails", max_deliveries=1)

    async def create(self):
        await self.queue().put_many("abc")
        await fail(self.queue())

    async def change(self):
        async with self.queue().take():
            await self.queue().put_many("de")
        await fail(self.queue())

    def edit(self):
        return max(self.store.keys("queues/mails/items/")), "edited"

    async def read(self, worker):
        return list(worker.store.values("queues/mails/items/")), list(self.queue(worker).dead_letters().values())

    async def use(self, state):
        """Every item is delivered once, and idle consumers have at most one key each."""
        delivered, queue = [], self.queue()

        async def consume(worker):
            async for job in self.queue(worker):
                async with job as item:
                    delivered.append(item)

        await queue.put_many("fgh")
        for number in queue.dead_letters():
            assert await queue.revive(number)
        self.site.pods.network.set_faults(delay_s=(0.001, 0.003))  # so that the consumers race
        async with trio.open_nursery() as nursery:
            for worker in self.site.workers:
                nursery.start_soon(consume, worker)
            for item in "ijklmn":
                await trio.sleep(0.2)
                in_line = [each.lease for each in self.store.entries("queues/mails/waiting/")]
                assert len(set(in_line)) == len(in_line) <= len(self.site.workers)
                await queue.put(item)
            await until(lambda: not queue.size, 1)
            assert in_line
            nursery.cancel_scope.cancel()
        await trio.sleep(0.2)
        assert sorted(itertools.chain(*state, "fghijklmn")) == sorted(delivered)
        assert ["number"] == list(self.store.scoped("queues/mails/"))


class Retries(Queues, row="retry"):
    """Item "a" has failed three times, and "b" is being worked on until it fails too.

    The state is the number of waiting, held and delayed items.
    """

    states: ClassVar = {"old": (0, 1, 1), "new": (0, 0, 2), "edit": (0, 0, 2), "ready": (2, 0, 0), "gone": (0, 0, 0)}

    def queue(self, worker=None, retry_after_s=TTL_S / 4):
        return Queue((worker or self.site).store, "mails", visibility_s=TTL_S, retry_after_s=retry_after_s)

    async def create(self):
        await self.queue().put_many("ab")
        await fail(self.queue(retry_after_s=0))
        await self.give_up()
        await fail(self.queue(retry_after_s=0))
        await fail(self.queue())
        self.consumer = await self.site.hold(self.failing())

    async def give_up(self):
        """Let a ``take`` time out while its claim is in flight, which does not count as a delivery."""
        self.site.pods.network.set_faults(delay_s=(0.01, 0.01))
        revision, timeouts_s = self.store.revision, itertools.count(0.005, 0.01)
        while revision == self.store.revision:
            with trio.move_on_after(next(timeouts_s)):
                async with self.queue(self.site.workers[-1]).take():
                    pytest.fail("the item was delivered")
            await trio.sleep(0.2)
        self.site.pods.network.set_faults(delay_s=(0, 0))

    @contextlib.asynccontextmanager
    async def failing(self):
        with contextlib.suppress(ConnectionError):
            async with self.queue(retry_after_s=TTL_S).take():
                yield
                raise ConnectionError

    async def change(self):
        await self.consumer.release()

    def edit(self):
        return "queues/mails/number", 0  # a later put must not overwrite "a"

    async def read(self, worker):
        counts = self.queue(worker).statistics()
        return counts.waiting, counts.held, counts.delayed

    async def use(self, state):
        """Both items come back with their delivery counts, which a later item does not inherit."""
        queue, counts = self.queue(), {}
        await queue.put("c")
        with trio.fail_after(TTL_S + 2):
            while queue.size:
                async with queue.receive() as delivery:
                    counts[delivery.item] = delivery.count
        assert 1 == counts.pop("c")
        survivors = {"a": 2 if self.site.is_imported else 4, "b": 2}  # an export counts earlier deliveries as one
        assert (survivors if any(state) else {}) == counts
        assert ["number"] == list(self.store.scoped("queues/mails/"))
