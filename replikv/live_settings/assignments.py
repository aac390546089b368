"""Finds the fields of a bound object that the application has assigned to, which affects only its own process.

The application shares nested objects with the versions, so each version records what their fields held when it was
built. The records refer to the values instead of copying them. A field that nobody assigned to is therefore recognized
by identity, whatever its size, and a list or dict that is modified in place goes unnoticed. Only the first 1,000 items
of an assigned one are compared.

A write to a field's key undoes an assignment (``EffectiveValues.undo_assignments``). An assignment inside a nested
object can also be lost when another of its fields changes, and return when that field's key is deleted.
"""

import contextlib
import itertools
from collections.abc import Container, Iterator, Mapping
from typing import Any, Final, NamedTuple

from replikv.introspection.fields import MISSING, fields_of, library_of
from replikv.live_settings.objects import COPY_DEPTH_MAX, attributes_of, same

__all__ = ["Expected", "assigned_fields", "expected_of", "is_assigned", "literal_of", "unassigned_value"]

COMPARED_ITEMS_MAX: Final = 1000
"""How many items of an assigned value are compared. This takes about a millisecond, often in the peer's event loop."""


class Expected(NamedTuple):
    """The value that the binding gave to a field."""

    value: Any
    fields: Mapping[str, Expected] | None
    """The value's own fields, if it is a nested object."""


def expected_of(value: Any, depth: int = COPY_DEPTH_MAX) -> Expected:
    """Record a value as it is now."""
    if not depth or not library_of(type(value)):
        return Expected(value, None)
    return Expected(value, {name: expected_of(item, depth - 1) for name, item in _field_values(value).items()})


def assigned_fields(
    settings: object, expected: Mapping[str, Expected], skipped: Container[int]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the path and the value of each field that is not as expected, except in objects with ``skipped`` IDs."""
    values = attributes_of(settings)
    for name, one in expected.items():
        value = values.get(name, MISSING)
        if one.fields is None or type(value) is not type(one.value):
            if _differs(value, one.value):
                yield (name,), value
        elif id(value) not in skipped:
            yield from (((name, *path), item) for path, item in assigned_fields(value, one.fields, skipped))


def is_assigned(settings: object, expected: Mapping[str, Expected], path: tuple[str, ...]) -> bool:
    """Return whether the application has assigned to the field at a path, or to one above or below it."""
    for name in path[:1] or expected:
        if (one := expected.get(name)) is None:
            continue
        value = getattr(settings, name, MISSING)
        if one.fields is None or type(value) is not type(one.value):
            if not same(value, one.value):
                return True
        elif is_assigned(value, one.fields, path[1:]):
            return True
    return False


def unassigned_value(settings: object, expected: Mapping[str, Expected] | None, path: tuple[str, ...]) -> Any:
    """Return the value that the binding gave to the field at a path, or None if there is no such field."""
    for name in path:
        one = (expected or {}).get(name)
        settings, expected = one or (getattr(settings, name, None), None)
    return settings


def literal_of(value: Any) -> str:
    """Return the source code for a flag or a number. Anything else may contain a credential, and gets a placeholder."""
    is_simple = value is None or (type(value) in (bool, int, float) and abs(value) < 2**64)
    return repr(value) if is_simple else "value"


def _field_values(settings: Any) -> dict[str, Any]:
    fields = fields_of(settings.__class__)
    return {name: value for name, value in attributes_of(settings).items() if name in fields}


def _differs(one: Any, other: Any) -> bool:
    """Return whether two values are known to differ."""
    with contextlib.suppress(Exception):  # comparisons run the application's code, and other threads may interfere
        return not all(itertools.islice(_comparisons(one, other), COMPARED_ITEMS_MAX))
    return False


def _comparisons(one: Any, other: Any) -> Iterator[bool]:
    """Compare two values item by item, so that the caller can stop at any point."""
    if one is other:
        yield True
    elif isinstance(one, Mapping) and isinstance(other, Mapping):
        yield len(one) == len(other)
        for key, item in one.items():
            yield from _comparisons(item, other.get(key, MISSING))
    elif isinstance(one, list | tuple) and isinstance(other, list | tuple):
        yield len(one) == len(other)
        yield from itertools.chain.from_iterable(map(_comparisons, one, other, strict=False))
    elif isinstance(one, set | frozenset) and isinstance(other, set | frozenset):
        yield len(one) == len(other)
        yield from (item in other for item in one)
    elif type(one) is type(other) and library_of(type(one)):
        yield from _comparisons(_field_values(one), _field_values(other))
    else:
        yield one == other or (one != one and other != other)  # only NaN differs from itself
