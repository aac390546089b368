"""The views that ``keys()``, ``items()``, ``values()`` and ``entries()`` return in every API."""

import contextlib
import inspect
import itertools
from collections.abc import Callable, Generator, ItemsView, Iterable, Iterator, KeysView, MappingView, ValuesView
from types import GeneratorType
from typing import TYPE_CHECKING, Any, Final, Self

from replikv.errors import ClusterClosedError, CompactedError, FutureRevisionError, ReplikvError
from replikv.store.scans import Scan

__all__ = ["Items", "Keys", "Rows", "Values"]


type Convert[T] = Callable[[Iterable[tuple[str, Any]]], Generator[T]]
"""Lazily turns full keys and their stored data into the elements of a view."""

REPR_ELEMENTS_MAX: Final = 100


class Rows[T]:
    """The contents of a view: the stored data of a range, and how to convert it.

    If ``convert`` skips and reports invalid values, ``convert_quietly`` skips the same ones without reporting them.
    """

    __slots__ = ("convert", "convert_quietly", "scope", "stored")

    def __init__(
        self, stored: Scan | dict[str, Any], scope: str, convert: Convert[T], convert_quietly: Convert[T] | None = None
    ) -> None:
        self.stored = stored
        self.scope = scope
        self.convert: Final = convert  # final, so that type checkers infer that the views are covariant
        self.convert_quietly: Final = convert_quietly

    def elements(self) -> Iterator[T]:
        """Iterate over the elements without reporting invalid values."""
        return (self.convert_quietly or self.convert)(self.stored.items())

    def has(self, key: object, element: object) -> bool:
        """Return whether the key exists and converts to ``element``."""
        if not isinstance(key, str) or (data := self.stored.get(name := self.scope + key)) is None:
            return False
        return element in [*(self.convert_quietly or self.convert)([(name, data)])]


class _View[T](MappingView):
    """A range of the map in key order, which supports ``len``, ``in``, truth tests and a generator's methods.

    Unless it is :meth:`live`, a view is also an iterator, and programs rely on that: ``while batch := list(islice(view,
    n))`` must end. That loop makes exactly the same calls as two ``for`` loops, so a second loop cannot start over. It
    continues the first. A view whose length is taken before its first element, as ``list`` and ``sorted`` do, is not
    being read in pieces, so each loop over it does start over.
    """

    __slots__ = ("__weakref__", "_cursor", "_restarts", "_source")

    def __init__(self, source: Rows[T] | Callable[[], _View[T]]) -> None:
        self._source = source
        self._cursor: Generator[T] | None = None
        self._restarts = callable(source)

    @classmethod
    def live(cls, read: Callable[[], _View[Any]]) -> Self:  # with T or Self for Any, the views would be invariant
        """Return a view that follows the map like a dict's, by calling ``read`` for each operation."""
        with contextlib.suppress(CompactedError, FutureRevisionError, ClusterClosedError):
            read()  # invalid arguments are reported now, and the state of the replica when the view is used
        return cls(read)

    def _rows(self) -> Rows[T]:
        return self._source if isinstance(self._source, Rows) else self._source()._rows()

    def __iter__(self) -> Iterator[T]:
        return self._start() if self._restarts and self._cursor is None else self._resume()

    def __next__(self) -> T:
        return next(self._cursor or self._resume())

    def send(self, value: None, /) -> T:
        """Return the next element, as a generator does."""
        return self._resume().send(value)

    def throw(self, *exception: Any) -> T:
        """Raise an exception inside the scan, as a generator does."""
        return self._resume().throw(*exception)

    def close(self) -> None:
        """Stop the scan and release its revision. The view is then empty, unless it follows the map."""
        if self._cursor is not None:
            self._cursor.close()
        self._cursor = None
        if isinstance(self._source, Rows):
            self._source = Rows({}, self._source.scope, self._source.convert)
            self._resume().close()

    def __reversed__(self) -> Iterator[T]:
        return reversed([*self._start()])

    def __len__(self) -> int:
        if self._cursor is None or inspect.getgeneratorstate(self._cursor) == inspect.GEN_CREATED:
            self._cursor, self._restarts = None, True
        rows = self._rows()
        return sum(1 for _ in rows.elements()) if rows.convert_quietly else len(rows.stored)

    def __bool__(self) -> bool:
        rows = self._rows()
        return any(True for _ in rows.elements()) if rows.convert_quietly else bool(rows.stored)

    def __repr__(self) -> str:
        try:
            shown = [*map(repr, itertools.islice(self._rows().elements(), REPR_ELEMENTS_MAX))]
        except ReplikvError as exc:
            return f"<{type(self).__name__}: {exc}>"
        return f"{type(self).__name__}([{', '.join(shown)}{', ...' if len(shown) == REPR_ELEMENTS_MAX else ''}])"

    def _resume(self) -> Generator[T]:
        self._cursor = self._cursor or self._start()
        return self._cursor

    def _start(self) -> Generator[T]:
        rows = self._rows()
        return rows.convert(rows.stored.items())


class _GeneratorView[T](_View[T]):
    """A view that passes ``isinstance(view, GeneratorType)``, so that serializers encode it as a list.

    FastAPI recognizes only generators and the built-in collections, and calls ``dict()`` on any other iterable. That
    suits :class:`Items`, but would turn the values ``[{"name": "Ann", "age": 31}]`` into ``{"name": "age"}``.
    """

    __slots__ = ()

    if not TYPE_CHECKING:  # type checkers should still report unknown attributes

        @property
        def __class__(self) -> type:
            return GeneratorType

        def __getattr__(self, name: str) -> Any:
            """Provide the attributes that ``inspect`` reads from any generator, without starting the scan."""
            if name.startswith("gi_") or name in ("__name__", "__qualname__"):
                return getattr(self._cursor or (each for each in ()), name)
            return object.__getattribute__(self, name)


class Keys(_GeneratorView[str], KeysView[str]):
    """A view of the keys in a range, in order."""

    __slots__ = ()

    def __contains__(self, key: object) -> bool:
        return self._rows().has(key, key)


class Items[T](_View[tuple[str, T]], ItemsView[str, T]):
    """A view of the key-value pairs in a range, in key order."""

    __slots__ = ()

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and self._rows().has(item[0], item)


class Values[T](_GeneratorView[T], ValuesView[T]):
    """A view of the values or entries in a range, in key order."""

    __slots__ = ()

    def __contains__(self, value: object) -> bool:
        return any(each == value for each in self._rows().elements())
