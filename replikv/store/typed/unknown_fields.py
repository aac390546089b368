"""Keeps the stored fields that a class does not define when its typed map writes the record back.

This works on plain data, so it is the same for every kind of class, and looks at the objects only for their class.
It compares three forms of a record:

- *stored* is the data in the map.
- *known* is that data after a round trip through the class. Any field that it lacks is unknown.
- *new* is the data to write. How it differs from *known* is what the application changed.

Invariant: an item of a list never gets the fields of another item. Its position says nothing about its identity, so an
item that was changed is recognized by its ``id`` field or not at all.
"""

import enum
import functools
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final, cast

from replikv.errors import EncodingError, SchemaError
from replikv.introspection.fields import fields_of, library_of
from replikv.machine.values import encode_value
from replikv.store.typed.schema import VERSION_ENTRY, Schema
from replikv.store.typed.shapes import MismatchError, RecordShape, Shape, TupleShape

__all__ = ["with_unknown_fields"]


ID_FIELD: Final = "id"

_AMBIGUOUS: Final = (
    "an item has fields that this class does not define, and may have been either changed or replaced: give each item a"
    f" unique field named {ID_FIELD!r}, remove and add items in separate writes, or discard those fields with the typed"
    " map's put()"
)

type Pairs = dict[int, int]
"""Maps an item's position in one list to its position in another."""


class _Unknown:
    """The unknown fields of a dict or list, and of the containers in it."""

    __slots__ = ("fields", "inner", "is_ambiguous", "is_tuple")

    def __init__(self, fields: dict[Any, Any], inner: dict[Any, _Unknown], is_tuple: bool, is_ambiguous: bool) -> None:
        self.is_ambiguous = is_ambiguous
        """Whether the class changes this list's items so much that some with unknown fields are unrecognizable."""
        self.is_tuple = is_tuple
        """Whether this is a tuple of fixed length, whose changed items are recognized by their position."""
        self.fields = fields
        self.inner = inner
        """The containers that have unknown fields, by their key or position in the known form."""

    def names(self) -> set[Any]:
        return set(self.fields).union(*(each.names() for each in self.inner.values()))


class _Part:
    """A part of a record as plain data, and the object that it decodes to, or None if that is not known."""

    def __init__(self, plain: Any, value: Any) -> None:
        self.plain = plain
        self._value = value.root if getattr(type(value), "__pydantic_root_model__", False) else value
        self._class: Any = type(self._value) if library_of(type(self._value)) else None

    def part(self, at: Any) -> _Part:
        """Return the item at a key or position of the plain data."""
        return _Part(self.plain[at], self._objects.get(at))

    @functools.cached_property
    def _objects(self) -> dict[Any, Any]:
        if self._class is not None:
            return {self._stored_name(name): getattr(self._value, name, None) for name in fields_of(self._class)}
        if isinstance(self._value, Mapping):
            return {key.value if isinstance(key, enum.Enum) else key: item for key, item in self._value.items()}
        return dict(enumerate(self._value)) if _is_list(self._value) else {}

    def _stored_name(self, name: str) -> str:
        if self._class is None or (field := fields_of(self._class).get(name)) is None:
            return name
        alias: str = getattr(field.declaration, "serialization_alias", None) or field.argument
        return alias if type(self.plain) is dict and alias in self.plain else name

    @property
    def id(self) -> Hashable | None:
        """The stored value of the ID field, under whichever name it is stored."""
        return _id_of(self.plain, self._stored_name(ID_FIELD))

    def is_replaced_by(self, other: _Part) -> bool:
        """Return whether the other part is a record of a different class, or with a different ID."""
        pairs = (self._class, other._class), (self.id, other.id)
        return any(None not in pair and pair[0] != pair[1] for pair in pairs) and self.plain != other.plain


def with_unknown_fields(schema: Schema[Any], key: str, stored: Any, new: dict[str, Any]) -> dict[str, Any]:
    """Return the data with which to overwrite ``stored``. That is just ``new``, unless there are unknown fields.

    Only a valid record of the schema's own version has fields to keep. In an older version, an unknown field is one
    that the class has dropped since, and the fields of a newer version may mean something else.

    Raises SchemaError if an item with unknown fields may have been either changed or replaced.
    """
    if not schema.ignore_unknown or type(stored) is not dict or stored.get(VERSION_ENTRY) != schema.version:
        return new
    try:
        known = schema.encode(key, old := schema.decode(key, stored), is_written=False)
    except SchemaError:  # the write repairs the record
        return new
    if stored == known or (unknown := _find(stored, known, schema.shape)) is None:
        return new
    try:
        value = schema.decode(key, new)
    except SchemaError:  # the map raises its own error for data that it cannot store
        value = None
    merge = functools.partial(_merge, unknown, _Part(known, old), _Part(new, value))
    try:
        merged = merge(None)
        if schema.shape is None and not _reads_as(schema, key, merged, new) and _reads_as(schema, key, new, new):
            # Without a shape, a name may only seem unknown, like a former alias or another spelling of a dict's key.
            names = {one for one in unknown.names() if _reads_as(schema, key, merge({one}), new)}
            merged = merge(names)
    except MismatchError as exc:
        field = exc.field.removeprefix(".")
        message = f"{key!r} cannot be stored: {schema.record_class.__qualname__}{exc.field}: {exc.problem}"
        raise SchemaError(message, key, field, None) from None
    return cast("dict[str, Any]", merged)


def _reads_as(schema: Schema[Any], key: str, stored: dict[str, Any], plain: dict[str, Any]) -> bool:
    try:
        return schema.matches(key, stored, plain)
    except SchemaError:
        return False


