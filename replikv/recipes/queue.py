"""A work queue that processes share: first in, first out, with at-least-once delivery.

The keys of a queue "mails" are below ``queues/mails/`` of its store. NUMBER has 20 digits:

- ``number``: the number of the last item. It only grows, so the order of the keys is that of the puts.
- ``items/NUMBER``: an item that is not acknowledged.
- ``claims/NUMBER``: the item has a consumer. The key is attached to the consumer's lease, and vanishes with it. Its
  value is None. After a failure the claim stays without a consumer: it is attached to a lease that is not kept alive,
  whose time to live is the pause before the next delivery. Its value is then the number of deliveries.
- ``deliveries/NUMBER``: the version of this key is the number of deliveries.
- ``dead/NUMBER``: an item that was set aside after too many deliveries.
- ``failures/NUMBER``: the deliveries and the last error of a dead item. Earlier versions of replikv do not write it.

Rules, each enforced by the comparisons of one transaction:

1. An item has one consumer at a time: a claim is put only if there is none.
2. An item is deleted only together with a claim that is still held, which its *fence* identifies. So a consumer that
   has lost its claim cannot acknowledge an item that was delivered to another one.
3. The transactions that claim an item or set it aside compare the number of deliveries. So they cannot act on an old
   state, and no item is delivered more than ``max_deliveries`` times.
4. An item keeps its key, and a claim is a separate key. So an item that is given back is at its old place.
5. An item that waits for its next delivery has a claim. So consumers of all versions leave it alone until the pause is
   over.

These rules do not depend on clocks. The leader ends leases, and the body of a lease's holder is cancelled before that
(``store.lease``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple

import trio

from replikv import (
    Change,
    Claim,
    Compare,
    ConfigurationError,
    Contenders,
    Delete,
    Lease,
    LeaseExpiredError,
    Operation,
    OutcomeUnknownError,
    Put,
    QuotaExceededError,
    ReplikvError,
    Store,
    Subscription,
    Txn,
    UnavailableError,
    ValueTooLargeError,
)
from replikv.process.logs import get_logger
from replikv.recipes.arguments import check_count, check_seconds
from replikv.recipes.changes import wait_changed
from replikv.recipes.names import recipe_prefix

__all__ = ["DeadItem", "Delivery", "Queue", "QueueStatistics"]

MAX_DELIVERIES: Final = 25
"""River, Sidekiq: 25. With the pauses in between, an item that always fails is delivered for two and a half hours."""

BACKOFF_MAX_S: Final = 600.0
"""The longest pause between two deliveries of an item. Celery: 600."""

ERROR_CHARACTERS_MAX: Final = 500
"""The longest error message that is kept with a dead item."""

PAGE_SIZE: Final = 64
"""Items that are read together in the search for a free one: the first ones may all have a consumer."""

CANDIDATES_MAX: Final = 8
"""The most items that one command names, to claim the first that is still free. So under contention, as many processes
each get an item in one round trip. An item costs about 400 bytes of the command."""


@dataclasses.dataclass(frozen=True, slots=True)
class QueueStatistics:
    """The numbers of items in a queue, as this process's replica knows them."""

    waiting: int
    """Items that can be taken now."""
    held: int
    """Items that have a consumer."""
    dead: int
    """Items that were set aside after too many deliveries."""
    delayed: int = 0
    """Items that have failed, and wait for their next delivery."""


@dataclasses.dataclass(frozen=True, slots=True)
class DeadItem:
    """An item that was set aside, as :meth:`Queue.dead_items` lists it."""

    number: int
    """Its number in the queue, for ``revive`` and ``discard``."""
    item: Any
    """The item that was put."""
    deliveries: int | None
    """How often it was delivered. None if an earlier version of replikv set it aside."""
    error: str | None
    """The exception of its last consumer; None if the consumer died or lost the item."""


class _Plan(NamedTuple):
    """The part of a command for one item: to claim it, or to set it aside."""

    number: str
    item: Any
    deliveries: int
    is_dead_letter: bool
    txn: Txn


