"""Finds out which attributes a class's hooks read and write, by running them on a stand-in for the object.

The *hooks* are the code that a class runs on a finished object, such as ``__post_init__`` and model validators.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from replikv.store.bound.fields import MISSING
from replikv.store.bound.objects import FIELDS_SET, attributes_of

__all__ = ["Trace", "trace"]


class Trace(NamedTuple):
    """The attributes that one run of the hooks accessed."""

    reads: frozenset[str]
    writes: Mapping[str, frozenset[str]]
    """Maps each attribute that was assigned to those that had been read by then, and that it may thus depend on."""


def trace(hooks: Callable[[Any], object], settings: object) -> Trace:
    """Run the hooks on a stand-in for a disposable object. If they fail, assume that they accessed everything."""
    everything = frozenset(attributes_of(settings))
    written: dict[str, Any] = {}
    reads: list[tuple[frozenset[str], dict[str, Any]]] = []  # each with the assignments that preceded it

    def read(stand_in: object, name: str) -> Any:
        if name in written:
            return written[name]
        if name in ("__dict__", "__repr__", "__reduce_ex__", "model_fields_set", FIELDS_SET):
            reads.append((everything, written.copy()))
        elif name in everything:
            reads.append((frozenset([name]), written.copy()))
        else:
            attribute = inspect.getattr_static(type(settings), name, None)
            if isinstance(attribute, types.FunctionType | property):
                return attribute.__get__(stand_in, type(settings))
            if hasattr(type(attribute), "__get__") and not name.startswith("__"):  # a cached property, perhaps
                reads.append((everything, written.copy()))
        return getattr(settings, name)

    stand_in = type("StandIn", (), {"__getattribute__": read, "__repr__": lambda self: read(self, "__repr__")()})()
    stand_in.__dict__ = written  # which also receives the assignments made with ``object.__setattr__``
    try:
        hooks(stand_in)
    except (Exception, SystemExit):
        return Trace(everything, dict.fromkeys(everything, everything))
    writes = {
        name: frozenset().union(*(names for names, before in reads if before.get(name, MISSING) is not value))
        for name, value in written.items()
    }
    return Trace(frozenset().union(*(names for names, _ in reads)), writes)
