"""Keeps one endpoint listed in the service registry.

An endpoint's key is attached to the lease of the registration that wrote it last. If an address is registered twice, as
the workers of a server do, the later registration therefore wins, and ending the earlier one does not delete the key.
Each registration watches its key and recreates it if it is deleted, unless the address is drained, so the earlier
registration is listed again when the later one ends.
"""

import shlex
from collections.abc import Mapping
from typing import Any, Final

import trio

from replikv import (
    ClusterClosedError,
    Compare,
    EncodingError,
    Lease,
    LeaseExpiredError,
    OutcomeUnknownError,
    Put,
    QuotaExceededError,
    ReplikvError,
    Txn,
    UnavailableError,
)
from replikv.process import servers
from replikv.process.logs import get_logger
from replikv.recipes.changes import wait_changed
from replikv.services.drains import EndpointKeys
from replikv.store.lowlevel.leases import acquiring
from replikv.store.lowlevel.runs import replicator_of, showing_notice
from replikv.store.lowlevel.writes import check_put

__all__ = ["Registration"]

STOP_POLL_S: Final = 0.3
"""How often to check whether the web server is stopping. Waking up this often takes almost 0.1% of a core."""

HANDLER_CHECK_S: Final = 5.0
"""How often to check which handler SIGTERM has. A web server may install its own only after the registration."""

OUTAGE_TIMEOUTS: Final = 3
"""After this many election timeouts without a leader, entering stops waiting for one. An election starts within two."""

RETRY_MAX_S: Final = 1.0
"""The longest pause between attempts to register."""


_polling: Final = trio.lowlevel.RunVar[trio.Lock]("the lock for polling the web server")


def _polling_lock() -> trio.Lock:
    """Return the lock that a registration holds while it polls, so that a thousand cost no more than one."""
    try:
        return _polling.get()
    except LookupError:
        _polling.set(trio.Lock())
        return _polling.get()