class Delivery:
    """An item that is delivered to a consumer: the result of ``async with queue.receive()``."""

    __slots__ = (
        "_claim",
        "_claim_guard",
        "_lost",
        "_manual_ack",
        "_queue",
        "acknowledged",
        "count",
        "fence",
        "item",
        "number",
    )

    def __init__(self, queue: Queue, claim: Claim, number: int, item: Any, count: int) -> None:
        self._queue = queue
        self._claim = claim
        self.number = number
        """The unique number of the item, which ``put`` returned. Use it to record which items are done."""
        self.item = item
        """The item that was put: a copy for this consumer."""
        self.count = count
        """The number of deliveries, this one included. Above 1, an earlier consumer may have done the work."""
        self.fence = claim.fence
        """A comparison that is true while the claim is held: ``store.txn([delivery.fence], [Put(...)])`` does nothing
        after the claim was lost."""
        self.acknowledged = False
        # Whether ``acknowledge`` was called. Then the end of the block does not acknowledge.
        self._manual_ack = False
        # Cancels the body when the claim is lost.
        self._claim_guard: Subscription | None = None
        # Whether the claim was already lost when the item was to be acknowledged.
        self._lost = False

    def __repr__(self) -> str:
        return f"<Delivery {self.number} of {self._queue.name!r}, delivered {self.count} times>"

    async def acknowledge(self, *operations: Operation) -> None:
        """Remove the item from the queue, and apply ``operations``, both at one revision or not at all.

        So the effects of an item *in the map* happen exactly once. The rest of the block runs without the claim: if it
        fails, the item is done all the same. If this is not called, the end of the block acknowledges the item.

        If the call is cancelled or raises OutcomeUnknownError, it may have taken effect. If not, the item is delivered
        again, as after any other error.

        Raises:
            LeaseExpiredError: the claim was lost. Nothing was changed, and the item is delivered again.
            RuntimeError: the item was acknowledged already.
        """
        if self.acknowledged:
            raise RuntimeError(f"item {self.number} of queue {self._queue.name!r} was acknowledged already")
        self._manual_ack = True
        if self._claim_guard is not None:
            self._claim_guard.cancel()  # else the deleted claim would count as lost, and cancel the body
        await self._queue._acknowledge(self, operations)
        self.acknowledged = True
        with contextlib.suppress(ReplikvError):  # a lease that cannot be revoked expires
            await self._claim.lease.revoke()


