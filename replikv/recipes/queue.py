"""A distributed FIFO work queue with at-least-once delivery.

A queue named "mails" stores these keys under ``queues/mails/``, where NUMBER is zero-padded to 20 digits:

- ``number``: the number of the latest item. Keys sort in the order the items were put; see ``queue_numbers.py``.
- ``items/NUMBER``: an unacknowledged item.
- ``claims/NUMBER``: marks the item as held by a consumer. The key has the value None and is attached to the consumer's
  lease, so it is deleted with that lease. After a failure, the claim remains without a consumer: its value becomes the
  delivery count, and it is attached to a lease that is never renewed and whose TTL is the backoff delay.
- ``deliveries/NUMBER``: a key whose version counts the item's deliveries. If its value is a number, that many versions
  do not count, because the consumer gave up before it received the item.
- ``dead/NUMBER``: an item that was dead-lettered after too many deliveries.
- ``failures/NUMBER``: a dead item's delivery count and last error. Items stored by early releases lack this key.
- ``waiting/...``: an idle consumer's place in line; see ``queue_line.py``.

Each of these invariants is enforced by the comparisons of a single transaction:

1. An item has at most one consumer at a time, because a claim is created only if none exists.
2. An item is deleted only together with a claim that is still held, as verified by the claim's *fence*. A consumer that
   has lost its claim therefore cannot acknowledge an item that was redelivered to another consumer.
3. Transactions that claim or dead-letter an item compare its delivery count. They therefore cannot act on stale state,
   and no item is delivered more than ``max_deliveries`` times.
4. An item keeps its key, and its claim is a separate key, so a requeued item keeps its original position.
5. An item that is waiting to be retried has a claim, so consumers skip it until the backoff delay has passed.
6. A put, a revival and a dead letter never overwrite an item, whatever the counter says. ``queue_numbers.py`` describes
   what protects a batch that fills its command.

These invariants do not depend on clocks. The leader expires leases, and the holder's block is cancelled before that
happens (see ``store.lease``).

A consumer that loses the race for an item tries to claim the first free one of the next two, four, and then eight items
in a single transaction. Even under contention, it therefore gets an item in about two round trips. If no item is
left for it, it waits in line.
"""

import contextlib
import dataclasses
import itertools
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple

import trio

from replikv import (
    Claim,
    Compare,
    Contenders,
    Delete,
    Lease,
    LeaseExpiredError,
    Operation,
    Put,
    QuotaExceededError,
    ReplikvError,
    Store,
    Subscription,
    Txn,
    ValueTooLargeError,
)
from replikv.process.callers import current_user, may_wait
from replikv.process.logs import get_logger
from replikv.process.stopping import check_not_stopped, stoppable
from replikv.process.unentered import must_enter_untested
from replikv.recipes.arguments import check_count, check_seconds
from replikv.recipes.changes import wait_changed
from replikv.recipes.names import recipe_prefix
from replikv.recipes.queue_backoff import delay_retry
from replikv.recipes.queue_items import PADDING, FreeItems
from replikv.recipes.queue_line import WaitingLine
from replikv.recipes.queue_numbers import ItemNumbers
from replikv.store.lowlevel.leases import acquiring
from replikv.store.lowlevel.runs import masked_error, run_local

__all__ = ["DeadItem", "Delivery", "Queue", "QueueStatistics"]

MAX_DELIVERIES: Final = 25
"""The default ``max_deliveries``, which matches River and Sidekiq.

With backoff, an item that always fails is retried for about 2.5 hours.
"""

BACKOFF_MAX_S: Final = 600.0
"""The maximum delay between two deliveries of an item. Celery uses the same default."""

ERROR_CHARACTERS_MAX: Final = 500
"""The maximum length of the error message stored with a dead item."""

CANDIDATES_MAX: Final = 8
"""The maximum number of candidate items in a single claim command.

The command claims the first candidate that is still free. Under contention, up to this many processes can each claim an
item in a single round trip. Each candidate adds about 400 bytes to the command.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class QueueStatistics:
    """A queue's item counts, according to the local replica."""

    waiting: int
    """The number of items that can be taken now."""
    held: int
    """The number of items currently held by a consumer."""
    dead: int
    """The number of items that were dead-lettered after too many deliveries."""
    delayed: int = 0
    """The number of failed items that are waiting to be retried."""


