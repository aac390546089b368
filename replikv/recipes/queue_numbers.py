"""Numbers a queue's new items and stores them. ``queue.py`` describes the keys.

A purge or an import can rewind the counter while items remain, so the counter is not trusted. Numbers are allocated
above every key in the local replica, which keeps the order, and the write requires that they are still unused.
"""

import contextlib
from typing import Any, Final

from replikv import (
    ABSENT,
    Compare,
    LeaseExpiredError,
    OutcomeUnknownError,
    Put,
    ReplikvError,
    Store,
    UnavailableError,
    ValueTooLargeError,
)
from replikv.process.logs import get_logger
from replikv.recipes.queue_items import PADDING, span_of
from replikv.store.lowlevel.writes import operations_max

__all__ = ["ItemNumbers"]

CONFLICTS_MAX: Final = 8
"""How often a call starts over because its numbers are in use. One rewind of the counter causes at most two retries."""

GUARD_OPERATIONS: Final = 4
"""The operations that make a write conditional: two comparisons, the key that fails one of them, and the rejection."""

NO_SUCH_LEASE: Final = 2**48 + 2**40 - 1
"""The last of the lease IDs that clients cannot choose. A cluster would take decades to reach it."""


class ItemNumbers:
    """Allocates the numbers of one queue."""

    def __init__(self, store: Store, name: str, prefix: str) -> None:
        self._store = store
        self._name = name
        self._counter = prefix + "number"
        self._items = prefix + "items/"
        self._dead = prefix + "dead/"
        # A purge can also leave a claim behind, whose holder would acknowledge a new item with the same number.
        self._numbered = (self._items, self._dead, prefix + "claims/", prefix + "deliveries/")

    async def append(self, items: list[Any]) -> range:
        """Store the items atomically under new numbers, and return the numbers."""
        for _ in range(CONFLICTS_MAX):
            numbers = await self.allocate(len(items))
            if not items or await self._create(numbers, items):
                return numbers
        raise self._unavailable("its counter keeps being reset")

    async def allocate(self, count: int) -> range:
        """Return consecutive numbers that no key in the local replica has. Cancellation only leaves a gap."""
        store = self._store
        store.check_thread()
        try:
            for _ in range(CONFLICTS_MAX):
                counter, checked = store.local.get(self._counter, ABSENT), store.revision
                if not (highest := self._highest_above(counter if type(counter) is int else 0)):
                    last = await store.increment(self._counter, count)
                elif not await store.compare_and_set(self._counter, counter, last := highest + count):
                    continue
                numbers = range(last - count + 1, last + 1)
                if store.revision == checked + 1 or self._can_use(numbers):  # check again after any other write
                    return numbers
        except OutcomeUnknownError as exc:
            raise self._unavailable(f"no item number could be allocated: {exc}") from exc
        raise self._unavailable("its counter keeps being reset")

    def _can_use(self, numbers: range) -> bool:
        if not (highest := self._highest_above(numbers.start - 1)):
            return True
        counter = self._store.local.get(self._counter)  # covers the items of producers that overtook this one
        is_taken = any(self._store.count(**span_of(prefix, numbers)) for prefix in self._numbered)
        return type(counter) is int and highest <= counter and not is_taken

    def _highest_above(self, number: int) -> int:
        """Return the highest number that a key has, or 0 if none is above ``number``."""
        highest = 0
        for prefix in self._numbered:
            if self._store.count(prefix + PADDING, start=(start := f"{prefix}{number + 1:020}")):
                names = (key[len(prefix) :] for key in self._store.keys(prefix + PADDING, start=start, reverse=True))
                highest = max(highest, next((int(name) for name in names if len(name) == 20 and name.isdecimal()), 0))
        return highest

    async def _create(self, numbers: range, items: list[Any]) -> bool:
        """Store the items, or return False if one of the numbers is in use."""
        values = {f"{self._items}{number:020}": item for number, item in zip(numbers, items, strict=True)}
        if len(values) + GUARD_OPERATIONS <= operations_max(self._store):
            unused = [
                Compare.version(None, "==", 0, **span_of(prefix, numbers)) for prefix in (self._items, self._dead)
            ]
            # A command whose comparison merely fails counts as applied, so Cluster.outcome would confirm a lost put.
            reject = Put(self._counter, 0, NO_SUCH_LEASE)
            try:
                return bool(await self._store.txn(unused, [Put(key, item) for key, item in values.items()], [reject]))
            except LeaseExpiredError:
                return False
            except ValueTooLargeError:
                pass
        await self._write_full_batch(numbers, values)
        return True

    async def _write_full_batch(self, numbers: range, values: dict[str, Any]) -> None:
        """Store a batch that leaves no room for a comparison in its command. Splitting it would not be atomic.

        The numbers were unused one round ago. If the counter has been rewound since, and another producer has already
        reused them, its items are recovered from the history.
        """
        revision = await self._store.update(values)
        with contextlib.suppress(ReplikvError):  # the caller's own items are stored
            if self._store.count(**(span := span_of(self._items, numbers)), revision=revision - 1):
                displaced = list(self._store.values(**span, revision=revision - 1))
                get_logger("queue").warning(
                    "requeueing items that a full batch overwrote",
                    queue=self._name,
                    items=len(displaced),
                    revision=revision,
                    hint="use smaller batches, or stop the producers before you purge the queue",
                )
                await self.append(displaced)

    def _unavailable(self, reason: str) -> UnavailableError:
        return UnavailableError(f"nothing was put into queue {self._name!r}, because {reason}; try again")
