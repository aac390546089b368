"""A service registry: any process can look up a service's addresses, and the addresses of dead processes disappear.

Endpoints are stored as ``services/SERVICE/ADDRESS`` keys in the registry's store. Each key is attached to the lease of
the registration that wrote it last. If an address is registered twice, the later registration therefore wins, and
ending the earlier one does not delete the key. Each registration watches its key and recreates it if it is deleted, so
the earlier registration is listed again when the later one ends.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
from collections.abc import AsyncGenerator, Iterator
from typing import Any, Final

import trio

from replikv import (
    ClusterClosedError,
    Compare,
    ConfigurationError,
    EncodingError,
    Entry,
    Lease,
    LeaseExpiredError,
    Put,
    QuotaExceededError,
    ReplikvError,
    Store,
    Txn,
    UnavailableError,
)
from replikv.process.logs import get_logger
from replikv.recipes.arguments import check_seconds
from replikv.recipes.changes import wait_changed
from replikv.recipes.names import check_store, recipe_prefix

__all__ = ["Balancer", "Endpoint", "EndpointWatch", "NoEndpointError", "Registration", "ServiceRegistry"]

_NETWORK_ADDRESS: Final = re.compile(r"[\w+.:-]+:/\S+|[\w-]+(\.[\w-]+){2,}|(?!\d+:)[\w.:%\[\]-]+:\d+(/\S*)?")
"""Matches a URL, an IPv4 address, a qualified host name or ``HOST:PORT``, but not a time of day."""

_ADDRESS_FIELDS: Final = frozenset({"addr", "address", "endpoint", "host", "hostname", "ip", "port", "uri", "url"})
_ADDRESS_FIELD_IN_JSON: Final = re.compile(rf'"({"|".join(sorted(_ADDRESS_FIELDS))})"\s*:', re.IGNORECASE)

_SEARCHED_MAX: Final = 4096
"""How much of a text is searched for an address field. Every lookup repeats the search, in the event loop."""


class NoEndpointError(ReplikvError, LookupError):
    """The service has no endpoints, according to the local replica."""


@dataclasses.dataclass(frozen=True, slots=True)
class Endpoint:
    """An address at which a service is available."""

    service: str
    address: str
    metadata: dict[str, Any] = dataclasses.field(hash=False)
    """A copy of the metadata registered with the endpoint, such as a zone, version or weight."""
    registration: int
    """The ID of the registration's lease, which is different for each registration."""


