"""Stand-ins for the built-ins that Python 3.15 added, because conda-forge's newest Python for Windows is 3.14.

``sitecustomize.py`` installs them. Unlike the real ``frozendict``, this one is unknown to ``json`` and to extensions.
"""

import sys
from collections.abc import Mapping
from types import GenericAlias


class sentinel:  # noqa: A001, N801
    """A unique value that is pickled by name, and can be part of a union (PEP 661)."""

    def __init__(self, name, /, *, repr=None):  # noqa: A002
        self.__name__ = name
        self.__module__ = sys._getframe(1).f_globals.get("__name__")
        self._repr = name if repr is None else repr

    def __repr__(self):
        return self._repr

    def __reduce__(self):
        return self.__name__  # a string also makes copy() and deepcopy() return the same object

    def __or__(self, other):
        return _union(self, other)

    def __ror__(self, other):
        return _union(other, self)


def _union(*members):
    return type(int | None)[members]


class frozendict(Mapping):  # noqa: A001, N801
    """An immutable and hashable mapping, which is not a subclass of dict (PEP 814)."""

    __module__ = "builtins"
    __slots__ = ("__items",)
    __class_getitem__ = classmethod(GenericAlias)

    def __new__(cls, items=(), /, **named):
        self = super().__new__(cls)
        self.__items = dict(items, **named)
        return self

    @classmethod
    def fromkeys(cls, keys, value=None, /):
        return cls(dict.fromkeys(keys, value))

    def copy(self):
        return self

    def __getitem__(self, key):
        return self.__items[key]

    def __iter__(self):
        return iter(self.__items)

    def __reversed__(self):
        return reversed(self.__items)

    def __len__(self):
        return len(self.__items)

    def __hash__(self):
        return hash(frozenset(self.__items.items()))

    def __or__(self, other):
        return frozendict({**self, **other}) if isinstance(other, dict | frozendict) else NotImplemented

    def __ror__(self, other):
        return other | self.__items if isinstance(other, dict) else NotImplemented

    def __reduce__(self):
        return type(self), (self.__items,)

    def __repr__(self):
        return f"{type(self).__name__}({self.__items or ''})"
