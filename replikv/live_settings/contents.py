"""Notices that a value was modified in place, in a fraction of the time that it takes to examine the value again."""

import collections
import contextlib
import itertools
import operator
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from replikv.introspection.fields import ATOMS, fields_of, library_of
from replikv.masking import DICTS, secret_value_of

__all__ = ["Contents", "are_intact", "contents_of"]


class Contents(NamedTuple):
    """Two objects that are equal for as long as a value is not modified."""

    now: object
    recorded: object


class _Views:
    """The mutable parts of a value, at any depth. It equals a list of the very objects that they hold now.

    Equal objects would not do, because a class may leave its secret fields out of comparisons.
    """

    __slots__ = ("_views",)
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, views: list[Iterable[Any]]) -> None:
        self._views = views

    def __eq__(self, items: Any) -> bool:
        return all(map(operator.is_, itertools.chain.from_iterable(self._views), items, strict=True))


class _Attributes:
    """A view of the fields of several objects of one class."""

    __slots__ = ("_names", "_objects")

    def __init__(self, objects: list[Any], names: list[str]) -> None:
        self._objects = [each for each in objects for _ in names]
        self._names = names * len(objects)

    def __iter__(self) -> Iterator[Any]:
        return map(getattr, self._objects, self._names, itertools.repeat(None), strict=False)


class _Result:
    """A view of whether an object of an unknown class still gives the same result."""

    __slots__ = ("_first", "_read")

    def __init__(self, read: Callable[[], object]) -> None:
        self._read, self._first = read, read()

    def __iter__(self) -> Iterator[Any]:
        yield self._read() == self._first


def contents_of(value: Any, skipped: Iterable[object], *, with_texts: bool) -> Contents | None:
    """Record a value, except for the ``skipped`` parts. Return None if nothing in it can change.

    If ``with_texts`` is true, the text of each object of an unknown class is recorded too. All the rows of a table are
    examined together, one level at a time.
    """
    if _is_scalar(type(value)):
        return None
    if type(value) in (dict, list, set):
        copy = value.copy()
        if all(map(_is_scalar, set(map(type, [*copy, *copy.values()] if type(copy) is dict else copy)))):
            return Contents(value, copy)  # the usual case, which is compared without a Python call
    views: list[Iterable[Any]] = []
    items: list[Any] = []
    level, seen = [value], set(map(id, skipped))
    while kinds := set(map(type, level)) - ATOMS:
        below: list[Any] = []
        for kind in kinds:
            group = {id(each): each for each in level if type(each) is kind and id(each) not in seen}
            seen.update(group)
            mutable, fixed = _views_of(kind, list(group.values()), with_texts=with_texts)
            views += mutable
            items += (held := list(itertools.chain.from_iterable(mutable)))
            below += itertools.chain(held, *fixed)
        level = below
    return Contents(_Views(views), items) if views else None


def _is_scalar(kind: type) -> bool:
    return kind in ATOMS or (kind.__module__.startswith("pydantic") and kind.__name__ in ("SecretStr", "SecretBytes"))


def _views_of(kind: type, group: list[Any], *, with_texts: bool) -> tuple[list[Any], list[Any]]:
    """Return iterables over the parts of some objects of one class: those that can change, and those that cannot."""
    if issubclass(kind, DICTS):
        views = [*group, *(each.values() for each in group)]
        return ([], views) if kind is frozendict else (views, [])
    if issubclass(kind, list | set | collections.deque | tuple | frozenset):
        return ([], group) if issubclass(kind, tuple | frozenset) else (group, [])
    if _is_scalar(kind):
        return [], []
    if hasattr(kind, "get_secret_value"):
        return [_Result(partial(secret_value_of, each)) for each in group], [list(map(secret_value_of, group))]
    if library_of(kind) or getattr(kind, "__pydantic_root_model__", False):
        names = list(fields_of(kind)) if library_of(kind) else ["root"]
        return [_Attributes(group, names)] if group else [], []
    return [_Result(partial(str, each)) for each in group] if with_texts else [], []


def are_intact(records: Collection[Contents]) -> list[bool]:
    """Return whether each value is unmodified."""
    with contextlib.suppress(Exception):  # a size differs, another thread interferes, or the application's code fails
        return list(itertools.starmap(operator.eq, records))
    return [len(records) > 1 and are_intact([each])[0] for each in records]
