"""A service registry: any process can look up a service's addresses, and the addresses of dead processes disappear."""

import contextlib
import dataclasses
import itertools
import math
import secrets
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from typing import Any, Final

import trio

from replikv import ClusterClosedError, ConfigurationError, ReplikvError, Store
from replikv.process.logs import get_logger
from replikv.recipes.arguments import check_seconds
from replikv.recipes.changes import wait_changed
from replikv.recipes.failures import failure_test, is_plain_function
from replikv.recipes.names import check_store, recipe_prefix
from replikv.recipes.registration import Registration
from replikv.services.drains import EndpointKeys
from replikv.services.endpoints import is_endpoint
from replikv.store.lowlevel.records import choose_key
from replikv.store.lowlevel.runs import pinned, run_local

__all__ = ["Balancer", "Endpoint", "EndpointWatch", "NoEndpointError", "Registration", "ServiceRegistry"]

EMPTY_WARNING_S: Final = 1.0
"""How long calls wait for an endpoint before that is logged. Workers hand an address over much faster."""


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
    """The ID of the registration's lease, which is different for each registration, or 0 if the key has no lease."""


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
        self,
        service: str,
        address: str,
        *,
        metadata: Mapping[str, Any] | None = None,
        wait: bool | None = None,
        withdraw_on_stop: bool | None = None,
    ) -> AsyncGenerator[Registration]:
        """Return a context manager that keeps an endpoint registered for a service while the block runs.

        The block is entered once a majority has the endpoint on disk, and exiting it removes the endpoint. An exception
        raised in the body propagates unchanged. If the call is cancelled, the endpoint disappears within ``ttl_s`` at
        the latest.

        A server can start during an outage. The block is then entered once the cluster has had no leader for three
        election timeouts, or the first attempt has timed out, and the endpoint is listed when there is a quorum.

        The listing ends within half a second once uvicorn or gunicorn has told this process to stop, or later while the
        main thread is inside a long C call. The body keeps running, and other workers that have registered the address
        list it again. This registration does not, even if you start another server in its block. If another server or
        your application handles SIGTERM, the listing ends with the block. If nothing handles it, the signal kills the
        process.

        If the process dies or is partitioned from the cluster, the endpoint also disappears within ``ttl_s``. A
        partitioned process keeps running the body, because clients may still be able to reach it, and registers again
        once it reconnects.

        Each address is listed only once, and a new registration replaces an older one, so a process that is killed and
        restarted is discovered immediately. An older registration that is still active is listed again when the newer
        one ends. An endpoint is also listed again if its key is deleted. If another process overwrites the key, the new
        value remains until the next :meth:`Registration.update`, and is still removed when the registration ends.

        While the address is drained (see :meth:`drain`), the block is entered as usual, but nothing is listed.

        Args:
            service: The name of the service. Must not contain a slash.
            address: Any string that tells clients how to connect.
            metadata: Plain data to publish with the endpoint.
            wait: If false, enter the block at once. Invalid arguments still raise, but other errors are logged and
                retried. If true, raise instead of entering the block during an outage.
            withdraw_on_stop: If false, stay listed until the block exits, even if the server is stopping. If true, log
                the warning ``service will not be withdrawn`` where replikv cannot see the server stop.

        Raises:
            ConfigurationError: The name is invalid, or the address is not a str.
            EncodingError: The metadata is not plain data, or is too large.
            QuotaExceededError: The cluster has no room for the endpoint or its lease.
            UnavailableError, OutcomeUnknownError: ``wait`` is true, and the cluster did not respond in time.
        """
        registration = Registration(
            EndpointKeys(self._store, service, address), self._ttl_s, metadata, withdraw_on_stop
        )
        self._store.check_thread()
        failure: BaseException | None = None
        async with trio.open_nursery() as nursery:
            # Catch the exception and re-raise it outside the nursery, which would otherwise wrap it in a group.
            try:
                await registration._start(nursery, wait)
                yield registration
            except BaseException as exc:
                failure = exc
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    # -- for deploy scripts --------------------------------------------------------------------------------------------

    async def drain(self, service: str, address: str, ttl_s: float | None = None) -> bool:
        """Take an address out of a service's list while its server keeps running, and return whether it was listed.

        Any process can call this, even before the server has started. When it returns, the endpoint's key is gone,
        although other replicas take a moment to learn that. Until :meth:`resume` is called or the TTL ends, no
        registration lists the address.

        A drain never shortens an earlier one, so a deploy script does not undo an operator's decision.

        If the call is cancelled, the address may still have been drained. It is safe to repeat. Besides the error
        below, this can raise the same errors as :meth:`Store.put`.

        Args:
            service: The name of the service.
            address: The address, exactly as it is registered.
            ttl_s: End the drain after this many seconds, not counting time during which the cluster has no leader.
                This takes a lease, which counts against ``settings.leases_max`` for the whole TTL, even if you resume
                the address sooner. An automatic quorum recovery revokes every lease, and so ends such a drain early.

        Raises:
            ConfigurationError: An argument is invalid, or the endpoint does not come from :meth:`register`, so nothing
                would list it again. Until every member of 0.7.0 has been upgraded or removed, a key on a lease of your
                own cannot be told from a registration, so it is deleted, and :meth:`resume` does not restore it.
        """
        return (await EndpointKeys(self._store, service, address).drain(ttl_s)).was_listed

    async def resume(self, service: str, address: str) -> bool:
        """End an address's drain, and return whether it was drained. A running server then lists it again.

        Raises the same errors as :meth:`Store.put`.
        """
        return await EndpointKeys(self._store, service, address).resume()

    # -- for clients ---------------------------------------------------------------------------------------------------

    def resolve(self, service: str) -> list[Endpoint]:
        """Return a service's endpoints from the local replica, sorted by address, or an empty list. Takes O(n) time.

        The result includes endpoints that were written to ``services/SERVICE/ADDRESS`` directly, for example by an etcd
        client. To tell those from your other data, a key without a lease counts only if its name has a port or a URL,
        or its value is an empty dict or has the ``Addr`` field of etcd's gRPC resolver.

        The same rule applies to a key written with ``ttl_s``, and to the only key of a ``lease(lazy=True)``. Such a key
        also counts if its name or value is a URL, an IPv4 address, ``HOST:PORT`` or a name like ``web.example.org``, or
        if its value has a field such as ``host``, ``address`` or ``url``. If the value is JSON text, only its first
        4,096 characters are searched for that field.
        """
        return list(self._endpoints(service, recipe_prefix(self._store, "services", service)))

    def _endpoints(self, service: str, prefix: str, start: str | None = None) -> Iterator[Endpoint]:
        name = str.__str__(service)
        for entry in self._store.entries(prefix, start=start):
            if is_endpoint(self._store, entry):
                yield Endpoint(name, entry.key[len(prefix) :], entry.value, entry.lease or 0)

    def services(self) -> list[str]:
        """Return the names of all services that have endpoints, according to the local replica."""
        entries = self._store.entries("services/")
        return sorted({entry.key.split("/")[1] for entry in entries if is_endpoint(self._store, entry)})

    def watch(self, service: str) -> EndpointWatch:
        """Return an iterator that yields a service's current list of endpoints, and a new list after each change.

        ::

            async for endpoints in registry.watch("payments"):
                ...

        The first list is yielded immediately. A slow reader may miss intermediate lists, but never the latest one.
        Iteration continues until it raises ClusterClosedError. The iterator does not need to be closed.
        """
        return EndpointWatch(self, self._store, service)

    def balancer(
        self,
        service: str,
        *,
        retry_after_s: float = 5.0,
        failures: type[Exception] | tuple[type[Exception], ...] | Callable[[Exception], object] | None = None,
        where: Callable[[Endpoint], object] | None = None,
        random_start: bool = True,
    ) -> Balancer:
        """Return a :class:`Balancer` that picks a service's endpoints round-robin, avoiding recent failures.

        Every exception counts as a failure of the endpoint, unless it blames the request or was raised ``from`` one
        that does. That is an HTTP status below 500 from httpx, httpx2, requests, aiohttp or urllib, or a gRPC status
        that corresponds to one, such as ``NOT_FOUND``.

        If a function passed as ``failures`` or ``where`` raises an exception, that exception propagates to the caller.

        Args:
            service: The name of the service.
            retry_after_s: How many seconds to avoid an endpoint after a failure. The default is half of the time that a
                dead process stays listed with the registry's default ``ttl_s``.
            failures: Count these exceptions instead in :meth:`Balancer.endpoint`: classes, as in an ``except`` clause,
                or a function that returns whether an exception counts. An exception group counts if any of its members
                does.
            where: Pick only the endpoints for which this function is true. It is called during each pick, and must
                depend only on the endpoint. The metadata of an etcd client's endpoint may be a str.
            random_start: Begin the rotation at a random endpoint, which each forked worker chooses for itself. If
                false, begin at the lowest address.

        Raises:
            ConfigurationError: An argument is invalid, or a subclass overrides :meth:`resolve`. Use ``where`` instead.
        """
        check_resolve(self, ServiceRegistry)
        return Balancer(
            self, self._store, service, retry_after_s, failures=failures, where=where, random_start=random_start
        )


