"""The recipes, for asyncio. Written by tools/generate_apis.py."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any

import replikv
from replikv import Compare, Operation, recipes
from replikv.aio.base import ContextManagerRecipe, IteratorWrapper, QueueBase, RecipeWrapper, unwrap
from replikv.aio.cluster import Cluster
from replikv.aio.scheduling import ScheduleBase
from replikv.aio.store import Claim, Store
from replikv.recipes import DeadItem, Endpoint, Leader, NoEndpointError, Passage, QueueStatistics, Run
from replikv.recipes.schedule import CutOff, JobFunction, Missed

__all__ = [
    "Balancer",
    "Barrier",
    "Counter",
    "DeadItem",
    "Delivery",
    "Elected",
    "Election",
    "Endpoint",
    "EndpointWatch",
    "Leader",
    "Leaders",
    "Lock",
    "NoEndpointError",
    "Passage",
    "Queue",
    "QueueStatistics",
    "ReadWriteLock",
    "Registration",
    "Run",
    "Schedule",
    "Semaphore",
    "ServiceRegistry",
]


class Lock(ContextManagerRecipe[recipes.Lock, Claim]):
    """A fair lock among all processes of the cluster, with fencing tokens."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        made = recipes.Lock(unwrap(store, replikv.Store), name, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made)

    def acquire_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As the block itself, but raise trio.WouldBlock instead of waiting."""
        return self._block(self._wrapped.acquire_nowait, Claim)

    def owners(self) -> list[Any]:
        """The ``owner`` of each holder, as far as this process's replica knows, in the order in which they came."""
        return self._for_read().owners()

    def locked(self) -> bool:
        """Whether the lock is held, as far as this process's replica knows. It may change at once."""
        return self._for_read().locked()

    async def wait_released(self) -> None:
        """Wait, without taking the lock, until all present holders and waiting tasks have released it."""
        return await self._wait(self._wrapped.wait_released)

    def _enter(self) -> AbstractAsyncContextManager[Claim]:
        return self._block(lambda: self._wrapped, Claim)


class Semaphore(ContextManagerRecipe[recipes.Semaphore, Claim]):
    """A semaphore that at most ``limit`` tasks of all processes hold at a time: for a licence, or a slow service."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, limit: int, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        made = recipes.Semaphore(unwrap(store, replikv.Store), name, limit, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made)

    def acquire_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As the block itself, but raise trio.WouldBlock instead of waiting."""
        return self._block(self._wrapped.acquire_nowait, Claim)

    def owners(self) -> list[Any]:
        """The ``owner`` of each holder, as far as this process's replica knows, in the order in which they came."""
        return self._for_read().owners()

    @property
    def limit(self) -> int:
        """The greatest number of holders at a time."""
        return self._for_read().limit

    def _enter(self) -> AbstractAsyncContextManager[Claim]:
        return self._block(lambda: self._wrapped, Claim)


class ReadWriteLock(RecipeWrapper[recipes.ReadWriteLock]):
    """A lock that many readers or one writer hold, among the tasks of all processes of the cluster."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        made = recipes.ReadWriteLock(unwrap(store, replikv.Store), name, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made)

    def read(self) -> AbstractAsyncContextManager[Claim]:
        """Run the block while there is no writer."""
        return self._block(self._wrapped.read, Claim)

    def write(self) -> AbstractAsyncContextManager[Claim]:
        """Run the block while there is no reader and no other writer."""
        return self._block(self._wrapped.write, Claim)

    def read_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As :meth:`read`; raises trio.WouldBlock if a writer holds or waits. See :meth:`Lock.acquire_nowait`."""
        return self._block(self._wrapped.read_nowait, Claim)

    def write_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As :meth:`write`; raises trio.WouldBlock if any other task holds or waits."""
        return self._block(self._wrapped.write_nowait, Claim)


class Barrier(ContextManagerRecipe[recipes.Barrier, Passage]):
    """Tasks of all processes wait until ``parties`` of them have come. Then they continue together, and it closes."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, parties: int, *, ttl_s: float = 10.0) -> None:
        made = recipes.Barrier(unwrap(store, replikv.Store), name, parties, ttl_s=ttl_s)
        super().__init__(store._caller, made)

    @property
    def parties(self) -> int:
        """The number of parties that pass together."""
        return self._for_read().parties

    def waiting(self) -> int:
        """The number of waiting parties, as far as this process's replica knows."""
        return self._for_read().waiting()

    async def wait(self) -> Passage:
        """Return when all parties have come, this one included."""
        return await self._wait(self._wrapped.wait)

    def _enter(self) -> AbstractAsyncContextManager[Passage]:
        return self._block(lambda: self._wrapped)


