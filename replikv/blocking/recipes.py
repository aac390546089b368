"""The recipes, for threads. Written by tools/generate_apis.py."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

import replikv
from replikv import Compare, Operation, recipes
from replikv.blocking.base import ContextManagerRecipe, HeldWrapper, IteratorWrapper, QueueBase, RecipeWrapper, unwrap
from replikv.blocking.calls import ThreadBlock
from replikv.blocking.cluster import Cluster
from replikv.blocking.scheduling import ScheduleBase
from replikv.blocking.store import Claim, Store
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

    def __init__(
        self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None, timeout_s: float | None = None
    ) -> None:
        made = recipes.Lock(unwrap(store, replikv.Store), name, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made, timeout_s)

    def acquire_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """As the block itself, but raise trio.WouldBlock instead of waiting."""
        return self._block(timeout_s, self._wrapped.acquire_nowait, Claim)

    def owners(self) -> list[Any]:
        """The ``owner`` of each holder, as far as this process's replica knows, in the order in which they came."""
        return self._for_read().owners()

    def locked(self) -> bool:
        """Whether the lock is held, as far as this process's replica knows. It may change at once."""
        return self._for_read().locked()

    def wait_released(self, *, timeout_s: float | None = None) -> None:
        """Wait, without taking the lock, until all present holders and waiting tasks have released it."""
        return self._wait(timeout_s, self._wrapped.wait_released)

    def _enter(self) -> ThreadBlock[Claim]:
        return self._block(self._timeout_s, lambda: self._wrapped, Claim)


class Semaphore(ContextManagerRecipe[recipes.Semaphore, Claim]):
    """A semaphore that at most ``limit`` tasks of all processes hold at a time: for a licence, or a slow service."""

    __slots__ = ()

    def __init__(
        self,
        store: Store,
        name: str,
        limit: int,
        *,
        ttl_s: float = 10.0,
        owner: Any = None,
        timeout_s: float | None = None,
    ) -> None:
        made = recipes.Semaphore(unwrap(store, replikv.Store), name, limit, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made, timeout_s)

    def acquire_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """As the block itself, but raise trio.WouldBlock instead of waiting."""
        return self._block(timeout_s, self._wrapped.acquire_nowait, Claim)

    def owners(self) -> list[Any]:
        """The ``owner`` of each holder, as far as this process's replica knows, in the order in which they came."""
        return self._for_read().owners()

    @property
    def limit(self) -> int:
        """The greatest number of holders at a time."""
        return self._for_read().limit

    def _enter(self) -> ThreadBlock[Claim]:
        return self._block(self._timeout_s, lambda: self._wrapped, Claim)


