"""Converts plain data and text to a field's type, for dataclasses and attrs classes, which do not do so themselves.

Error messages never include the value, because it may be a secret.
"""

from __future__ import annotations

import collections.abc
import contextlib
import datetime
import decimal
import enum
import importlib
import json
import pathlib
import types
import typing
from collections.abc import Callable, Iterator
from typing import Any, Final

from replikv.store.bound.annotations import alternatives
from replikv.store.bound.fields import TIME_FORMS, InvalidValueError, class_of, fields_of, hints_of, library_of

__all__ = [
    "convert",
    "entry_types",
    "first_accepted",
    "forbids_extras",
    "interpretations",
    "parse_text",
    "structured",
    "unknown_fields",
]

_TRUTH: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)

_COLLECTIONS: Final[dict[Any, type]] = {
    **{kind: kind for kind in (list, tuple, set, frozenset)},
    **dict.fromkeys((collections.abc.Sequence, collections.abc.MutableSequence, collections.abc.Collection), list),
    collections.abc.Set: frozenset,
}

_FORMS: Final = {bool: "true or false", **TIME_FORMS}

_MAPPINGS: Final = (dict, collections.abc.Mapping, collections.abc.MutableMapping)


def interpretations(value: Any) -> Iterator[Any]:
    """Yield the possible interpretations of a stored value, starting with the value itself.

    A string may contain JSON. A number may be meant as a string, because the CLI stores an all-digit password as a
    number.
    """
    yield value
    with contextlib.suppress(ValueError, RecursionError):
        if isinstance(value, str):
            yield json.loads(value)
        elif isinstance(value, int | float):
            yield json.dumps(value)


