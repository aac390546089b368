"""The views that ``keys()``, ``items()``, ``values()`` and ``entries()`` return in every API."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import warnings
from collections.abc import Callable, Generator, ItemsView, Iterable, Iterator, KeysView, MappingView, ValuesView
from typing import Any, Final, Generic, Self, TypeAlias, TypeVar

from replikv.errors import ClusterClosedError, CompactedError, FutureRevisionError, ReplikvError
from replikv.store.scans import Scan

__all__ = ["Convert", "Items", "Keys", "Values"]

T_co = TypeVar("T_co", covariant=True)

Convert: TypeAlias = Callable[[Iterable[tuple[str, Any]]], Generator[T_co]]
"""Lazily turns full keys and their stored data into the elements of a view."""

REPR_ELEMENTS_MAX: Final = 100


class _View(MappingView, Generic[T_co]):
    """A range of the map in key order, which supports ``len``, ``in``, truth tests, iteration and ``next``.

    Unless it is :meth:`live`, a view is also an iterator, and programs rely on that: ``while batch := list(islice(view,
    n))`` must end. That loop makes exactly the same calls as two ``for`` loops, so a second loop cannot start over. It
    continues the first, and warns. A view whose length is taken before its first element, as ``list`` and ``sorted``
    do, is not being read in pieces, so each loop over it does start over.

    If ``convert`` skips and reports invalid values, ``convert_quietly`` skips the same ones without reporting them.
    """

    __slots__ = ("_convert", "_convert_quietly", "_cursor", "_read", "_restarts", "_rows", "_scope", "_warns")

    def __init__(
        self,
        rows: Scan | dict[str, Any],
        scope: str,
        convert: Convert[T_co],
        convert_quietly: Convert[T_co] | None = None,
    ) -> None:
        self._rows = rows
        self._scope = scope
        self._convert = convert
        self._convert_quietly = convert_quietly
        self._cursor: Generator[T_co] | None = None
        self._restarts = self._warns = False
        self._read: Callable[[], Self] | None = None

    @classmethod
    def live(cls, read: Callable[[], Self]) -> Self:
        """Return a view that follows the map like a dict's, by calling ``read`` for each operation."""
        with contextlib.suppress(CompactedError, FutureRevisionError, ClusterClosedError):
            read()  # invalid arguments are reported now, and the state of the replica when the view is used
        view = cls.__new__(cls)
        view._cursor, view._read, view._restarts, view._warns = None, read, True, False
        return view

    def _current(self) -> Self:
        return self if self._read is None else self._read()

    def __iter__(self) -> Iterator[T_co]:
        if self._cursor is None:
            if self._restarts:
                return self._start()
            self._cursor, self._warns = self._start(), True
        elif self._warns:
            self._warns = False
            warnings.warn(
                "this view of the map has already been iterated over, so this loop gets only the remaining elements, if"
                " any; to loop twice, copy the view with list(), or to read it in pieces, call iter() on it first",
                RuntimeWarning,
                stacklevel=2,
            )
        return self._cursor

    def __next__(self) -> T_co:
        self._cursor, self._warns = self._cursor or self._start(), False
        return next(self._cursor)

    def __reversed__(self) -> Iterator[T_co]:
        return reversed([*self._start()])

    def __len__(self) -> int:
        if self._cursor is None or inspect.getgeneratorstate(self._cursor) == inspect.GEN_CREATED:
            self._cursor, self._restarts = None, True
        view = self._current()
        return sum(1 for _ in view._elements()) if view._convert_quietly else len(view._rows)

    def __bool__(self) -> bool:
        view = self._current()
        return any(True for _ in view._elements()) if view._convert_quietly else bool(view._rows)

    def __repr__(self) -> str:
        try:
            shown = [*map(repr, itertools.islice(self._current()._elements(), REPR_ELEMENTS_MAX))]
        except ReplikvError as exc:
            return f"<{type(self).__name__}: {exc}>"
        return f"{type(self).__name__}([{', '.join(shown)}{', ...' if len(shown) == REPR_ELEMENTS_MAX else ''}])"

    def _start(self) -> Generator[T_co]:
        view = self._current()
        return view._convert(view._rows.items())

    def _elements(self) -> Iterator[T_co]:
        return (self._convert_quietly or self._convert)(self._rows.items())

    def _has(self, key: object, element: object) -> bool:
        if not isinstance(key, str) or (data := self._rows.get(name := self._scope + key)) is None:
            return False
        return element in [*(self._convert_quietly or self._convert)([(name, data)])]


class Keys(_View[str], KeysView[str]):
    """A view of the keys in a range, in order."""

    __slots__ = ()

    def __contains__(self, key: object) -> bool:
        return self._current()._has(key, key)


class Items(_View[tuple[str, T_co]], ItemsView[str, T_co], Generic[T_co]):
    """A view of the key-value pairs in a range, in key order."""

    __slots__ = ()

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and self._current()._has(item[0], item)


class Values(_View[T_co], ValuesView[T_co], Generic[T_co]):
    """A view of the values or entries in a range, in key order."""

    __slots__ = ()

    def __contains__(self, value: object) -> bool:
        return any(each == value for each in self._current()._elements())
