"""The map as a ``MutableMapping``, and its views."""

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
    """The base of ``Store`` and ``TypedStore``: what a dict has, and a map of trio has not.

    ``store[key] = value`` and ``del store[key]`` return when a majority has the change on disk.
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
        """Set many keys at one revision, and return it: no reader ever sees a part of the update.

        Takes what ``dict.update`` takes. Keys named "lease" and "timeout_s" have to be in the mapping.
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
        """Set a key unless it is there, and return its value after that, as a reader gets it."""
        return cast("V", self._call(timeout_s, cast("Any", self._wrapped).setdefault, key, value, lease=lease))

    def clear(self) -> None:
        """Delete all keys, as ``delete_prefix("")``."""
        cast("Any", self).delete_prefix("")

    def popitem(self) -> tuple[str, V]:
        """Delete the last key, and return it with its value. Raises KeyError if the map is empty."""
        missing = object()
        for key in reversed(cast("Any", self)):
            value = self.pop(key, missing)
            if value is not missing:  # else another caller was faster
                return key, cast("V", value)
        raise KeyError("the map is empty")


class _View(Generic[T]):
    """Some keys, values or both of a map, in the order of the keys. Each use is of one revision."""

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
    """The keys of a range, in order."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, Any], scan: Callable[[], Iterator[str]]) -> None:
        super().__init__(mapping)
        self._scan = scan


class Items(_View[tuple[str, V]], ItemsView[str, V], Generic[V]):
    """The keys of a range with their values, in order."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, V], scan: Callable[[], Iterator[tuple[str, V]]]) -> None:
        super().__init__(mapping)
        self._scan = scan


class Values(_View[V], ValuesView[V], Generic[V]):
    """The values of a range, in the order of their keys."""

    __slots__ = ("_scan",)

    def __init__(self, mapping: Mapping[str, V], scan: Callable[[], Iterator[V]]) -> None:
        super().__init__(mapping)
        self._scan = scan
