"""The replicated map, as an application sees it."""

from __future__ import annotations

import contextlib
import math
import struct
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, TypeVar, TypeVarTuple

import trio

from replikv.errors import (
    CompactedError,
    ConfigurationError,
    EncodingError,
    FutureRevisionError,
    LeaseExistsError,
    LeaseExpiredError,
    UnavailableError,
    ValueTooLargeError,
    with_cli_message,
)
from replikv.machine import commands
from replikv.machine.commands import encode_key, encode_put
from replikv.machine.envelope import CommandKind
from replikv.machine.keyvalue import no_lease
from replikv.machine.leases import ID_MAX, NUMBERS, TTL_MS_MAX
from replikv.machine.record import mod_revision_of, value_of
from replikv.machine.txn import TransactResult, decode_transact_result, encode_transact
from replikv.machine.values import decode_value, encode_value
from replikv.store.arguments import RAISE, check_count, check_key, check_text, refusal, short_repr
from replikv.store.change import Change, Kind
from replikv.store.entry import ABSENT, Absent
from replikv.store.equality import equals_itself, same_values
from replikv.store.leases import KEEP, HeldLease, Keep, Lease, LeaseStatus, lease_id
from replikv.store.reads import LocalReads
from replikv.store.replicator import Propose, Replicator
from replikv.store.transact import Transaction, run_transaction
from replikv.store.txn import Compare, Delete, Lowering, Operation, Put, Txn, TxnResult, convert_result, nothing_to_keep
from replikv.store.typed.schema import Schema, Upgrade
from replikv.store.typed.typed import TypedStore
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.selection import select
from replikv.store.watches.subscriptions import Subscription
from replikv.store.watches.watch import Watch, WatchOptions

__all__ = ["Store"]

MAP: Final = int(CommandKind.MAP)  # an IntEnum member costs an attribute look-up per command
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_unpack_revision: Final = struct.Struct(">xQ").unpack_from


