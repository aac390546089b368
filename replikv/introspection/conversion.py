"""Converts plain data and text to a field's type, for dataclasses and attrs classes, which do not do so themselves.

Error messages never include the value, because it may be a secret.
"""

import collections.abc
import contextlib
import datetime
import decimal
import enum
import functools
import importlib
import json
import pathlib
import re
import types
import typing
from collections.abc import Callable, Iterator
from typing import Any, Final

from replikv.introspection.annotations import alternatives, extra_items_of, hints_of
from replikv.introspection.fields import TIME_FORMS, InvalidValueError, class_of, fields_of, library_of

__all__ = [
    "convert",
    "entry_types",
    "first_accepted",
    "forbids_extras",
    "interpretations",
    "may_be_json",
    "may_be_structured",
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

_MAPPINGS: Final = (dict, frozendict, collections.abc.Mapping, collections.abc.MutableMapping)

_STRUCTURES: Final = (dict, frozendict, list)

_JSON_START: Final = re.compile(r'\s*(?:[\[{"]|(?:true|false|null|NaN|-?Infinity|[-+.\deE]+)\s*$)')


def may_be_json(text: str) -> bool:
    """Rule out most texts that are not JSON, in a fraction of the time that the parser takes to fail."""
    return _JSON_START.match(text) is not None


def interpretations(value: Any) -> Iterator[Any]:
    """Yield the possible interpretations of a stored value, starting with the value itself.

    A string may contain JSON. A number may be meant as a string, because the CLI stores an all-digit password as a
    number.
    """
    yield value
    if isinstance(value, str) and not may_be_json(value):
        return
    with contextlib.suppress(ValueError, RecursionError):
        if isinstance(value, str):
            yield json.loads(value)
        elif isinstance(value, int | float):
            yield json.dumps(value)


def structured(value: Any) -> Any:
    """Return the dict or list that a string contains as JSON, a frozendict as a dict, and any other value as it is."""
    if type(value) is frozendict:
        return dict(value)
    if isinstance(value, str) and may_be_structured(value):
        *_, value = interpretations(value)
    return value


def may_be_structured(value: Any) -> bool:
    """Return False if :func:`structured` would return neither a dict nor a list. This parses nothing."""
    return value.lstrip().startswith(("{", "[")) if isinstance(value, str) else isinstance(value, _STRUCTURES)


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
    return value if type(value) is annotation else _Type(annotation).convert(value)


def unknown_fields(
    annotation: Any, value: Any, current: object = None, *, extra_items: bool = True
) -> list[tuple[str, ...]]:
    """Return the paths of the dict keys in a value that match no field, and that conversion therefore ignores.

    ``current`` is the object that the value changes, if any. Where there is none, pydantic and msgspec apply their own
    rules for unknown fields. In a union, the member that fits best counts. Unless ``extra_items`` is true, a
    TypedDict's extra items are unknown too.
    """
    return _Type(annotation, extra_items).unknown_fields(value, current) if may_be_structured(value) else []


class _Type:
    """An annotation, analysed once for all the items of a value. Its parts may be recursive, so they are lazy."""

    def __init__(self, annotation: Any, extra_items: bool = True) -> None:
        members = alternatives(annotation)
        self._member = functools.partial(_Member, extra_items=extra_items)
        self._members = [self._member(each) for each in members]
        self._classes = frozenset(each for each in members if isinstance(each, type))
        self._is_any = members in ([Any], [object])

    def convert(self, value: Any) -> Any:
        if type(value) in self._classes or self._is_any:
            return value
        members = self._members
        if len(members) > 1 and self._checks_fields and isinstance(parsed := structured(value), dict | list):
            # Conversion ignores unknown fields, so try the members that know all of them first.
            members = sorted(members, key=lambda member: len(member.unknown_fields(parsed, None) or ()))
        refusals = []
        for member in members:
            try:
                return first_accepted(member.convert, value)
            except InvalidValueError as exc:
                refusals.append(exc)
        raise refusals[0]

    def unknown_fields(self, value: Any, current: object = None) -> list[tuple[str, ...]]:
        members = self._members
        if current is not None and library_of(type(current)):
            members = [*members, self._member(class_of(current))]
        elif not self._checks_fields:
            return []
        if not isinstance(value := structured(value), dict | list):
            return []
        fits = [found for member in members if (found := member.unknown_fields(value, current)) is not None]
        return [] if not fits or [] in fits else min(fits, key=len)

    @functools.cached_property
    def _checks_fields(self) -> bool:
        return self._may_check_fields(depth=4)

    def _may_check_fields(self, depth: int) -> bool:
        """Return False if no value of this type can have an unknown field."""
        return not depth or any(
            member.checks_fields or any(part._may_check_fields(depth - 1) for part in member.parts)
            for member in self._members
        )


class _Member:
    """A type that is not a union."""

    def __init__(self, annotation: Any, extra_items: bool) -> None:
        self._annotation = annotation
        self._type = functools.partial(_Type, extra_items=extra_items)
        self._kind: Any = typing.get_origin(annotation) or annotation
        self._arguments = typing.get_args(annotation)
        self._library = library_of(self._kind)
        self._extra_items = extra_items_of(annotation) if extra_items else None
        self._is_record = bool(self._library) or typing.is_typeddict(self._kind) or self._extra_items is not None
        self._collection = _COLLECTIONS.get(self._kind) if isinstance(self._kind, type) else None
        has_own_rules = self._library in ("pydantic", "msgspec") and not forbids_extras(self._kind)
        self.checks_fields = self._is_record and not has_own_rules

    @functools.cached_property
    def parts(self) -> list[_Type]:
        """The types of a container's keys and items."""
        if self._kind in _MAPPINGS:
            return [self._type(each) for each in self._arguments or (Any, Any)]
        return [self._type(each) for each in self._arguments or (Any,)] if self._collection else []

    @functools.cached_property
    def _entries(self) -> dict[str, _Type]:
        return {key: self._type(each) for key, each in entry_types(self._annotation).items()}

    @functools.cached_property
    def _extra(self) -> _Type | None:
        """The type of the entries that a TypedDict allows besides its own."""
        return None if self._extra_items is None else self._type(self._extra_items)

    @functools.cached_property
    def _parameters(self) -> dict[str, _Type]:
        if not self._library:
            return self._entries
        return {field.argument: self._type(field.annotation) for field in fields_of(self._annotation).values()}

    @functools.cached_property
    def _choices(self) -> list[tuple[Any, Any]]:
        choices = self._arguments if self._kind is typing.Literal else self._kind
        return [(choice, choice.value if isinstance(choice, enum.Enum) else choice) for choice in choices]

    def _type_of(self, name: object, declared: dict[str, _Type]) -> _Type | None:
        return declared.get(name, self._extra) if isinstance(name, str) else None

    def _item_types(self, count: int) -> list[_Type]:
        is_fixed = self._kind is tuple and self._arguments and self._arguments[-1] is not Ellipsis
        return self.parts if is_fixed else self.parts[:1] * count

    def convert(self, value: Any) -> Any:
        if isinstance(value, dict | frozendict):
            if self._is_record:
                return self._record(dict(value))
            if self._kind in _MAPPINGS:
                of_keys, of_values = self.parts
                made = {of_keys.convert(key): of_values.convert(item) for key, item in value.items()}
                return frozendict(made) if self._kind is frozendict else made
        elif self._collection and isinstance(value, list | tuple | set | frozenset):
            if len(item_types := self._item_types(len(value))) != len(value):
                raise InvalidValueError(f"expected {len(item_types)} items")
            return self._collection(map(_Type.convert, item_types, value, strict=True))
        return self._scalar(value)

    def _scalar(self, value: Any) -> Any:
        kind = self._kind
        if kind is Any or kind is object:
            return value
        if kind is typing.Literal or isinstance(kind, enum.EnumType):
            return _choose(self._choices, value)
        if isinstance(kind, typing.TypeVar):
            return convert(typing.Union[kind.__constraints__ or (kind.__bound__ or Any,)], value)  # noqa: UP007
        if isinstance(kind, str | typing.ForwardRef):
            raise InvalidValueError("the annotation cannot be resolved; define its types at module level")
        if not isinstance(value, dict | frozendict) and not self._collection and not self._library:
            with contextlib.suppress(ValueError, TypeError, LookupError, ArithmeticError):
                return _atom(kind, value)
        raise InvalidValueError(f"expected {_FORMS.get(kind) or getattr(kind, '__name__', kind)}")

    def _record(self, values: dict[str, Any]) -> Any:
        kind = self._annotation
        if self._library == "pydantic":
            return kind.model_validate(values)
        if self._library == "msgspec":
            return importlib.import_module("msgspec").convert(values, kind, strict=False)
        if not self._library and (missing := self._kind.__required_keys__ - values.keys()):
            raise InvalidValueError("is missing", min(missing))
        parameters, converted = self._parameters, {}
        for name, value in values.items():
            try:
                if (known := self._type_of(name, parameters)) is not None:
                    converted[name] = known.convert(value)
            except InvalidValueError as exc:
                raise InvalidValueError.of(exc, name) from None
        return kind(**converted)

    def unknown_fields(self, value: Any, current: object) -> list[tuple[str, ...]] | None:
        """Return None if this type cannot hold the value, which is a list or a dict."""
        if isinstance(value, list):
            pairs = zip(self._item_types(len(value)), value, strict=False)
            return [path for each, item in pairs for path in each.unknown_fields(item)] if self._collection else None
        if self._kind in _MAPPINGS:
            return [path for each in self.parts[1:] for item in value.values() for path in each.unknown_fields(item)]
        if not self._is_record:
            return None
        found: list[tuple[str, ...]] = []
        if self.checks_fields or library_of(type(current)):
            for name, item in value.items():
                if (known := self._type_of(name, self._entries)) is None:
                    found.append((str(name),))
                elif inner := known.unknown_fields(item, getattr(current, name, None)):
                    found += [(str(name), *path) for path in inner]
        return found


def _choose(choices: list[tuple[Any, Any]], value: Any) -> Any:
    for choice, plain in choices:
        if type(plain) is type(value) and plain == value:
            return choice
    raise InvalidValueError(f"expected one of {', '.join(repr(plain) for _, plain in choices)}")


def _atom(kind: Any, value: Any) -> Any:
    if type(value) is kind or (isinstance(value, pathlib.PurePath) and isinstance(value, kind)):
        return value
    if kind is datetime.timedelta and type(value) in (int, float):
        return datetime.timedelta(seconds=value)
    if type(value) is decimal.Decimal and kind is float:
        return float(value)
    if kind.__name__ == "SecretBytes":
        return kind(_atom(bytes, value))
    if not isinstance(value, str) or kind is types.NoneType or issubclass(kind, dict | frozendict):
        raise TypeError
    if kind is bool:
        return _TRUTH[value.strip().lower()]
    if kind is bytes:
        return value.encode()
    return parse_text(kind, value)


def parse_text(kind: Any, text: str) -> Any:
    """Build a value such as a number, time, Path, UUID, ZoneInfo, address or URL from its text."""
    return getattr(kind, "fromisoformat", kind)(text)


def entry_types(kind: Any) -> dict[str, Any]:
    """Map the keys that a dict for a TypedDict or a settings class may have, including aliases, to their types."""
    if not library_of(kind):
        return hints_of(kind)
    return {key: one.annotation for name, one in fields_of(kind).items() for key in (name, one.argument)}


def forbids_extras(kind: Any) -> bool:
    """Return whether a pydantic model rejects unknown fields."""
    return bool(getattr(kind, "model_config", {}).get("extra") == "forbid")