class Counter(RecipeWrapper[recipes.Counter]):
    """An integer to which all processes can add. No increment is lost."""

    __slots__ = ()

    def __init__(self, store: Store, name: str) -> None:
        made = recipes.Counter(unwrap(store, replikv.Store), name)
        super().__init__(store._caller, made)

    @property
    def key(self) -> str:
        """The key of the number, for transactions and watches. Absent before the first increment."""
        return self._for_read().key

    async def increment(self, by: int = 1) -> int:
        """Add, and return the sum. EncodingError unless ``by`` is an int."""
        return await self._call(self._wrapped.increment, by)

    async def get(self) -> int:
        """The number, by a linearizable read: it includes all increments that returned before this call."""
        return await self._call(self._wrapped.get)

    @property
    def local(self) -> int:
        """The number in this process's replica, without a request to other peers."""
        return self._for_read().local

    async def reset(self) -> int:
        """Set the number to zero, and return the last sum. Later increments may return the same sums again."""
        return await self._call(self._wrapped.reset)


class Election(RecipeWrapper[recipes.Election]):
    """An election among candidates of all processes. The candidate that has waited longest leads."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0) -> None:
        made = recipes.Election(unwrap(store, replikv.Store), name, ttl_s=ttl_s)
        super().__init__(store._caller, made)

    def campaign(self, value: Any = None) -> AbstractAsyncContextManager[Elected]:
        """Wait until this candidate leads, then run the block and publish ``value``. Leaving the block resigns."""
        return self._block(lambda: self._wrapped.campaign(value), Elected)

    def observe(self) -> Leaders:
        """Iterate over the leaders and their values: the present one, and each change that this replica applies."""
        return Leaders(self._caller, self._for_read().observe())

    async def leader(self) -> Leader | None:
        """The present leader, or None, by a linearizable read."""
        return await self._call(self._wrapped.leader)


class Elected(RecipeWrapper[recipes.Elected]):
    """The leadership in the block of :meth:`Election.campaign`."""

    __slots__ = ()

    @property
    def claim(self) -> Claim:
        """The key of this leadership, with its token and its fence."""
        return Claim(self._caller, self._for_read().claim)

    @property
    def token(self) -> int:
        """The fencing token: greater than those of all earlier leaders."""
        return self._for_read().token

    async def proclaim(self, value: Any) -> int:
        """Replace the published value, and return the revision."""
        return await self._call(self._wrapped.proclaim, value)

    async def resign(self) -> None:
        """Give up the leadership: the body is cancelled, the block ends without an error, and the next candidate
        leads.
        """
        return await self._call(self._wrapped.resign)


class Leaders(IteratorWrapper[recipes.Leaders]):
    """An async iterator of the present leader, and then of each new leader or new value; None if there is no leader."""

    __slots__ = ()

    async def __anext__(self) -> Leader | None:
        return await self._next(self._wrapped.__anext__)


class Queue(QueueBase):
    """A work queue: any process puts items, any process takes them, and each item goes to one consumer at a time."""

    __slots__ = ()

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        visibility_s: float = 30.0,
        max_deliveries: int | None = 25,
        retry_after_s: float = 1.0,
    ) -> None:
        made = recipes.Queue(
            unwrap(store, replikv.Store),
            name,
            visibility_s=visibility_s,
            max_deliveries=max_deliveries,
            retry_after_s=retry_after_s,
        )
        super().__init__(store._caller, made)

    @property
    def name(self) -> str:
        """As in :class:`replikv.recipes.Queue`."""
        return self._for_read().name

    async def put(self, item: Any) -> int:
        """Append an item, once, and return its number in the queue."""
        return await self._call(self._wrapped.put, item)

    async def put_many(self, items: Iterable[Any]) -> range:
        """Append items at one revision, with consecutive numbers, and return the numbers. Errors as :meth:`put`."""
        return await self._call(self._wrapped.put_many, items)

    def take(self) -> AbstractAsyncContextManager[Any]:
        """Wait for an item, and hold it while the block runs. Leaving the block without an exception acknowledges
        it.
        """
        return self._block(self._wrapped.take)

    def take_nowait(self) -> AbstractAsyncContextManager[Any]:
        """As :meth:`take`, but raises trio.WouldBlock if there is no item to take."""
        return self._block(self._wrapped.take_nowait)

    def receive(self) -> AbstractAsyncContextManager[Delivery]:
        """As :meth:`take`, but with a :class:`Delivery`: the item, its number, its fence and more."""
        return self._block(self._wrapped.receive, Delivery)

    def receive_nowait(self) -> AbstractAsyncContextManager[Delivery]:
        """As :meth:`take_nowait`, but with a :class:`Delivery`."""
        return self._block(self._wrapped.receive_nowait, Delivery)

    @property
    def size(self) -> int:
        """The number of items that are not acknowledged, held ones included, as this process's replica has them.
        O(log n).
        """
        return self._for_read().size

    def statistics(self) -> QueueStatistics:
        """The numbers of items, as this process's replica has them. O(log n), plus O(1) per held or delayed item."""
        return self._for_read().statistics()

    def peek(self, default: Any = None) -> Any:
        """The item that would be delivered next, as this process's replica has it. It stays in the queue."""
        return self._for_read().peek(default)

    def dead_items(self) -> list[DeadItem]:
        """The items that were set aside, in the order of the queue, as this process's replica has them."""
        return self._for_read().dead_items()

    def dead_letters(self) -> dict[int, Any]:
        """The dead items by number. :meth:`dead_items` also has their deliveries and errors."""
        return self._for_read().dead_letters()

    async def revive(self, number: int) -> bool:
        """Put a dead item back at its old place, with no deliveries. Returns False if there is no such dead item."""
        return await self._call(self._wrapped.revive, number)

    async def discard(self, number: int) -> bool:
        """Delete a dead item. Returns False if there is no such dead item."""
        return await self._call(self._wrapped.discard, number)


