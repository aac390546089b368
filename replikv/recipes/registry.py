"""A registry of services: all processes find the addresses, and an address vanishes with its process.

The keys are ``services/SERVICE/ADDRESS`` of the registry's store. Each is attached to the lease of the registration
that has put it last. So if an address is registered twice, the later registration counts, and the end of the earlier
one does not delete the key. Each registration watches its key, and puts it again when it is deleted: so the earlier
registration is listed again when the later one ends.
"""

from __future__ import annotations

import bisect
import contextlib
import dataclasses
import math
from collections.abc import AsyncGenerator
from typing import Any

import trio

from replikv import (
    ClusterClosedError,
    Compare,
    ConfigurationError,
    EncodingError,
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


class NoEndpointError(ReplikvError, LookupError):
    """The service has no endpoint, as far as this process's replica knows."""


@dataclasses.dataclass(frozen=True, slots=True)
class Endpoint:
    """An address at which a service is offered."""

    service: str
    address: str
    metadata: dict[str, Any] = dataclasses.field(hash=False)
    """The data that was registered with it: a zone, a version, a weight. A copy for the caller."""
    registration: int
    """The lease of the registration: a new one for each registration."""


class ServiceRegistry:
    """Services and their endpoints.

    ::

        registry = ServiceRegistry(cluster.store)

        async with registry.register("payments", "10.0.0.5:8080", metadata={"zone": "b"}):
            await serve(...)

        registry.resolve("payments")  # [Endpoint(service='payments', address='10.0.0.5:8080', ...)]

        payments = registry.balancer("payments")
        async with payments.endpoint() as endpoint:
            await call(endpoint.address)

    Lookups read this process's replica: they need no I/O, and work while the cluster has no leader. A listed endpoint
    may have failed since: only a call shows that.

    Args:
        store: the map, or a scope of it. Keys begin with ``services/`` there.
        ttl_s: how long a process that has died or was cut off is still listed. 10: longer than an election or a short
            pause of the process. Until then, the balancer avoids endpoints that fail.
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
        """Offer a service while the block runs.

        The block begins when a majority has the endpoint on disk, and its end removes the endpoint.

        If the process dies or is cut off, the endpoint vanishes within ``ttl_s``. The block of a process that is cut
        off runs on, since its clients may still reach it. It is registered again when it reaches the cluster.

        An address is listed once: a new registration replaces an older one. So a process that was killed and started
        again is found at once. If the new registration ends while the older one still exists, the older one is listed
        again. So it is if its key is deleted.

        An exception of the body leaves the block unwrapped. After a cancellation, the endpoint vanishes within
        ``ttl_s`` at the latest.

        Args:
            service: the name of the service. No slash.
            address: any text that clients need to connect.
            metadata: plain data.

        Raises:
            ConfigurationError: the name is invalid, or the address is not a str.
            EncodingError: the metadata is not plain data, or too large.
            UnavailableError, OutcomeUnknownError: at the beginning: the service could not be registered.
        """
        if not isinstance(address, str):
            raise ConfigurationError(f"an address must be a str, not {address!r:.100}")
        prefix = recipe_prefix(self._store, "services", service)
        # str.__str__: the values of members of a str enum.
        registration = Registration(
            self._store, self._ttl_s, prefix, str.__str__(service), str.__str__(address), metadata
        )
        self._store.check_thread()
        failure: BaseException | None = None
        async with trio.open_nursery() as nursery:
            # Caught here and raised outside the nursery: else it would be wrapped in a group.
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
        """The endpoints of a service, by address, as this process's replica has them; empty if there are none. O(n)."""
        prefix = recipe_prefix(self._store, "services", service)
        name = str.__str__(service)
        return [
            Endpoint(name, entry.key[len(prefix) :], entry.value, entry.lease or 0)
            for entry in self._store.entries(prefix)
        ]

    def services(self) -> list[str]:
        """The names of the services that have endpoints, as this process's replica has them."""
        return sorted({key.split("/", 2)[1] for key in self._store.keys("services/")})

    def watch(self, service: str) -> EndpointWatch:
        """Iterate over the lists of endpoints: first the present list, then a new one after each change.

        ::

            async for endpoints in registry.watch("payments"):
                ...

        The first list comes at once. A slow reader may miss lists, but never the newest one. The iteration ends only
        with ClusterClosedError. It need not be closed.
        """
        return EndpointWatch(self, self._store, service)

    def balancer(self, service: str, *, retry_after_s: float = 5.0) -> Balancer:
        """A :class:`Balancer`, which picks the endpoints in turn and avoids those that have just failed.

        Args:
            service: the name of the service.
            retry_after_s: how long an endpoint is avoided after a failure. 5: half of the default ``ttl_s``, after
                which a dead process vanishes by itself.
        """
        return Balancer(self, self._store, service, retry_after_s)


class Registration:
    """A registered service: the result of ``async with registry.register(...)``."""

    def __init__(
        self, store: Store, ttl_s: float, prefix: str, service: str, address: str, metadata: dict[str, Any] | None
    ) -> None:
        self.service = service
        self.address = address
        self.metadata = dict(metadata or {})
        """The metadata that was given last."""
        self._store = store
        self._ttl_s = ttl_s
        self._key = prefix + address
        self._lease = 0
        # Puts of the key, one at a time: the newest metadata is put last.
        self._writing = trio.Lock()
        self._log = get_logger("registry")

    def __repr__(self) -> str:
        return f"<Registration of {self.service!r} at {self.address!r}>"

    async def update(self, metadata: dict[str, Any]) -> None:
        """Replace the metadata. Watches receive the change.

        If the call is cancelled or raises OutcomeUnknownError, the metadata may have been replaced.

        Raises:
            EncodingError, QuotaExceededError, UnavailableError: the metadata was not replaced.
            LeaseExpiredError: this registration is not listed now: this process was cut off, or another registration
                has the address. It is listed again, with the new metadata, when the cluster can be reached, or when
                the other registration has ended.
        """
        self._store.check_thread()
        async with self._writing:
            before, self.metadata = self.metadata, dict(metadata)
            put = Put(self._key, self.metadata, self._lease)
            try:
                done = await self._store.txn(
                    [Compare.lease(self._key, "==", self._lease)],
                    [put],
                    [Txn([Compare.version(self._key, "==", 0)], [put])],  # the key was deleted just now
                )
                listed = done.succeeded or done.results[0].succeeded
            except LeaseExpiredError:
                listed = False
            except (EncodingError, QuotaExceededError, UnavailableError):
                self.metadata = before
                raise
        if not listed:
            raise LeaseExpiredError(
                f"this registration of {self.address} for {self.service!r} is not listed now: either another one has"
                " the address, or this process was cut off; it is listed again, with the new metadata, when the other"
                " one has ended, or when the cluster can be reached"
            )

    @trio.lowlevel.enable_ki_protection
    async def _keep_registered(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Register, and again after each loss of the lease, until cancelled. Raises errors of the first time only."""
        begun = False
        while True:
            try:
                async with self._store.lease(self._ttl_s) as lease:
                    if not begun:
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
        """List the endpoint again whenever its key is deleted, until cancelled. Another registration may replace it."""
        key, other = self._key, None
        while True:
            revision = self._store.revision
            holder = self._store.entry(key).lease if key in self._store else 0
            if holder == 0:
                await self._put_key(lease, Compare.version(key, "==", 0))
            elif holder is None:  # the application has put the key without a lease: keep its value
                await self._store.attach(key, lease)
            elif holder == self._lease != lease.id:  # this registration's own, from before it was cut off
                await self._put_key(lease, Compare.lease(key, "==", holder))
            else:
                if holder not in (lease.id, other):
                    other = holder
                    self._log.warning(
                        "service address taken over",
                        service=self.service,
                        address=self.address,
                        reason="another registration lists it; this one is listed again when the other has ended",
                    )
                await wait_changed(self._store, key, since=revision, wanted=lambda change: change.key == key)


class EndpointWatch:
    """An async iterator of lists of endpoints, made by ``registry.watch(service)``."""

    def __init__(self, registry: ServiceRegistry, store: Store, service: str) -> None:
        self._registry = registry
        self._store = store
        self._service = service
        self._prefix = recipe_prefix(self._store, "services", service)
        self._revision = 0
        """The revision of the last list, or an earlier one."""
        self._last_yielded: list[Endpoint] | None = None

    def __aiter__(self) -> EndpointWatch:
        return self

    async def __anext__(self) -> list[Endpoint]:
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


class Balancer:
    """Picks the endpoints of a service in turn. Made by ``registry.balancer(service)``: one per process and service.

    An endpoint that has failed is avoided for ``retry_after_s`` by trio's clock. If all have failed, the one that
    failed longest ago is picked. A new registration at the same address counts as a new endpoint.

    Failures are known to this process only: other processes may still reach the endpoint. Picks read the local replica.
    """

    def __init__(self, registry: ServiceRegistry, store: Store, service: str, retry_after_s: float) -> None:
        check_seconds("retry_after_s", retry_after_s, or_zero=True)
        self._registry = registry
        self._store = store
        self._service = service
        self._prefix = recipe_prefix(self._store, "services", service)
        self._retry_after_s = retry_after_s
        self._last = ""
        """The address that was picked last. The next pick is the first address after it."""
        self._failed: dict[tuple[str, int], float] = {}
        """(address, registration) -> time of the last failure, for endpoints that are still listed."""

    def pick(self) -> Endpoint:
        """The next endpoint. O(n). Raises NoEndpointError if there is none."""
        endpoints = self._registry.resolve(self._service)
        if not endpoints:
            raise NoEndpointError(
                f"the service {self._service!r} has no endpoint: wait for one with endpoint(), or check the name"
                " (registry.services() lists all)"
            )
        self._store.check_thread()
        now = trio.current_time()
        self._failed = {name: self._failed[name] for name in map(_name, endpoints) if name in self._failed}
        healthy = [e for e in endpoints if now >= self._failed.get(_name(e), -math.inf) + self._retry_after_s]
        if healthy:
            chosen = healthy[bisect.bisect(healthy, self._last, key=lambda endpoint: endpoint.address) % len(healthy)]
        else:
            chosen = min(endpoints, key=lambda endpoint: self._failed[_name(endpoint)])
        self._last = chosen.address
        return chosen

    def report_failure(self, endpoint: Endpoint) -> None:
        """Avoid an endpoint for ``retry_after_s``."""
        self._store.check_thread()
        self._failed[_name(endpoint)] = trio.current_time()

    def report_success(self, endpoint: Endpoint) -> None:
        """Use an endpoint again at once, also after a reported failure."""
        self._failed.pop(_name(endpoint), None)

    @contextlib.asynccontextmanager
    async def endpoint(self) -> AsyncGenerator[Endpoint]:
        """The next endpoint, for a call. Waits while there is none.

        An exception of the body counts as a failure. A timeout counts if it is set inside the block::

            async with payments.endpoint() as endpoint:
                with trio.fail_after(1.0):
                    await call(endpoint.address)

        A cancellation from outside does not count.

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
        try:
            yield endpoint
        except Exception:
            self.report_failure(endpoint)
            raise
        self.report_success(endpoint)


def _name(endpoint: Endpoint) -> tuple[str, int]:
    return endpoint.address, endpoint.registration
