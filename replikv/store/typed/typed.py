"""A typed view of the map, whose operations take and return instances of one class instead of plain data."""

import dataclasses
import inspect
import operator
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, overload

from replikv.errors import ConfigurationError, SchemaError
from replikv.machine.record import Record, mod_revision_of, value_of
from replikv.machine.values import decode_value
from replikv.process.callers import repeatable
from replikv.store.arguments import RAISE, check_count, check_mapping
from replikv.store.change import Change, Kind
from replikv.store.entry import ABSENT, Entry, entry_of
from replikv.store.equality import same_values
from replikv.store.leases import KEEP, HeldLease
from replikv.store.reads import LocalMap, LocalReads
from replikv.store.scans import Scan
from replikv.store.typed.schema import Schema
from replikv.store.typed.unknown_fields import with_unknown_fields
from replikv.store.views import Items, Rows, Values
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.selection import select
from replikv.store.watches.subscriptions import Relay, Subscription, name_of
from replikv.store.watches.watch import Watch, WatchOptions

if TYPE_CHECKING:
    from replikv.store.store import Store

__all__ = ["TypedChange", "TypedEntry", "TypedStore", "TypedWatch", "typed_rows", "with_value"]


_MISSING = sentinel("_MISSING")
"""Sentinel default for untyped reads, used to detect a missing key."""


@dataclass(frozen=True, slots=True)
class TypedEntry[T](Entry):
    """An :class:`Entry` whose value is an instance of the typed store's class."""

    value: T


@dataclass(frozen=True, slots=True)
class TypedChange[T](Change):
    """A :class:`Change` whose values are instances of the typed store's class.

    ``previous`` is also None if the previous value did not match the schema. That error was already reported for the
    change that wrote the value.
    """

    value: T | None
    previous: T | None
    entry: TypedEntry[T] | None = dataclasses.field(default=None, repr=False, compare=False)
    previous_entry: TypedEntry[T] | None = dataclasses.field(default=None, repr=False, compare=False)