def structured(value: Any) -> Any:
    """Return the dict or list that a string contains as JSON, and any other value as it is."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        *_, value = interpretations(value)
    return value


def first_accepted(accept: Callable[[Any], Any], value: Any) -> Any:
    """Call ``accept`` on each interpretation of the value, and return the first successful result.

    Raises InvalidValueError if every call fails.
    """
    refusal = None
    for effective in interpretations(value):
        try:
            return accept(effective)
        except Exception as exc:  # a validator may raise anything
            if refusal is None or isinstance(effective, list | dict):
                refusal = InvalidValueError.of(exc)
    assert refusal is not None
    raise refusal


def convert(annotation: Any, value: Any) -> Any:
    """Convert a value to the annotated type, or raise InvalidValueError."""
    members = alternatives(annotation)
    if type(value) in members:
        return value
    if len(members) > 1:  # conversion ignores unknown fields, so try the members that know all of them first
        members.sort(key=lambda member: len(unknown_fields(member, value)))
    refusals = []
    for member in members:
        try:
            return first_accepted(lambda effective: _convert(member, effective), value)  # noqa: B023 - not deferred
        except InvalidValueError as exc:
            refusals.append(exc)
    raise refusals[0]


def _convert(annotation: Any, value: Any) -> Any:
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind is Any or kind is object:
        return value
    if isinstance(kind, typing.TypeVar):
        return convert(typing.Union[kind.__constraints__ or (kind.__bound__ or Any,)], value)  # noqa: UP007
    if isinstance(kind, str | typing.ForwardRef):
        raise InvalidValueError("the annotation cannot be resolved; define its types at module level")
    if kind is typing.Literal:
        return _choose(arguments, value)
    if isinstance(kind, enum.EnumType):
        return _choose(tuple(kind), value)
    if kind in _COLLECTIONS and isinstance(value, list | tuple | set | frozenset):
        if kind is not tuple or not arguments or arguments[-1] is Ellipsis:
            arguments = (arguments[:1] or (Any,)) * len(value)
        if len(arguments) != len(value):
            raise InvalidValueError(f"expected {len(arguments)} items")
        return _COLLECTIONS[kind](map(convert, arguments, value))
    if isinstance(value, dict):
        if kind in _MAPPINGS:
            of_keys, of_values = arguments or (Any, Any)
            return {convert(of_keys, key): convert(of_values, item) for key, item in value.items()}
        if library_of(kind) or typing.is_typeddict(kind):
            return _record(annotation, value)
    elif kind not in _COLLECTIONS and not library_of(kind):
        with contextlib.suppress(ValueError, TypeError, LookupError, ArithmeticError):
            return _atom(kind, value)
    raise InvalidValueError(f"expected {_FORMS.get(kind) or getattr(kind, '__name__', kind)}")


def _choose(choices: tuple[Any, ...], value: Any) -> Any:
    stored = [choice.value if isinstance(choice, enum.Enum) else choice for choice in choices]
    for choice, plain in zip(choices, stored, strict=True):
        if type(plain) is type(value) and plain == value:
            return choice
    raise InvalidValueError(f"expected one of {', '.join(map(repr, stored))}")


def _atom(kind: Any, value: Any) -> Any:
    if type(value) is kind or (isinstance(value, pathlib.PurePath) and isinstance(value, kind)):
        return value
    if kind is datetime.timedelta and type(value) in (int, float):
        return datetime.timedelta(seconds=value)
    if type(value) is decimal.Decimal and kind is float:
        return float(value)
    if kind.__name__ == "SecretBytes":
        return kind(_atom(bytes, value))
    if not isinstance(value, str) or kind is types.NoneType or issubclass(kind, dict):
        raise TypeError
    if kind is bool:
        return _TRUTH[value.strip().lower()]
    if kind is bytes:
        return value.encode()
    return parse_text(kind, value)


def parse_text(kind: Any, text: str) -> Any:
    """Build a value such as a number, time, Path, UUID, ZoneInfo, address or URL from its text."""
    return getattr(kind, "fromisoformat", kind)(text)


def _record(kind: Any, values: dict[str, Any]) -> Any:
    library = library_of(kind)
    if library == "pydantic":
        return kind.model_validate(values)
    if library == "msgspec":
        return importlib.import_module("msgspec").convert(values, kind, strict=False)
    if library:
        annotations = {field.argument: field.annotation for field in fields_of(kind).values()}
    else:
        annotations = _typed_dict_hints(kind)
        if missing := kind.__required_keys__ - values.keys():
            raise InvalidValueError("is missing", min(missing))
    converted = {}
    for name, value in values.items():
        try:
            if name in annotations:
                converted[name] = convert(annotations[name], value)
        except InvalidValueError as exc:
            raise InvalidValueError.of(exc, name) from None
    return kind(**converted)


def _typed_dict_hints(kind: Any) -> dict[str, Any]:
    return {
        name: typing.get_args(hint)[0] if typing.get_origin(hint) in (typing.Required, typing.NotRequired) else hint
        for name, hint in hints_of(kind).items()
    }


def entry_types(kind: Any) -> dict[str, Any]:
    """Map the keys that a dict for a TypedDict or a settings class may have, including aliases, to their types."""
    if not library_of(kind):
        return _typed_dict_hints(kind)
    return {key: one.annotation for name, one in fields_of(kind).items() for key in (name, one.argument)}


def unknown_fields(annotation: Any, value: Any, current: object = None) -> list[tuple[str, ...]]:
    """Return the paths of the dict keys in a value that match no field, and that conversion therefore ignores.

    ``current`` is the object that the value changes, if any. Where there is none, pydantic and msgspec apply their own
    rules for unknown fields. In a union, the member that fits best counts.
    """
    if not isinstance(value := structured(value), dict | list):
        return []
    members = alternatives(annotation) + ([class_of(current)] if library_of(type(current)) else [])
    fits = [_unknown_in(member, value, current) for member in members]
    return min((each for each in fits if each is not None), key=len, default=[])


def forbids_extras(kind: Any) -> bool:
    """Return whether a pydantic model rejects unknown fields."""
    return bool(getattr(kind, "model_config", {}).get("extra") == "forbid")


def _unknown_in(member: Any, value: Any, current: object) -> list[tuple[str, ...]] | None:
    """Implement :func:`unknown_fields` for a type that is not a union. Return None if it cannot hold the value."""
    kind, arguments = typing.get_origin(member) or member, typing.get_args(member)
    if isinstance(value, list):
        if kind not in _COLLECTIONS:
            return None
        types_of_items = arguments if kind is tuple and Ellipsis not in arguments else arguments[:1] * len(value)
        return [path for each, item in zip(types_of_items, value, strict=False) for path in unknown_fields(each, item)]
    if kind in _MAPPINGS:
        return [path for item in value.values() for each in arguments[1:] for path in unknown_fields(each, item)]
    if not library_of(kind) and not typing.is_typeddict(kind):
        return None
    if library_of(kind) in ("pydantic", "msgspec") and not library_of(type(current)) and not forbids_extras(kind):
        return []
    known = entry_types(member)
    found: list[tuple[str, ...]] = []
    for name, item in value.items():
        inner = unknown_fields(known[name], item, getattr(current, name, None)) if name in known else [()]
        found += [(str(name), *path) for path in inner]
    return found
