"""Changes an object in place, also a frozen one."""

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
    """A shallow copy, without the values of cached properties."""
    made = copy.copy(settings)
    for name in _cached(made):
        del vars(made)[name]
    return made


def set_field(settings: object, name: str, value: object) -> None:
    """Set an attribute, without any code of the class."""
    slot = getattr(type(settings), name, None)
    if isinstance(slot, types.MemberDescriptorType):
        slot.__set__(settings, value)
    else:
        vars(settings)[name] = value


def update_in_place(settings: Any, new: Any, previous: Any) -> None:
    """Give an object the attributes of a new one, in one step for all threads. It has those of ``previous`` so far."""
    steps: list[Callable[[], object]] = []
    if hasattr(settings, "__dict__"):
        steps += [partial(vars(settings).pop, name, None) for name in _cached(settings)]
        steps.append(partial(vars(settings).update, vars(new)))
    present, slots = _slots(settings), _slots(new)
    steps += [partial(slot.__delete__, settings) for slot in present.keys() - slots.keys()]  # cached by attrs
    for slot, value in slots.items():
        if slot.__name__ == "__pydantic_private__" and value is not None:
            # Only those that the class has computed anew: the application may have set the others.
            before = previous.__pydantic_private__
            steps.append(partial(present[slot].update, {k: v for k, v in value.items() if v is not before.get(k)}))
        else:
            steps.append(partial(slot.__set__, settings, value))
    # All steps are functions in C, and so is this loop: the interpreter does not switch threads in it.
    list(map(operator.call, steps))


def _cached(settings: object) -> list[str]:
    names = list(getattr(settings, "__dict__", ()))
    bases = type(settings).__mro__
    return [name for name in names if any(isinstance(vars(b).get(name), functools.cached_property) for b in bases)]


def _slots(settings: object) -> dict[types.MemberDescriptorType, Any]:
    """The slots that have a value."""
    found = {}
    for base in type(settings).__mro__:
        for slot in vars(base).values():
            if isinstance(slot, types.MemberDescriptorType) and slot.__name__ not in ("__dict__", "__weakref__"):
                with contextlib.suppress(AttributeError):
                    found[slot] = slot.__get__(settings)
    return found
