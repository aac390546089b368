"""Reads, copies and updates the attributes of an object, even if it is frozen."""

import contextlib
import copy
import functools
import operator
import types
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, cast

from replikv.introspection.fields import ATOMS, MISSING, library_of
from replikv.live_settings.caches import UPDATES, cached_names

__all__ = [
    "FIELDS_SET",
    "attributes_of",
    "clone",
    "copied",
    "copied_objects",
    "lacks",
    "same",
    "set_attribute",
    "update_in_place",
]


FIELDS_SET: Final = "__pydantic_fields_set__"
_PRIVATE: Final = "__pydantic_private__"

COPY_DEPTH_MAX: Final = 8
"""How deep inside a value settings objects are copied. They may refer to each other in cycles."""

DATA_DEPTH_MAX: Final = 100
"""How many further levels of lists and dicts are copied. This is more than a stored value can have."""


def attributes_of(settings: Any) -> dict[str, Any]:
    """Return an object's attributes, wherever it keeps them, except for cached properties."""
    found = dict(getattr(settings, "__dict__", ()))
    for name, slot in _slots(settings.__class__).items():
        try:
            found[name] = slot.__get__(settings)
        except AttributeError:
            continue
    found |= found.pop(_PRIVATE, None) or {}
    for name in cached_names(settings.__class__):
        found.pop(name, None)
    return found


def set_attribute(settings: object, name: str, value: object) -> None:
    """Set an attribute directly, bypassing the class's ``__setattr__`` and validators. MISSING removes it."""
    _setter(settings, getattr(settings, "__dict__", {}), name, value)()


def _setter(settings: Any, namespace: dict[str, Any], name: str, value: object) -> Callable[[], object]:
    if (slot := _slots(settings.__class__).get(name)) is not None:
        if value is MISSING:
            return partial(slot.__delete__, settings) if name in attributes_of(settings) else int
        return partial(slot.__set__, settings, value)
    if name not in namespace and name.startswith("_") and (private := getattr(settings, _PRIVATE, None)) is not None:
        namespace = private
    return partial(namespace.pop, name, None) if value is MISSING else partial(namespace.__setitem__, name, value)


def clone[T](settings: T) -> T:
    """Return a shallow copy without the values of cached properties."""
    made: Any = copy.copy(settings)
    for name in cached_names(made.__class__):
        with contextlib.suppress(AttributeError):
            object.__delattr__(made, name)
    return cast("T", made)


def copied(value: Any, depth: int = COPY_DEPTH_MAX) -> Any:
    """Copy the containers and settings objects in a value, which a validator may mutate, and share everything else."""
    kind = type(value)
    if not depth or kind is set:
        return _copied_data(value, DATA_DEPTH_MAX, set())
    if kind is list:
        return [item if type(item) in ATOMS else copied(item, depth - 1) for item in value]
    if kind is dict:
        made = value.copy()
        for key, item in made.items():
            if type(item) not in ATOMS:
                made[key] = copied(item, depth - 1)
        return made
    if kind is frozendict:
        return frozendict(copied(dict(value), depth))
    if not library_of(kind):
        return value
    made = clone(value)
    for name, item in attributes_of(made).items():
        if type(item) not in ATOMS:
            set_attribute(made, name, copied(item, depth - 1))
    return made


def copied_objects[T](settings: T, depth: int = COPY_DEPTH_MAX) -> T:
    """Copy a settings object and those nested in it, and share their lists and dicts, which may be large."""
    made = clone(settings)
    for name, item in attributes_of(made).items():
        if depth > 1 and library_of(type(item)):
            set_attribute(made, name, copied_objects(item, depth - 1))
    return made


def _copied_data(value: Any, depth: int, seen: set[int]) -> Any:
    if type(value) is set:
        return value.copy()
    if type(value) not in (list, dict) or not depth or id(value) in seen:
        return value
    seen.add(id(value))
    if type(value) is list:
        return [_copied_data(item, depth - 1, seen) for item in value]
    return {key: _copied_data(item, depth - 1, seen) for key, item in value.items()}


def same(one: Any, other: Any) -> bool:
    """Return whether two values are interchangeable, which 1 and True, or 1.0 and 1.00, are not. Never raises."""
    if one is other:
        return True
    kind = type(one)
    if kind is not type(other):
        return False
    if kind is str or kind is int:
        return bool(one == other)
    try:
        if (is_dict := kind is dict or kind is frozendict) or kind is list or kind is tuple:
            are_alike = len(one) == len(other) and all(map(same, one, other, strict=True))
            return are_alike and (not is_dict or all(map(same, one.values(), other.values(), strict=True)))
        if kind is float:
            return repr(one) == repr(other)
        if library_of(kind):
            left, right = attributes_of(one), attributes_of(other)
            return left.keys() == right.keys() and all(same(left[n], right[n]) for n in left if n != FIELDS_SET)
        return bool(one == other) and (
            isinstance(one, set | frozenset) or str(one) == str(other) or lacks(one, "__repr__")
        )
    except Exception:  # comparisons run the application's code
        return False


def lacks(value: object, method: str) -> bool:
    """Return whether a value's class has only ``object``'s implementation of a special method."""
    return getattr(type(value), method) is getattr(object, method)


def update_in_place(settings: Any, new: Any, names: Collection[str] | None = None) -> None:
    """Copy the named attributes of ``new`` (by default, all) into ``settings``, and clear its cached properties.

    The update is atomic with respect to other threads. It replaces the object's ``__dict__`` instead of modifying it,
    because another thread may be iterating over it or be about to store a cached value in it.
    """
    steps: list[Callable[[], object]] = [partial(UPDATES.__setitem__, 0, object())]
    namespace = dict(getattr(settings, "__dict__", ()))
    if hasattr(settings, "__dict__"):
        steps.append(partial(namespace.update, vars(settings)))
        steps.append(partial(object.__setattr__, settings, "__dict__", namespace))
    for name in cached_names(settings.__class__):
        if (slot := _slots(settings.__class__).get(name)) is None:
            steps.append(partial(namespace.pop, name, None))
        else:  # it is set first, because deleting an empty slot fails
            steps += [partial(slot.__set__, settings, None), partial(slot.__delete__, settings)]
    values = attributes_of(new)
    steps += [
        _setter(settings, namespace, name, values.get(name, MISSING)) for name in (values if names is None else names)
    ]
    replaced = attributes_of(settings)  # holding on to these keeps their finalizers from running between two steps
    # Every step and the loop itself run in C, so the interpreter cannot switch threads partway through.
    list(map(operator.call, steps))
    del replaced


@functools.lru_cache(256)
def _slots(kind: Any) -> dict[str, types.MemberDescriptorType]:
    return {
        name: slot
        for base in reversed(kind.__mro__)
        for name, slot in vars(base).items()
        if isinstance(slot, types.MemberDescriptorType) and name not in ("__dict__", "__weakref__")
    }