class ServiceRegistry:
    """A registry for service discovery: servers register their endpoints, and clients look them up.

    ::

        registry = ServiceRegistry(cluster.store)

        async with registry.register("payments", "10.0.0.5:8080", metadata={"zone": "b"}):
            await serve(...)

        registry.resolve("payments")  # [Endpoint(service='payments', address='10.0.0.5:8080', ...)]

        payments = registry.balancer("payments")
        async with payments.endpoint() as endpoint:
            await call(endpoint.address)

    Lookups read the local replica, so they need no I/O and keep working while the cluster has no leader. A listed
    endpoint may have failed in the meantime, which you can only find out by calling it.

    Args:
        store: The map, or a scope of it. The registry's keys are stored as ``services/SERVICE/ADDRESS``, with the
            metadata as the value.
        ttl_s: How many seconds a dead or partitioned process stays listed. The default is long enough to outlast an
            election or a brief process pause. Until the entry expires, a balancer avoids endpoints that fail.
    """

    def __init__(self, store: Store, *, ttl_s: float = 10.0) -> None:
        check_store(store)
        check_seconds("ttl_s", ttl_s)
        self._store = store
        self._ttl_s = ttl_s

    # -- for servers ---------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def register(
        self, service: str, address: str, *, metadata: dict[str, Any] | None = None
    ) -> AsyncGenerator[Registration]:
        """Return a context manager that keeps an endpoint registered for a service while the block runs.

        The block is entered once a majority has the endpoint on disk, and exiting it removes the endpoint. An exception
        raised in the body propagates unchanged. If the call is cancelled, the endpoint disappears within ``ttl_s`` at
        the latest.

        If the process dies or is partitioned from the cluster, the endpoint also disappears within ``ttl_s``. A
        partitioned process keeps running the body, because clients may still be able to reach it, and registers again
        once it reconnects.

        Each address is listed only once, and a new registration replaces an older one, so a process that is killed and
        restarted is discovered immediately. An older registration that is still active is listed again when the newer
        one ends. An endpoint is also listed again if its key is deleted. If another process overwrites the key, the new
        value remains until the next :meth:`Registration.update`, and is still removed when the registration ends.

        Args:
            service: The name of the service. Must not contain a slash.
            address: Any string that tells clients how to connect.
            metadata: Plain data to publish with the endpoint.

        Raises:
            ConfigurationError: The name is invalid, or the address is not a str.
            EncodingError: The metadata is not plain data, or is too large.
            UnavailableError, OutcomeUnknownError: The service could not be registered when the block was entered.
        """
        if not isinstance(address, str):
            raise ConfigurationError(f"an address must be a str, not {address!r:.100}")
        prefix = recipe_prefix(self._store, "services", service)
        # str.__str__ returns the value of a string enum member.
        registration = Registration(
            self._store._pinned(), self._ttl_s, prefix, str.__str__(service), str.__str__(address), metadata
        )
        self._store.check_thread()
        failure: BaseException | None = None
        async with trio.open_nursery() as nursery:
            # Catch the exception and re-raise it outside the nursery, which would otherwise wrap it in a group.
            try:
                await nursery.start(registration._keep_registered)
                yield registration
            except BaseException as exc:
                failure = exc
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    # -- for clients ---------------------------------------------------------------------------------------------------

    def resolve(self, service: str) -> list[Endpoint]:
        """Return a service's endpoints from the local replica, sorted by address, or an empty list. Takes O(n) time."""
        return list(self._endpoints(service, recipe_prefix(self._store, "services", service)))

    def _endpoints(self, service: str, prefix: str, start: str | None = None) -> Iterator[Endpoint]:
        name = str.__str__(service)
        for entry in self._store.entries(prefix, start=start):
            if _is_endpoint(self._store, entry):
                yield Endpoint(name, entry.key[len(prefix) :], entry.value, entry.lease or 0)

    def services(self) -> list[str]:
        """Return the names of all services that have endpoints, according to the local replica."""
        entries = self._store.entries("services/")
        return sorted({entry.key.split("/")[1] for entry in entries if _is_endpoint(self._store, entry)})

    def watch(self, service: str) -> EndpointWatch:
        """Return an iterator that yields a service's current list of endpoints, and a new list after each change.

        ::

            async for endpoints in registry.watch("payments"):
                ...

        The first list is yielded immediately. A slow reader may miss intermediate lists, but never the latest one.
        Iteration continues until it raises ClusterClosedError. The iterator does not need to be closed.
        """
        return EndpointWatch(self, self._store, service)

    def balancer(self, service: str, *, retry_after_s: float = 5.0) -> Balancer:
        """Return a :class:`Balancer` that picks a service's endpoints round-robin, avoiding recent failures.

        Args:
            service: The name of the service.
            retry_after_s: How many seconds to avoid an endpoint after a failure. The default is half of the time that a
                dead process stays listed with the registry's default ``ttl_s``.
        """
        return Balancer(self, self._store, service, retry_after_s)


