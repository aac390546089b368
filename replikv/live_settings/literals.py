"""Chooses between the value that a file format gives a literal, such as YAML's False for ``no``, and its text."""

import datetime
import enum
import re
import types
import typing
from typing import Any, Final

from replikv.introspection import dates
from replikv.introspection.annotations import alternatives, extra_items_of, is_typed_dict
from replikv.introspection.conversion import entry_types
from replikv.introspection.fields import library_of

__all__ = ["as_written"]

_NOT_TEXT: Final = (int, float, dates.date, datetime.timedelta, enum.Enum, types.NoneType)

_OCTAL_OR_BASE_60: Final = re.compile(r"0\d+|.*:.*")


def as_written(annotation: Any, value: Any, literal: Any) -> Any:
    """Return the value with the text of each literal whose type in ``annotation`` takes text.

    ``literal`` is the same data as ``value``, except that its numbers, bools and dates are the text from the file.
    """
    members = alternatives(annotation)
    if isinstance(value, list | dict):
        if type(literal) is not type(value) or len(literal) != len(value):
            return value
        if isinstance(value, list):
            return [as_written(_type_at(members, at), item, literal[at]) for at, item in enumerate(value)]
        key_type = next((each[0] for each in map(typing.get_args, members) if len(each) == 2), Any)
        return {
            _key_as_written(key_type, name, spelling): as_written(_type_at(members, spelling), item, literal[spelling])
            for (name, item), spelling in zip(value.items(), literal, strict=True)
        }
    if not isinstance(literal, str) or any(each in (type(value), Any, object) for each in members):
        return value
    return literal if any(_takes_text(member, value, literal) for member in members) else value


def _key_as_written(annotation: Any, name: Any, spelling: Any) -> Any:
    """Return a dict's key. Without a type to go by, ``NO``, ``010`` and ``12:30`` are names, as their author meant."""
    if not isinstance(spelling, str) or not any(each in (Any, object) for each in alternatives(annotation)):
        return as_written(annotation, name, spelling)
    if isinstance(name, bool):
        return name if str(name).lower() == spelling.lower() else spelling
    return spelling if isinstance(name, int | float) and _OCTAL_OR_BASE_60.fullmatch(spelling) else name


def _takes_text(member: Any, value: Any, literal: str) -> bool:
    kind = typing.get_origin(member) or member
    if kind is typing.Literal:
        return literal in typing.get_args(member)
    if isinstance(kind, enum.EnumType):
        return any(choice.value == literal for choice in typing.cast("Any", kind))
    if not isinstance(kind, type) or issubclass(kind, _NOT_TEXT):
        return False
    return not isinstance(value, dates.date) or issubclass(kind, str)  # pydantic's date types are not subclasses


def _type_at(members: list[Any], position: Any) -> Any:
    """Return the type of a container's item, given its index or key."""
    for member in members:
        kind, arguments = typing.get_origin(member) or member, typing.get_args(member)
        if library_of(kind) or is_typed_dict(kind):
            known: dict[Any, Any] = entry_types(member)
            if (extra := extra_items_of(member)) is not None:
                known.setdefault(position, extra)
        elif kind is tuple and Ellipsis not in arguments:
            known = dict(enumerate(arguments))
        elif arguments and kind is not typing.Literal:
            return arguments[0 if kind is tuple else -1]
        else:
            continue
        if position in known:
            return known[position]
    return Any
