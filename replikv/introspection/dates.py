"""The standard ``date`` and ``datetime`` classes, even while an application's test has replaced them.

freezegun puts its own subclasses into the ``datetime`` module. Such a *stand-in* is treated like the standard class,
whether it is the type of a value or an annotation. A module that is imported while time is frozen would keep the
stand-ins for good, so whatever refers to these classes at import time must take them from here.
"""

import datetime as _module
from typing import TYPE_CHECKING, Any, Final

__all__ = ["date", "datetime", "standard_class", "standard_value"]

if TYPE_CHECKING:
    from datetime import date, datetime
else:
    datetime, date = (kind for kind in _module.datetime.__mro__ if kind.__module__ == "datetime")

_CLASSES: Final = (datetime, date)  # unless it is told to ignore replikv, freezegun replaces module attributes too


def standard_class(kind: Any) -> Any:
    """Return the class that a stand-in replaces. Any other class or annotation is returned as it is."""
    if type(kind) is not type and isinstance(kind, type):
        for standard in _CLASSES:
            # Unlike an ordinary subclass, which may hold more data, a stand-in claims to be a superclass as well.
            if issubclass(kind, standard) and issubclass(standard, kind):
                return standard
    return kind


def standard_value(value: Any) -> Any:
    """Convert an instance of a stand-in to the standard class. Any other value is returned as it is."""
    if (kind := standard_class(type(value))) is type(value):
        return value
    return kind.combine(value, value.timetz()) if kind is _CLASSES[0] else kind(value.year, value.month, value.day)
