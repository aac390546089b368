"""Keeps the stored fields that a class does not define when its typed map writes the record back.

This works on plain data, so it is the same for every kind of class. It compares three forms of a record:

- *stored* is the data in the map.
- *known* is that data after a round trip through the class. Any field that it lacks is unknown.
- *new* is the data to write. How it differs from *known* is what the application changed.
"""

import operator
import sys
from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from typing import Any, cast

from replikv.errors import EncodingError, SchemaError
from replikv.machine.values import encode_value
from replikv.store.typed.schema import VERSION_ENTRY, Schema
from replikv.store.typed.shapes import MismatchError, RecordShape, Shape

__all__ = ["with_unknown_fields"]


type Pairs = dict[int, int]
"""Maps an item's position in one list to its position in another."""


class _Unknown:
    """The unknown fields of a dict or list, and of the containers in it."""

    __slots__ = ("fields", "inner")

    def __init__(self, fields: dict[Any, Any], inner: dict[Any, _Unknown]) -> None:
        self.fields = fields
        self.inner = inner
        """The containers that have unknown fields, by their key or position in the known form."""

    def names(self) -> set[Any]:
        return set(self.fields).union(*(each.names() for each in self.inner.values()))


def with_unknown_fields(schema: Schema[Any], key: str, stored: Any, new: dict[str, Any]) -> dict[str, Any]:
    """Return the data with which to overwrite ``stored``. That is just ``new``, unless there are unknown fields.

    Only a valid record of the schema's own version has fields to keep. In an older version, an unknown field is one
    that the class has dropped since, and the fields of a newer version may mean something else.

    Raises SchemaError if a list has changed so much that its unknown fields could end up in the wrong items.
    """
    if not schema.ignore_unknown or type(stored) is not dict or stored.get(VERSION_ENTRY) != schema.version:
        return new
    try:
        known = schema.encode(key, schema.decode(key, stored), is_written=False)
    except SchemaError:  # the write repairs the record
        return new
    if stored == known or (unknown := _find(stored, known, schema.shape)) is None:
        return new
    try:
        merged = _merge(unknown, known, new, None)
        if schema.shape is None and not _reads_as(schema, key, merged, new) and _reads_as(schema, key, new, new):
            # Without a shape, a name may only seem unknown, like a former alias or another spelling of a dict's key.
            names = {one for one in unknown.names() if _reads_as(schema, key, _merge(unknown, known, new, {one}), new)}
            merged = _merge(unknown, known, new, names)
    except MismatchError as exc:
        field = exc.field.removeprefix(".")
        message = f"{key!r} cannot be stored: {schema.record_class.__qualname__}.{field}: {exc.problem}"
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
            pairs |= zip([at for at in range(len(known)) if at not in pairs], rest, strict=True)
    else:
        return None
    inner = {
        at: found
        for at, source in pairs.items()
        if _is_container(known[at]) and (found := _find(stored[source], known[at], shape and shape.part(source)))
    }
    return _Unknown(fields, inner) if fields or inner else None


def _merge(unknown: _Unknown, known: Any, new: Any, names: set[Any] | None) -> Any:
    """Return a copy of ``new`` with the unknown fields, or with only those that have one of the given names."""
    merged: Any
    if type(known) is dict and type(new) is dict:
        merged = dict(new)
        for name, item in unknown.fields.items():
            if names is None or name in names:
                merged.setdefault(name, item)
        pairs = {name: name for name in unknown.inner if name in new}
    elif _is_list(known) and _is_list(new):
        merged, pairs = list(new), _same_items(known, new, unknown)
    else:
        return new
    for source, inner in unknown.inner.items():
        if source in pairs:
            at = pairs[source]
            try:
                merged[at] = _merge(inner, known[source], new[at], names)
            except MismatchError as exc:
                raise exc.inside(f".{at}" if isinstance(at, str) else f"[{at!r}]") from None
    return merged


# -- the identity of a list's items ------------------------------------------------------------------------------------


def _same_items(old: Sequence[Any], new: Sequence[Any], unknown: _Unknown) -> Pairs:
    """Return the new position of each item that is still in a list. Raise MismatchError if that is ambiguous."""
    if len(old) == len(new) and sum(map(operator.ne, old, new, strict=True)) <= 1:  # a shortcut for the usual case
        return {at: at for at in unknown.inner}
    pairs = _equal_items([*map(_fingerprint, old)], [*map(_fingerprint, new)])
    gone, added = set(range(len(old))) - pairs.keys(), set(range(len(new))).difference(pairs.values())
    if not added or gone.isdisjoint(unknown.inner):
        return pairs
    if gone == added and len(gone) == 1:  # one item was edited in place
        return pairs | {at: at for at in gone}
    if identified := _identified(old, new):
        return identified
    if gone.isdisjoint(added):  # items were removed in one place, and others added in another
        return pairs
    raise MismatchError(
        "its items have fields that this class does not define, and the list has changed too much to tell which item"
        " each belongs to: change one item per write, give the items an ID field, or discard those fields with the"
        " typed map's put()"
    )


def _equal_items(old: Sequence[Hashable], new: Sequence[Hashable]) -> Pairs:
    """Pair the equal items of two lists. Duplicates keep their place if the length is unchanged, else their order."""
    pairs = {at: at for at, item in enumerate(old) if item == new[at]} if len(old) == len(new) else {}
    places: defaultdict[Hashable, deque[int]] = defaultdict(deque)
    for at, item in enumerate(new):
        if at not in pairs:
            places[item].append(at)
    return pairs | {at: places[item].popleft() for at, item in enumerate(old) if at not in pairs and places[item]}


def _identified(old: Sequence[Any], new: Sequence[Any]) -> Pairs | None:
    """Pair the records of two lists by their IDs. Return None if they have no ID, or several that disagree.

    An ID is a field that is unique in each list, and whose values in the shorter list all occur in the longer one.
    """
    found = []
    for name in _shared_fields([*old, *new]):
        before, after = ({_fingerprint(item[name]): at for at, item in enumerate(items)} for items in (old, new))
        pairs = {at: after[value] for value, at in before.items() if value in after}
        if (len(before), len(after), len(pairs)) == (len(old), len(new), min(len(old), len(new))):
            found.append(pairs)
    return found[0] if found and all(pairs == found[0] for pairs in found) else None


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
