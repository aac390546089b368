"""A ``dataclass`` decorator that is cheap at import time.

The standard decorator compiles up to six methods per class, which takes almost a millisecond, and a peer loads about
eighty dataclasses. This one generates ``__init__`` when it is first needed, and uses ordinary functions for the rest.

The result is a regular dataclass: the standard decorator still collects the fields and adds the slots, so ``fields``,
``replace`` and pattern matching work as usual. For ``InitVar`` or ordering, use the standard decorator.
"""

from __future__ import annotations

import copy
import dataclasses
import reprlib
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar, dataclass_transform

__all__ = ["dataclass"]

T = TypeVar("T")


@dataclass_transform(field_specifiers=(dataclasses.field,))
def dataclass(
    *, init: bool = True, eq: bool = True, frozen: bool = False, kw_only: bool = False, slots: bool = False
) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that is equivalent to :func:`dataclasses.dataclass` with the same arguments."""

    def decorate(declared: type[T]) -> type[T]:
        declared.__doc__ = declared.__doc__ or declared.__name__  # the default is the signature, which is slow to get
        # The standard decorator insists on freezing the subclass of a frozen dataclass itself.
        freezes = frozen and dataclasses.is_dataclass(declared)
        standard = dataclasses.dataclass(init=False, repr=False, eq=False, frozen=freezes, kw_only=kw_only, slots=slots)
        cls: Any = standard(declared)
        options = cls.__dataclass_params__
        options.init, options.repr, options.eq, options.frozen = init, True, eq, frozen
        methods: dict[str, object] = {"__repr__": _repr}
        if init:
            methods["__init__"] = _DeferredInit(cls, frozen=frozen, slots=slots)
        if eq:
            methods |= _comparisons(cls, frozen=frozen)
        if frozen:
            methods |= _frozen_methods(cls, slots=slots)
        for name, method in methods.items():
            if vars(cls).get(name) is None:
                setattr(cls, name, method)
        return cls  # type: ignore[no-any-return]

    return decorate


class _DeferredInit:
    """A descriptor that replaces itself with the class's ``__init__``. Threads that race generate equivalent ones."""

    def __init__(self, cls: Any, *, frozen: bool, slots: bool) -> None:
        self._class = cls
        self._decorator = dataclasses.dataclass(repr=False, eq=False, frozen=frozen, slots=slots)

    def __get__(self, instance: object, owner: type | None = None) -> object:
        # A class can be decorated only once, so the method is taken from another class with the same fields.
        cls, fields = self._class, dataclasses.fields(self._class)
        namespace: dict[str, object] = {field.name: copy.copy(field) for field in fields}
        namespace["__annotations__"] = {field.name: field.type for field in fields}
        namespace |= {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__doc__": cls.__name__}
        if hasattr(cls, "__post_init__"):
            namespace["__post_init__"] = cls.__post_init__
        cls.__init__ = init = vars(self._decorator(type(cls.__name__, (), namespace)))["__init__"]
        return init.__get__(instance, owner)


def _getter(names: list[str]) -> Callable[[object], tuple[object, ...]]:
    """Return a function that returns the named attributes as a tuple."""
    return attrgetter(*names) if len(names) > 1 else lambda instance: tuple(getattr(instance, name) for name in names)


def _comparisons(cls: Any, *, frozen: bool) -> dict[str, object]:
    fields = dataclasses.fields(cls)
    compared = _getter([field.name for field in fields if field.compare])
    hashed = _getter([field.name for field in fields if (field.compare if field.hash is None else field.hash)])

    def equals(self: object, other: object) -> object:
        return compared(self) == compared(other) if other.__class__ is self.__class__ else NotImplemented

    return {"__eq__": equals, "__hash__": (lambda self: hash(hashed(self))) if frozen else None}


@reprlib.recursive_repr()
def _repr(self: Any) -> str:
    shown = (f"{field.name}={getattr(self, field.name)!r}" for field in dataclasses.fields(self) if field.repr)
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _frozen_methods(cls: Any, *, slots: bool) -> dict[str, object]:
    def refuse_assignment(self: object, name: str, value: object) -> None:
        if type(self) is cls or name in cls.__dataclass_fields__:
            raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")
        super(cls, self).__setattr__(name, value)

    def refuse_deletion(self: object, name: str) -> None:
        if type(self) is cls or name in cls.__dataclass_fields__:
            raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")
        super(cls, self).__delattr__(name)

    methods: dict[str, object] = {"__setattr__": refuse_assignment, "__delattr__": refuse_deletion}
    # By default, pickle and copy restore slots by assigning to them, which a frozen class refuses.
    return methods | {"__getstate__": _get_state, "__setstate__": _set_state} if slots else methods


def _get_state(self: Any) -> list[object]:
    return [getattr(self, field.name) for field in dataclasses.fields(self)]


def _set_state(self: Any, state: list[object]) -> None:
    for field, value in zip(dataclasses.fields(self), state, strict=False):
        object.__setattr__(self, field.name, value)