class Delivery(RecipeWrapper[recipes.Delivery]):
    """An item that is delivered to a consumer: the result of ``async with queue.receive()``."""

    __slots__ = ()

    @property
    def number(self) -> int:
        """The unique number of the item, which ``put`` returned. Use it to record which items are done."""
        return self._for_read().number

    @property
    def item(self) -> Any:
        """The item that was put: a copy for this consumer."""
        return self._for_read().item

    @property
    def count(self) -> int:
        """The number of deliveries, this one included. Above 1, an earlier consumer may have done the work."""
        return self._for_read().count

    @property
    def fence(self) -> Compare:
        """A comparison that is true while the claim is held: ``store.txn([delivery.fence], [Put(...)])`` does
        nothing after the claim was lost.
        """
        return self._for_read().fence

    @property
    def acknowledged(self) -> bool:
        """As in :class:`replikv.recipes.Delivery`."""
        return self._for_read().acknowledged

    async def acknowledge(self, *operations: Operation) -> None:
        """Remove the item from the queue, and apply ``operations``, both at one revision or not at all."""
        return await self._call(self._wrapped.acknowledge, *operations)


class ServiceRegistry(RecipeWrapper[recipes.ServiceRegistry]):
    """Services and their endpoints."""

    __slots__ = ()

    def __init__(self, store: Store, *, ttl_s: float = 10.0) -> None:
        made = recipes.ServiceRegistry(unwrap(store, replikv.Store), ttl_s=ttl_s)
        super().__init__(store._caller, made)

    def register(
        self, service: str, address: str, *, metadata: dict[str, Any] | None = None
    ) -> AbstractAsyncContextManager[Registration]:
        """Offer a service while the block runs."""
        return self._block(lambda: self._wrapped.register(service, address, metadata=metadata), Registration)

    def resolve(self, service: str) -> list[Endpoint]:
        """The endpoints of a service, by address, as this process's replica has them; empty if there are none. O(n)."""
        return self._for_read().resolve(service)

    def services(self) -> list[str]:
        """The names of the services that have endpoints, as this process's replica has them."""
        return self._for_read().services()

    def watch(self, service: str) -> EndpointWatch:
        """Iterate over the lists of endpoints: first the present list, then a new one after each change."""
        return EndpointWatch(self._caller, self._for_read().watch(service))

    def balancer(self, service: str, *, retry_after_s: float = 5.0) -> Balancer:
        """A :class:`Balancer`, which picks the endpoints in turn and avoids those that have just failed."""
        return Balancer(self._caller, self._for_read().balancer(service, retry_after_s=retry_after_s))