class Queue:
    """A work queue: any process puts items, any process takes them, and each item goes to one consumer at a time.

    ::

        mails = Queue(cluster.store, "mails", visibility_s=30)
        await mails.put({"to": "ann@example.org", "text": "hello"})

        async with mails.take() as mail:
            await send(mail)

    An item stays in the queue until it is acknowledged: the consumer leaves the block without an exception. If the
    consumer raises an exception, dies, or is cut off for ``visibility_s``, the item is delivered again: *at least
    once*. So either it must do no harm to process an item twice, or its effects are in the map, applied by
    :meth:`Delivery.acknowledge`.

    An item whose consumer raised an exception has *failed*. It is delivered again after a pause, which doubles with
    each failure; the items after it are delivered meanwhile. After ``max_deliveries`` it is set aside, and a warning is
    logged: see :meth:`dead_items`.

    Items are delivered in the order of their puts: if one ``put`` returned before another one began, its item comes
    first. An item that was given back is at its old place.

    Any number of tasks can share one object. Waiting costs no consensus, and only one of the waiting tasks of a process
    watches the map.

    Args:
        store: the map, or a scope of it. The queue's keys begin with ``queues/NAME/`` there.
        name: the name of the queue, the same in every process. No slash.
        visibility_s: how long after a consumer has died or was cut off its item is delivered again. A live consumer may
            take longer: its lease is kept alive. SQS: 30; a shorter time notices dead consumers sooner.
        max_deliveries: after so many deliveries without an acknowledgement, an item is *dead*: it is set aside for
            :meth:`dead_items`, and does not come back by itself. The same in every process. None: no limit.
        retry_after_s: the pause after the first failure of an item. It doubles with each failure, up to ten minutes. 0:
            a failed item can be taken again at once, so one that always fails delays the others.

    Raises:
        ConfigurationError: an argument is invalid.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        visibility_s: float = 30.0,
        max_deliveries: int | None = MAX_DELIVERIES,
        retry_after_s: float = 1.0,
    ) -> None:
        self._prefix = recipe_prefix(store, "queues", name)
        check_seconds("visibility_s", visibility_s)
        if max_deliveries is not None:
            check_count("max_deliveries", max_deliveries)
        check_seconds("retry_after_s", retry_after_s, or_zero=True)
        self.name = name
        self._store = store
        self._visibility_s = visibility_s
        self._max_deliveries = max_deliveries
        self._retry_after_s = retry_after_s
        self._number = self._prefix + "number"
        self._items = self._prefix + "items/"
        self._claims = self._prefix + "claims/"
        self._deliveries = self._prefix + "deliveries/"
        self._dead = self._prefix + "dead/"
        self._failures = self._prefix + "failures/"
        self._claimants = Contenders(store, self._claims, visibility_s)
        # Held by the one task of this process that watches for an item. The others wait for the lock, in order.
        self._watch_lock = trio.StrictFIFOLock()
        self._waiting: trio.CancelScope | None = None
        # The items that tasks of this process are about to claim: each task tries another one.
        self._reserved: set[str] = set()
        # The number of items that a command names: doubled when other processes were faster.
        self._candidates = 1
        self._log = get_logger("queue")

    def __repr__(self) -> str:
        return f"<Queue {self.name!r}>"

    # -- producers -----------------------------------------------------------------------------------------------------

    async def put(self, item: Any) -> int:
        """Append an item, once, and return its number in the queue.

        This takes two commands: one for the number, and one for the item. Puts of several tasks at the same time share
        their writes to disk. To put many items from one task, use :meth:`put_many`.

        Raises:
            UnavailableError: the item was not put, and never will be.
            OutcomeUnknownError: the item may have been put, or may be put later, once. So it is after a cancellation.
        """
        return (await self.put_many([item]))[0]

    async def put_many(self, items: Iterable[Any]) -> range:
        """Append items at one revision, with consecutive numbers, and return the numbers. Errors as :meth:`put`.

        Raises ValueTooLargeError for more than ``settings.operations_per_command_max`` items (1,024) or
        ``settings.command_bytes_max`` bytes (2 MiB).
        """
        items = list(items)
        try:
            last = await self._store.increment(self._number, len(items))
        except OutcomeUnknownError as exc:
            raise UnavailableError(
                f"nothing was put into queue {self.name!r}, since the item got no number: {exc}; try again"
            ) from exc
        numbers = range(last - len(items) + 1, last + 1)
        await self._store.update({f"{self._items}{n:020}": item for n, item in zip(numbers, items, strict=True)})
        return numbers

    # -- consumers -----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncGenerator[Any]:
        """Wait for an item, and hold it while the block runs. Leaving the block without an exception acknowledges it.

        ::

            async with queue.take() as item:
                ...

        If the body raises an exception, the item has failed: it is delivered again after a pause, and the exception
        leaves the block unwrapped. If the body is cancelled, the item is given back; after its first delivery, without
        a pause. If this process cannot renew its lease, the body is cancelled and LeaseExpiredError is raised, before
        another consumer can get the item. The same happens if the claim's key is deleted. A call that is cancelled
        while it waits leaves nothing behind.

        Raises:
            LeaseExpiredError: the claim was lost, or may have been lost at the end. The item is delivered again.
            OutcomeUnknownError: at the end of the block: it is not known whether the item was acknowledged; if not, it
                is delivered again. At the beginning: no item was delivered.
            UnavailableError: at the end of the block: the item was not acknowledged, and is delivered again. At the
                beginning: no item was delivered.
        """
        async with self.receive() as delivery:
            yield delivery.item

    @contextlib.asynccontextmanager
    async def take_nowait(self) -> AsyncGenerator[Any]:
        """As :meth:`take`, but raises trio.WouldBlock if there is no item to take.

        It does not wait for items, but it may wait for the cluster: before it raises, it makes sure that this process's
        replica has all items that were put before the call.
        """
        async with self.receive_nowait() as delivery:
            yield delivery.item

    def receive(self) -> AbstractAsyncContextManager[Delivery]:
        """As :meth:`take`, but with a :class:`Delivery`: the item, its number, its fence and more."""
        return self._receive(wait=True)

    def receive_nowait(self) -> AbstractAsyncContextManager[Delivery]:
        """As :meth:`take_nowait`, but with a :class:`Delivery`."""
        return self._receive(wait=False)

    def __aiter__(self) -> Queue:
        """Take one item after the other, without end.

        ::

            async for delivery in queue:
                async with delivery as item:
                    ...
        """
        return self

    async def __anext__(self) -> AbstractAsyncContextManager[Any]:
        self._store.check_thread()
        await trio.lowlevel.checkpoint()
        return self.take()

    @contextlib.asynccontextmanager
    async def _receive(self, *, wait: bool) -> AsyncGenerator[Delivery]:
        self._store.check_thread()
        while True:
            # Wait without a lease: it is needed, and costs something, only when there is an item to claim.
            number = await (self._reserve() if wait else self._reserve_or_raise())
            try:
                async with self._store.lease(self._visibility_s) as lease:
                    delivery = await self._claim(number, lease)
                    if delivery is not None:
                        try:
                            async with self._claimants.guard(delivery._claim) as delivery._claim_guard:
                                yield delivery
                            if not delivery._manual_ack or delivery._lost:
                                await self._acknowledge(delivery)
                            elif not delivery.acknowledged:
                                await self._fail(delivery, None)
                        except BaseException as exc:
                            await self._fail(delivery, exc)
                            raise
                        return
            finally:
                self._release(number)

    # -- from free to claimed ------------------------------------------------------------------------------------------

    async def _reserve(self) -> str:
        """Wait for a free item, and reserve it: until its release, no other task of this process tries to claim it."""
        async with self._watch_lock:
            while (number := self._reserve_nowait()) is None:
                with trio.CancelScope() as self._waiting:
                    await wait_changed(
                        self._store, self._prefix, since=self._store.revision, wanted=self._may_have_freed
                    )
                self._waiting = None
        return number

    async def _reserve_or_raise(self) -> str:
        await trio.lowlevel.checkpoint()
        number = self._reserve_nowait()
        if number is None:
            await self._store.barrier()
            number = self._reserve_nowait()
        if number is None:
            raise trio.WouldBlock(f"queue {self.name!r} has no item that can be taken now")
        return number

    def _reserve_nowait(self) -> str | None:
        number = next(self._free(), None)
        if number is not None:
            self._reserved.add(number)
        return number

    def _release(self, number: str) -> None:
        """End a reservation. Idempotent. The waiting task searches again, since the item may not have been claimed."""
        if number in self._reserved:
            self._reserved.remove(number)
            if self._waiting is not None:
                self._waiting.cancel()

    def _may_have_freed(self, change: Change) -> bool:
        put = change.kind == "put"
        return change.key.startswith(self._items if put else self._claims)

    def _free(self, start: str = "") -> Iterator[str]:
        """The items from ``start`` on, in order, that have no consumer and are not reserved."""
        store, length = self._store, len(self._items)
        start = self._items + start
        while True:
            page = list(store.keys(self._items, start=start, limit=PAGE_SIZE))
            for key in page:
                number = key[length:]
                if number not in self._reserved and self._claims + number not in store:
                    yield number
            if len(page) < PAGE_SIZE:
                return
            start = page[-1] + "\0"

    async def _claim(self, number: str, lease: Lease) -> Delivery | None:
        """Claim a reserved item, or else the next free one, and end the reservation. None if no item is left."""
        reserved: str | None = number
        while reserved is not None:
            try:
                delivery = await self._attempt(reserved, lease)
            finally:
                self._release(reserved)
            if delivery is not None:
                return delivery
            reserved = self._reserve_nowait()
        return None

    async def _attempt(self, number: str, lease: Lease) -> Delivery | None:
        """Claim an item, or else the next one that is still free when the command is applied.

        None if other processes were faster, if the item was set aside instead, or if the command was too large.
        """
        if self._items + number not in self._store or self._claims + number in self._store:
            return None  # another process has claimed or acknowledged it since the reservation
        behind = itertools.islice(self._free(number), self._candidates - 1)
        plans = [self._plan(candidate, lease) for candidate in (number, *behind)]
        command = plans[-1].txn
        for plan in reversed(plans[:-1]):
            command = Txn(plan.txn.compares, plan.txn.then, [command])
        try:
            result = await self._store.txn(command.compares, command.then, command.otherwise)
        except (ValueTooLargeError, QuotaExceededError):
            if len(plans) == 1:
                raise
            self._candidates = len(plans) // 2  # the limits of a command allow no more
            return None
        for plan in plans:
            if result.succeeded:
                self._candidates = max(1, self._candidates // 2) if plan is plans[0] else self._candidates
                if plan.is_dead_letter:
                    self._log_dead_letter(plan.number, plan.deliveries, None)
                    return None
                claim = Claim(self._claims + plan.number, result.revision, lease)
                return Delivery(self, claim, int(plan.number), plan.item, plan.deliveries)
            result = result.results[0] if result.results else result
        self._candidates = min(2 * self._candidates, CANDIDATES_MAX)
        return None

    def _plan(self, number: str, lease: Lease) -> _Plan:
        """The command for an item that is free as far as this replica knows. It does nothing if that is not true."""
        store = self._store
        item, claim, deliveries = self._items + number, self._claims + number, self._deliveries + number
        count = store.entry(deliveries).version if deliveries in store else 0
        compares = [
            Compare.version(item, ">", 0),
            Compare.version(claim, "==", 0),
            Compare.version(deliveries, "==", count),
        ]
        value = store[item]
        if self._max_deliveries is not None and count >= self._max_deliveries:
            return _Plan(
                number, value, count, True, Txn(compares, self._dead_letter_operations(number, value, count, None))
            )
        claiming: list[Operation] = [Put(claim, None, lease), Put(deliveries, None)]
        return _Plan(number, value, count + 1, False, Txn(compares, claiming))

    # -- failures ------------------------------------------------------------------------------------------------------

    async def _fail(self, delivery: Delivery, error: BaseException | None) -> None:
        """Begin the pause of an item that was not done, or set it aside. Does nothing if the claim is lost.

        If the cluster cannot be reached, the item is delivered again when the claim expires.
        """
        number, count = f"{delivery.number:020}", delivery.count
        # A cancellation may mean that the process ends, or that the item always takes too long. So the first one does
        # not count as a failure, and the item is delivered again at once.
        failures = count if error is None or isinstance(error, Exception) else count - 1
        if delivery.acknowledged or not failures or not delivery._claim.lease.remaining_s:
            return
        with delivery._claim.lease.cleanup(), contextlib.suppress(ReplikvError, KeyError):
            self._claimants.entry_of(delivery._claim)
            if self._max_deliveries is not None and failures >= self._max_deliveries:
                reason = None if error is None else repr(error)[:ERROR_CHARACTERS_MAX]
                operations = self._dead_letter_operations(number, self._store[self._items + number], count, reason)
                if await self._store.txn([delivery.fence], [Delete(self._claims + number), *operations]):
                    self._log_dead_letter(number, count, reason)
            elif self._retry_after_s:
                pause = await self._grant_backoff_lease(failures)
                await self._store.txn([delivery.fence], [Put(self._claims + number, count, pause)])

    async def _grant_backoff_lease(self, failures: int) -> int:
        """Grant a lease that ends with the pause after so many failures."""
        longest_s = max(BACKOFF_MAX_S, self._retry_after_s)
        try:
            return await self._store.grant_lease(min(self._retry_after_s * 2 ** min(failures - 1, 32), longest_s))
        except ConfigurationError:  # shorter than the cluster's shortest lease
            return await self._store.grant_lease(self._visibility_s)

    def _dead_letter_operations(self, number: str, item: Any, deliveries: int, error: str | None) -> list[Operation]:
        return [
            Delete(self._items + number),
            Delete(self._deliveries + number),
            Put(self._dead + number, item),
            Put(self._failures + number, {"deliveries": deliveries, "error": error}),
        ]

    def _log_dead_letter(self, number: str, deliveries: int, error: str | None) -> None:
        self._log.warning(
            "item set aside after too many deliveries",
            queue=self.name,
            number=int(number),
            deliveries=deliveries,
            error=error,
            hint="dead_items() lists it, revive() puts it back",
        )

    # -- done ----------------------------------------------------------------------------------------------------------

    async def _acknowledge(self, delivery: Delivery, operations: Iterable[Operation] = ()) -> None:
        number = f"{delivery.number:020}"
        gone = [Delete(self._claims + number), Delete(self._items + number), Delete(self._deliveries + number)]
        result = await self._store.txn([delivery.fence], [*gone, *operations])
        if not result.succeeded:
            delivery._lost = True
            raise LeaseExpiredError(
                f"the claim of item {delivery.number} of queue {self.name!r} was lost before the item was acknowledged:"
                " the item is delivered again"
            )

    # -- statistics ----------------------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """The number of items that are not acknowledged, held ones included, as this process's replica has them.
        O(log n)."""
        return self._count(self._items)

    def statistics(self) -> QueueStatistics:
        """The numbers of items, as this process's replica has them. O(log n), plus O(1) per held or delayed item."""
        claimed = [count is not None for count in self._store.values(self._claims)]
        delayed = sum(claimed)
        return QueueStatistics(self.size - len(claimed), len(claimed) - delayed, self._count(self._dead), delayed)

    def peek(self, default: Any = None) -> Any:
        """The item that would be delivered next, as this process's replica has it. It stays in the queue."""
        for key, item in self._store.items(self._items):
            if self._claims + key[len(self._items) :] not in self._store:
                return item
        return default

    def _count(self, prefix: str) -> int:
        return len(self._store.scoped(prefix))

    # -- dead items ----------------------------------------------------------------------------------------------------

    def dead_items(self) -> list[DeadItem]:
        """The items that were set aside, in the order of the queue, as this process's replica has them."""
        found = []
        for key, item in self._store.items(self._dead):
            number = key[len(self._dead) :]
            failures = self._store.local.get(self._failures + number, {})
            found.append(DeadItem(int(number), item, failures.get("deliveries"), failures.get("error")))
        return found

    def dead_letters(self) -> dict[int, Any]:
        """The dead items by number. :meth:`dead_items` also has their deliveries and errors."""
        return {dead.number: dead.item for dead in self.dead_items()}

    async def revive(self, number: int) -> bool:
        """Put a dead item back at its old place, with no deliveries. Returns False if there is no such dead item."""
        dead, failures = f"{self._dead}{number:020}", f"{self._failures}{number:020}"
        await self._store.barrier()
        if dead not in self._store:
            return False
        put = Put(f"{self._items}{number:020}", self._store[dead])
        return bool(await self._store.txn([Compare.version(dead, ">", 0)], [Delete(dead), Delete(failures), put]))

    async def discard(self, number: int) -> bool:
        """Delete a dead item. Returns False if there is no such dead item."""
        dead, failures = f"{self._dead}{number:020}", f"{self._failures}{number:020}"
        return bool(await self._store.txn([Compare.version(dead, ">", 0)], [Delete(dead), Delete(failures)]))
