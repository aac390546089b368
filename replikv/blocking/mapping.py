"""The ``MutableMapping`` interface of the replicated map, and its views."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from typing import Any, Generic, TypeVar, cast

from replikv.blocking.base import Wrapper
from replikv.store.hints import Hints
from replikv.store.leases import HeldLease, Keep

__all__ = ["Items", "Keys", "Map", "Values"]

WrappedT = TypeVar("WrappedT")
T = TypeVar("T")
V = TypeVar("V")


class Map(Wrapper[WrappedT], Hints, MutableMapping[str, V], Generic[WrappedT, V]):
    """The base class of ``Store`` and ``TypedStore``, which adds the dict methods that only a blocking API can offer.

    ``store[key] = value`` and ``del store[key]`` return once a majority of voters has the change on disk.
    """

    __slots__ = ()

    def __setitem__(self, key: str, value: V) -> None:
        cast("Any", self).put(key, value)

    def __delitem__(self, key: str) -> None:
        if not cast("Any", self).delete(key):
            raise KeyError(key)

    def update(  # type: ignore[override]  # returns the revision
        self,
        mapping: Mapping[str, V] | Iterable[tuple[str, V]] = (),
        *,
        lease: HeldLease | int | Keep | None = None,
        timeout_s: float | None = None,
        **values: V,
    ) -> int:
        """Set several keys atomically and return the revision. Readers never see a partial update.

        This accepts the same arguments as ``dict.update``, except that keys named "lease" or "timeout_s" must be passed
        in ``mapping``. An empty update changes nothing and returns this replica's latest revision.

        Args:
            mapping: a mapping, or an iterable of key-value pairs.
            lease: the lease to attach all the keys to, as in ``put``. With ``KEEP``, an update can contain only a third
                as many keys as usual.
            timeout_s: how long to wait before raising TimeoutError, in which case the update may still take effect.
            values: additional keys and values.

        Raises:
            ValueTooLargeError: there are more than ``settings.operations_per_command_max`` keys, or the keys and values
                exceed ``settings.command_bytes_max`` bytes.
            UnavailableError: the update was not applied, and is safe to retry.
            OutcomeUnknownError: the update may or may not have been applied.
        """
        update = cast("Any", self._wrapped).update
        return cast("int", self._call(timeout_s, update, {**dict(mapping), **values}, lease=lease))

    def setdefault(
        self,
        key: str,
        value: V = None,  # type: ignore[assignment]  # as in a dict
        *,
        lease: HeldLease | int | None = None,
        timeout_s: float | None = None,
    ) -> V:
        """Set a key if it does not exist, and return the key's resulting value, as a read would return it.

        Args:
            key: the key to look up or create.
            value: the value to store if the key does not exist.
            lease: the lease to attach a newly created key to. An existing key keeps its own lease.
            timeout_s: how long to wait before raising TimeoutError, in which case the key may still be set.

        Raises:
            UnavailableError: the write was not applied, and is safe to retry.
            OutcomeUnknownError: the write may or may not have been applied.
        """
        return cast("V", self._call(timeout_s, cast("Any", self._wrapped).setdefault, key, value, lease=lease))

    def clear(self) -> None:
        """Delete all keys. This is equivalent to ``delete_prefix("")``, and raises the same errors."""
        cast("Any", self).delete_prefix("")

    def popitem(self) -> tuple[str, V]:
        """Delete the last key in sort order and return it as a ``(key, value)`` pair.

        If another caller deletes that key first, the key before it is tried. Raises KeyError if the map is empty.
        """
        missing = object()
        for key in reversed(cast("Any", self)):
            value = self.pop(key, missing)
            if value is not missing:  # otherwise another caller deleted it first
                return key, cast("V", value)
        raise KeyError("the map is empty")


class _View(Generic[T]):
    """A view of the keys, values or items in a range, in key order.

    Each operation on the view reads the map at a single revision.
    """

    __slots__ = ()
    _scan: Callable[[], Iterator[T]]

    def __iter__(self) -> Iterator[T]:
        return self._scan()

    def __reversed__(self) -> Iterator[T]:
        return reversed([*self._scan()])

    def __len__(self) -> int:
        return sum(1 for _ in self._scan())

    def __contains__(self, element: object) -> bool:
        return any(element == found for found in self._scan())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({[*self._scan()]})"


class Keys(_View[str], KeysView[str]):
    """A view of the keys in a range, in order."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, Any], scan: Callable[[], Iterator[str]]) -> None:
        super().__init__(mapping)
        self._scan = scan


class Items(_View[tuple[str, V]], ItemsView[str, V], Generic[V]):
    """A view of the key-value pairs in a range, in key order."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, V], scan: Callable[[], Iterator[tuple[str, V]]]) -> None:
        super().__init__(mapping)
        self._scan = scan


class Values(_View[V], ValuesView[V], Generic[V]):
    """A view of the values in a range, in key order."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, V], scan: Callable[[], Iterator[V]]) -> None:
        super().__init__(mapping)
        self._scan = scan