def _find(stored: Any, known: Any, shape: Shape | None) -> _Unknown | None:
    """Return what ``stored`` has and ``known`` lacks, or None if there is nothing."""
    fields: dict[Any, Any] = {}
    is_ambiguous = False
    shape = shape and shape.member(stored)
    if type(stored) is dict and type(known) is dict:
        if shape is None or isinstance(shape, RecordShape):  # a key that a validator drops from a dict is not a field
            fields = {name: item for name, item in stored.items() if name not in known}
        pairs = {name: name for name in known if name in stored}
    elif _is_list(stored) and _is_list(known) and any(map(_is_container, stored)):
        # A round trip can reorder a list: a set is sorted by its known fields, and a validator may sort or filter.
        signatures = _signatures([*stored, *known])
        pairs = _equal_items(signatures[len(stored) :], signatures[: len(stored)])
        if len(stored) == len(known):  # a validator has changed the remaining items
            rest = sorted(set(range(len(stored))).difference(pairs.values()))
            for at, source in zip([at for at in range(len(known)) if at not in pairs], rest, strict=True):
                if len(rest) == 1 or None is not _id_of(known[at]) == _id_of(stored[source]):
                    pairs[at] = source
                elif _find(stored[source], known[at], shape and shape.part(source)):
                    is_ambiguous = True
    else:
        return None
    inner = {
        at: found
        for at, source in pairs.items()
        if _is_container(known[at]) and (found := _find(stored[source], known[at], shape and shape.part(source)))
    }
    return (
        _Unknown(fields, inner, isinstance(shape, TupleShape), is_ambiguous)
        if fields or inner or is_ambiguous
        else None
    )


def _merge(unknown: _Unknown, known: _Part, new: _Part, names: set[Any] | None) -> Any:
    """Return a copy of the new data with the unknown fields, or with only those that have one of the given names."""
    merged: Any
    if type(known.plain) is dict and type(new.plain) is dict:
        merged = dict(new.plain)
        for name, item in unknown.fields.items():
            if names is None or name in names:
                merged.setdefault(name, item)
        pairs = {name: name for name in unknown.inner if name in new.plain}
    elif _is_list(known.plain) and _is_list(new.plain):
        merged, pairs = list(new.plain), _same_items(known, new, unknown)
    else:
        return new.plain
    for source, inner in unknown.inner.items():
        if source in pairs and not (before := known.part(source)).is_replaced_by(
            after := new.part(at := pairs[source])
        ):
            try:
                merged[at] = _merge(inner, before, after, names)
            except MismatchError as exc:
                raise exc.inside(f".{at}" if isinstance(at, str) else f"[{at!r}]") from None
    return merged


# -- the identity of a list's items ------------------------------------------------------------------------------------


def _id_of(item: Any, name: str = ID_FIELD) -> Hashable | None:
    value = item.get(name) if type(item) is dict else None
    return None if value is None or _is_container(value) else _fingerprint(value)


def _same_items(old: _Part, new: _Part, unknown: _Unknown) -> Pairs:
    """Return the new position of each item that is still in a list. Raise MismatchError if that is ambiguous."""
    if unknown.is_ambiguous and new.plain:
        raise MismatchError(_AMBIGUOUS)
    if old.plain == new.plain:
        return {at: at for at in unknown.inner}
    pairs = _equal_items([*map(_fingerprint, old.plain)], [*map(_fingerprint, new.plain)])
    gone = {at: old.part(at).id for at in range(len(old.plain)) if at not in pairs}
    fresh = set(range(len(new.plain))).difference(pairs.values())
    if unknown.is_tuple and fresh == gone.keys():
        return pairs | {at: at for at in gone}
    added: defaultdict[Hashable, list[int]] = defaultdict(list)
    for at in fresh:
        added[new.part(at).id].append(at)
    counts = Counter(gone.values())
    for at in unknown.inner.keys() & gone if added else ():
        places = added.get(own := gone[at], [])
        if own is None or (places and len(places) + counts[own] > 2):
            raise MismatchError(_AMBIGUOUS)
        if places:
            pairs[at] = places[0]
    return pairs


def _equal_items(old: Sequence[Hashable], new: Sequence[Hashable]) -> Pairs:
    """Pair the equal items of two lists. Duplicates keep their place if the length is unchanged, else their order."""
    pairs = {at: at for at, item in enumerate(old) if item == new[at]} if len(old) == len(new) else {}
    places: defaultdict[Hashable, deque[int]] = defaultdict(deque)
    for at, item in enumerate(new):
        if at not in pairs:
            places[item].append(at)
    return pairs | {at: places[item].popleft() for at, item in enumerate(old) if at not in pairs and places[item]}


def _signatures(items: Sequence[Any]) -> list[Hashable]:
    """Return a summary of each item that is the same in its stored and known forms."""
    if names := _shared_fields(items):
        return list(zip(*(_signatures([item[name] for item in items]) for name in names), strict=True))
    return [None if _is_container(item) else _fingerprint(item) for item in items]


def _shared_fields(items: Sequence[Any]) -> list[Any]:
    if not all(type(item) is dict for item in items):
        return []
    return [name for name in items[0] if all(name in item for item in items)]


def _fingerprint(plain: Any) -> Hashable:
    if type(plain) is str or type(plain) is int:
        return plain
    try:
        return encode_value(plain, sys.maxsize)
    except EncodingError:  # the map raises the same error when it is asked to store the data
        return object()


def _is_list(plain: object) -> bool:
    return type(plain) is list or type(plain) is tuple


def _is_container(plain: object) -> bool:
    return type(plain) in (dict, list, tuple)