class Registration:
    """A registered service endpoint, as yielded by :meth:`ServiceRegistry.register`."""

    def __init__(
        self, store: Store, ttl_s: float, prefix: str, service: str, address: str, metadata: dict[str, Any] | None
    ) -> None:
        self.service = service
        """The name of the service."""
        self.address = address
        """The registered address."""
        self.metadata = dict(metadata or {})
        """The most recently supplied metadata."""
        self._store = store
        self._ttl_s = ttl_s
        self._key = prefix + address
        self._lease = 0
        # Serializes writes to the key, so that the latest metadata is written last.
        self._writing = trio.Lock()
        self._log = get_logger("registry")

    def __repr__(self) -> str:
        return f"<Registration of {self.service!r} at {self.address!r}>"

    async def update(self, metadata: dict[str, Any]) -> None:
        """Replace the endpoint's metadata. Watchers are notified of the change.

        If the call is cancelled or raises OutcomeUnknownError, the metadata may still have been replaced.

        Raises:
            EncodingError, QuotaExceededError, UnavailableError: The metadata was not replaced.
            LeaseExpiredError: This registration is not currently listed, because this process was partitioned from the
                cluster or another registration has taken over the address. It will be listed again, with the new
                metadata, once the cluster is reachable or the other registration ends.
        """
        self._store.check_thread()
        async with self._writing:
            before, self.metadata = self.metadata, dict(metadata)
            put = Put(self._key, self.metadata, self._lease)
            try:
                done = await self._store.txn(
                    [Compare.lease(self._key, "==", self._lease)],
                    [put],
                    [Txn([Compare.version(self._key, "==", 0)], [put])],  # the key was just deleted
                )
                listed = done.succeeded or done.results[0].succeeded
            except LeaseExpiredError:
                listed = False
            except (EncodingError, QuotaExceededError, UnavailableError):
                self.metadata = before
                raise
        if not listed:
            raise LeaseExpiredError(
                f"this registration of {self.address} for {self.service!r} is not currently listed, because another"
                " registration took over the address or this process was partitioned from the cluster; it will be"
                " listed again, with the new metadata, once the other registration ends or the cluster is reachable"
            )

    @trio.lowlevel.enable_ki_protection
    async def _keep_registered(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Register the endpoint, and register it again whenever the lease is lost, until cancelled.

        Only an error from the first registration attempt is raised.
        """
        begun = False
        while True:
            try:
                async with self._store.lease(self._ttl_s) as lease:
                    if not begun:
                        with lease._acquiring():
                            await self._put_key(lease)
                        begun = True
                        task_status.started()
                    await self._restore_key_when_deleted(lease)
            except ClusterClosedError:
                if not begun:
                    raise
                return
            except ReplikvError as exc:
                if not begun:
                    raise
                self._log.warning("service not listed", service=self.service, address=self.address, reason=str(exc))
                if not isinstance(exc, LeaseExpiredError):
                    await trio.sleep(self._ttl_s / 10)

    async def _put_key(self, lease: Lease, *conditions: Compare) -> None:
        """Put the key with this lease, if the conditions hold."""
        async with self._writing:
            if (await self._store.txn(conditions, [Put(self._key, self.metadata, lease)])).succeeded:
                self._lease = lease.id

    async def _restore_key_when_deleted(self, lease: Lease) -> None:
        """Recreate the endpoint's key whenever it is deleted, until cancelled.

        If another registration overwrites the key, leave it in place.
        """
        key, other = self._key, None
        while True:
            revision = self._store.revision
            holder = self._store.entry(key).lease if key in self._store else 0
            if holder == 0:
                await self._put_key(lease, Compare.version(key, "==", 0))
            elif holder is None:  # the application overwrote the key without a lease; keep its value
                await self._store.attach(key, lease)
            elif holder == self._lease != lease.id:  # this registration's previous lease, from before a partition
                await self._put_key(lease, Compare.lease(key, "==", holder))
            else:
                if holder not in (lease.id, other):
                    other = holder
                    self._log.warning(
                        "service address taken over",
                        service=self.service,
                        address=self.address,
                        reason="another registration took over the address; this one will be listed again when that one"
                        " ends",
                    )
                await wait_changed(self._store, key, since=revision, wanted=lambda change: change.key == key)


class EndpointWatch:
    """An async iterator over a service's lists of endpoints, as returned by :meth:`ServiceRegistry.watch`."""

    def __init__(self, registry: ServiceRegistry, store: Store, service: str) -> None:
        self._registry = registry
        self._store = store
        self._service = service
        self._prefix = recipe_prefix(self._store, "services", service)
        self._revision = 0
        """The most recent list of endpoints was read at this revision or a later one."""
        self._last_yielded: list[Endpoint] | None = None

    def __aiter__(self) -> EndpointWatch:
        return self

    async def __anext__(self) -> list[Endpoint]:
        """Return the current endpoints on the first call, and wait for the next change on later calls."""
        self._store = self._store._pinned()  # like a watch, the iteration ends with the run in which it began
        self._store.check_thread()
        if self._last_yielded is None:
            await trio.lowlevel.checkpoint()
        else:
            await self._wait()
        while True:
            endpoints = self._registry.resolve(self._service)
            self._revision = self._store.revision
            if endpoints != self._last_yielded:
                self._last_yielded = endpoints
                return self._registry.resolve(self._service)  # a copy for the caller
            await self._wait()

    async def _wait(self) -> None:
        await wait_changed(self._store, self._prefix, since=self._revision)


class _Rotation:
    """What a balancer has learned during one run of the cluster."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._clock: trio.abc.Clock | None = None
        self.last = ""
        """The most recently picked address. The next pick is the first address that sorts after it."""
        self.failed: dict[tuple[str, int], float] = {}
        """The time at which each registered endpoint last failed, keyed by (address, registration)."""

    def now(self) -> float:
        """Return the time in the first trio loop that used the balancer, because each loop has a different epoch."""
        if not trio.lowlevel.in_trio_run():
            self._store.check_thread()
        self._clock = self._clock or trio.lowlevel.current_clock()
        return self._clock.current_time()


class Balancer:
    """A round-robin load balancer for a service's endpoints, as returned by :meth:`ServiceRegistry.balancer`.

    Create one balancer per service in each process. An endpoint that fails is avoided for ``retry_after_s`` seconds, as
    measured by trio's clock. If every endpoint has failed, the one that failed longest ago is picked. A new
    registration at the same address counts as a new endpoint.

    Failures are tracked only within this process, because other processes may still be able to reach the endpoint.
    Endpoints are read from the local replica, and picked in order of address.
    """

    def __init__(self, registry: ServiceRegistry, store: Store, service: str, retry_after_s: float) -> None:
        check_seconds("retry_after_s", retry_after_s, or_zero=True)
        self._registry = registry
        self._store = store
        self._service = service
        self._prefix = recipe_prefix(self._store, "services", service)
        self._retry_after_s = retry_after_s
        self._rotation = store._run_local(_Rotation)

    def pick(self) -> Endpoint:
        """Return the next endpoint. Raise NoEndpointError if the service has none.

        Takes O(log n) time, plus a constant for each endpoint that has failed recently.
        """
        endpoints = self._in_turn()
        first = next(endpoints, None)
        if first is None:
            raise NoEndpointError(
                f"the service {self._service!r} has no endpoints; wait for one with endpoint(), or check the name"
                " against registry.services()"
            )
        rotation = self._rotation()
        now = rotation.now()
        failed = rotation.failed = {
            name: at for name, at in list(rotation.failed.items()) if now < at + self._retry_after_s
        }
        avoided = []
        for chosen in itertools.chain([first], endpoints):
            if _name(chosen) not in failed:
                break
            avoided.append(chosen)
        else:
            chosen = min(avoided, key=lambda endpoint: (failed[_name(endpoint)], endpoint.address))
        rotation.last = chosen.address
        return chosen

    def _in_turn(self) -> Iterator[Endpoint]:
        """Yield the endpoints after the last pick, and then all of them."""
        registry, last = self._registry, self._rotation().last
        if getattr(registry.resolve, "__func__", None) is ServiceRegistry.resolve:
            yield from registry._endpoints(self._service, self._prefix, f"{self._prefix}{last}\0")
            yield from registry._endpoints(self._service, self._prefix)
        else:  # a subclass chooses the endpoints
            endpoints = registry.resolve(self._service)
            yield from [*(each for each in endpoints if each.address > last), *endpoints]

    def report_failure(self, endpoint: Endpoint) -> None:
        """Mark an endpoint as failed, so that it is avoided for ``retry_after_s`` seconds."""
        rotation = self._rotation()
        rotation.failed[_name(endpoint)] = rotation.now()

    def report_success(self, endpoint: Endpoint) -> None:
        """Mark an endpoint as healthy, so that it can be picked again immediately even after a reported failure."""
        self._rotation().failed.pop(_name(endpoint), None)

    @contextlib.asynccontextmanager
    async def endpoint(self) -> AsyncGenerator[Endpoint]:
        """Return a context manager that yields the next endpoint, waiting until one is available.

        An exception raised in the body counts as a failure of the endpoint. For a timeout to count, set it inside the
        block::

            async with payments.endpoint() as endpoint:
                with trio.fail_after(1.0):
                    await call(endpoint.address)

        Cancellation from outside the block does not count as a failure.
        """
        self._store.check_thread()
        await trio.lowlevel.checkpoint()
        while True:
            revision = self._store.revision
            try:
                endpoint = self.pick()
                break
            except NoEndpointError:
                await wait_changed(self._store, self._prefix, since=revision)
        rotation = self._rotation()  # the body may outlast this run
        try:
            yield endpoint
        except Exception:
            if self._is_current(rotation):
                self.report_failure(endpoint)
            raise
        if self._is_current(rotation):
            self.report_success(endpoint)

    def _is_current(self, rotation: _Rotation) -> bool:
        try:
            return self._rotation() is rotation
        except ClusterClosedError:  # the cluster is restarting, or this is a forked child
            return False


def _is_endpoint(store: Store, entry: Entry) -> bool:
    """Return whether a key under ``services/`` is an endpoint, as opposed to the application's own data.

    A registration has a lease and a dict, which an etcd client may store as text. etcd clients can also register
    without a lease, and are then recognized by a port or URL in the key, by empty metadata, or by the ``Addr`` field of
    etcd's gRPC resolver. A key written with ``ttl_s`` needs the same evidence, or a network address in its name or
    value, because a program can register by rewriting such a key.
    """
    address, value = entry.key.split("/", 2)[2:], entry.value
    if not address:
        return False
    is_leased = entry.lease is not None and isinstance(value, dict | str | bytes)
    return (
        (is_leased and (not store._may_be_ttl(entry.lease or 0) or _has_address(address[0]) or _has_address(value)))
        or re.search(r":\d+(/|$)|://", address[0]) is not None
        or (isinstance(value, dict) and (not value or "Addr" in value))
        or (isinstance(value, str) and '"Addr"' in value)
    )


def _name(endpoint: Endpoint) -> tuple[str, int]:
    return endpoint.address, endpoint.registration


def _has_address(value: dict[Any, Any] | str | bytes) -> bool:
    if isinstance(value, dict):
        return any(isinstance(field, str) and field.lower() in _ADDRESS_FIELDS for field in value)
    text = value[:_SEARCHED_MAX].decode(errors="replace") if isinstance(value, bytes) else value[:_SEARCHED_MAX]
    return bool(_NETWORK_ADDRESS.fullmatch(text[:512]) or _ADDRESS_FIELD_IN_JSON.search(text))