class Registration(RecipeWrapper[recipes.Registration]):
    """A registered service: the result of ``async with registry.register(...)``."""

    __slots__ = ()

    @property
    def service(self) -> str:
        """As in :class:`replikv.recipes.Registration`."""
        return self._for_read().service

    @property
    def address(self) -> str:
        """As in :class:`replikv.recipes.Registration`."""
        return self._for_read().address

    @property
    def metadata(self) -> dict[str, Any]:
        """The metadata that was given last."""
        return self._for_read().metadata

    async def update(self, metadata: dict[str, Any]) -> None:
        """Replace the metadata. Watches receive the change."""
        return await self._call(self._wrapped.update, metadata)


class EndpointWatch(IteratorWrapper[recipes.EndpointWatch]):
    """An async iterator of lists of endpoints, made by ``registry.watch(service)``."""

    __slots__ = ()

    async def __anext__(self) -> list[Endpoint]:
        return await self._next(self._wrapped.__anext__)


class Balancer(RecipeWrapper[recipes.Balancer]):
    """Picks the endpoints of a service in turn. Made by ``registry.balancer(service)``: one per process and service."""

    __slots__ = ()

    def pick(self) -> Endpoint:
        """The next endpoint. O(n). Raises NoEndpointError if there is none."""
        return self._call_sync(self._wrapped.pick)

    def report_failure(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint for ``retry_after_s``."""
        return self._call_sync(self._wrapped.report_failure, endpoint)

    def report_success(self, endpoint: Endpoint) -> None:
        """Use an endpoint again at once, also after a reported failure."""
        return self._call_sync(self._wrapped.report_success, endpoint)

    def endpoint(self) -> AbstractAsyncContextManager[Endpoint]:
        """The next endpoint, for a call. Waits while there is none."""
        return self._block(self._wrapped.endpoint)


class Schedule(ScheduleBase):
    """Jobs that run in one process of the cluster, for as long as the cluster runs."""

    __slots__ = ()

    def __init__(self, cluster: Cluster, *, ttl_s: float = 5.0) -> None:
        made = recipes.Schedule(unwrap(cluster, replikv.Cluster), ttl_s=ttl_s)
        super().__init__(cluster._caller, made)

    def every(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
    ) -> Callable[[JobFunction], JobFunction]:
        """A decorator: run the function at this distance. A job that the cluster does not know yet runs at once."""
        return self._for_read().every(
            days=days, hours=hours, minutes=minutes, seconds=seconds, name=name, missed=missed, cut_off=cut_off
        )

    def cron(
        self,
        line: str,
        *,
        zone: str = "UTC",
        name: str | None = None,
        missed: Missed = "once",
        cut_off: CutOff = "skip",
    ) -> Callable[[JobFunction], JobFunction]:
        """A decorator: run the function at the times of a cron line, such as ``"0 3 * * *"``, in a time zone."""
        return self._for_read().cron(line, zone=zone, name=name, missed=missed, cut_off=cut_off)
