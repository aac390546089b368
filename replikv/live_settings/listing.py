"""Describes bound fields for people: their type, bounds, description and values."""

import collections
import contextlib
import datetime
import decimal
import enum
import os
import re
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from replikv.introspection import dates
from replikv.introspection.annotations import alternatives, is_unresolved, notes_of
from replikv.introspection.fields import MISSING, fields_of, library_of
from replikv.live_settings.objects import lacks
from replikv.masking import HIDDEN, without_passwords

if TYPE_CHECKING:
    from replikv.live_settings.binding import Binding, BoundField

__all__ = ["describe_field", "displayed", "is_in_environment"]

_BOUNDS: Final = ("ge", "gt", "le", "lt", "multiple_of", "min_length", "max_length", "pattern")
_OPERATORS: Final = {">=": "ge", ">": "gt", "<=": "le", "<": "lt"}

_FORMATS: Final = {
    dates.datetime: "datetime",  # before date, which is its base class
    dates.date: "date",
    datetime.time: "time",
    datetime.timedelta: "duration",
    decimal.Decimal: "decimal",
}
_PYDANTIC_FORMATS: Final = {
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), "datetime"),
    **dict.fromkeys(("PastDate", "FutureDate"), "date"),
}
"""At run time, these types are not subclasses of the types that they stand for."""

DEPTH_MAX: Final = 32


def describe_field(one: BoundField) -> dict[str, Any]:
    """Return what the class says about a field, as in the ``settings`` call of the control socket."""
    annotation = one.field.type_with(one.initial)
    members = alternatives(annotation)
    kinds = [member for member in members if member is not types.NoneType]
    constraints = list(_constraints(one))
    choices = _choices(kinds, constraints)
    return {
        "type": _name_of(annotation, 0),
        "kind": "enum" if choices else _kind_of(kinds),
        "format": _format_of(kinds[0]) if len(kinds) == 1 else None,
        "nullable": len(kinds) < len(members),
        "choices": displayed(choices) if choices else None,
        "bounds": _bounds(constraints),
        "description": _description(one),
    }


def _name_of(annotation: Any, depth: int) -> str:
    names = []
    for member in alternatives(annotation):
        kind, arguments = typing.get_origin(member) or member, typing.get_args(member)
        name = "None" if kind is types.NoneType else "..." if kind is Ellipsis else getattr(kind, "__name__", str(kind))
        if kind is typing.Literal:
            name = " | ".join(repr(displayed(each)) for each in arguments)
        elif kind is datetime.timedelta:
            name += " (seconds)"
        elif arguments and depth < 3:
            name += f"[{', '.join(_name_of(each, depth + 1) for each in arguments)}]"
        names.append(getattr(member, "__forward_arg__", name))
    return " | ".join(names)


def _kind_of(kinds: list[Any]) -> str:
    if kinds in ([int, float], [float, int]):
        return "float"
    if len(kinds) != 1 or is_unresolved(kinds[0]) or kinds[0] in (Any, object):
        return "json"
    kind = typing.get_origin(kinds[0]) or kinds[0]
    if kind in (bool, int, float):
        return str(kind.__name__)
    is_container = hasattr(kind, "__iter__") and isinstance(kind, type) and not issubclass(kind, str | bytes)
    is_network = getattr(kind, "__module__", "") == "ipaddress"
    return "json" if library_of(kind) or (is_container and not is_network) else "text"


def _format_of(kind: Any) -> str | None:
    if not isinstance(kind, type):
        return None
    formats = (name for base, name in _FORMATS.items() if issubclass(kind, base))
    return next(formats, _PYDANTIC_FORMATS.get(kind.__name__))


def _constraints(one: BoundField) -> Iterator[Any]:
    """Yield the objects that constrain a field. Only those that the field's library enforces are included."""
    declaration = one.field.declaration
    if hasattr(declaration, "validator"):  # attrs
        validators = [declaration.validator]
        while validators:
            validator = validators.pop()
            if type(validator).__name__ == "_AndValidator":
                validators += getattr(validator, "_validators", ())
            elif type(validator).__name__ == "_OptionalValidator":
                validators.append(validator.validator)
            else:
                yield validator
    elif declaration is None or hasattr(declaration, "validation_alias"):  # msgspec or pydantic
        for note in [*notes_of(one.field.annotation), *getattr(declaration, "metadata", ())]:
            yield from getattr(note, "metadata", [note])


def _bounds(constraints: list[Any]) -> dict[str, Any]:
    found = {
        name: value for each in constraints for name in _BOUNDS if (value := getattr(each, name, None)) is not None
    }
    found |= {_OPERATORS[each.compare_op]: each.bound for each in constraints if hasattr(each, "compare_op")}
    return {name: displayed(value) for name, value in found.items()}