@dataclasses.dataclass(frozen=True, slots=True)
class DeadItem:
    """A dead-lettered item, as returned by :meth:`Queue.dead_items`."""

    number: int
    """The item's number in the queue, to pass to ``revive`` or ``discard``."""
    item: Any
    """The item, as it was passed to :meth:`Queue.put`."""
    deliveries: int | None
    """The number of times the item was delivered, or None if an earlier release of replikv dead-lettered it."""
    error: str | None
    """The exception raised by the item's last consumer, or None if that consumer died or lost its claim."""


class _Plan(NamedTuple):
    """The part of a command that claims or dead-letters one item."""

    number: str
    """The number of the claimed item, or of the dead letter."""
    deliveries: int
    txn: Txn
    undo: Txn | None
    """Reverts the claim if it was made. None if the item is dead-lettered instead."""


class Delivery:
    """An item delivered to a consumer, as yielded by :meth:`Queue.receive`."""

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
        """The item's number, as returned by :meth:`Queue.put`. Use it to record which items are done.

        Numbers are unique until the queue's keys are deleted or restored from a backup.
        """
        self.item = item
        """This consumer's own copy of the item."""
        self.count = count
        """How many times the item has been delivered, including this time.

        If this is more than 1, an earlier consumer may already have processed the item.
        """
        self.fence = claim.fence
        """A comparison that is true only while this consumer holds its claim on the item.

        ``store.txn([delivery.fence], [Put(...)])`` does nothing once the claim has been lost.
        """
        self.acknowledged = False
        """Whether a call to :meth:`acknowledge` has succeeded."""
        # Whether ``acknowledge`` was called, in which case exiting the block does not acknowledge the item.
        self._manual_ack = False
        # Cancels the body when the claim is lost.
        self._claim_guard: Subscription | None = None
        # Whether an attempt to acknowledge the item found that the claim was already lost.
        self._lost = False

    def __repr__(self) -> str:
        return f"<Delivery {self.number} of {self._queue.name!r}, delivered {self.count} times>"

    async def acknowledge(self, *operations: Operation) -> None:
        """Remove the item from the queue and apply ``operations`` in a single atomic transaction.

        Use this to make an item's effects *on the map* happen exactly once. The rest of the block runs without the
        claim, and the item stays acknowledged even if the body later fails. If you do not call this method, the item is
        acknowledged when the block exits.

        If the call is cancelled or raises OutcomeUnknownError, it may still have taken effect. If it did not, the item
        is redelivered, as after any other error.

        Raises:
            LeaseExpiredError: The claim was lost. Nothing was changed, and the item will be redelivered.
            RuntimeError: The item has already been acknowledged.
        """
        if self.acknowledged:
            raise RuntimeError(f"item {self.number} of queue {self._queue.name!r} was already acknowledged")
        self._manual_ack = True
        if self._claim_guard is not None:
            self._claim_guard.cancel()  # or deleting the key would look like a lost claim and cancel the body
        await self._queue._acknowledge(self, operations)
        self.acknowledged = True
        with contextlib.suppress(ReplikvError):  # if revocation fails, the lease simply expires
            await self._claim.lease.revoke()