class Registration:
    """A registered service endpoint, as yielded by :meth:`ServiceRegistry.register`."""

    def __init__(
        self, keys: EndpointKeys, ttl_s: float, metadata: Mapping[str, Any] | None, withdraw_on_stop: bool | None
    ) -> None:
        self.service: str = keys.service
        """The name of the service."""
        self.address: str = keys.address
        """The registered address."""
        self.metadata = dict(metadata or {})
        """The most recently supplied metadata."""
        self._keys = keys
        self._store, self._key = keys.root, keys.endpoint
        self._ttl_s = ttl_s
        # The lease that updates use. It is 0 until the first write has been answered, and again after a withdrawal.
        self._lease = 0
        self._marking: list[Put] = []  # the writes that mark that lease
        # Serializes writes to the key, so that the latest metadata is written last.
        self._writing = trio.Lock()
        self._listing = trio.CancelScope()
        self._withdraw_on_stop = withdraw_on_stop
        # Set once the block may be entered, or entering has to raise the error.
        self._may_enter = trio.Event()
        self._entry_error: ReplikvError | None = None
        self._log = get_logger("registry")

    def __repr__(self) -> str:
        return f"<Registration of {self.service!r} at {self.address!r}>"

    async def update(self, metadata: Mapping[str, Any]) -> None:
        """Replace the endpoint's metadata. Watchers are notified of the change.

        If the endpoint is drained, withdrawn, or still waiting to be listed for the first time, this does not list
        it. The metadata is kept for the next time that it is listed.

        If the call is cancelled or raises OutcomeUnknownError, the metadata may still have been replaced.

        Raises:
            EncodingError, QuotaExceededError, UnavailableError: The metadata was not replaced.
            LeaseExpiredError: This registration is not currently listed, because this process was partitioned from the
                cluster or another registration has taken over the address. It will be listed again, with the new
                metadata, once the cluster is reachable or the other registration ends.
        """
        self._store.check_thread()
        async with self._writing:
            if not self._lease:
                check_put(self._store, self._key, metadata := dict(metadata), self._ttl_s)
                self.metadata = metadata
                return
            before, self.metadata = self.metadata, dict(metadata)
            put = Put(self._key, self.metadata, self._lease)
            is_vacant = [Compare.version(self._key, "==", 0), *self._keys.undrained]  # the key was just deleted
            try:
                done = await self._store.txn(
                    [Compare.lease(self._key, "==", self._lease)], [put], [Txn(is_vacant, [put, *self._marking])]
                )
                if done.succeeded or done.results[0].succeeded or self._keys.is_drained:
                    return
            except LeaseExpiredError:
                pass
            except EncodingError, QuotaExceededError, UnavailableError:
                self.metadata = before
                raise
        if self._lease:
            raise LeaseExpiredError(
                f"this registration of {self.address} for {self.service!r} is not currently listed, because another"
                " registration took over the address or this process was partitioned from the cluster; it will be"
                " listed again, with the new metadata, once the other registration ends or the cluster is reachable"
            )

    async def _start(self, nursery: trio.Nursery, wait: bool | None) -> None:
        """Start the registration's tasks, and return once the block may be entered. See ``register`` for ``wait``."""
        check_put(self._store, self._key, self.metadata, self._ttl_s)
        if wait is not None and not wait:
            self._may_enter.set()
        nursery.start_soon(self._keep_registered, wait)
        if self._withdraw_on_stop is not False:
            nursery.start_soon(self._withdraw_when_stopping)
        if self._withdraw_on_stop:
            nursery.start_soon(self._warn_if_stop_is_hidden)
        if wait is None:
            await self._wait_unless_leaderless()
        await self._may_enter.wait()
        if self._entry_error is not None:
            raise self._entry_error

    async def _wait_unless_leaderless(self) -> None:
        """Wait for the first attempt, or let the block be entered without it once an outage is evident."""
        replicator = replicator_of(self._store)
        limit_s = OUTAGE_TIMEOUTS * replicator.settings.election_timeout_s
        while not self._may_enter.is_set():
            if (leaderless_s := replicator.leaderless_s()) >= limit_s:
                self._log_unlisted(f"no leader for {leaderless_s:.1f} s; the address is listed once there is one")
                self._may_enter.set()
            else:
                with trio.move_on_after(max(limit_s - leaderless_s, replicator.settings.heartbeat_interval_s)):
                    await self._may_enter.wait()

    @trio.lowlevel.enable_ki_protection
    async def _keep_registered(self, wait: bool | None) -> None:
        """Register the endpoint, and register it again whenever the lease is lost, until cancelled or withdrawn."""
        with self._listing:
            while True:
                try:
                    async with self._store.lease(self._ttl_s) as lease:
                        if not self._lease:
                            with acquiring(lease):
                                await self._put_key(lease)
                        self._may_enter.set()
                        await self._restore_key_when_deleted(lease)
                except ReplikvError as exc:
                    is_outage = isinstance(exc, UnavailableError | OutcomeUnknownError | LeaseExpiredError)
                    if not self._may_enter.is_set() and (wait or not is_outage):
                        self._entry_error = exc
                        break
                    if isinstance(exc, ClusterClosedError):
                        break
                    self._log_unlisted(str(exc))
                    self._may_enter.set()
                    if not isinstance(exc, LeaseExpiredError):
                        await trio.sleep(min(self._ttl_s / 10, RETRY_MAX_S))
        self._may_enter.set()

    def _log_unlisted(self, reason: str) -> None:
        self._log.warning("service not listed", service=self.service, address=self.address, reason=reason)

    @trio.lowlevel.enable_ki_protection
    async def _withdraw_when_stopping(self) -> None:
        """End the listing once the web server has been told to stop. Its signal handler only sets a flag."""
        async with _polling_lock():
            while not (self._listing.cancel_called or servers.is_stopping()):  # noqa: ASYNC110  # there is no event
                await trio.sleep(STOP_POLL_S)
            self._withdraw_if_stopping()

    @trio.lowlevel.enable_ki_protection
    async def _warn_if_stop_is_hidden(self) -> None:
        while True:
            await trio.sleep(HANDLER_CHECK_S)
            if servers.hides_stopping() and not self._listing.cancel_called:
                reason = (
                    "replikv cannot tell when this server is told to stop, because the server is not supported or the"
                    " application has replaced its SIGTERM handler; drain the address before you stop it"
                )
                self._log.warning("service will not be withdrawn", service=self.service, reason=reason)
                return

    def _withdraw_if_stopping(self) -> None:
        if self._withdraw_on_stop is not False and not self._listing.cancel_called and servers.is_stopping():
            self._log.info("service withdrawn", service=self.service, address=self.address)
            self._listing.cancel()
            self._lease = 0

    async def _put_key(self, lease: Lease, *conditions: Compare) -> None:
        """Put the key with this lease, if the conditions hold and the address is not drained."""
        self._withdraw_if_stopping()  # when all workers are stopping, none takes over from the first to notice
        async with self._writing:
            marking = self._keys.marking(lease)
            writes = [Put(self._key, self.metadata, lease), *marking]
            done = await self._store.txn([*conditions, *self._keys.undrained], writes)
            if (done.succeeded or not self._lease) and not self._listing.cancel_called:
                self._lease, self._marking = lease.id, marking

    async def _restore_key_when_deleted(self, lease: Lease) -> None:
        """Recreate the endpoint's key whenever it is deleted, until cancelled.

        If another registration overwrites the key, leave it in place.
        """
        key, other = self._key, None
        while True:
            revision = self._store.revision
            holder = self._store.entry(key).lease if key in self._store else 0
            if self._keys.is_drained:
                await self._wait_until_resumed()
            elif holder == 0:
                await self._put_key(lease, Compare.version(key, "==", 0))
            elif holder is None:  # the application overwrote the key without a lease; keep its value
                await self._store.txn([], self._keys.marking(lease))
                await self._store.attach(key, lease)
            elif holder == self._lease != lease.id:  # this registration's previous lease, from before a partition
                await self._put_key(lease, Compare.lease(key, "==", holder))
            else:
                if holder not in (lease.id, other):
                    other = holder
                    # The workers of a web server take the address over from each other all the time.
                    is_expected = self._withdraw_on_stop or servers.is_server_loaded()
                    log = self._log.info if is_expected else self._log.warning
                    log(
                        "service address taken over",
                        service=self.service,
                        address=self.address,
                        reason="another registration took over the address; this one will be listed again when that one"
                        " ends",
                    )
                await wait_changed(self._store, key, since=revision, wanted=lambda change: change.key == key)

    async def _wait_until_resumed(self) -> None:
        keys = self._keys
        words = [self.service, self.address, *(["--prefix", keys.scope] if keys.scope else [])]
        reason = (
            f"{self.address} is drained, so it is not listed for the service {self.service!r} until the drain's TTL"
            f" ends, if it has one, or you run: replikv services resume {shlex.join(words)}"
        )
        self._log.warning("service drained", service=self.service, address=self.address, reason=reason)
        with showing_notice(self._store, reason):
            while keys.is_drained:
                await wait_changed(self._store, keys.record, since=self._store.revision)
