"""Keeps the cached properties of a bound object from outliving the values that they were computed from.

``functools.cached_property`` needs no help with a computation that is in progress during an update: it stores the
result in the ``__dict__`` that it saw beforehand, which the update has replaced. Other implementations, such as
Django's and that of slotted attrs classes, store their result afterwards, so they are wrapped.
"""

import contextlib
import functools
import types
from collections.abc import Callable
from typing import Any, Final

__all__ = ["UPDATES", "cached_names", "guard_caches"]

UPDATES: Final[list[object]] = [None]
"""Holds a token that is replaced whenever any bound object is updated."""


@functools.lru_cache(256)
def cached_names(kind: Any) -> frozenset[str]:
    """Return the names of the attributes in which instances of a class cache computed values."""
    names = {name for base in kind.__mro__ for name, value in vars(base).items() if _is_cache(value)}
    if hasattr(kind, "__attrs_attrs__") and hasattr(kind, "__getattr__"):  # attrs turns each one into a slot
        slots = {
            name for base in kind.__mro__ if "__attrs_attrs__" in vars(base) for name in vars(base).get("__slots__", ())
        }
        names |= {name for name in slots if not name.startswith(("__", "_attrs_"))}
        names -= {one.name for one in kind.__attrs_attrs__}
    return frozenset(names)


def _is_cache(attribute: object) -> bool:
    """Return whether a class attribute is a cached property: that of functools, or its namesake in another library."""
    is_namesake = any(base.__name__.endswith("cached_property") for base in type(attribute).__mro__)
    return is_namesake or isinstance(attribute, _GuardedCache)


def guard_caches(kind: Any) -> None:
    """Make a class discard a cached value if there was an update while the value was being computed. Idempotent."""
    for name in cached_names(kind):
        owner = next(base for base in kind.__mro__ if name in vars(base))
        descriptor = vars(owner)[name]
        if isinstance(descriptor, types.MemberDescriptorType):
            if not hasattr(kind.__getattr__, "is_guarded"):
                kind.__getattr__ = _guarded(kind.__getattr__)
        elif not isinstance(descriptor, functools.cached_property | _GuardedCache):
            setattr(owner, name, _GuardedCache(name, descriptor))


def _guarded(compute: Callable[[Any, str], Any]) -> Callable[[Any, str], Any]:
    def guarded(settings: Any, name: str) -> Any:
        token = UPDATES[0]
        value = compute(settings, name)
        if UPDATES[0] is not token and name in cached_names(settings.__class__):
            with contextlib.suppress(AttributeError, KeyError):
                object.__delattr__(settings, name)
        return value

    vars(guarded)["is_guarded"] = True
    return guarded


class _GuardedCache:
    def __init__(self, name: str, descriptor: Any) -> None:
        self._name = name
        self._descriptor = descriptor
        self._get = _guarded(lambda settings, _: descriptor.__get__(settings, type(settings)))

    def __get__(self, settings: Any, owner: type | None = None) -> Any:
        return self._descriptor.__get__(None, owner) if settings is None else self._get(settings, self._name)