class StoreCall(Protocol):
    """Calls an async method of the untyped store in the peer's event loop."""

    def __call__[**P, T](
        self, method: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[T]: ...


class TypedStore[T](LocalReads):
    """A view of the keys under a prefix, in which all values have the same class. Created by :meth:`Store.typed`.

    It behaves like a :class:`Store` with keys relative to the prefix. Any operation that takes or returns a value
    raises SchemaError if the value does not match the class's schema, in which case a write proposes nothing. The error
    names the key, the field, the expected type and the value. Use :attr:`untyped` to inspect or repair the stored data.
    A value is also invalid if it lacks a required field, has an unknown field, or fails the class's own validators.

    Type checkers know the value type. Each write stores the whole object, so split large objects over several keys if
    their fields change independently. To use the map in :meth:`Store.transact`, call :meth:`Transaction.typed`.

    :meth:`items`, :meth:`values`, :meth:`entries`, :meth:`watch` and :meth:`subscribe` accept an ``on_error`` callback.
    Each invalid value is then skipped, and its SchemaError is passed to the callback. Except in :meth:`subscribe`, the
    callback must be a regular function, and an exception that it raises propagates to the reader. :meth:`keys` and
    ``in`` do not validate values.

    With ``ignore_unknown=True``, :meth:`compare_and_set`, :meth:`replace` and transactions keep the fields that the
    class does not define, at any depth, if the stored record is valid and has this map's schema version. An item of a
    list or set keeps its fields if it is unchanged, or has the same ``id`` field. If an item without a unique ``id`` is
    gone and another is new, the write raises SchemaError, because the fields could end up in the wrong item.

    Every read builds a new object, which is slower than reading the plain dict. On a hot path, keep the object, and
    replace it when :meth:`subscribe` reports a change.

    The fields of a dataclass or attrs class can have the following annotations. Any other annotation makes
    :meth:`Store.typed` raise ConfigurationError.

    - None, bool, int, float, str, bytes, datetime, date, Decimal and UUID are stored unchanged, and the value must have
      exactly that type. As an exception, a float field accepts an int that a float can represent exactly.
    - time, timedelta, Path, ZoneInfo, the ``ipaddress`` classes and pydantic's URLs are stored as str. A time may have
      a UTC offset, but not a named zone.
    - An enum or ``Literal`` is stored as its value.
    - ``list[T]`` and tuples are stored as a list, and ``dict[K, V]`` and ``frozendict[K, V]`` as a dict.
    - ``set[T]`` and ``frozenset[T]`` are stored as a set, or as a sorted list if ``T`` is a class with fields.
    - A nested dataclass or attrs class is stored as a dict of its fields, and has no schema version of its own. A class
      may refer to itself.
    - A union is stored according to the type of the value. Its members must have different stored types, so a union of
      two classes, or of str and a string enum, is not allowed. The exception is a union of one IPv4 class and one IPv6
      class, such as ``IPv4Address | IPv6Address``.
    - ``Any``, and ``list`` or ``dict`` without parameters, accept any plain data without validation.
    - An alias stands for its type. It may be generic, but must not refer to itself, other than through a class.

    A field with a default may be missing from the stored data. Fields with ``init=False`` are not stored. An instance
    of a subclass raises SchemaError, because it would be read back as the base class.

    A datetime is stored with its UTC offset but without its time zone, so arithmetic on the value that you read back
    ignores daylight saving time. To restore the zone, annotate the field as
    ``Annotated[datetime, ZoneInfo("Europe/Berlin")]``. If each object has its own zone, store the zone's name in
    another field, and call ``astimezone()``.

    Pydantic 2 models and msgspec Structs are converted by their own libraries. To keep validation strict, each value is
    also converted back and compared with the original, which doubles the cost. A write therefore raises SchemaError if
    a validator would change the value, for example by stripping whitespace, so normalise it first. Sets in a Struct are
    stored as sorted lists. Computed fields are computed again on every read, and ignored in comparisons. A model must
    accept its own ``model_dump(by_alias=True)``, so an excluded field needs a default, which is what a read returns.

    Every write first reads its value back, which runs the class's validators. A validator whose verdict changes over
    time, such as ``FutureDatetime``, can still reject the value in a later read.

    Validators run in the thread and context of the code that reads or writes the value, and no timeout interrupts them.
    For a subscription, that code is the callback. A watch runs them in the peer's thread, and again in its reader's if
    they fail there. On asyncio and threads, prefer a subscription if they are slow. An ``Exception`` that a signal
    handler raises during a conversion is handled like one from a validator or a computed field, so derive it from
    ``BaseException`` if it must reach your code unchanged.
    """

    __slots__ = ("_call", "_schema", "_store")

    def __init__(self, store: "Store", schema: Schema[T], call: StoreCall = operator.call) -> None:  # noqa: UP037
        super().__init__(store._link, store._prefix)
        self._store = store
        self._schema = schema
        self._call = call

    def __repr__(self) -> str:
        return f"<TypedStore {self._prefix!r} of {self._schema.record_class.__qualname__}>"

    @property
    def untyped(self) -> "Store":  # noqa: UP037
        """A view of the same keys that returns the plain data as stored."""
        return self._store

    def scoped(self, prefix: str) -> TypedStore[T]:
        """Return a typed view of the same class, restricted to the keys under an additional prefix."""
        return TypedStore(self._store.scoped(prefix), self._schema)

    def _typed_store(self) -> TypedStore[T]:
        """Implement :class:`TypedMap`."""
        return self

    # -- the local replica ---------------------------------------------------------------------------------------------

    def __getitem__(self, key: str) -> T:
        """Return a copy of a key's value from the local replica.

        Raises KeyError if the key is missing, and SchemaError if its value does not match the schema.
        """
        return self._schema.decode(key, self._store[key])

    @property
    def local(self) -> LocalMap[T]:
        """The local replica as a read-only :class:`collections.abc.Mapping`, whose ``get`` is a synchronous read."""
        return LocalMap(self)

    def entry(self, key: str) -> TypedEntry[T]:
        """Return a key's value and revision metadata.

        Raises KeyError if the key is missing, and SchemaError if its value does not match the schema.
        """
        return self._typed_entry(self._store.entry(key))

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
        """Return a view of ``(key, value)`` pairs in key order. See :meth:`Store.keys` for the arguments.

        Values that do not match the schema are skipped and reported to ``on_error``, but still count towards ``limit``.
        Without ``on_error``, the first such value raises SchemaError and ends the iteration.
        """
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Items(typed_rows(scan, self._prefix, lambda key, record: (key, self._decode(key, record)), on_error))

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
        """Return a view of the values in key order. Takes the same arguments as :meth:`items`."""
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Values(typed_rows(scan, self._prefix, self._decode, on_error))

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
    ) -> Values[TypedEntry[T]]:
        """Return a view of each key's :meth:`entry`, in key order. Takes the same arguments as :meth:`items`."""
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Values(
            typed_rows(scan, self._prefix, lambda key, record: self._typed_entry(entry_of(key, record)), on_error)
        )

    def _decode(self, key: str, record: Record) -> T:
        return self._schema.decode(key, decode_value(value_of(record)))

    def _typed_entry(self, entry: Entry) -> TypedEntry[T]:
        return with_value(entry, self._schema.decode(entry.key, entry.value))

    # -- writes --------------------------------------------------------------------------------------------------------

    async def put(
        self, key: str, value: T, *, lease: HeldLease | int | KEEP | None = None, ttl_s: float | None = None
    ) -> int:
        """Set a key to an instance of the class, and return the revision of the change. See :meth:`Store.put`.

        This replaces the whole record, including any fields that ``ignore_unknown`` hides.
        """
        return await self._call(self._store.put, key, self._schema.encode(key, value), lease=lease, ttl_s=ttl_s)

    async def delete(self, key: str) -> bool:
        """Delete a key, even if its value does not match the schema, and return whether it existed."""
        return await self._store.delete(key)

    async def delete_prefix(self, prefix: str) -> int:
        """Delete every key that starts with ``prefix``, and return the number of keys deleted.

        The stored values do not need to match the schema. See :meth:`Store.delete_prefix`.
        """
        return await self._store.delete_prefix(prefix)

    @overload
    async def pop(self, key: str) -> T: ...
    @overload
    async def pop[D](self, key: str, default: D) -> T | D: ...
    async def pop(self, key: str, default: Any = RAISE) -> Any:
        """Delete a key and return its value. If the key is missing, return ``default`` if given, or raise KeyError.

        A value that does not match the schema is still deleted, and is available as ``SchemaError.value``.
        """
        plain = await self._call(self._store.pop, key, _MISSING)
        if plain is not _MISSING:
            return self._schema.decode(key, plain)
        if default is RAISE:
            raise KeyError(key)
        return default

    async def setdefault(
        self, key: str, value: T, *, lease: HeldLease | int | None = None, ttl_s: float | None = None
    ) -> T:
        """Set a key only if it does not exist, and return the key's resulting value. See :meth:`Store.setdefault`."""
        plain = self._schema.encode(key, value)
        return self._schema.decode(key, await self._call(self._store.setdefault, key, plain, lease=lease, ttl_s=ttl_s))

    async def compare_and_set(
        self,
        key: str,
        expected: T | ABSENT,
        value: T | ABSENT,
        *,
        lease: HeldLease | int | KEEP | None = None,
        ttl_s: float | None = None,
    ) -> bool:
        """Set a key only if its current value equals ``expected``, and return whether it was set.

        Two values are equal if their stored fields are equal. A value read from this store therefore equals the stored
        one, whichever schema version it was stored with. See :meth:`Store.compare_and_set`.

        The exception is a record that lacks a field whose ``default_factory`` returns a new value each time, such as
        ``uuid4``. Every read then gives the field a different value, so the comparison always fails. For such a record,
        read it with ``entry(key)``, and call ``replace(key, entry.value, revision=entry.mod_revision, lease=KEEP)``.
        """
        old = None if expected is ABSENT else self._schema.encode(key, expected, is_written=False)
        new = ABSENT if value is ABSENT else self._schema.encode(key, value)
        if old is None:
            return await self._call(self._store.compare_and_set, key, ABSENT, new, lease=lease, ttl_s=ttl_s)
        tried = self._as_stored(key, old)
        while True:
            # The comparison covers the unknown fields too, so it fails if they have changed.
            merged = new if new is ABSENT or tried is old else with_unknown_fields(self._schema, key, tried, new)
            if await self._call(self._store.compare_and_set, key, tried, merged, lease=lease, ttl_s=ttl_s):
                return True
            # This replica has now caught up, and may have received another stored form of the expected value.
            if (stored := self._as_stored(key, old)) is old or same_values(stored, tried):
                return False
            tried = stored

    async def replace(
        self,
        key: str,
        value: T,
        *,
        revision: int,
        lease: HeldLease | int | KEEP | None = None,
        ttl_s: float | None = None,
    ) -> bool:
        """Set a key only if its ``mod_revision`` still equals ``revision``, and return whether it was set.

        See :meth:`Store.replace`.
        """
        new = self._schema.encode(key, value)
        if self._schema.ignore_unknown:
            # The revision may come from another process. Its unknown fields can only be kept once they are here.
            if self.revision < check_count("revision", revision, 0):
                await self._call(self._store.barrier)
                if self.revision < revision:
                    return False
            if (record := self._record(key)) is not None and mod_revision_of(record) == revision:
                new = with_unknown_fields(self._schema, key, decode_value(value_of(record)), new)
        return await self._call(self._store.replace, key, new, revision=revision, lease=lease, ttl_s=ttl_s)

    async def update(
        self, mapping: Mapping[str, T] | Iterable[tuple[str, T]], *, lease: HeldLease | int | KEEP | None = None
    ) -> int:
        """Set several keys atomically, and return the revision of the change.

        If any value does not match the schema, nothing is written. See :meth:`Store.update`.
        """
        mapping = check_mapping(mapping)
        self._store._check_count(len(mapping))
        plain = {key: self._schema.encode(key, value) for key, value in mapping.items()}
        return await self._call(self._store.update, plain, lease=lease)

    def _as_stored(self, key: str, plain: dict[str, Any]) -> dict[str, Any]:
        """Return the data stored under the key if it decodes to the same value as ``plain``, and otherwise ``plain``.

        The two can differ, because the stored data may use an older schema version, omit a field that has a default, or
        contain an ignored or computed field.
        """
        try:
            stored: dict[str, Any] = self._store[key]
            return stored if self._schema.matches(key, stored, plain) else plain
        except KeyError, SchemaError:  # the key is missing, or its value does not match the schema
            return plain

    # -- linearizable reads --------------------------------------------------------------------------------------------

    @overload
    async def get(self, key: str, default: None = None, *, revision: int | None = None) -> T | None: ...
    @overload
    async def get[D](self, key: str, default: D, *, revision: int | None = None) -> T | D: ...
    @repeatable
    async def get(self, key: str, default: Any = None, *, revision: int | None = None) -> Any:
        """Return a key's value, or ``default`` if the key is missing. The read is linearizable; see :meth:`Store.get`.

        A cancelled call has no side effects.
        """
        plain = await self._call(self._store.get, key, _MISSING, revision=revision)
        return default if plain is _MISSING else self._schema.decode(key, plain)

    @repeatable
    async def ttl(self, key: str) -> float | None:
        """Return the seconds until a key expires, or None if the key is missing or permanent.

        The value does not need to match the schema. A cancelled call has no side effects. See :meth:`Store.ttl`.
        """
        return await self._store.ttl(key)

    @repeatable
    async def barrier(self) -> None:
        """Wait until this replica has applied everything that was committed before the call.

        A cancelled call has no side effects. See :meth:`Store.barrier`.
        """
        await self._store.barrier()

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
        buffer: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> TypedWatch[T]:
        """Watch the keys that start with ``prefix``, receiving typed changes. See :meth:`Store.watch` for the options.

        Changes whose values do not match the schema are skipped and reported to ``on_error``. Without ``on_error``, the
        iterator raises SchemaError for such a change, and you can keep iterating to get the next one.
        """
        _check_on_error(on_error)
        selection = select(self._prefix, prefix, key, start, stop, kinds)
        options = WatchOptions(selection, self._prefix, buffer, previous, progress, coalesce)
        return TypedWatch(self._store._hub, options, since, snapshot, self._narrow, on_error)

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
        buffer: int | None = None,
        on_error: Callable[[Exception], object] | None = None,
    ) -> Subscription:
        """Call ``callback(change)`` with a typed change for every change from now on. See :meth:`Store.subscribe`.

        If a change's value does not match the schema, ``on_error`` receives a SchemaError. Like every subscription
        error, it is also logged.
        """
        if not callable(callback):
            raise ConfigurationError(f"callback must be callable, not {callback!r}")

        def narrowed(change: Change) -> object:
            return callback(self._narrow(change))

        narrowed.__module__, narrowed.__qualname__ = "", name_of(callback)  # for the notice about a hung callback
        return self._store.subscribe(
            Relay(lambda changes, when_needed: callback.each(map(self._narrow, changes), when_needed), callback.name)
            if isinstance(callback, Relay)
            else narrowed,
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
            on_error=on_error,
        )

    def _narrow(self, change: Change) -> TypedChange[T]:
        decode = self._schema.decode
        value = decode(change.key, change.value) if change.kind == "put" else None
        try:
            previous = None if change.previous is None else decode(change.key, change.previous)
        except SchemaError:
            previous = None
        new = None if change.entry is None or value is None else with_value(change.entry, value)
        old = None if change.previous_entry is None or previous is None else with_value(change.previous_entry, previous)
        return TypedChange(
            change.key, value, previous, change.revision, change.kind, change.created, change.last, new, old
        )


