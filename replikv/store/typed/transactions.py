"""A typed map inside a transaction."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Protocol, overload

from replikv.errors import SchemaError
from replikv.machine.values import decode_value
from replikv.store.leases import KEEP, HeldLease
from replikv.store.typed.schema import Schema
from replikv.store.typed.typed import TypedEntry, TypedStore, typed_rows, with_value
from replikv.store.typed.unknown_fields import with_unknown_fields
from replikv.store.views import Items, Keys, Values

if TYPE_CHECKING:
    from replikv.store.transact import Transaction

__all__ = ["TypedMap", "TypedTransaction"]


class TypedMap[T](Protocol):
    """A ``TypedStore`` of any of the three APIs."""

    def _typed_store(self) -> TypedStore[T]: ...


class TypedTransaction[T]:
    """A typed map as a transaction function sees it. Created by :meth:`Transaction.typed`.

    It behaves like the :class:`Transaction`, whose reads and writes it shares, but keys are relative to the typed map's
    prefix and values are instances of its class. Values are validated and upgraded as in a :class:`TypedStore`, so any
    method that takes or returns one can raise SchemaError. The class's validators run inside the transaction function.
    """

    __slots__ = ("_schema", "_tx")

    def __init__(self, tx: "Transaction", schema: Schema[T]) -> None:  # noqa: UP037
        self._tx = tx
        self._schema = schema

    # -- reads ---------------------------------------------------------------------------------------------------------

    @overload
    def get(self, key: str, default: None = None) -> T | None: ...
    @overload
    def get[D](self, key: str, default: D) -> T | D: ...
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if the key does not exist."""
        data = self._tx._value(key)
        return default if data is None else self._decode(key, data)

    def __getitem__(self, key: str) -> T:
        """Return a copy of a key's value. Raise KeyError if the key does not exist."""
        return self._schema.decode(key, self._tx[key])

    def __contains__(self, key: object) -> bool:
        """Return whether the key exists, without validating its value."""
        return key in self._tx

    def __iter__(self) -> Iterator[str]:
        """Iterate over all keys in order. This counts as a read of the whole typed map."""
        return iter(self._tx)

    def entry(self, key: str) -> TypedEntry[T]:
        """Return a key's value along with its revisions. See :meth:`Transaction.entry`."""
        entry = self._tx.entry(key)
        return with_value(entry, self._schema.decode(key, entry.value))

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Keys:
        """Return a view of the keys in order, without validating their values. See :meth:`Transaction.keys`."""
        return self._tx.keys(prefix, start=start, stop=stop, reverse=reverse, limit=limit)

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> Items[T]:
        """Like :meth:`keys`, but yield key-value pairs. ``on_error`` works as in :meth:`TypedStore.items`."""
        found = self._tx._scan(prefix, start, stop, reverse, limit)
        return Items(typed_rows(found, self._tx._scope, lambda key, data: (key, self._decode(key, data)), on_error))

    def values(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> Values[T]:
        """Like :meth:`items`, but yield only the values."""
        found = self._tx._scan(prefix, start, stop, reverse, limit)
        return Values(typed_rows(found, self._tx._scope, self._decode, on_error))

    def _decode(self, key: str, data: bytes) -> T:
        return self._schema.decode(key, decode_value(data))

    # -- writes --------------------------------------------------------------------------------------------------------

    def put(self, key: str, value: T, *, lease: HeldLease | int | KEEP | None = None) -> None:
        """Set a key to an instance of the class when the transaction commits. See :meth:`Transaction.put`.

        With ``ignore_unknown=True``, this keeps the stored fields that the class does not define, and therefore counts
        as a read. To discard them, delete the key first.
        """
        plain = self._schema.encode(key, value)
        if self._schema.ignore_unknown:  # otherwise, the write needs no read
            plain = with_unknown_fields(self._schema, key, self._tx.get(key), plain)
        self._tx.put(key, plain, lease=lease)

    def delete(self, key: str) -> bool:
        """Delete a key, even if its value does not match the schema. See :meth:`Transaction.delete`."""
        return self._tx.delete(key)