class ReadWriteLock(RecipeWrapper[recipes.ReadWriteLock]):
    """A lock that many readers or one writer hold, among the tasks of all processes of the cluster."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        made = recipes.ReadWriteLock(unwrap(store, replikv.Store), name, ttl_s=ttl_s, owner=owner)
        super().__init__(store._caller, made)

    def read(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """Run the block while there is no writer."""
        return self._block(timeout_s, self._wrapped.read, Claim)

    def write(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """Run the block while there is no reader and no other writer."""
        return self._block(timeout_s, self._wrapped.write, Claim)

    def read_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """As :meth:`read`; raises trio.WouldBlock if a writer holds or waits. See :meth:`Lock.acquire_nowait`."""
        return self._block(timeout_s, self._wrapped.read_nowait, Claim)

    def write_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Claim]:
        """As :meth:`write`; raises trio.WouldBlock if any other task holds or waits."""
        return self._block(timeout_s, self._wrapped.write_nowait, Claim)


class Barrier(ContextManagerRecipe[recipes.Barrier, Passage]):
    """Tasks of all processes wait until ``parties`` of them have come. Then they continue together, and it closes."""

    __slots__ = ()

    def __init__(
        self, store: Store, name: str, parties: int, *, ttl_s: float = 10.0, timeout_s: float | None = None
    ) -> None:
        made = recipes.Barrier(unwrap(store, replikv.Store), name, parties, ttl_s=ttl_s)
        super().__init__(store._caller, made, timeout_s)

    @property
    def parties(self) -> int:
        """The number of parties that pass together."""
        return self._for_read().parties

    def waiting(self) -> int:
        """The number of waiting parties, as far as this process's replica knows."""
        return self._for_read().waiting()

    def wait(self, *, timeout_s: float | None = None) -> Passage:
        """Return when all parties have come, this one included."""
        return self._wait(timeout_s, self._wrapped.wait)

    def _enter(self) -> ThreadBlock[Passage]:
        return self._block(self._timeout_s, lambda: self._wrapped)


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

    def increment(self, by: int = 1, *, timeout_s: float | None = None) -> int:
        """Add, and return the sum. EncodingError unless ``by`` is an int."""
        return self._call(timeout_s, self._wrapped.increment, by)

    def get(self, *, timeout_s: float | None = None) -> int:
        """The number, by a linearizable read: it includes all increments that returned before this call."""
        return self._call(timeout_s, self._wrapped.get)

    @property
    def local(self) -> int:
        """The number in this process's replica, without a request to other peers."""
        return self._for_read().local

    def reset(self, *, timeout_s: float | None = None) -> int:
        """Set the number to zero, and return the last sum. Later increments may return the same sums again."""
        return self._call(timeout_s, self._wrapped.reset)


class Election(RecipeWrapper[recipes.Election]):
    """An election among candidates of all processes. The candidate that has waited longest leads."""

    __slots__ = ()

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0) -> None:
        made = recipes.Election(unwrap(store, replikv.Store), name, ttl_s=ttl_s)
        super().__init__(store._caller, made)

    def campaign(self, value: Any = None, *, timeout_s: float | None = None) -> AbstractContextManager[Elected]:
        """Wait until this candidate leads, then run the block and publish ``value``. Leaving the block resigns."""
        return self._block(timeout_s, lambda: self._wrapped.campaign(value), Elected)

    def observe(self, *, timeout_s: float | None = None) -> Leaders:
        """Iterate over the leaders and their values: the present one, and each change that this replica applies."""
        return Leaders(self._caller, self._for_read().observe(), timeout_s)

    def leader(self, *, timeout_s: float | None = None) -> Leader | None:
        """The present leader, or None, by a linearizable read."""
        return self._call(timeout_s, self._wrapped.leader)


class Elected(HeldWrapper[recipes.Elected]):
    """The leadership in the block of :meth:`Election.campaign`."""

    __slots__ = ()

    @property
    def claim(self) -> Claim:
        """The key of this leadership, with its token and its fence."""
        return Claim(self._caller, self._for_read().claim, self.lost)

    @property
    def token(self) -> int:
        """The fencing token: greater than those of all earlier leaders."""
        return self._for_read().token

    def proclaim(self, value: Any, *, timeout_s: float | None = None) -> int:
        """Replace the published value, and return the revision."""
        return self._call(timeout_s, self._wrapped.proclaim, value)

    def resign(self, *, timeout_s: float | None = None) -> None:
        """Give up the leadership: the body is cancelled, the block ends without an error, and the next candidate
        leads.
        """
        return self._end(timeout_s, self._wrapped.resign)