class Queue:
    """A distributed work queue. Any process can put or take items, and each item goes to one consumer at a time.

    ::

        mails = Queue(cluster.store, "mails", visibility_s=30)
        await mails.put({"to": "ann@example.org", "text": "hello"})

        async with mails.take() as mail:
            await send(mail)

    An item stays in the queue until it is acknowledged, which happens when the consumer leaves the block without an
    exception. If the consumer raises an exception, dies, or is partitioned from the cluster for ``visibility_s``, the
    item is redelivered. Delivery is therefore *at least once*: either make processing idempotent, or apply the item's
    effects to the map through :meth:`Delivery.acknowledge`.

    An item whose consumer raises an exception has *failed*. It is retried with exponential backoff, and later items are
    delivered in the meantime. After ``max_deliveries`` deliveries, the item is dead-lettered and a warning is logged;
    see :meth:`dead_items`. The backoff delay is a lease, so it does not depend on any consumer's clock. It can last a
    few heartbeats longer than requested, or longer still after a leader crashes.

    A consumer that was paused may briefly keep working on an item that has been redelivered, but it cannot acknowledge
    that item. If another process deletes a consumer's claim, the item can be taken again immediately.

    Items are delivered in FIFO order: if one :meth:`put` returned before another started, its item comes first. A
    requeued item keeps its original position.

    Any number of tasks can share one Queue object. Idle consumers write nothing while the queue is empty. Those that
    lose the race for an item wait in line for later ones, so the cost of an item does not grow with their number. Each
    loser spends up to three writes, and holds a lease while it waits. If the first in line hangs or dies, the next one
    takes the item after 0.1 seconds. Share one Queue object between a process's consumers, so that they are all skipped
    at once if that process hangs or dies. Items that are waiting for a retry do not slow down the others.

    To remove a pending item by hand, delete both ``queues/NAME/items/NUMBER`` and ``queues/NAME/claims/NUMBER``, where
    NUMBER is zero-padded to 20 digits. A claim that you leave behind distorts :meth:`statistics` until it expires, and
    can postpone another item's retry.

    Args:
        store: The map, or a scope of it. The queue's keys are stored under ``queues/NAME/``.
        name: The name that identifies the queue across processes. Must not contain a slash.
        visibility_s: How many seconds to wait before redelivering an item whose consumer has died or is partitioned. A
            healthy consumer may take longer than this, because its lease is renewed. The default matches Amazon SQS; a
            shorter time detects dead consumers sooner.
        max_deliveries: The number of unacknowledged deliveries after which an item is *dead*: it is moved to
            :meth:`dead_items` and is not retried automatically. Use the same value in every process. None means no
            limit.
        retry_after_s: The delay in seconds after an item's first failure. It doubles with each further failure, up to
            ten minutes. With 0, a failed item can be retaken immediately, so an item that always fails delays the
            others. Any other delay lasts at least two heartbeats.

    Raises:
        ConfigurationError: An argument is invalid.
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
        """The name of the queue."""
        self._store = store
        self._visibility_s = visibility_s
        self._max_deliveries = max_deliveries
        self._retry_after_s = retry_after_s
        self._items = self._prefix + "items/"
        self._claims = self._prefix + "claims/"
        self._deliveries = self._prefix + "deliveries/"
        self._dead = self._prefix + "dead/"
        self._failures = self._prefix + "failures/"
        self._claimants = Contenders(store, self._claims, visibility_s)
        self._numbers = ItemNumbers(store, name, self._prefix)
        self._free = FreeItems(store, self._items, self._claims)
        self._line = WaitingLine(store, self._prefix, self._free)
        # Consumers use a copy of this queue that is pinned to the current run. Their deliveries, and the state below,
        # therefore never carry over to a later run or a forked child.
        self._pinned: Callable[[], Queue] = run_local(
            store,
            lambda pinned: Queue(
                pinned, name, visibility_s=visibility_s, max_deliveries=max_deliveries, retry_after_s=retry_after_s
            ),
        )
        # Only the task that holds this lock watches for new items. This process's other tasks wait for the lock.
        self._watch_lock = trio.StrictFIFOLock()
        self._waiting: trio.CancelScope | None = None
        # Items that tasks in this process are about to claim, so that each task tries a different one.
        self._reserved: set[str] = set()
        # The number of candidate items to include in each claim command. It doubles whenever other processes claim all
        # of the candidates first.
        self._candidates = 1
        self._log = get_logger("queue")

    def __repr__(self) -> str:
        return f"<Queue {self.name!r}>"

    # -- producers -----------------------------------------------------------------------------------------------------

    async def put(self, item: Any) -> int:
        """Append an item to the queue, and return the item's number.

        This takes two commands: one to allocate the number and one to store the item. Concurrent puts share their disk
        writes. To put many items from a single task, use :meth:`put_many`.

        If the call is cancelled, the item may have been added or may be added later, but never more than once.

        Raises:
            UnavailableError: The item was not added, and never will be.
            OutcomeUnknownError: The item may have been added or may be added later, but never more than once.
        """
        return (await self.put_many([item]))[0]

    async def put_many(self, items: Iterable[Any]) -> range:
        """Append several items atomically, and return their consecutive numbers.

        Raises the same errors as :meth:`put`, and ValueTooLargeError if there are more than
        ``settings.operations_per_command_max`` items (1,024 by default) or they exceed ``settings.command_bytes_max``
        bytes (2 MiB by default).

        Do not purge the queue during a call with more than 1,020 items or almost 2 MiB. Such a batch leaves no room in
        its command to check for items that another producer has just given the same numbers. It overwrites them, logs a
        warning and requeues them, so a crash at that moment, or a consumer that already holds one, can lose an item.
        """
        return await self._numbers.append(list(items))

    # -- consumers -----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncGenerator[Any]:
        """Return a context manager that waits for an item, yields it, and acknowledges it if the block exits cleanly.

        ::

            async with queue.take() as item:
                ...

        If the body raises an exception, the exception propagates unchanged, and the item is retried after a backoff
        delay. If the body is cancelled, the item is requeued, with no delay if this was its first delivery. If the call
        is cancelled before the body starts, that does not count as a delivery.

        If this process cannot renew its lease, the body is cancelled before another consumer can receive the item, and
        the block raises LeaseExpiredError. The block raises the same error if the claim's key is deleted.

        Raises:
            LeaseExpiredError: The claim was lost, or may have been lost as the block exited. The item will be
                redelivered.
            OutcomeUnknownError: On entry, no item was delivered. On exit, the item may or may not have been
                acknowledged; if it was not, it will be redelivered.
            UnavailableError: On entry, no item was delivered. On exit, the item was not acknowledged and will be
                redelivered.
            QuotaExceededError: The map is full, or there are too many leases. No item was delivered.
        """
        async with self.receive() as delivery:
            yield delivery.item

    @must_enter_untested
    @contextlib.asynccontextmanager
    async def take_nowait(self) -> AsyncGenerator[Any]:
        """Like :meth:`take`, but raise WouldBlock if no item is available.

        This does not wait for new items, but it may wait for the cluster: before raising, it makes sure that the local
        replica has every item that was put before the call.
        """
        async with self.receive_nowait() as delivery:
            yield delivery.item

    def receive(self) -> AbstractAsyncContextManager[Delivery]:
        """Like :meth:`take`, but yield a :class:`Delivery`, which adds the item's number, count and fence."""
        return self._receive(wait=True)

    @must_enter_untested
    def receive_nowait(self) -> AbstractAsyncContextManager[Delivery]:
        """Like :meth:`take_nowait`, but yield a :class:`Delivery` instead of the bare item."""
        return self._receive(wait=False)

    def __aiter__(self) -> Queue:
        """Iterate over the queue indefinitely, yielding one :meth:`take` context manager per item.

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
        queue = self._pinned()
        while True:
            check_not_stopped()
            # Granting a lease costs a write, so wait until there is an item to claim before requesting one.
            number = await (queue._reserve() if wait and may_wait() else queue._reserve_if_available())
            if number is None:
                kind = TimeoutError if wait else trio.WouldBlock
                raise kind(f"queue {queue.name!r} has no item that can be taken now")
            lost_race = was_yielded = False
            try:
                async with queue._store.lease(queue._visibility_s) as lease:
                    reserved, number = number, None
                    if (claimed := await queue._claim(reserved, lease)) is None:
                        lost_race = True
                        claimed = await queue._claim_another(lease, wait=wait)
                    if claimed is not None:
                        lost_race = False
                        claim, plan = claimed
                        item = queue._store[queue._items + plan.number]
                        delivery = Delivery(queue, claim, int(plan.number), item, plan.deliveries)
                        try:
                            async with queue._claimants.guard(claim) as delivery._claim_guard:
                                check_not_stopped()
                                was_yielded = True
                                yield delivery
                            if not delivery._manual_ack or delivery._lost:
                                await queue._acknowledge(delivery)
                            elif not delivery.acknowledged:
                                await queue._fail(delivery, claim, None)
                        except BaseException as exc:
                            if was_yielded and ((user := current_user.get()) is None or user.has_begun):
                                await queue._fail(delivery, claim, exc)
                            else:
                                with lease.cleanup(), contextlib.suppress(ReplikvError):
                                    await queue._give_back([plan])
                            raise
                        return
            except LeaseExpiredError:
                if not lost_race:  # a consumer that holds no item keeps waiting, however long an outage lasts
                    raise
            finally:
                if number is not None:
                    queue._release(number)

    # -- claiming items ------------------------------------------------------------------------------------------------

    async def _reserve(self) -> str:
        """Wait for a free item and reserve it, so that no other task in this process tries to claim it."""
        with stoppable():
            await self._watch_lock.acquire()
        try:
            while self._line.joined or (number := self._reserve_nowait()) is None:  # tasks in line go first
                with trio.CancelScope() as self._waiting:
                    await wait_changed(
                        self._store, self._prefix, since=self._store.revision, wanted=self._free.may_grow
                    )
                self._waiting = None
        finally:
            self._watch_lock.release()
        return number

    async def _reserve_if_available(self) -> str | None:
        await trio.lowlevel.checkpoint()
        number = self._reserve_nowait()
        if number is None:
            await self._store.barrier()
            number = self._reserve_nowait()
        return number

    def _reserve_nowait(self) -> str | None:
        if (number := next(self._unreserved(), None)) is not None:
            self._reserved.add(number)
        return number

    def _release(self, number: str) -> None:
        """Release a reservation, and wake the waiting task in case the item is still unclaimed."""
        self._reserved.remove(number)
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()

    def _unreserved(self, start: str = "") -> Iterator[str]:
        """Yield the numbers of the unclaimed, unreserved items in order, beginning at ``start``."""
        return (number for number in self._free.numbers(start) if number not in self._reserved)

    async def _claim_another(self, lease: Lease, *, wait: bool) -> tuple[Claim, _Plan] | None:
        """Claim an item after a failed attempt, waiting in line if necessary. Return None to start over."""
        granted_s = lease.remaining_s
        while True:
            leave: list[Operation] = []
            if wait and may_wait() and self._free.count() - len(self._reserved) <= self._line.length():
                try:
                    with acquiring(lease):
                        leave.append(await self._line.wait_turn(lease))
                finally:
                    self._wake()
                if lease.remaining_s < granted_s / 2:  # renewals are overdue, so the item could be lost right away
                    return None
                self._candidates = CANDIDATES_MAX  # if several items are free, as many consumers are claiming them
            if (number := self._reserve_nowait()) is None:
                return None
            if (claimed := await self._claim(number, lease, *leave)) is not None:
                return claimed

    async def _claim(self, number: str, lease: Lease, *leave: Operation) -> tuple[Claim, _Plan] | None:
        """Make one attempt to claim a reserved item, and release the reservation."""
        try:
            return await self._attempt(number, lease, *leave)
        finally:
            self._release(number)

    async def _attempt(self, number: str, lease: Lease, *leave: Operation) -> tuple[Claim, _Plan] | None:
        """Try to claim an item. If it is already taken when the command is applied, claim the next free candidate.

        Return None if other processes claimed the candidates first, or the item was dead-lettered instead. ``leave``
        removes the consumer from the line, whatever the outcome.
        """
        with acquiring(lease):
            dead = await self._unused_number(self._dead, number)
        if number not in self._free:
            return None  # another process has claimed or acknowledged it since the reservation
        behind = itertools.islice(self._unreserved(number), self._candidates - 1)
        plans = [self._plan(number, lease, dead), *(self._plan(candidate, lease) for candidate in behind)]
        command = plans[-1].txn
        for plan in reversed(plans[:-1]):
            command = Txn(plan.txn.compares, plan.txn.then, [command])
        try:
            with acquiring(lease, undo=lambda: self._give_back(plans)):
                result = await self._store.txn(command.compares, [*command.then, *leave], [*command.otherwise, *leave])
        except (ValueTooLargeError, QuotaExceededError) as exc:
            if len(plans) > 1:
                self._candidates = len(plans) // 2  # the command exceeded a limit, so use fewer candidates
            elif not leave:
                if isinstance(exc, ValueTooLargeError):
                    raise
                raise QuotaExceededError(
                    f"{exc}. Until then, queue {self.name!r} cannot be drained, because taking an item adds two keys"
                ) from None
            if leave:
                with acquiring(lease):
                    await self._store.txn((), leave)
            return await self._attempt(number, lease)
        for plan in plans:
            if result.succeeded:
                self._candidates = max(1, self._candidates // 2) if plan is plans[0] else self._candidates
                if plan.undo is None:
                    self._log_dead_letter(plan.number, plan.deliveries, None)
                    return None
                if self._items + plan.number not in self._store:  # deleted right after the claim
                    with acquiring(lease):
                        await self._give_back([plan])
                    return None
                return Claim(self._claims + plan.number, result.revision, lease), plan
            result = result.results[0] if result.results else result
        self._candidates = min(2 * self._candidates, CANDIDATES_MAX)
        return None

    def _plan(self, number: str, lease: Lease, dead: str | None = None) -> _Plan:
        """Build the transaction for an item that looks free in the local replica.

        The transaction does nothing if the replica's view turns out to be stale. ``dead`` is the number that the item
        gets if it is dead-lettered, by default its own.
        """
        store = self._store
        item, claim, deliveries = self._items + number, self._claims + number, self._deliveries + number
        counter = store.entry(deliveries) if deliveries in store else None
        # An import resets the version, but not the value.
        uncounted = counter.value if counter and type(counter.value) is int and counter.value < counter.version else 0
        count = counter.version - uncounted if counter else 0
        compares = [
            Compare.version(item, ">", 0),
            Compare.version(claim, "==", 0),
            Compare.mod_revision(deliveries, "==", counter.mod_revision if counter else 0),
        ]
        if self._max_deliveries is not None and count >= self._max_deliveries:
            dead = dead or number
            return _Plan(dead, count, self._dead_letter(compares, number, dead, count, None), None)
        claiming: list[Operation] = [Put(claim, None, lease), Put(deliveries, uncounted or None)]
        restore = Put(deliveries, uncounted + 2) if count else Delete(deliveries)  # the undo adds a version too
        undo = Txn([Compare.lease(claim, "==", lease.id)], [Delete(claim), restore])
        return _Plan(number, count + 1, Txn(compares, claiming), undo)

    async def _give_back(self, plans: list[_Plan]) -> None:
        """Revert a claim whose item never reached the caller. If that fails, the claim counts, as after a crash."""
        await self._store.txn((), [plan.undo for plan in plans if plan.undo])

    # -- failures ------------------------------------------------------------------------------------------------------

    async def _fail(self, delivery: Delivery, claim: Claim, error: BaseException | None) -> None:
        """Schedule a retry for an unfinished item, or dead-letter it. Do nothing if the claim has been lost.

        If the cluster is unreachable, the item is redelivered when the claim expires.
        """
        number, count = f"{delivery.number:020}", delivery.count
        # A cancellation may mean that the item always takes too long, but it may also just mean that the process is
        # shutting down. A cancelled first delivery is therefore not counted as a failure, and the item is redelivered
        # immediately.
        failures = count if error is None or isinstance(error, Exception) else count - 1
        if delivery.acknowledged or not failures or not claim.lease.remaining_s:
            return
        with claim.lease.cleanup(), contextlib.suppress(ReplikvError, KeyError):
            self._claimants.entry_of(claim)
            if self._max_deliveries is not None and failures >= self._max_deliveries:
                reason = None if error is None else masked_error(self._store, repr(error))[:ERROR_CHARACTERS_MAX]
                dead = await self._unused_number(self._dead, number)
                txn = self._dead_letter([delivery.fence], number, dead, count, reason)
                if await self._store.txn(txn.compares, [Delete(claim.key), *txn.then]):
                    self._log_dead_letter(dead, count, reason)
            elif self._retry_after_s:
                longest_s = max(BACKOFF_MAX_S, self._retry_after_s)
                delay_s = min(self._retry_after_s * 2 ** min(failures - 1, 32), longest_s)
                await delay_retry(self._store, claim, count, delay_s)

    async def _unused_number(self, prefix: str, number: str) -> str:
        """Return the number for an item that moves to ``prefix``: its own, or a new one if that is in use.

        In a queue that an earlier release stored, an item can have the same number as a dead one.
        """
        if prefix + number not in self._store:
            return number
        return f"{(await self._numbers.allocate(1))[0]:020}"

    def _dead_letter(self, compares: list[Compare], number: str, dead: str, deliveries: int, error: str | None) -> Txn:
        move: list[Operation] = [
            Delete(self._items + number),
            Delete(self._deliveries + number),
            Put(self._dead + dead, self._store[self._items + number]),
            Put(self._failures + dead, {"deliveries": deliveries, "error": error}),
        ]
        return Txn([*compares, Compare.version(self._dead + dead, "==", 0)], move)

    def _log_dead_letter(self, number: str, deliveries: int, error: str | None) -> None:
        self._log.warning(
            "item set aside after too many deliveries",
            queue=self.name,
            number=int(number),
            deliveries=deliveries,
            error=error,
            hint="use dead_items() to inspect it and revive() to requeue it",
        )

    # -- acknowledgement -----------------------------------------------------------------------------------------------

    async def _acknowledge(self, delivery: Delivery, operations: Iterable[Operation] = ()) -> None:
        number = f"{delivery.number:020}"
        gone = [Delete(self._claims + number), Delete(self._items + number), Delete(self._deliveries + number)]
        result = await self._store.txn([delivery.fence], [*gone, *operations])
        if not result.succeeded:
            delivery._lost = True
            raise LeaseExpiredError(
                f"the claim on item {delivery.number} of queue {self.name!r} was lost before the item was"
                " acknowledged; the item will be delivered again"
            )

    # -- statistics ----------------------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """The number of unacknowledged items in the local replica, including held ones. Takes O(log n) time."""
        return self._count(self._items)

    def statistics(self) -> QueueStatistics:
        """Return the item counts from the local replica. Takes O(log n) time, plus O(1) per held or delayed item."""
        claimed = [count is not None for count in self._store.values(self._claims + PADDING)]
        delayed = sum(claimed)
        return QueueStatistics(self.size - len(claimed), len(claimed) - delayed, self._count(self._dead), delayed)

    def peek(self, default: Any = None) -> Any:
        """Return the next deliverable item without removing it, or ``default`` if the local replica has none."""
        for number in self._free.numbers():
            with contextlib.suppress(KeyError):  # the replica can change during a call from another thread
                return self._store[self._items + number]
        return default

    def _count(self, prefix: str) -> int:
        return self._store.count(prefix + PADDING)

    # -- dead items ----------------------------------------------------------------------------------------------------

    def dead_items(self) -> list[DeadItem]:
        """Return the dead-lettered items in queue order, according to the local replica."""
        found = []
        for key, item in self._store.items(self._dead + PADDING):
            number = key[len(self._dead) :]
            failures = self._store.local.get(self._failures + number, {})
            if isinstance(error := failures.get("error"), str):  # an earlier release may have stored a password
                error = masked_error(self._store, error, is_stored=True)
            found.append(DeadItem(int(number), item, failures.get("deliveries"), error))
        return found

    def dead_letters(self) -> dict[int, Any]:
        """Return the dead-lettered items, keyed by number. Use :meth:`dead_items` for delivery counts and errors."""
        return {dead.number: dead.item for dead in self.dead_items()}

    async def revive(self, number: int) -> bool:
        """Requeue a dead item at its original position, and reset its delivery count.

        Returns False if there is no dead item with this number.
        """
        dead, failures = f"{self._dead}{number:020}", f"{self._failures}{number:020}"
        await self._store.barrier()
        while dead in self._store:
            entry = self._store.entry(dead)
            item = self._items + await self._unused_number(self._items, f"{number:020}")
            compares = [Compare.mod_revision(dead, "==", entry.mod_revision), Compare.version(item, "==", 0)]
            if await self._store.txn(compares, [Delete(dead), Delete(failures), Put(item, entry.value)]):
                return True
        return False

    async def discard(self, number: int) -> bool:
        """Delete a dead item. Return False if there is no dead item with this number."""
        dead, failures = f"{self._dead}{number:020}", f"{self._failures}{number:020}"
        return bool(await self._store.txn([Compare.version(dead, ">", 0)], [Delete(dead), Delete(failures)]))
