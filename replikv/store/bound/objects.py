"""Updates an object in place, even if it is frozen."""

from __future__ import annotations

import contextlib
import copy
import functools
import operator
import types
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

__all__ = ["clone", "set_field", "update_in_place"]

T = TypeVar("T")


def clone(settings: T) -> T:
    """Return a shallow copy without the values of cached properties."""
    made = copy.copy(settings)
    for name in _cached(made):
        del vars(made)[name]
    return made


def set_field(settings: object, name: str, value: object) -> None:
    """Set an attribute directly, bypassing the class's ``__setattr__`` and validators."""
    slot = getattr(type(settings), name, None)
    if isinstance(slot, types.MemberDescriptorType):
        slot.__set__(settings, value)
    else:
        vars(settings)[name] = value


def update_in_place(settings: Any, new: Any, previous: Any) -> None:
    """Copy the attributes of ``new`` into ``settings``, atomically with respect to other threads.

    ``previous`` is the object that the current attributes of ``settings`` were copied from.
    """
    steps: list[Callable[[], object]] = []
    if hasattr(settings, "__dict__"):
        steps += [partial(vars(settings).pop, name, None) for name in _cached(settings)]
        steps.append(partial(vars(settings).update, vars(new)))
    present, slots = _slots(settings), _slots(new)
    steps += [partial(slot.__delete__, settings) for slot in present.keys() - slots.keys()]  # cached by attrs
    for slot, value in slots.items():
        if slot.__name__ == "__pydantic_private__" and value is not None:
            # Copy only the private attributes that the class recomputed. The application may have set the others.
            before = previous.__pydantic_private__
            steps.append(partial(present[slot].update, {k: v for k, v in value.items() if v is not before.get(k)}))
        else:
            steps.append(partial(slot.__set__, settings, value))
    # Every step and the loop itself run in C, so the interpreter cannot switch threads partway through.
    list(map(operator.call, steps))


def _cached(settings: object) -> list[str]:
    names = list(getattr(settings, "__dict__", ()))
    bases = type(settings).__mro__
    return [name for name in names if any(isinstance(vars(b).get(name), functools.cached_property) for b in bases)]


def _slots(settings: object) -> dict[types.MemberDescriptorType, Any]:
    """Return the object's populated slots and their values."""
    found = {}
    for base in type(settings).__mro__:
        for slot in vars(base).values():
            if isinstance(slot, types.MemberDescriptorType) and slot.__name__ not in ("__dict__", "__weakref__"):
                with contextlib.suppress(AttributeError):
                    found[slot] = slot.__get__(settings)
    return found