def _choices(kinds: list[Any], constraints: list[Any]) -> list[Any]:
    for each in constraints:
        if isinstance(options := getattr(each, "options", None), list | tuple | set | frozenset | enum.EnumType):
            return list(options)
    choices: list[Any] = []
    for kind in kinds:
        if typing.get_origin(kind) is typing.Literal:
            choices += typing.get_args(kind)
        elif isinstance(kind, enum.EnumType) and not issubclass(kind, enum.Flag):
            choices += typing.cast("Any", kind)
        else:
            return []
    return choices


def _description(one: BoundField) -> str | None:
    declaration = one.field.declaration
    metadata = getattr(declaration, "metadata", None)
    texts = [metadata.get(name) for name in ("description", "help", "doc")] if isinstance(metadata, Mapping) else []
    for each in [declaration, *notes_of(one.field.annotation), *(metadata if isinstance(metadata, list) else ())]:
        texts += [each, getattr(each, "description", None), getattr(each, "documentation", None)]
    return next((text for text in texts if isinstance(text, str) and text), None)


def is_in_environment(binding: Binding, one: BoundField) -> bool:
    """Return whether the class reads a field from an environment variable that is set."""
    config = getattr(binding.settings, "model_config", {})
    if "env_prefix" not in config:
        return False
    roots = list(_variables_of(one.path[0], binding.fields[binding.key_of(one.path[:1])].field.declaration, config))
    delimiter = config.get("env_nested_delimiter") or "__"
    names = {delimiter.join((root, *one.path[1:length])) for root in roots for length in range(1, len(one.path) + 1)}
    return not {name.lower() for name in names}.isdisjoint(name.lower() for name in os.environ)


def _variables_of(name: str, declaration: Any, config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the environment variables from which pydantic-settings reads a top-level field."""
    prefix, target = config["env_prefix"], config.get("env_prefix_target", "variable")
    alias = declaration.validation_alias if config.get("validate_by_alias") is not False else None
    for choice in getattr(alias, "choices", [alias]) if alias else ():
        yield ("" if target == "variable" else prefix) + getattr(choice, "path", [choice])[0]
    if not alias or config.get("validate_by_name") or config.get("populate_by_name"):
        yield ("" if target == "alias" else prefix) + name


def displayed(value: Any, depth: int = DEPTH_MAX, *, is_masked: bool = True) -> Any:
    """Convert a field's value to plain data that the field would accept.

    Declared secrets are always hidden, and the passwords in URLs are if ``is_masked`` is true.
    """
    return _displayed(value, depth, without_passwords if is_masked else str)


def _displayed(value: Any, depth: int, mask: Callable[[str], str]) -> Any:
    kind = type(value)
    if kind is str and depth and value.isascii():
        return mask(value)
    if kind is int:
        return value
    if kind is dict and depth:
        return {str(_displayed(n, depth - 1, mask)): _displayed(v, depth - 1, mask) for n, v in value.copy().items()}
    return _displayed_object(value.value if isinstance(value, enum.Enum) else value, depth, mask)


def _displayed_object(value: Any, depth: int, mask: Callable[[str], str]) -> Any:
    if value is None or value is MISSING or type(value) in (bool, int, float):
        return None if value is MISSING else value
    if hasattr(value, "get_secret_value"):
        return HIDDEN
    if not depth:
        return "..."
    if library_of(type(value)):
        fields = fields_of(value.__class__)
        value = {name: getattr(value, name, None) if one.shown else HIDDEN for name, one in fields.items()}
    elif getattr(value, "__pydantic_root_model__", False):
        return _displayed(value.root, depth - 1, mask)
    if isinstance(value, Mapping):
        return _displayed(dict(value.items()), depth, mask)
    if isinstance(value, list | tuple | set | frozenset | collections.deque):
        items = [_displayed(item, depth - 1, mask) for item in list(value)]
        return sorted(items, key=repr) if isinstance(value, set | frozenset) else items
    if isinstance(value, datetime.timedelta):
        return value // datetime.timedelta(seconds=1) if not value.microseconds else value.total_seconds()
    return mask(_text(value).encode(errors="backslashreplace").decode())


def _text(value: Any) -> str:
    if isinstance(value, dates.date | datetime.time):
        return value.isoformat()
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, re.Pattern):
        return _text(value.pattern)
    with contextlib.suppress(Exception):  # this runs the application's code
        if not lacks(value, "__str__") or isinstance(value, int | float):
            return str(value)
    return f"<{type(value).__name__}>"  # the repr of a client or an engine may contain credentials