class Leaders(IteratorWrapper[recipes.Leaders]):
    """An async iterator of the present leader, and then of each new leader or new value; None if there is no leader."""

    __slots__ = ()

    def __next__(self) -> Leader | None:
        return self._next(self._wrapped.__anext__)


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

    def put(self, item: Any, *, timeout_s: float | None = None) -> int:
        """Append an item, once, and return its number in the queue."""
        return self._call(timeout_s, self._wrapped.put, item)

    def put_many(self, items: Iterable[Any], *, timeout_s: float | None = None) -> range:
        """Append items at one revision, with consecutive numbers, and return the numbers. Errors as :meth:`put`."""
        return self._call(timeout_s, self._wrapped.put_many, items)

    def take(self, *, timeout_s: float | None = None) -> AbstractContextManager[Any]:
        """Wait for an item, and hold it while the block runs. Leaving the block without an exception acknowledges
        it.
        """
        return self._block(timeout_s, self._wrapped.take)

    def take_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Any]:
        """As :meth:`take`, but raises trio.WouldBlock if there is no item to take."""
        return self._block(timeout_s, self._wrapped.take_nowait)

    def receive(self, *, timeout_s: float | None = None) -> AbstractContextManager[Delivery]:
        """As :meth:`take`, but with a :class:`Delivery`: the item, its number, its fence and more."""
        return self._block(timeout_s, self._wrapped.receive, Delivery)

    def receive_nowait(self, *, timeout_s: float | None = None) -> AbstractContextManager[Delivery]:
        """As :meth:`take_nowait`, but with a :class:`Delivery`."""
        return self._block(timeout_s, self._wrapped.receive_nowait, Delivery)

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

    def revive(self, number: int, *, timeout_s: float | None = None) -> bool:
        """Put a dead item back at its old place, with no deliveries. Returns False if there is no such dead item."""
        return self._call(timeout_s, self._wrapped.revive, number)

    def discard(self, number: int, *, timeout_s: float | None = None) -> bool:
        """Delete a dead item. Returns False if there is no such dead item."""
        return self._call(timeout_s, self._wrapped.discard, number)


class Delivery(HeldWrapper[recipes.Delivery]):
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

    def acknowledge(self, *operations: Operation, timeout_s: float | None = None) -> None:
        """Remove the item from the queue, and apply ``operations``, both at one revision or not at all."""
        return self._call(timeout_s, self._wrapped.acknowledge, *operations)


class ServiceRegistry(RecipeWrapper[recipes.ServiceRegistry]):
    """Services and their endpoints."""

    __slots__ = ()

    def __init__(self, store: Store, *, ttl_s: float = 10.0) -> None:
        made = recipes.ServiceRegistry(unwrap(store, replikv.Store), ttl_s=ttl_s)
        super().__init__(store._caller, made)

    def register(
        self, service: str, address: str, *, metadata: dict[str, Any] | None = None, timeout_s: float | None = None
    ) -> AbstractContextManager[Registration]:
        """Offer a service while the block runs."""
        return self._block(timeout_s, lambda: self._wrapped.register(service, address, metadata=metadata), Registration)

    def resolve(self, service: str) -> list[Endpoint]:
        """The endpoints of a service, by address, as this process's replica has them; empty if there are none. O(n)."""
        return self._for_read().resolve(service)

    def services(self) -> list[str]:
        """The names of the services that have endpoints, as this process's replica has them."""
        return self._for_read().services()

    def watch(self, service: str, *, timeout_s: float | None = None) -> EndpointWatch:
        """Iterate over the lists of endpoints: first the present list, then a new one after each change."""
        return EndpointWatch(self._caller, self._for_read().watch(service), timeout_s)

    def balancer(self, service: str, *, retry_after_s: float = 5.0) -> Balancer:
        """A :class:`Balancer`, which picks the endpoints in turn and avoids those that have just failed."""
        return Balancer(self._caller, self._for_read().balancer(service, retry_after_s=retry_after_s))


class Registration(HeldWrapper[recipes.Registration]):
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

    def update(self, metadata: dict[str, Any], *, timeout_s: float | None = None) -> None:
        """Replace the metadata. Watches receive the change."""
        return self._call(timeout_s, self._wrapped.update, metadata)


class EndpointWatch(IteratorWrapper[recipes.EndpointWatch]):
    """An async iterator of lists of endpoints, made by ``registry.watch(service)``."""

    __slots__ = ()

    def __next__(self) -> list[Endpoint]:
        return self._next(self._wrapped.__anext__)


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

    def endpoint(self, *, timeout_s: float | None = None) -> AbstractContextManager[Endpoint]:
        """The next endpoint, for a call. Waits while there is none."""
        return self._block(timeout_s, self._wrapped.endpoint)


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