class Store(LocalReads):
    """One map, sorted by key, the same on every peer of the cluster: ``cluster.store``.

    Keys are str; the empty str is one, too. Wherever a key goes, a member of a str enum stands for its value. Values
    are plain data: None, bool, int, float, str, bytes, list, dict, tuple (comes back as list), set, datetime, date,
    Decimal, UUID. They are encoded by the call and decoded for each reader: changing an object after it was put, or
    read, changes no replica.

    Reads without ``await`` are from the replica of this process, which may be behind the newest committed state. They
    see everything that this process has awaited. Awaited operations work from any peer. Unless their docstring says
    otherwise, they return when a majority has the change on disk and this replica has applied it, they take effect once
    however often the network fails, and they raise

    - EncodingError, or ValueTooLargeError: the key or the value cannot be stored; nothing was proposed;
    - LeaseExpiredError: the lease of the put has ended; QuotaExceededError: the map would exceed a limit of the
      cluster. Nothing was changed;
    - UnavailableError: surely not applied within ``settings.request_timeout_s``;
    - OutcomeUnknownError: it may have been applied, or may be later. ``cluster.outcome(error.token)`` settles it;
    - ClusterClosedError.

    A cancelled operation may have been applied, or may be later. *Revisions* count the commands that changed something.
    """

    __slots__ = ("_hub", "_key_bytes_max", "_propose", "_settings", "_value_bytes_max")

    def __init__(self, replicator: Replicator, hub: WatchHub, prefix: str = "", propose: Propose | None = None) -> None:
        super().__init__(replicator, prefix)
        self._hub = hub
        self._settings = replicator.settings
        self._key_bytes_max = self._settings.key_bytes_max
        self._value_bytes_max = self._settings.value_bytes_max
        self._propose = propose or replicator.propose

    def __repr__(self) -> str:
        return f"<Store {self._prefix!r}>" if self._prefix else "<Store>"

    def scoped(self, prefix: str) -> Store:
        """The same interface for the keys under a prefix, relative to it. Takes no time; scopes nest.

        Revisions are those of the whole map. No separator is added to ``prefix``: end it with one.

        >>> list(store.scoped("feature/").keys())
        ['dark-mode', 'search']
        """
        return Store(self._replicator, self._hub, self._prefix + check_text("prefix", prefix), self._propose)

    def typed(
        self,
        prefix: str,
        record_class: type[T],
        *,
        version: int = 1,
        upgrade: Mapping[int, Upgrade] | None = None,
        ignore_unknown: bool = False,
    ) -> TypedStore[T]:
        """The keys under a prefix, with values of one class instead of plain data.

        The class is a dataclass or an attrs class, or with ``replikv[msgspec]`` or ``replikv[pydantic]`` installed, a
        msgspec Struct or a pydantic model. The map stores a dict of its fields, and of ``"schema-version"``, which
        untyped readers can read, too. Call this once, and keep the result.

        ::

            users = store.typed("users/", User, version=2, upgrade={1: lambda fields: fields | {"email": ""}})
            await users.put("ann", User("Ann", email="ann@example.org"))

        Args:
            prefix: of all keys. No separator is added: end it with one.
            record_class: the class.
            version: of the class. Raise it when stored values of the old class cannot be read as the new one.
            upgrade: version -> a function that converts the fields of this version to those of the next one, both as
                plain data. 0 is the version of values that were put untyped.
            ignore_unknown: whether to ignore stored fields that the class does not have. They are lost when the value
            is
                put again. By default they are an error.

        Raises ConfigurationError, with the reason, for a class that cannot be stored.
        """
        schema = Schema(record_class, version, upgrade or {}, ignore_unknown, self._value_bytes_max)
        return TypedStore(self.scoped(prefix), schema)

    # -- changes of one key --------------------------------------------------------------------------------------------

    async def put(
        self, key: str, value: Any, *, lease: HeldLease | int | Keep | None = None, ttl_s: float | None = None
    ) -> int:
        """Set a key, and return the revision of the change.

        With a ``lease`` the key is deleted when the lease ends. Without one it stays, also if it had a lease before.
        With ``lease=replikv.KEEP`` the key keeps its lease, or stays without one. If the key is absent, that raises
        LeaseExpiredError: a key that had a lease must not come back without one.

        With ``ttl_s`` the key gets a lease of its own, which nobody keeps alive: it is deleted after that time, or
        later if the leader changes. The lease counts against ``settings.leases_max`` until then.
        """
        if ttl_s is not None:
            if lease is not None:
                raise ConfigurationError("a key has one lease: give either lease= or ttl_s=")
            self._key(key), self._value(key, value)  # what cannot be stored costs no lease
            lease = await self.grant_lease(ttl_s)
        if lease is KEEP:
            return (await self.txn((), [Put(key, value, KEEP)])).revision
        number = 0 if lease is None else await self._lease(lease)
        payload = encode_put(self._key(key), self._value(key, value), number)
        result = await self._propose(MAP, payload)
        if result[0]:
            raise refusal(result)
        revision: int = _unpack_revision(result)[0]
        return revision

    async def delete(self, key: str) -> bool:
        """Delete a key, and return whether it was there. A delete of nothing takes no revision."""
        result = await self._run(commands.encode_delete(self._key(key)))
        return commands.decode_outcome_result(result).done

    async def pop(self, key: str, default: Any = RAISE) -> Any:
        """Delete a key and return its value, or ``default`` if it was not there. Without a default: KeyError."""
        result = await self._run(commands.encode_pop(self._key(key)))
        value = commands.decode_old_value_result(result).value
        if value is not None:
            return decode_value(value)
        if default is RAISE:
            raise KeyError(key)
        return default

    async def setdefault(self, key: str, value: Any, *, lease: HeldLease | int | None = None) -> Any:
        """Set a key unless it is there, and return its value after that, as a reader gets it.

        The ``lease`` is for a key that is set. An existing key keeps its own.
        """
        data = self._value(key, value)
        number = await self._lease(lease)
        result = await self._run(commands.encode_setdefault(self._key(key), data, number))
        old = commands.decode_old_value_result(result).value
        return decode_value(data if old is None else old)

    async def increment(self, key: str, by: int = 1) -> int:
        """Add to an int, 0 if the key is not there, and return the sum.

        Raises EncodingError if the stored value is not an int (a bool is not). Then nothing was added, on any replica.
        """
        if type(by) is not int:
            raise EncodingError(f"increment adds an int, not {type(by).__qualname__}: {short_repr(by)}")
        payload = commands.encode_increment(self._key(key), encode_value(by, self._value_bytes_max))
        total: int = decode_value(commands.decode_increment_result(await self._run(payload)).value)
        return total

    async def compare_and_set(
        self, key: str, expected: Any | Absent, value: Any | Absent, *, lease: HeldLease | int | Keep | None = None
    ) -> bool:
        """Set a key if it holds a value equal to ``expected``, and return whether it did.

        Equality is Python's, of the values as a reader would get them: ``1 == 1.0 == True``. But nan equals nan, so a
        loop of reading and setting ends when there are no other writers. ``ABSENT`` stands for no value: as
        ``expected`` the key must be absent, as ``value`` the key is deleted. ``lease`` is as in ``put``. If nothing is
        set, this takes no revision.
        """
        name = self._key(key)
        old = None if expected is ABSENT else self._value(key, expected)
        new = None if value is ABSENT else self._value(key, value)
        change = Delete(key) if new is None else Put(key, value, lease)
        payload = commands.encode_compare_and_set(name, old, new, 0 if lease is KEEP else await self._lease(lease))
        self._check_size(len(payload))  # of two values
        if old is not None and not equals_itself(old):
            return await self._set_if_same(key, decode_value(old), change)
        if lease is KEEP:
            return bool(await self.txn([Compare.value(key, "==", expected)], [change]))
        return commands.decode_outcome_result(await self._run(payload)).done

    async def _set_if_same(self, key: str, expected: Any, change: Put | Delete) -> bool:
        """As ``compare_and_set``, for a value that contains a nan, and so does not equal itself for a replica.

        It is compared here, with the value of this replica. Then the change is made if the key has not changed since.
        """
        fresh = False
        while True:
            record = self._record(key)
            if record is not None and same_values(expected, decode_value(value_of(record))):
                if await self.txn([Compare.mod_revision(key, "==", mod_revision_of(record))], [change]):
                    return True
                fresh = True  # this replica has applied the change that was in between
            elif fresh:
                return False
            else:
                await self.barrier()
                fresh = True

    async def replace(
        self, key: str, value: Any, *, revision: int, lease: HeldLease | int | Keep | None = None
    ) -> bool:
        """Set a key if its ``mod_revision`` is still ``revision`` (0: if it is not there), and return whether it was.

        Unlike ``compare_and_set``, it notices a value that was changed and changed back. ``lease`` is as in ``put``.
        """
        check_count("revision", revision, 0)
        if lease is KEEP:
            return bool(await self.txn([Compare.mod_revision(key, "==", revision)], [Put(key, value, KEEP)]))
        data = self._value(key, value)
        number = await self._lease(lease)
        result = await self._run(commands.encode_replace(self._key(key), data, revision, number))
        return commands.decode_outcome_result(result).done

    # -- changes of many keys ------------------------------------------------------------------------------------------

    async def update(self, mapping: Mapping[str, Any], *, lease: HeldLease | int | Keep | None = None) -> int:
        """Set many keys at one revision, and return it: no reader ever sees a part of the update.

        Raises ValueTooLargeError for more than ``settings.operations_per_command_max`` keys, or more than
        ``settings.command_bytes_max`` bytes of keys and values. An empty mapping changes nothing, and returns the
        newest revision of this replica. ``lease`` is as in ``put``, for all keys. With ``replikv.KEEP``, the limit is a
        third as many keys.
        """
        if not isinstance(mapping, Mapping):
            raise EncodingError(f"update takes a mapping, not {type(mapping).__qualname__}: make it a dict")
        self._check_count(len(mapping))
        if lease is KEEP:
            if mapping:
                return (await self.txn((), [Put(key, value, KEEP) for key, value in mapping.items()])).revision
            lease = None
        number = await self._lease(lease)
        items: dict[bytes, bytes] = {}
        size = 0
        for key, value in mapping.items():
            name, data = self._key(key), self._value(key, value)
            items[name] = data
            size += len(name) + len(data)
            self._check_size(size)
        if not items:
            self.check_thread()
            await trio.lowlevel.checkpoint()
            return self.revision
        payload = commands.encode_update(items, number)
        self._check_size(len(payload))
        return commands.decode_put_result(await self._run(payload))

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys that begin with ``prefix`` (``""``: all keys), and return how many there were.

        Up to ``settings.operations_per_command_max`` keys are deleted atomically. More keys take several steps in key
        order, each of them atomic and a revision of its own. If a step fails, the earlier ones have taken effect: call
        this again.
        """
        data = self._key(check_text("prefix", prefix))
        payload = commands.encode_delete_prefix(data, self._operations_max())
        deleted = 0
        while True:
            step = commands.decode_delete_prefix_result(await self._run(payload))
            deleted += step.deleted
            if not step.more:
                return deleted

    # -- transactions --------------------------------------------------------------------------------------------------

    async def txn(
        self, compares: Iterable[Compare], then: Iterable[Operation], otherwise: Iterable[Operation] = ()
    ) -> TxnResult:
        """Do ``then`` if all comparisons hold, otherwise ``otherwise``: atomically, in one round trip.

        ::

            taken = await store.txn(
                [Compare.version("lock", "==", 0)], then=[Put("lock", "me")], otherwise=[Get("lock")]
            )
            if not taken:
                print("held by", taken.results[0].value)

        Operations are Put, Delete, DeleteRange, Get, GetRange and Txn. They are done in order. Reads see the earlier
        writes, and all changes have one revision. All comparisons, those of a nested Txn included, are of the state
        before. No key may be put twice, or put and deleted.

        Limits: comparisons, operations and the keys of their ranges are together at most
        ``settings.operations_per_command_max``. The records that are read take at most 2 MiB, unless it is a single
        one. Txns are nested at most 16 deep.

        Raises, beside what every operation does, DuplicateKeyError for a key that would be written twice,
        ConfigurationError for any other transaction that makes no sense, RangeTooLargeError where its ranges turned out
        to have too many keys, QuotaExceededError where a limit of the map was reached, LeaseExpiredError for a Put with
        a lease that is gone: then nothing was changed, on any replica.
        """
        txn = Txn(compares, then, otherwise)
        while True:
            lowering = Lowering(self._prefix, self._settings, self._keyspace())
            choice, txn = lowering.lower(txn)
            payload = encode_transact(choice)
            self._check_size(len(payload))
            try:
                revision, result = decode_transact_result(await self._run(payload))
            except LeaseExpiredError as exc:
                raise (nothing_to_keep(lowering.missing) if lowering.missing else exc) from None
            if not lowering.kept:
                return convert_result(txn, result, revision, self._prefix)
            if result.succeeded:
                (inner,) = result.results
                assert isinstance(inner, TransactResult)
                return convert_result(txn, inner, revision, self._prefix)
            # The lease of a KEEP was changed meanwhile. This replica has applied that change by now.

    async def transact(self, fn: Callable[[Transaction, *Ts], T], *args: *Ts) -> T:
        """Run ``fn(tx, *args)`` as one transaction, again after a conflict, and return what it returns.

        ::

            def transfer(tx, source, target, amount):
                if tx[source] < amount:
                    raise ValueError("not enough")
                tx.put(source, tx[source] - amount)
                tx.put(target, tx.get(target, 0) + amount)

            await store.transact(transfer, "accounts/alice", "accounts/bob", 10)

        The function is synchronous. It reads one revision of this replica, and its writes are collected until it
        returns. They are made at one revision if nothing that the function has read was changed meanwhile, by any peer.
        Otherwise the function runs again, on the newer state: so it must only compute. Transactions are strictly
        serializable: each takes effect at one moment between the call and its return, and all that it has read, missing
        keys and ranges included, is the state of that moment. This holds for transactions that only read, too; they
        propose nothing.

        An exception of the function passes to the caller, after the state that it has read was confirmed. Nothing is
        changed then.

        All runs share one ``settings.request_timeout_s``. Raises as every operation does; UnavailableError also if what
        the function reads was changed in every run; QuotaExceededError and LeaseExpiredError as ``txn`` does.
        """
        return await run_transaction(self._replicator, self._propose, self._prefix, fn, args)

    # -- reads that wait -----------------------------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None, *, revision: int | None = None) -> Any:
        """The value under a key, or ``default``: linearizable, from any peer.

        With a ``revision``, the value at that revision. The past does not change, so this needs no other peer, unless
        this replica has not reached the revision. Raises CompactedError for a revision below the retained history, and
        FutureRevisionError for one that does not exist yet. Never raises OutcomeUnknownError. Cancelling it has no
        effect on the map.
        """
        self._key(key)
        if revision is None:
            await self._replicator.barrier()
            return self._read(key, default)
        await self._reach(check_count("revision", revision, 0))
        record = self._keyspace().get_at(self._prefix + key, revision)
        return default if record is None else decode_value(value_of(record))

    async def compact(self, revision: int) -> int:
        """Delete the history below a revision, on every peer, and return the oldest revision that can still be read.

        Rarely needed: the leader limits the history by ``settings.history_revisions``, ``history_bytes_max`` and
        ``history_age_s``. The revision itself can still be read, and watched from; earlier ones raise CompactedError.
        The present state does not change. Iterators that exist continue, and so do watches that keep up. In a scope,
        too, it compacts the whole map. Raises FutureRevisionError for a revision that does not exist yet.
        """
        await self._reach(check_count("revision", revision, 0))
        return commands.decode_compact_result(await self._run(commands.encode_compact(revision)))

    async def barrier(self) -> None:
        """Return when this replica has applied everything that was committed before the call.

        Synchronous reads after it are at least as new as that. Raises UnavailableError if no leader has answered in
        time. Cancelling it has no effect on the map.
        """
        await self._replicator.barrier()

    # -- watches -------------------------------------------------------------------------------------------------------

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
    ) -> AbstractAsyncContextManager[Watch]:
        """Every committed change of the keys that begin with ``prefix``: once, in revision order, without a gap.

        ::

            async with store.watch("feature/", since=bookmark) as changes:
                async for change in changes:
                    ...

        From the moment when the block is entered, no change is missed: not by a change of leader, not by a snapshot
        that this replica installs, and not by a restart with ``since=`` the last revision that was processed.

        Args:
            prefix: "" for all keys (of the scope).
            key: this key only; not together with a prefix or range.
            start: only keys from this one on. With ``stop`` or ``prefix``, all conditions must hold.
            stop: only keys below this one.
            kinds: only changes of these kinds, as in ``{"delete", "expire"}``; all by default. The state of
                ``snapshot`` consists of puts.
            previous: whether to set ``Change.previous`` and ``Change.previous_entry``. Without it they are None, which
                saves their decoding.
            progress: whether to add marks: changes of kind "progress". All changes up to the revision of a mark come
                before it. There is one at the end of the state, one at the end of the history, and one when there was
                no change for ``settings.watch_progress_interval_s`` while other keys were changed. The revision of a
                mark can be used for ``since=``, and stays within the history. :meth:`Watch.request_progress` requests a
                single mark.
            coalesce: whether to keep only the newest of the waiting changes of each key. It has its own revision, and
            as
                ``previous`` the value before the oldest of them (``created`` likewise). So many changes of few keys
                never make a reader lag. Revisions still ascend, but a reader may see a part of an ``update`` whose
                other keys were changed again.
            since: begin after this revision, with changes from the retained history. If this replica has not reached
            it,
                entering the block waits for that. By default the watch begins when the block is entered.
            snapshot: begin with the state at the time when the block is entered: as puts without a previous value, in
                key order, all with the revision of that state. Later changes follow. Not together with ``since``.
            buffer: how many changes may wait for the reader; a single revision may be larger.

        Raises:
            CompactedError: when the block is entered, ``since`` is below the retained history; or from the iterator,
            the
                reader was so slow that the next changes are no longer retained.
            LaggedError: from the iterator: the buffer was full. A watch with ``since=error.revision`` continues without
                a gap.
            ConfigurationError: arguments contradict each other; or, when the block is entered, ``settings.watches_max``
                watches are open in this process.
            FutureRevisionError: when the block is entered, the revision ``since`` does not exist yet.
            ClusterClosedError: when the block is entered, or from the iterator, which never ends without an error.
        """
        selection = select(self._prefix, prefix, key, start, stop, kinds)
        options = WatchOptions(selection, self._prefix, check_count("buffer", buffer, 1), previous, progress, coalesce)
        _check_beginning(since, snapshot)
        return self._watching(options, since, snapshot)

    @contextlib.asynccontextmanager
    async def _watching(self, options: WatchOptions, since: int | None, snapshot: bool) -> AsyncGenerator[Watch]:
        self.check_thread()
        await self._reach_bookmark(since)
        self._check_retained(since)
        watch = self._hub.open(options, since=since, snapshot=snapshot)
        try:
            yield watch
        finally:
            watch.close()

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
        """Call ``callback(change)`` for each change, as :meth:`watch` would give it, from this call on.

        Both callbacks may be plain or async functions. They run in a task of the subscription, one call at a time, in
        order. A slow callback delays nothing else. If it raises, the error is logged, ``on_error`` is called with it,
        and the next change follows: a change is never repeated. With ``snapshot=True`` the state at this call comes
        first.

        If the callback does not keep up, ``on_error`` gets a LaggedError, and the changes follow from the retained
        history. If they are no longer retained, ``on_error`` gets a CompactedError, and changes are missed. The
        subscription then continues from the oldest retained revision, ``error.revision``; with ``snapshot=True``, with
        the present state, so ``on_error`` should discard the former one. The subscription ends with the cluster, or by
        its ``cancel()``.

        Raises CompactedError for a ``since`` below the retained history, ConfigurationError as ``watch`` does, and
        ClusterClosedError. This call cannot wait to find out whether the revision ``since`` exists. If it does not,
        ``on_error`` gets the FutureRevisionError, it is logged, and the subscription ends.
        """
        selection = select(self._prefix, prefix, key, start, stop, kinds)
        options = WatchOptions(selection, self._prefix, check_count("buffer", buffer, 1), previous, progress, coalesce)
        _check_beginning(since, snapshot)
        if not callable(callback):
            raise ConfigurationError(f"callback must be callable, not {callback!r}")
        self._hub.check_open()
        self.check_thread()
        self._check_retained(since)

        def open_watch(since: int | None, snapshot: bool) -> Watch:
            return self._hub.open(options, since=since, snapshot=snapshot)

        async def reach() -> None:
            await self._reach_bookmark(since)

        subscription = Subscription(open_watch, reach, since, snapshot, callback, on_error, self._replicator)
        self._replicator.start_soon(subscription._run, f"subscription to {selection}")
        return subscription

    async def _reach_bookmark(self, since: int | None) -> None:
        """Wait until this replica has this revision, also while there is no leader.

        Raises FutureRevisionError if the revision does not exist.
        """
        while True:
            with contextlib.suppress(UnavailableError):
                return await self._reach(since or 0)

    async def _reach(self, revision: int) -> None:
        """Return when this replica has a revision. Raises FutureRevisionError and UnavailableError."""
        self.check_thread()
        if revision <= self._keyspace().revision:
            await trio.lowlevel.checkpoint()
            return
        await self._replicator.barrier()
        newest = self._keyspace().revision
        if revision > newest:
            raise FutureRevisionError(f"revision {revision} is in the future: the newest is {newest}", newest)

    def _check_retained(self, since: int | None) -> None:
        floor = self._keyspace().floor
        if since is not None and since < floor:
            raise CompactedError(
                f"the changes since revision {since} are no longer retained, the history begins at {floor}:"
                " read the present state, for example with snapshot=True",
                floor,
            )

    # -- leases --------------------------------------------------------------------------------------------------------

    def lease(self, ttl_s: float = 10.0) -> AbstractAsyncContextManager[Lease]:
        """Hold a lease for a block: keys that are put with it are deleted when the block ends or this process dies.

        ::

            async with store.lease(ttl_s=10) as lease:
                await store.put("services/a", "10.0.0.1:80", lease=lease)
                ...

        The lease is kept alive in the background, also across changes of leader. The holder counts from sending the
        last request that was answered, and uses nine tenths of the granted time. If that time is up, because the
        cluster did not answer, the body is cancelled *before* the cluster deletes the keys, and the block raises
        LeaseExpiredError. It raises the same if the lease was revoked elsewhere. A process that was paused may continue
        after its lease has ended: where that matters, use a fencing token (docs/locks.md).

        Leaving the block revokes the lease, also when the block is cancelled. That takes at most
        ``settings.shutdown_timeout_s``, which blocks that are left one after the other share. If it fails, the lease
        expires by itself. An exception of the body leaves unwrapped. When the cluster closes before the block ends, the
        body is cancelled, the lease is revoked after the body, and the block raises ClusterClosedError. If entering the
        block is cancelled, a lease may be left, which expires.

        Args:
            ttl_s: how long the keys outlive a process that died. At least two heartbeats. With less than three times
                ``settings.election_timeout_s``, a change of leader may end the lease.

        Raises as :meth:`put` when it is entered; QuotaExceededError when there are too many leases.
        """
        return self._leased(ttl_s)

    @contextlib.asynccontextmanager
    @trio.lowlevel.enable_ki_protection
    async def _leased(self, ttl_s: float) -> AsyncGenerator[Lease]:
        self.check_thread()
        sent = trio.current_time()
        lease = Lease(self._replicator, self.revoke_lease, await self.grant_lease(ttl_s), ttl_s, sent)
        self._replicator.shutdown_deadline.answered()
        await self._replicator.hold_lease(lease.id)
        if trio.current_time() - sent > ttl_s / 2:  # the grant took so long that little time is left for the body
            await lease._renew()
        self._replicator.start_soon(lease._keep_alive, f"lease {lease.id}")
        lease_holders = self._replicator.lease_holders
        lease_holders.add(lease.id, lease._stop)
        try:
            with lease._hold(), lease._scope:
                yield lease
        finally:
            error = lease._error()
            try:
                await lease._release()
            finally:
                lease_holders.remove(lease.id)
        if error is not None:
            raise error

    async def grant_lease(self, ttl_s: float, *, id: int | None = None) -> int:  # noqa: A002  # as LeaseStatus.id
        """Grant a lease that you keep alive yourself by :meth:`keep_alive`, and return its id.

        It expires ``ttl_s`` after this call at the earliest. If this is cancelled, a lease may be left, which expires.
        Raises as :meth:`put`, and QuotaExceededError if there are too many leases.

        By default the id is a new one. With ``id=`` you choose it, from 1 to 2**63 - 1, for processes that find a lease
        by a number that they agree on. Raises LeaseExistsError if there is a lease with this id. The id of a lease that
        has ended can be chosen again. The 2**40 ids from 2**48 on cannot be chosen, since the cluster itself grants
        them. Raises UnavailableError while a member runs a version of replikv without chosen ids.
        """
        ttl_ms = self._ttl_ms(ttl_s)
        if id is None:
            return commands.decode_grant_result(await self._run(commands.encode_grant(ttl_ms)))
        if check_count("id", id, 1) > ID_MAX or id in NUMBERS:
            raise ConfigurationError(
                f"the id of a lease must be from 1 to 2**63 - 1, except the 2**40 ids from 2**48 on, not {id}"
            )
        self.check_thread()
        await self._replicator.wait_commands(2)
        if not commands.decode_grant_chosen_result(await self._run(commands.encode_grant_chosen(id, ttl_ms))):
            raise LeaseExistsError(f"there is a lease {id} already: choose another id, or revoke that lease first")
        return id

    async def keep_alive(self, lease: HeldLease | int) -> float:
        """Grant a lease its full time again, and return that, in seconds from the call.

        This writes nothing. Count from before the call, and use a little less, since your clock is not the leader's.
        Raises LeaseExpiredError if the lease has ended, and UnavailableError if the leader has not answered in time.
        The lease may have been kept alive then, as after a cancellation.
        """
        number = lease_id(lease)
        _, ttl_ms, _ = await self._replicator.query_lease(number, renew=True)
        if not ttl_ms:
            raise LeaseExpiredError(no_lease(number))
        return ttl_ms / 1000

    async def revoke_lease(self, lease: HeldLease | int) -> bool:
        """End a lease, delete the keys attached to it, and return whether it was there.

        Up to ``settings.operations_per_command_max`` keys are deleted at one revision. More keys take several steps,
        and from the first one on, no key can be attached to the lease. If this is interrupted, the leader completes it.
        """
        number = lease_id(lease)
        payload = commands.encode_revoke(number)
        begun = False
        while True:
            try:
                step = commands.decode_delete_prefix_result(await self._run(payload))
            except LeaseExpiredError:
                break
            begun = True
            if not step.more:
                break
        self._replicator.lease_revoked(number)
        return begun

    async def time_to_live(self, lease: HeldLease | int) -> LeaseStatus:
        """The remaining time of a lease, as the leader counts, and its keys. Does not keep the lease alive.

        Raises LeaseExpiredError if the lease has ended, and UnavailableError.
        """
        number = lease_id(lease)
        _, ttl_ms, left_ms = await self._replicator.query_lease(number, renew=False)
        if not ttl_ms:
            raise LeaseExpiredError(no_lease(number))
        await self._replicator.barrier()
        prefix = self._prefix
        keys = tuple(key[len(prefix) :] for key in self._keyspace().attachments.keys(number) if key.startswith(prefix))
        return LeaseStatus(number, ttl_ms / 1000, left_ms / 1000, keys)

    def leases(self) -> list[int]:
        """The ids of all leases, ascending. In scopes, too, those of the whole cluster.

        A local read, as :meth:`keys`. A lease that is being revoked is left out.
        """
        self._replicator.check_open()
        table = self._replicator.replica.map.leases.table
        return sorted(lease for lease in list(table) if table.get(lease))  # a list: another thread may call this

    async def attach(self, key: str, lease: HeldLease | int) -> bool:
        """Attach a key to this lease instead of its former one, and return whether the key was there. Its value stays.

        Takes a revision, unless the key has this lease already. Raises as :meth:`put`.
        """
        payload = commands.encode_attach(self._key(key), lease_id(lease))
        return commands.decode_outcome_result(await self._run(payload)).done

    async def detach(self, key: str) -> bool:
        """Detach a key from its lease, so that the key stays when that ends. Returns whether the key was there."""
        payload = commands.encode_attach(self._key(key), 0)
        return commands.decode_outcome_result(await self._run(payload)).done

    async def _lease(self, lease: HeldLease | int | None) -> int:
        """As :func:`lease_id`, for commands that are older than leases.

        Before the first UPGRADE there are no leases, and such a command must not name one: members that do not know
        leases would apply it, and the others would reject it.
        """
        number = lease_id(lease)
        if number and not self._replicator.replica.cluster_settings.versions.commands:
            await self._replicator.barrier()  # perhaps only this replica has not applied the UPGRADE
            if not self._replicator.replica.cluster_settings.versions.commands:
                raise LeaseExpiredError(no_lease(number))
        return number

    def _ttl_ms(self, ttl_s: Any) -> int:
        least = 2 * self._settings.heartbeat_interval_s
        if isinstance(ttl_s, bool) or not isinstance(ttl_s, int | float) or not least <= ttl_s <= TTL_MS_MAX / 1000:
            rule = f"must be a number of seconds from {least:g} (two heartbeats) to {TTL_MS_MAX // 1000}, not {ttl_s!r}"
            raise with_cli_message(ConfigurationError(f"ttl_s {rule}"), f"--ttl {rule}")
        return math.ceil(ttl_s * 1000)

    # -- from a payload to its result ----------------------------------------------------------------------------------

    def _key(self, key: str) -> bytes:
        if type(key) is not str:
            key = check_key(key)
        return encode_key(self._prefix + key, self._key_bytes_max)

    def _value(self, key: str, value: Any) -> bytes:
        try:
            return encode_value(value, self._value_bytes_max)
        except EncodingError as exc:
            raise type(exc)(f"a value for {key!r:.100} cannot be stored: {exc}") from exc

    def _operations_max(self) -> int:
        """Changes in one command: the limit of the cluster, which may differ from the settings of this peer."""
        return self._replicator.replica.cluster_settings.limits.operations

    def _check_count(self, count: int) -> None:
        """Raise ValueTooLargeError for an update of too many keys."""
        limit = self._operations_max()
        if count > limit:
            raise ValueTooLargeError(
                f"an update of {count} keys, at most {limit} are atomic: split it, or raise operations_per_command_max"
            )

    def _check_size(self, size: int) -> None:
        limit = self._settings.command_bytes_max
        if size > limit:
            raise ValueTooLargeError(f"the command takes more than {limit} bytes: split it, or raise command_bytes_max")

    async def _run(self, payload: bytes) -> bytes:
        result = await self._propose(MAP, payload)
        if result[0]:
            raise refusal(result)
        return result[1:]


def _check_beginning(since: int | None, snapshot: bool) -> None:
    if since is not None:
        check_count("since", since, 0)
        if snapshot:
            raise ConfigurationError("snapshot=True begins with the present state, since= with the past: choose one")
