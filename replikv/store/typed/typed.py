"""The map with values of one class: the same operations, with objects instead of plain data."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

from replikv.errors import ConfigurationError, EncodingError, SchemaError
from replikv.store.arguments import RAISE
from replikv.store.change import Change, Kind
from replikv.store.entry import ABSENT, Absent, Entry
from replikv.store.equality import same_values
from replikv.store.leases import HeldLease, Keep
from replikv.store.reads import LocalReads
from replikv.store.typed.schema import Schema
from replikv.store.watches.subscriptions import Relay, Subscription
from replikv.store.watches.watch import Watch

if TYPE_CHECKING:
    from replikv.store.store import Store

__all__ = ["TypedChange", "TypedEntry", "TypedStore", "TypedWatch"]

T = TypeVar("T")
D = TypeVar("D")
Stored = TypeVar("Stored")
Typed = TypeVar("Typed")

_MISSING: Final = object()
"""The default for reads of the untyped map: stands for a missing key."""


@dataclasses.dataclass(frozen=True, slots=True)
class TypedEntry(Entry, Generic[T]):
    """As :class:`Entry`, with a value of the class."""

    value: T


@dataclasses.dataclass(frozen=True, slots=True)
class TypedChange(Change, Generic[T]):
    """As :class:`Change`, with values of the class.

    ``previous`` is also None if the value before did not fit the class. The change that put it has raised the error.
    """

    value: T | None
    previous: T | None
    entry: TypedEntry[T] | None = dataclasses.field(default=None, repr=False, compare=False)
    previous_entry: TypedEntry[T] | None = dataclasses.field(default=None, repr=False, compare=False)


class TypedStore(LocalReads, Generic[T]):
    """The keys under a prefix, with values of one class: made by :meth:`Store.typed`.

    Everything is as in :class:`Store`, with keys relative to the prefix. Each operation that takes or returns a value
    raises SchemaError if the value does not fit the class. A put proposes nothing then. The error names the key, the
    field, the expected type and the value. ``untyped`` gives access to the stored data, and can correct it.

    ``items``, ``values``, ``entries``, ``watch`` and ``subscribe`` take a function ``on_error``. It is called with the
    SchemaError of each value that does not fit. Such values are left out.
    """

    __slots__ = ("_schema", "_store")

    def __init__(self, store: Store, schema: Schema[T]) -> None:
        super().__init__(store._replicator, store._prefix)
        self._store = store
        self._schema = schema

    def __repr__(self) -> str:
        return f"<TypedStore {self._prefix!r} of {self._schema.record_class.__qualname__}>"

    @property
    def untyped(self) -> Store:
        """The same keys with plain data, as they are stored."""
        return self._store

    def scoped(self, prefix: str) -> TypedStore[T]:
        """The same class under a longer prefix."""
        return TypedStore(self._store.scoped(prefix), self._schema)

    # -- the local replica ---------------------------------------------------------------------------------------------

    def __getitem__(self, key: str) -> T:
        """The value under a key, the caller's own copy. Raises KeyError, SchemaError."""
        return self._schema.decode(key, self._store[key])

    def entry(self, key: str) -> TypedEntry[T]:
        """The value with its revisions. Raises KeyError, SchemaError."""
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
    ) -> Iterator[tuple[str, T]]:
        """As :meth:`Store.items`. ``limit`` includes values that do not fit.

        Without ``on_error``, the iterator raises SchemaError at the first value that does not fit, and ends.
        """
        _check_on_error(on_error)
        pairs = self._store.items(prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision)
        return _decoded(pairs, self._typed_pair, on_error)

    def _typed_pair(self, pair: tuple[str, Any]) -> tuple[str, T]:
        return pair[0], self._schema.decode(*pair)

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
    ) -> Iterator[T]:
        """As :meth:`items`, the values only."""
        pairs = self.items(
            prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision, on_error=on_error
        )
        return (value for _, value in pairs)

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
        _check_on_error(on_error)
        entries = self._store.entries(prefix, start=start, stop=stop, reverse=reverse, limit=limit, revision=revision)
        return _decoded(entries, self._typed_entry, on_error)

    def _typed_entry(self, entry: Entry) -> TypedEntry[T]:
        fields = _fields(entry)
        fields["value"] = self._schema.decode(entry.key, entry.value)
        return TypedEntry(**fields)

    # -- changes -------------------------------------------------------------------------------------------------------

    async def put(
        self, key: str, value: T, *, lease: HeldLease | int | Keep | None = None, ttl_s: float | None = None
    ) -> int:
        """As :meth:`Store.put`."""
        return await self._store.put(key, self._schema.encode(key, value), lease=lease, ttl_s=ttl_s)

    async def delete(self, key: str) -> bool:
        """As :meth:`Store.delete`. The stored value need not fit."""
        return await self._store.delete(key)

    async def delete_prefix(self, prefix: str) -> int:
        """As :meth:`Store.delete_prefix`. The stored values need not fit."""
        return await self._store.delete_prefix(prefix)

    @overload
    async def pop(self, key: str) -> T: ...
    @overload
    async def pop(self, key: str, default: D) -> T | D: ...
    async def pop(self, key: str, default: Any = RAISE) -> Any:
        """As :meth:`Store.pop`. A value that does not fit is deleted, too: ``SchemaError.value`` has it."""
        plain = await self._store.pop(key, _MISSING)
        if plain is not _MISSING:
            return self._schema.decode(key, plain)
        if default is RAISE:
            raise KeyError(key)
        return default

    async def setdefault(self, key: str, value: T, *, lease: HeldLease | int | None = None) -> T:
        """As :meth:`Store.setdefault`."""
        plain = self._schema.encode(key, value)
        return self._schema.decode(key, await self._store.setdefault(key, plain, lease=lease))

    async def compare_and_set(
        self, key: str, expected: T | Absent, value: T | Absent, *, lease: HeldLease | int | Keep | None = None
    ) -> bool:
        """As :meth:`Store.compare_and_set`. Values are equal if their stored fields are.

        So a value that was read from this map equals the stored one, whatever version that is stored in.
        """
        return await self._store.compare_and_set(
            key,
            ABSENT if expected is ABSENT else self._as_stored(key, expected),
            ABSENT if value is ABSENT else self._schema.encode(key, value),
            lease=lease,
        )

    async def replace(self, key: str, value: T, *, revision: int, lease: HeldLease | int | Keep | None = None) -> bool:
        """As :meth:`Store.replace`."""
        return await self._store.replace(key, self._schema.encode(key, value), revision=revision, lease=lease)

    async def update(self, mapping: Mapping[str, T], *, lease: HeldLease | int | Keep | None = None) -> int:
        """As :meth:`Store.update`. If one value does not fit, none is put."""
        if not isinstance(mapping, Mapping):
            raise EncodingError(f"update takes a mapping, not {type(mapping).__qualname__}: make it a dict")
        self._store._check_count(len(mapping))
        plain = {key: self._schema.encode(key, value) for key, value in mapping.items()}
        return await self._store.update(plain, lease=lease)

    def _as_stored(self, key: str, value: T) -> dict[str, Any]:
        """The stored data of the key if it is equal to this value; else the data that a put would store.

        The two may differ: the stored data may be of an older version, lack a field with a default, or have a field
        that is ignored.
        """
        plain = self._schema.encode(key, value)
        try:
            stored: dict[str, Any] = self._store[key]
            again = self._schema.encode(key, self._schema.decode(key, stored))
            return stored if same_values(again, plain) else plain
        except (KeyError, SchemaError):  # no stored value, or one that does not fit
            return plain

    # -- reads that wait -----------------------------------------------------------------------------------------------

    @overload
    async def get(self, key: str, default: None = None, *, revision: int | None = None) -> T | None: ...
    @overload
    async def get(self, key: str, default: D, *, revision: int | None = None) -> T | D: ...
    async def get(self, key: str, default: Any = None, *, revision: int | None = None) -> Any:
        """As :meth:`Store.get`."""
        plain = await self._store.get(key, _MISSING, revision=revision)
        return default if plain is _MISSING else self._schema.decode(key, plain)

    async def barrier(self) -> None:
        """As :meth:`Store.barrier`."""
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
        buffer: int = 1024,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> AbstractAsyncContextManager[TypedWatch[T]]:
        """As :meth:`Store.watch`.

        Without ``on_error``, the iterator raises SchemaError for a change whose value does not fit. Its next step
        continues with the next change.
        """
        _check_on_error(on_error)
        watching = self._store.watch(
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
        )
        return self._watching(watching, on_error)

    @asynccontextmanager
    async def _watching(
        self, watching: AbstractAsyncContextManager[Watch], on_error: Callable[[SchemaError], object] | None
    ) -> AsyncGenerator[TypedWatch[T]]:
        async with watching as watch:
            yield TypedWatch(watch, self._narrow, on_error)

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
        """As :meth:`Store.subscribe`. ``on_error`` gets a SchemaError for each change whose value does not fit.

        The error is logged, too, as all errors of a subscription.
        """
        if not callable(callback):
            raise ConfigurationError(f"callback must be callable, not {callback!r}")

        def narrowed(change: Change) -> object:
            return callback(self._narrow(change))

        return self._store.subscribe(
            Relay(lambda changes: callback.each(map(self._narrow, changes)))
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
        fields = _fields(change)
        fields.update(
            value=value,
            previous=previous,
            entry=_with_value(change.entry, value),
            previous_entry=_with_value(change.previous_entry, previous),
        )
        return TypedChange(**fields)


class TypedWatch(Generic[T]):
    """An async iterator of typed changes, made by ``async with users.watch(...) as changes``; see :class:`Watch`."""

    def __init__(
        self,
        watch: Watch,
        narrow: Callable[[Change], TypedChange[T]],
        on_error: Callable[[SchemaError], object] | None,
    ) -> None:
        self._watch = watch
        self._narrow = narrow
        self._on_error = on_error

    def request_progress(self) -> None:
        """As :meth:`Watch.request_progress`."""
        self._watch.request_progress()

    def take_nowait(self) -> TypedChange[T]:
        """As :meth:`Watch.take_nowait`. Raises SchemaError for a change whose value does not fit."""
        return self._narrow(self._watch.take_nowait())

    def __aiter__(self) -> TypedWatch[T]:
        return self

    async def __anext__(self) -> TypedChange[T]:
        while True:
            change = await anext(self._watch)
            try:
                return self._narrow(change)
            except SchemaError as exc:
                if self._on_error is None:
                    raise
                self._on_error(exc)


def _decoded(
    stored: Iterator[Stored], decode: Callable[[Stored], Typed], on_error: Callable[[SchemaError], object] | None
) -> Iterator[Typed]:
    """Decode each item. ``on_error`` is called for items that do not fit. Without it, the first of them is raised."""
    for each in stored:
        try:
            typed = decode(each)
        except SchemaError as exc:
            if on_error is None:
                raise
            on_error(exc)
        else:
            yield typed


def _check_on_error(on_error: object) -> None:
    """Raise ConfigurationError unless ``on_error`` is None or a plain function."""
    if on_error is not None and (not callable(on_error) or inspect.iscoroutinefunction(on_error)):
        raise ConfigurationError(f"on_error must be a plain function that takes a SchemaError, not {on_error!r:.100}")


def _with_value(entry: Entry | None, value: T | None) -> TypedEntry[T] | None:
    """The entry with a value of the class; None without one."""
    if entry is None or value is None:
        return None
    fields = _fields(entry)
    fields["value"] = value
    return TypedEntry(**fields)


def _fields(record: Entry | Change) -> dict[str, Any]:
    """The fields of a dataclass, not copied."""
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