def check_resolve(registry: Any, base: Any) -> None:
    """Raise ConfigurationError if a registry of any API overrides ``resolve``, which a balancer would ignore."""
    if getattr(registry.resolve, "__func__", None) is not base.resolve:
        raise ConfigurationError(
            f"{type(registry).__name__} overrides or patches resolve(), which a balancer does not call; to restrict the"
            " endpoints, use a plain ServiceRegistry and pass a filter, as in balancer(service, where=is_nearby)"
        )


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
        self._store = pinned(self._store)  # like a watch, the iteration ends with the run in which it began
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
        self.start: str | None = None
        """The lowest address that the next pick prefers, which is just after the last pick. None before the first."""
        self.failed: dict[tuple[str, int], float] = {}
        """The time at which each registered endpoint last failed, keyed by (address, registration)."""
        self.warn_at: float | None = None
        """When to log that calls are waiting. None if none has waited since the last pick, and infinite once logged."""

    def now(self) -> float:
        """Return the time in the first trio loop that used the balancer, because each loop has a different epoch."""
        if not trio.lowlevel.in_trio_run():
            self._store.check_thread()
        self._clock = self._clock or trio.lowlevel.current_clock()
        return self._clock.current_time()


class Balancer:
    """A round-robin load balancer for a service's endpoints, as returned by :meth:`ServiceRegistry.balancer`.

    Create one balancer per service in each process. An endpoint that fails is avoided for ``retry_after_s`` seconds, as
    measured by trio's clock. If every endpoint has failed, the one that failed longest ago is picked.

    A failure is remembered for an address and its lease, so a new registration at the same address counts as a new
    endpoint, and so does each write with ``ttl_s``. The failure of an endpoint without a lease is forgotten when
    another endpoint is picked while its key is missing.

    Failures are tracked only within this process, because other processes may still be able to reach the endpoint.
    Endpoints are read from the local replica, and picked in order of address.
    """

    def __init__(
        self,
        registry: ServiceRegistry,
        store: Store,
        service: str,
        retry_after_s: float,
        *,
        failures: object = None,
        where: Callable[[Endpoint], object] | None = None,
        random_start: bool = True,
    ) -> None:
        check_seconds("retry_after_s", retry_after_s, or_zero=True)
        if where is not None and not is_plain_function(where):
            raise ConfigurationError(f"where must be a plain function that takes an Endpoint, not {where!r:.100}")
        self._is_failure = failure_test(failures)
        self._where = where
        self._random_start = random_start
        self._registry = registry
        self._store = store
        self._service = service
        self._prefix = recipe_prefix(self._store, "services", service)
        self._retry_after_s = retry_after_s
        self._rotation = run_local(store, _Rotation)

    def pick(self) -> Endpoint:
        """Return the next endpoint. Raise NoEndpointError if the service has none.

        Takes O(log n) time, plus a constant for each endpoint that has failed recently or that ``where`` rejects.
        """
        endpoints = self._in_turn()
        first = next(endpoints, None)
        if first is None:
            raise NoEndpointError(
                f"{self._describe_lack()}; wait for one with endpoint(), or check the name against registry.services()"
            )
        rotation = self._rotation()
        now = rotation.now()
        failed = rotation.failed = {
            name: at
            for name, at in list(rotation.failed.items())
            if now < at + self._retry_after_s and not self._was_removed(*name)
        }
        avoided = []
        for chosen in itertools.chain([first], endpoints):
            if _name(chosen) not in failed:
                break
            avoided.append(chosen)
        else:
            chosen = min(avoided, key=lambda endpoint: (failed[_name(endpoint)], endpoint.address))
        rotation.start, rotation.warn_at = chosen.address + "\0", None
        return chosen

    def _describe_lack(self) -> str:
        return f"the service {self._service!r} has no endpoints{'' if self._where is None else ' that pass the filter'}"

    def _was_removed(self, address: str, registration: int) -> bool:
        """Return whether an endpoint without a lease is gone. Nothing else tells it from the next at its address."""
        return not registration and self._prefix + address not in self._store

    def _in_turn(self) -> Iterator[Endpoint]:
        """Yield the endpoints that ``where`` accepts: those after the last pick, and then all of them."""
        registry, service, prefix, where = self._registry, self._service, self._prefix, self._where

        def eligible(start: str) -> Iterator[Endpoint]:
            return filter(where, registry._endpoints(service, prefix, prefix + start))

        # A random start uses ``secrets``, because a program may give ``random`` the same seed in every process.
        if (start := self._rotation().start) is None:
            if not self._random_start:
                start = "\0"
            elif where is None:
                start = choose_key(self._store, prefix, secrets.randbelow).removeprefix(prefix)
            else:
                start = secrets.choice([endpoint.address for endpoint in eligible("")] or [""])
        yield from eligible(start)
        yield from eligible("")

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

        The wait has no limit, and is logged as ``waiting for an endpoint`` after a second.

        An exception raised in the body counts as a failure of the endpoint, unless it blames the request (see
        :meth:`ServiceRegistry.balancer`). For a timeout to count, set it inside the block::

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
                await self._wait_changed(revision)
        rotation = self._rotation()  # the body may outlast this run
        try:
            yield endpoint
        except Exception as exc:
            if self._is_current(rotation) and self._is_failure(exc):
                self.report_failure(endpoint)
            raise
        if self._is_current(rotation):
            self.report_success(endpoint)

    async def _wait_changed(self, revision: int) -> None:
        """Wait for the endpoints to change, or return early. However many calls wait, only one of them logs it."""
        rotation = self._rotation()
        now = rotation.now()
        if rotation.warn_at is None:
            rotation.warn_at = now + EMPTY_WARNING_S
        elif now >= rotation.warn_at:
            rotation.warn_at = math.inf
            reason = f"{self._describe_lack()}; check its name, and any drains, with: replikv services"
            get_logger("registry").warning("waiting for an endpoint", service=self._service, reason=reason)
        with trio.move_on_after(rotation.warn_at - now):
            await wait_changed(self._store, self._prefix, since=revision)

    def _is_current(self, rotation: _Rotation) -> bool:
        try:
            return self._rotation() is rotation
        except ClusterClosedError:  # the cluster is restarting, or this is a forked child
            return False


def _name(endpoint: Endpoint) -> tuple[str, int]:
    return endpoint.address, endpoint.registration
