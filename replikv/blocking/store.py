"""The map, for threads. Written by tools/generate_apis.py."""

# mypy: disable-error-code="override"
from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from time import monotonic
from typing import Any, TypeVar, TypeVarTuple, overload

import replikv
from replikv import (
    Change,
    Compare,
    Entry,
    LeaseStatus,
    Operation,
    SchemaError,
    Subscription,
    Transaction,
    TxnResult,
    TypedChange,
    TypedEntry,
)
from replikv.blocking.base import HeldWrapper, LeaseBase, Wrapper, unwrap
from replikv.blocking.mapping import Items, Keys, Map, Values
from replikv.blocking.watches import Watch
from replikv.bridge.blocks import in_context
from replikv.store.arguments import RAISE
from replikv.store.change import Kind
from replikv.store.contenders import Rule
from replikv.store.entry import Absent
from replikv.store.leases import HeldLease, Keep
from replikv.store.reads import LocalMap
from replikv.store.typed.schema import Upgrade

__all__ = ["Claim", "Contenders", "Lease", "Store", "TypedStore"]
D = TypeVar("D")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Store(Map[replikv.Store, Any]):
    """One map, sorted by key, the same on every peer of the cluster: ``cluster.store``."""

    __slots__ = ()

    def __getitem__(self, key: str) -> Any:
        """The value under a key, the caller's own copy. O(1). Raises KeyError."""
        if monotonic() < self._caller.stall_detector.due:
            return self._wrapped[key]
        return self._for_read()[key]

    def __contains__(self, key: object) -> bool:
        """Whether the key is there. O(1)."""
        return key in self._for_read()

    def __len__(self) -> int:
        """How many keys there are. O(log n); O(1) without a scope."""
        return len(self._for_read())

    def __iter__(self) -> Iterator[str]:
        return iter(self._for_read())

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._for_read())

    def entry(self, key: str) -> Entry:
        """The value with its revisions. O(1). Raises KeyError."""
        return self._for_read().entry(key)

    def count(
        self, prefix: str = "", *, start: str | None = None, stop: str | None = None, revision: int | None = None
    ) -> int:
        """The number of keys that :meth:`keys` would return, without a step for each. O(log n)."""
        return self._for_read().count(prefix, start=start, stop=stop, revision=revision)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Keys:
        """The keys in order, as of this call: changes while the iterator is used make no difference."""
        return Keys(
            self,
            lambda: self._for_read().keys(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision
            ),
        )

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Items[Any]:
        """As :meth:`keys`, with the values. Each value is decoded when the iterator reaches it."""
        return Items(
            self,
            lambda: self._for_read().items(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision
            ),
        )

    def values(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Values[Any]:
        """As :meth:`items`, the values only, in the order of their keys."""
        return Values(
            self,
            lambda: self._for_read().values(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision
            ),
        )

    def entries(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Iterator[Entry]:
        """As :meth:`items`, with the revisions: the :meth:`entry` of each key, all as of one revision of the map."""
        return self._for_read().entries(prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision)

    @property
    def revision(self) -> int:
        """The newest revision that this replica has applied, 0 before the first. Scopes have that of the whole map."""
        return self._for_read().revision

    @property
    def local(self) -> LocalMap:
        """The same replica as a :class:`collections.abc.Mapping`, for code that takes one. Its ``get`` is
        synchronous.
        """
        return self._for_read().local

    def scoped(self, prefix: str) -> Store:
        """The same interface for the keys under a prefix, relative to it. Takes no time; scopes nest."""
        return Store(self._caller, self._for_read().scoped(prefix))

    def typed(
        self,
        prefix: str,
        record_class: type[T],
        *,
        version: int = 1,
        upgrade: Mapping[int, Upgrade] | None = None,
        ignore_unknown: bool = False,
    ) -> TypedStore[T]:
        """The keys under a prefix, with values of one class instead of plain data."""
        return TypedStore(
            self._caller,
            self._for_read().typed(
                prefix, record_class, version=version, upgrade=upgrade, ignore_unknown=ignore_unknown
            ),
        )

    def put(
        self,
        key: str,
        value: Any,
        *,
        lease: HeldLease | int | Keep | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Set a key, and return the revision of the change."""
        if lease is None and ttl_s is None:  # for bridge/puts.py
            stall_timeout_s = self._caller.settings.request_timeout_s
            revision: int = self._caller.call(
                timeout_s, replikv.Store.put, (self._wrapped, key, value), stall_timeout_s=stall_timeout_s
            )
            return revision
        return self._call(timeout_s, self._wrapped.put, key, value, lease=lease, ttl_s=ttl_s)

    def delete(self, key: str, *, timeout_s: float | None = None) -> bool:
        """Delete a key, and return whether it was there. A delete of nothing takes no revision."""
        return self._call(timeout_s, self._wrapped.delete, key)

    def pop(self, key: str, default: Any = RAISE, *, timeout_s: float | None = None) -> Any:
        """Delete a key and return its value, or ``default`` if it was not there. Without a default: KeyError."""
        return self._call(timeout_s, self._wrapped.pop, key, default)

    def increment(self, key: str, by: int = 1, *, timeout_s: float | None = None) -> int:
        """Add to an int, 0 if the key is not there, and return the sum."""
        return self._call(timeout_s, self._wrapped.increment, key, by)

    def compare_and_set(
        self,
        key: str,
        expected: Any | Absent,
        value: Any | Absent,
        *,
        lease: HeldLease | int | Keep | None = None,
        timeout_s: float | None = None,
    ) -> bool:
        """Set a key if it holds a value equal to ``expected``, and return whether it did."""
        return self._call(timeout_s, self._wrapped.compare_and_set, key, expected, value, lease=lease)

    def replace(
        self,
        key: str,
        value: Any,
        *,
        revision: int,
        lease: HeldLease | int | Keep | None = None,
        timeout_s: float | None = None,
    ) -> bool:
        """Set a key if its ``mod_revision`` is still ``revision`` (0: if it is not there), and return whether it
        was.
        """
        return self._call(timeout_s, self._wrapped.replace, key, value, revision=revision, lease=lease)

    def delete_prefix(self, prefix: str, *, timeout_s: float | None = None) -> int:
        """Delete all keys that begin with ``prefix`` (``""``: all keys), and return how many there were."""
        return self._call(timeout_s, self._wrapped.delete_prefix, prefix)

    def txn(
        self,
        compares: Iterable[Compare],
        then: Iterable[Operation],
        otherwise: Iterable[Operation] = (),
        *,
        timeout_s: float | None = None,
    ) -> TxnResult:
        """Do ``then`` if all comparisons hold, otherwise ``otherwise``: atomically, in one round trip."""
        return self._call(timeout_s, self._wrapped.txn, compares, then, otherwise)

    def transact(self, fn: Callable[[Transaction, *Ts], T], *args: *Ts, timeout_s: float | None = None) -> T:
        """Run ``fn(tx, *args)`` as one transaction, again after a conflict, and return what it returns."""
        return self._call(timeout_s, partial(self._wrapped.transact, in_context(fn), *args))

    def get(self, key: str, default: Any = None, *, revision: int | None = None, timeout_s: float | None = None) -> Any:
        """The value under a key, or ``default``: linearizable, from any peer."""
        return self._call(timeout_s, self._wrapped.get, key, default, revision=revision)

    def compact(self, revision: int, *, timeout_s: float | None = None) -> int:
        """Delete the history below a revision, on every peer, and return the oldest revision that can still be read."""
        return self._call(timeout_s, self._wrapped.compact, revision)

    def barrier(self, *, timeout_s: float | None = None) -> None:
        """Return when this replica has applied everything that was committed before the call."""
        return self._call(timeout_s, self._wrapped.barrier)

    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        start: str | None = None,
        stop: str | None = None,
        kinds: Iterable[Kind] | None = None,
        previous: bool = True,
        progress: bool = False,
        coalesce: bool = False,
        since: int | None = None,
        snapshot: bool = False,
        buffer: int = 1024,
        timeout_s: float | None = None,
    ) -> Watch[Change]:
        """Every committed change of the keys that begin with ``prefix``: once, in revision order, without a gap."""
        return Watch(
            self._caller,
            timeout_s,
            lambda: self._wrapped.watch(
                prefix,
                key=key,
                start=start,
                stop=stop,
                kinds=kinds,
                previous=previous,
                progress=progress,
                coalesce=coalesce,
                since=since,
                snapshot=snapshot,
                buffer=buffer,
            ),
        )

    def subscribe(
        self,
        callback: Callable[[Change], object],
        *,
        prefix: str = "",
        key: str | None = None,
        start: str | None = None,
        stop: str | None = None,
        kinds: Iterable[Kind] | None = None,
        previous: bool = True,
        progress: bool = False,
        coalesce: bool = False,
        since: int | None = None,
        snapshot: bool = False,
        buffer: int = 1024,
        on_error: Callable[[Exception], object] | None = None,
    ) -> Subscription:
        """Call ``callback(change)`` for each change, as :meth:`watch` would give it, from this call on."""
        return self._call_sync(
            self._wrapped.subscribe,
            self._caller.relay(callback),
            prefix=prefix,
            key=key,
            start=start,
            stop=stop,
            kinds=kinds,
            previous=previous,
            progress=progress,
            coalesce=coalesce,
            since=since,
            snapshot=snapshot,
            buffer=buffer,
            on_error=self._caller.relay(on_error),
        )

    def lease(self, ttl_s: float = 10.0, *, timeout_s: float | None = None) -> AbstractContextManager[Lease]:
        """Hold a lease for a block: keys that are put with it are deleted when the block ends or this process dies."""
        return self._block(timeout_s, lambda: self._wrapped.lease(ttl_s), Lease)

    def grant_lease(self, ttl_s: float, *, id: int | None = None, timeout_s: float | None = None) -> int:
        """Grant a lease that you keep alive yourself by :meth:`keep_alive`, and return its id."""
        return self._call(timeout_s, self._wrapped.grant_lease, ttl_s, id=id)

    def keep_alive(self, lease: HeldLease | int, *, timeout_s: float | None = None) -> float:
        """Grant a lease its full time again, and return that, in seconds from the call."""
        return self._call(timeout_s, self._wrapped.keep_alive, lease)

    def revoke_lease(self, lease: HeldLease | int, *, timeout_s: float | None = None) -> bool:
        """End a lease, delete the keys attached to it, and return whether it was there."""
        return self._call(timeout_s, self._wrapped.revoke_lease, lease)

    def time_to_live(self, lease: HeldLease | int, *, timeout_s: float | None = None) -> LeaseStatus:
        """The remaining time of a lease, as the leader counts, and its keys. Does not keep the lease alive."""
        return self._call(timeout_s, self._wrapped.time_to_live, lease)

    def leases(self) -> list[int]:
        """The ids of all leases, ascending. In scopes, too, those of the whole cluster."""
        return self._for_read().leases()

    def attach(self, key: str, lease: HeldLease | int, *, timeout_s: float | None = None) -> bool:
        """Attach a key to this lease instead of its former one, and return whether the key was there. Its value
        stays.
        """
        return self._call(timeout_s, self._wrapped.attach, key, lease)

    def detach(self, key: str, *, timeout_s: float | None = None) -> bool:
        """Detach a key from its lease, so that the key stays when that ends. Returns whether the key was there."""
        return self._call(timeout_s, self._wrapped.detach, key)


class TypedStore(Map[replikv.TypedStore[T], T]):
    """The keys under a prefix, with values of one class: made by :meth:`Store.typed`."""

    __slots__ = ()

    def __getitem__(self, key: str) -> T:
        """The value under a key, the caller's own copy. Raises KeyError, SchemaError."""
        if monotonic() < self._caller.stall_detector.due:
            return self._wrapped[key]
        return self._for_read()[key]

    def __contains__(self, key: object) -> bool:
        """Whether the key is there. O(1)."""
        return key in self._for_read()

    def __len__(self) -> int:
        """How many keys there are. O(log n); O(1) without a scope."""
        return len(self._for_read())

    def __iter__(self) -> Iterator[str]:
        return iter(self._for_read())

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._for_read())

    def entry(self, key: str) -> TypedEntry[T]:
        """The value with its revisions. Raises KeyError, SchemaError."""
        return self._for_read().entry(key)

    def count(
        self, prefix: str = "", *, start: str | None = None, stop: str | None = None, revision: int | None = None
    ) -> int:
        """The number of keys that :meth:`keys` would return, without a step for each. O(log n)."""
        return self._for_read().count(prefix, start=start, stop=stop, revision=revision)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Keys:
        """The keys in order, as of this call: changes while the iterator is used make no difference."""
        return Keys(
            self,
            lambda: self._for_read().keys(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision
            ),
        )

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> Items[T]:
        """As :meth:`Store.items`. ``limit`` includes values that do not fit."""
        return Items(
            self,
            lambda: self._for_read().items(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision, on_error=on_error
            ),
        )

    def values(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> Values[T]:
        """As :meth:`items`, the values only."""
        return Values(
            self,
            lambda: self._for_read().values(
                prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision, on_error=on_error
            ),
        )

    def entries(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> Iterator[TypedEntry[T]]:
        """As :meth:`items`, with the revisions."""
        return self._for_read().entries(
            prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision, on_error=on_error
        )

    @property
    def revision(self) -> int:
        """The newest revision that this replica has applied, 0 before the first. Scopes have that of the whole map."""
        return self._for_read().revision

    @property
    def local(self) -> LocalMap:
        """The same replica as a :class:`collections.abc.Mapping`, for code that takes one. Its ``get`` is
        synchronous.
        """
        return self._for_read().local

    @property
    def untyped(self) -> Store:
        """The same keys with plain data, as they are stored."""
        return Store(self._caller, self._for_read().untyped)

    def scoped(self, prefix: str) -> TypedStore[T]:
        """The same class under a longer prefix."""
        return TypedStore(self._caller, self._for_read().scoped(prefix))

    def put(
        self,
        key: str,
        value: T,
        *,
        lease: HeldLease | int | Keep | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """As :meth:`Store.put`."""
        return self._call(timeout_s, self._wrapped.put, key, value, lease=lease, ttl_s=ttl_s)

    def delete(self, key: str, *, timeout_s: float | None = None) -> bool:
        """As :meth:`Store.delete`. The stored value need not fit."""
        return self._call(timeout_s, self._wrapped.delete, key)

    def delete_prefix(self, prefix: str, *, timeout_s: float | None = None) -> int:
        """As :meth:`Store.delete_prefix`. The stored values need not fit."""
        return self._call(timeout_s, self._wrapped.delete_prefix, prefix)

    @overload
    def pop(self, key: str, *, timeout_s: float | None = None) -> T: ...

    @overload
    def pop(self, key: str, default: D, *, timeout_s: float | None = None) -> T | D: ...

    def pop(self, key: str, default: Any = RAISE, *, timeout_s: float | None = None) -> Any:
        """As :meth:`Store.pop`. A value that does not fit is deleted, too: ``SchemaError.value`` has it."""
        return self._call(timeout_s, self._wrapped.pop, key, default)

    def compare_and_set(
        self,
        key: str,
        expected: T | Absent,
        value: T | Absent,
        *,
        lease: HeldLease | int | Keep | None = None,
        timeout_s: float | None = None,
    ) -> bool:
        """As :meth:`Store.compare_and_set`. Values are equal if their stored fields are."""
        return self._call(timeout_s, self._wrapped.compare_and_set, key, expected, value, lease=lease)

    def replace(
        self,
        key: str,
        value: T,
        *,
        revision: int,
        lease: HeldLease | int | Keep | None = None,
        timeout_s: float | None = None,
    ) -> bool:
        """As :meth:`Store.replace`."""
        return self._call(timeout_s, self._wrapped.replace, key, value, revision=revision, lease=lease)

    @overload
    def get(
        self, key: str, default: None = None, *, revision: int | None = None, timeout_s: float | None = None
    ) -> T | None: ...

    @overload
    def get(self, key: str, default: D, *, revision: int | None = None, timeout_s: float | None = None) -> T | D: ...

    def get(self, key: str, default: Any = None, *, revision: int | None = None, timeout_s: float | None = None) -> Any:
        """As :meth:`Store.get`."""
        return self._call(timeout_s, self._wrapped.get, key, default, revision=revision)

    def barrier(self, *, timeout_s: float | None = None) -> None:
        """As :meth:`Store.barrier`."""
        return self._call(timeout_s, self._wrapped.barrier)

    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        start: str | None = None,
        stop: str | None = None,
        kinds: Iterable[Kind] | None = None,
        previous: bool = True,
        progress: bool = False,
        coalesce: bool = False,
        since: int | None = None,
        snapshot: bool = False,
        buffer: int = 1024,
        on_error: Callable[[SchemaError], object] | None = None,
        timeout_s: float | None = None,
    ) -> Watch[TypedChange[T]]:
        """As :meth:`Store.watch`."""
        return Watch(
            self._caller,
            timeout_s,
            lambda: self._wrapped.watch(
                prefix,
                key=key,
                start=start,
                stop=stop,
                kinds=kinds,
                previous=previous,
                progress=progress,
                coalesce=coalesce,
                since=since,
                snapshot=snapshot,
                buffer=buffer,
            ),
            on_error,
        )

    def subscribe(
        self,
        callback: Callable[[TypedChange[T]], object],
        *,
        prefix: str = "",
        key: str | None = None,
        start: str | None = None,
        stop: str | None = None,
        kinds: Iterable[Kind] | None = None,
        previous: bool = True,
        progress: bool = False,
        coalesce: bool = False,
        since: int | None = None,
        snapshot: bool = False,
        buffer: int = 1024,
        on_error: Callable[[Exception], object] | None = None,
    ) -> Subscription:
        """As :meth:`Store.subscribe`. ``on_error`` gets a SchemaError for each change whose value does not fit."""
        return self._call_sync(
            self._wrapped.subscribe,
            self._caller.relay(callback),
            prefix=prefix,
            key=key,
            start=start,
            stop=stop,
            kinds=kinds,
            previous=previous,
            progress=progress,
            coalesce=coalesce,
            since=since,
            snapshot=snapshot,
            buffer=buffer,
            on_error=self._caller.relay(on_error),
        )


class Lease(LeaseBase):
    """A lease that this process holds, inside the block that ``store.lease()`` opens."""

    __slots__ = ()

    @property
    def id(self) -> int:
        """The id, as in ``Entry.lease``. It is never granted again."""
        return self._for_read().id

    @property
    def ttl_s(self) -> float:
        """The time to live in seconds, which each keep-alive grants again."""
        return self._for_read().ttl_s

    @property
    def remaining_s(self) -> float:
        """How long the holder may rely on the lease without another answer; 0 when it is over. Works in any thread."""
        return self._for_read().remaining_s

    def revoke(self, *, timeout_s: float | None = None) -> bool:
        """End the lease now, delete its keys, and return whether it was there."""
        return self._call(timeout_s, self._wrapped.revoke)


class Claim(HeldWrapper[replikv.Claim]):
    """The claim of a contender, or of the holder of a lock: its key, with the fencing token and the fence."""

    __slots__ = ()

    @property
    def key(self) -> str:
        """As in :class:`replikv.Claim`."""
        return self._for_read().key

    @property
    def token(self) -> int:
        """The create revision of the key. Of two holders that exclude each other, the later one has the greater
        token.
        """
        return self._for_read().token

    @property
    def lease(self) -> Lease:
        """The lease of the key. The key stays for at least ``lease.remaining_s``, also if no renewal succeeds."""
        return Lease(self._caller, self._for_read().lease, self.lost)

    @property
    def fence(self) -> Compare:
        """A comparison that holds as long as the claim does, for transactions that must not come too late."""
        return self._for_read().fence


class Contenders(Wrapper[replikv.Contenders]):
    """Processes that wait in line, each with a key under one prefix: the base of locks, for your own recipes."""

    __slots__ = ()

    def __init__(self, store: Store, prefix: str, ttl_s: float) -> None:
        made = replikv.Contenders(unwrap(store, replikv.Store), prefix, ttl_s)
        super().__init__(store._caller, made)

    @property
    def prefix(self) -> str:
        """The prefix of the keys of all contenders."""
        return self._for_read().prefix

    def all(self) -> list[Entry]:
        """All contenders, in the order in which they came. O(n log n)."""
        return self._for_read().all()

    def ahead_of(self, claim: Claim) -> list[Entry]:
        """The earlier contenders, in order. Raises LeaseExpiredError if the claim is lost."""
        return self._for_read().ahead_of(unwrap(claim, replikv.Claim))

    def entry_of(self, claim: Claim) -> Entry:
        """The entry of a claim's key. Raises LeaseExpiredError if the claim is lost."""
        return self._for_read().entry_of(unwrap(claim, replikv.Claim))

    def join(
        self, value: Any = None, *, kind: str = "", timeout_s: float | None = None
    ) -> AbstractContextManager[Claim]:
        """Be a contender for a block: the last in line when the block is entered."""
        return self._block(timeout_s, lambda: self._wrapped.join(value, kind=kind), Claim)

    def guard(self, claim: Claim, *, timeout_s: float | None = None) -> AbstractContextManager[Subscription]:
        """Run the block while the key of a claim is there. For keys that you have put yourself: :meth:`join` calls
        it.
        """
        return self._block(timeout_s, lambda: self._wrapped.guard(unwrap(claim, replikv.Claim)))

    nearest = staticmethod(replikv.Contenders.nearest)

    def wait_turn(
        self, claim: Claim, rule: Rule = replikv.Contenders.nearest, *, timeout_s: float | None = None
    ) -> None:
        """Return when the rule returns no contender to wait for: by default, when all earlier ones are gone."""
        return self._wait(timeout_s, self._wrapped.wait_turn, unwrap(claim, replikv.Claim), rule)

    def wait_gone(self, keys: Collection[str], *, timeout_s: float | None = None) -> None:
        """Return when one of these keys of contenders is gone. May return earlier: check again after it."""
        return self._wait(timeout_s, self._wrapped.wait_gone, keys)