class TypedWatch[T](Watch[TypedChange[T]]):
    """An async iterator of typed changes, as yielded by :meth:`TypedStore.watch`. See :class:`Watch`."""

    def __init__(
        self,
        hub: WatchHub,
        options: WatchOptions,
        since: int | None,
        snapshot: bool,
        narrow: Callable[[Change], TypedChange[T]],
        on_error: Callable[[SchemaError], object] | None,
    ) -> None:
        super().__init__(hub, options, since, snapshot)
        self._narrow = narrow
        self._on_error = on_error

    def take_nowait(self) -> TypedChange[T]:
        """Like :meth:`Watch.take_nowait`, but raise SchemaError if the change's value does not match the schema."""
        return self._narrow(super().take_nowait())

    async def __anext__(self) -> TypedChange[T]:
        while True:
            change = await super().__anext__()
            try:
                return self._narrow(change)
            except SchemaError as exc:
                if self._on_error is None:
                    raise
                self._on_error(exc)


def typed_rows[Typed](
    stored: Scan | dict[str, bytes],
    scope: str,
    decode: Callable[[str, Any], Typed],
    on_error: Callable[[SchemaError], object] | None,
) -> Rows[Typed]:
    """Return the contents of a view that decodes each record or value, and passes invalid ones to ``on_error``."""
    _check_on_error(on_error)
    decoded = partial(_decoded, len(scope), decode)
    quietly = None if on_error is None else partial(decoded, lambda _: None)
    return Rows(stored, scope, partial(decoded, on_error), quietly)


def _decoded[Typed](
    scope_length: int,
    decode: Callable[[str, Any], Typed],
    on_error: Callable[[SchemaError], object] | None,
    rows: Iterable[tuple[str, Any]],
) -> Generator[Typed]:
    """Decode each item. Pass each SchemaError to ``on_error``, or raise the first one if there is no callback."""
    for key, record in rows:
        try:
            typed = decode(key[scope_length:], record)
        except SchemaError as exc:
            if on_error is None:
                raise
            on_error(exc)
        else:
            yield typed


def _check_on_error(on_error: object) -> None:
    """Raise ConfigurationError unless ``on_error`` is None or a synchronous function."""
    if on_error is not None and (not callable(on_error) or inspect.iscoroutinefunction(on_error)):
        raise ConfigurationError(
            f"on_error must be a regular (non-async) function that takes a SchemaError, not {on_error!r:.100}"
        )


def with_value[T](entry: Entry, value: T) -> TypedEntry[T]:
    """Return a typed copy of the entry with the given value."""
    return TypedEntry(entry.key, value, entry.create_revision, entry.mod_revision, entry.version, entry.lease)
