"""Drains, which keep a registered endpoint out of its service's list.

A drain is recorded under ``_replikv/drained/1/KEY``, where KEY is the endpoint's key in the whole map. The value is a
dict, whose fields are ignored. A drain with a TTL has a lease that nothing renews. Nothing revokes it either, because a
revocation that an outage delays could hit a later lease with the same ID.

Invariant: the record is written in the transaction that deletes the endpoint's key, and a registration creates that key
only in a transaction that finds no record.

Only a registration lists its address again after a drain, so any other key is refused. A registration is recognized by
its *mark*, the key ``_replikv/listed/1/LEASE`` on the same lease, whose value is the endpoint's key.

Invariant: the mark is written no later than the endpoint's key is attached to the lease.
"""

import contextlib
from typing import Final, NamedTuple

from replikv.errors import ConfigurationError, OutcomeUnknownError, ValueTooLargeError
from replikv.machine.reserved_keys import DRAINS_PREFIX, MARKS_PREFIX
from replikv.store.entry import Entry
from replikv.store.grants import not_granted
from replikv.store.leases import Lease
from replikv.store.lowlevel.records import scope_of
from replikv.store.lowlevel.runs import pinned, replicator_of
from replikv.store.lowlevel.writes import check_put, check_ttl, encoded_key
from replikv.store.store import Store
from replikv.store.transact import Transaction
from replikv.store.txn import Compare, Put

__all__ = ["PREFIX", "EndpointKeys"]

PREFIX: Final = DRAINS_PREFIX + "1/"


class Drained(NamedTuple):
    """The result of a drain."""

    was_listed: bool
    was_drained: bool
    kept_earlier: bool
    """Whether an earlier drain stays in place, because it lasts at least as long."""


class EndpointKeys:
    """An endpoint's key and its drain's key. A transaction needs both, so they are relative to the whole map."""

    def __init__(self, store: Store, service: str, address: object) -> None:
        if not isinstance(address, str):
            raise ConfigurationError(f"an address must be a str, not {address!r:.100}")
        if not issubclass(type(service), str) or not service or "/" in service:
            raise ConfigurationError(
                f"names of services must be non-empty strings without '/', not {service!r:.100}; to group names, use a"
                " scope of the store, such as store.scoped('group/')"
            )
        # str.__str__ returns the value of a string enum member.
        self.service, self.address = str.__str__(service), str.__str__(address)
        self.root = pinned(store, unscoped=True)
        self.scope = scope_of(store)
        self.endpoint = f"{self.scope}services/{self.service}/{self.address}"
        self.record = PREFIX + self.endpoint
        self.undrained: list[Compare] = []
        """The conditions for creating the endpoint's key."""
        with contextlib.suppress(ValueTooLargeError):  # a record that cannot be stored cannot exist
            encoded_key(self.root, self.record)
            self.undrained.append(Compare.version(self.record, "==", 0))

    @property
    def is_drained(self) -> bool:
        """Whether the local replica has the record."""
        return self.record in self.root

    def marking(self, lease: Lease) -> list[Put]:
        """Return the writes that mark a lease as a registration's. There are none if the cluster's limits forbid it."""
        key = f"{MARKS_PREFIX}{lease.id}"
        try:
            check_put(self.root, key, self.endpoint, lease.ttl_s)
        except ValueTooLargeError:
            return []
        return [Put(key, self.endpoint, lease.id)]

    async def drain(self, ttl_s: float | None) -> Drained:
        """Implement :meth:`ServiceRegistry.drain`."""
        root, lease = self.root, None
        if ttl_s is not None:
            check_ttl(root, ttl_s)
        encoded_key(root, self.record)
        while True:  # repeats only if the record changes meanwhile
            await root.barrier()
            self._check_registered(root)
            earlier = _entry(root, self.record)
            keeps_earlier = earlier is not None and await self._outlasts(earlier, ttl_s)
            if ttl_s is not None and lease is None and not keeps_earlier:
                try:
                    lease = await root.grant_lease(ttl_s)
                except OutcomeUnknownError as exc:
                    raise not_granted() from exc
            if (was_listed := await root.transact(self._commit, earlier, keeps_earlier, lease)) is not None:
                return Drained(was_listed, earlier is not None, keeps_earlier)

    async def _outlasts(self, earlier: Entry, ttl_s: float | None) -> bool:
        """Return whether an earlier drain lasts at least as long as a new one would."""
        return earlier.lease is None or (ttl_s is not None and (await self.root.ttl(self.record) or 0.0) >= ttl_s)

    def _commit(self, tx: Transaction, earlier: Entry | None, keeps_earlier: bool, lease: int | None) -> bool | None:
        current = _entry(tx, self.record)
        if (current and current.mod_revision) != (earlier and earlier.mod_revision):
            return None
        self._check_registered(tx)
        if not keeps_earlier:
            tx.put(self.record, {}, lease=lease)
        return tx.delete(self.endpoint)

    def _check_registered(self, source: Store | Transaction) -> None:
        """Raise ConfigurationError if the key exists without a registration's lease."""
        if (entry := _entry(source, self.endpoint)) is None:
            return
        mark = _entry(source, f"{MARKS_PREFIX}{entry.lease}")
        if not (mark.value == self.endpoint if mark else self._may_be_unmarked(entry.lease)):
            raise ConfigurationError(
                f"{self.endpoint!r:.200} cannot be drained: register() did not list it, so nothing would list it again"
                " afterwards; stop its server, or delete the key"
            )

    def _may_be_unmarked(self, lease: int | None) -> bool:
        """Return whether a lease may be that of a registration by 0.7.0, which looks like an application's own lease.

        The cluster assigns the ID of such a lease, whereas the gateway chooses those of etcd clients.
        """
        replicator = replicator_of(self.root)
        leases = replicator.replica.map.leases
        if lease is None or lease in leases.numbers or lease in leases.key_leases:
            return False
        return not replicator.marks_registrations()

    async def resume(self) -> bool:
        """Implement :meth:`ServiceRegistry.resume`."""
        return await self.root.delete(self.record)


def _entry(source: Store | Transaction, key: str) -> Entry | None:
    return source.entry(key) if key in source else None
