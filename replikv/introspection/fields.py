"""Introspects the fields of a settings class: a pydantic model, dataclass, attrs class or msgspec Struct."""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import importlib
import pathlib
import types
import typing
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from replikv.errors import ConfigurationError
from replikv.introspection import dates
from replikv.introspection.annotations import (
    alternatives,
    evaluated,
    extra_items_of,
    hints_of,
    is_typed_dict,
    is_unresolved,
    substituted,
    type_arguments,
)

__all__ = [
    "ATOMS",
    "MISSING",
    "TIME_FORMS",
    "Field",
    "InvalidValueError",
    "class_of",
    "fields_of",
    "holds_text",
    "internal",
    "is_secret",
    "is_secret_class",
    "library_of",
    "types_in",
]

MISSING = sentinel("MISSING")
"""Stands for a value that does not exist or is not known."""

ATOMS: Final = frozenset({types.NoneType, bool, int, float, str, bytes})
"""The types that make up most of a large value. Code that walks a value checks for them first."""

TIME_FORMS: Final[dict[type, str]] = {
    dates.datetime: "a date and time like 2031-03-05T14:30",  # before date, which is its base class
    dates.date: "a date like 2031-03-05",
    datetime.time: "a time like 14:30",
}
"""The forms that error messages ask for."""


class InvalidValueError(Exception):
    """The settings class rejected a value.

    ``path`` is the attribute path of the invalid field, and is empty if no single field is at fault. This is
    deliberately not a ValueError, so that it propagates through pydantic unchanged.
    """

    def __init__(self, reason: str, *path: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    @classmethod
    def of(cls, error: BaseException, *path: str) -> InvalidValueError:
        """Convert any exception from a validator to an InvalidValueError, prepending ``path`` to its location."""
        if isinstance(error, InvalidValueError):
            return cls(error.reason, *path, *error.path)
        if type(error).__module__.startswith("pydantic") and hasattr(error, "errors"):
            first = error.errors()[0]
            words = _REASONS.get(first["type"])
            reason = words.format_map(first.get("ctx", {})) if words else first["msg"].removeprefix("Value error, ")
            return cls(reason, *path, *map(str, first["loc"]))
        # attrs validators pass extra exception arguments after the message.
        reason = error.args[0] if error.args and isinstance(error.args[0], str) else str(error)
        if not reason or not isinstance(error, ValueError | TypeError):
            reason = f"{type(error).__name__}: {reason}".removesuffix(": ")
        return cls(reason, *path)


_REASONS = {
    **dict.fromkeys(("datetime_parsing", "datetime_from_date_parsing"), f"expected {TIME_FORMS[dates.datetime]}"),
    **dict.fromkeys(
        ("date_parsing", "date_from_datetime_parsing", "date_from_datetime_inexact"),
        f"expected {TIME_FORMS[dates.date]}",
    ),
    "time_parsing": f"expected {TIME_FORMS[datetime.time]}",
    "timezone_aware": "expected a time zone at the end, such as Z or +01:00",
    "less_than_equal": "at most {le}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "greater_than": "more than {gt}",
}


class Field(NamedTuple):
    """A field of a settings class."""

    annotation: Any
    argument: str
    """The field's parameter name in ``__init__``."""
    shown: bool = True
    """False if the class omits the field from its ``repr``."""
    default: Any = MISSING
    """The default value. It is MISSING if there is none, or if only the application's own factory can produce it."""
    declaration: Any = None
    """The library's own description of the field."""
    settable: bool = True
    """False if the field is not a parameter of ``__init__``."""
    factory: Any = None
    """The function without arguments that produces the default, if there is one."""

    def nested_class(self, value: object) -> Any:
        """Return the class of the nested settings in this field, or None. ``value`` is the field's current value."""
        classes = [each for each in alternatives(self.annotation) if library_of(each)]
        if library_of(type(value)):
            return next((each for each in classes if typing.get_origin(each) is type(value)), class_of(value))
        return classes[0] if len(classes) == 1 else None

    def type_with(self, value: object) -> Any:
        """Return the field's type. If the class does not say, it is that of ``value``, provided that is plain data."""
        is_untyped = getattr(self.declaration, "type", MISSING) is None  # attrs does not require annotations
        if is_untyped and type(value) is int:
            return int | float
        if is_untyped and type(value) in _PLAIN:
            return type(value)
        if isinstance(self.annotation, typing.TypeVar) and value is not None:
            return type(value)
        return self.annotation


_PLAIN: Final = (bool, int, float, str, list, tuple, set, dict, frozendict)


def class_of(settings: object) -> Any:
    """Return an object's class, with its type arguments if it is generic and they are known."""
    return getattr(settings, "__dict__", {}).get("__orig_class__", type(settings))


def library_of(kind: object) -> Literal["pydantic", "msgspec", "attrs", "dataclasses"] | None:
    """Return the name of the library that a class was built with, or None if ``kind`` is not a supported class."""
    kind = kind if isinstance(kind, type) else typing.get_origin(kind)
    return _library_of(kind) if isinstance(kind, type) else None


@functools.lru_cache(256)
def _library_of(kind: Any) -> Literal["pydantic", "msgspec", "attrs", "dataclasses"] | None:
    if type in kind.__mro__:
        return None
    if hasattr(kind, "__pydantic_root_model__"):
        return None if kind.__pydantic_root_model__ else "pydantic"
    if hasattr(kind, "__struct_fields__"):
        return "msgspec"
    if hasattr(kind, "__attrs_attrs__"):
        return "attrs"
    return "dataclasses" if dataclasses.is_dataclass(kind) else None


def internal(kind: type, name: str) -> Any:
    """Return a class attribute that has no public equivalent, or raise ConfigurationError if the library dropped it."""
    if (value := getattr(kind, name, None)) is None:
        raise ConfigurationError(
            f"{kind.__name__} cannot be bound, because this version of {library_of(kind)} does not provide {name};"
            " upgrade replikv, or use an earlier version of that library"
        )
    return value


def fields_of(kind: Any, *, settable_only: bool = True) -> dict[str, Field]:
    """Return a class's fields by name."""
    try:
        return _fields_by_name(kind, settable_only)
    except TypeError:  # a type argument may be unhashable, as in ``Box[Annotated[int, {"unit": "cm"}]]``
        return _fields_by_name.__wrapped__(kind, settable_only)


@functools.lru_cache(256)
def _fields_by_name(kind: Any, settable_only: bool) -> dict[str, Field]:
    return {name: field for name, field in _fields(kind) if field.settable or not settable_only}


def _fields(kind: Any) -> Iterator[tuple[str, Field]]:
    library, origin = library_of(kind), typing.get_origin(kind) or kind
    if library == "pydantic":
        with contextlib.suppress(Exception):  # pydantic resolves forward references only when a model is first used
            origin.model_rebuild(raise_errors=False)
        for name, one in origin.model_fields.items():
            yield name, _pydantic_field(name, one, evaluated(one.annotation, origin))
        yield from _private_attributes(origin)
        return
    hints = hints_of(kind)
    if library == "msgspec":
        nothing, names = importlib.import_module("msgspec").NODEFAULT, origin.__struct_fields__
        defaults = dict(zip(reversed(names), reversed(internal(origin, "__struct_defaults__")), strict=False))
        for name, argument in zip(names, internal(origin, "__struct_encode_fields__"), strict=True):
            yield name, _with_default(Field(hints[name], argument), defaults.get(name, nothing), nothing)
    elif library == "attrs":
        nothing = importlib.import_module("attr").NOTHING
        for one in origin.__attrs_attrs__:
            field = Field(
                hints.get(one.name, one.type or Any), one.alias, one.repr is not False, MISSING, one, one.init
            )
            yield one.name, _with_default(field, one.default, nothing)
    else:
        for one in dataclasses.fields(origin):
            field = Field(hints[one.name], one.name, one.repr, MISSING, one)
            field = _with_default(field, one.default, dataclasses.MISSING, one.default_factory)
            if (info := getattr(origin, "__pydantic_fields__", {}).get(one.name)) is not None:
                field = _pydantic_field(one.name, info, substituted(info.annotation, type_arguments(kind)[origin]))
            yield one.name, field._replace(shown=one.repr and field.shown, settable=one.init)


def _pydantic_field(name: str, info: Any, annotation: Any) -> Field:
    choices = getattr(info.validation_alias, "choices", [info.validation_alias])
    argument = next((choice for choice in choices if isinstance(choice, str)), name)
    return _with_pydantic_default(Field(annotation, argument, info.repr, MISSING, info), info)


def _private_attributes(kind: Any) -> Iterator[tuple[str, Field]]:
    for name, one in internal(kind, "__private_attributes__").items():
        yield name, _with_pydantic_default(Field(Any, name, settable=False), one)


def _with_pydantic_default(field: Field, declaration: Any) -> Field:
    factory = None if declaration.default_factory_takes_validated_data else declaration.default_factory
    return _with_default(
        field, declaration.default, importlib.import_module("pydantic_core").PydanticUndefined, factory
    )


def _with_default(field: Field, value: Any, nothing: object, factory: Any = None) -> Field:
    if type(value).__module__.startswith(("attr.", "msgspec")) and hasattr(value, "factory"):
        value, factory = nothing, None if getattr(value, "takes_self", False) else value.factory
    if value is not nothing:
        return field._replace(default=value)
    if factory in (list, dict, frozendict, set):  # any other factory may have side effects
        return field._replace(default=factory())
    return field._replace(factory=factory if callable(factory) else None)


def holds_text(annotation: Any, within: tuple[Any, ...] = ()) -> bool:
    """Return whether a value of this type may be or contain free text, as opposed to a number, a path or a choice."""
    for each in () if annotation in within else alternatives(annotation):
        kind, arguments = typing.get_origin(each) or each, typing.get_args(each)
        if kind in (Literal, Ellipsis) or (isinstance(kind, type) and issubclass(kind, _NOT_TEXT)):
            continue
        if not arguments or library_of(kind) or any(holds_text(part, (*within, annotation)) for part in arguments):
            return True
    return False


_NOT_TEXT: Final = (
    *(int, float, decimal.Decimal, enum.Enum, pathlib.PurePath, types.NoneType),
    *(dates.date, datetime.time, datetime.timedelta),
)


def is_secret(annotation: Any) -> bool:
    """Return whether a value of this type may contain a secret, as it may if the type cannot be resolved."""
    return any(
        is_unresolved(each)
        or is_secret_class(each)
        or (library_of(each) and not all(field.shown for field in fields_of(each).values()))
        for each in types_in(annotation)
    )


def is_secret_class(kind: Any) -> bool:
    """Return whether a type is ``SecretStr``, ``SecretBytes`` or ``Secret``, or a subclass."""
    bases = getattr(typing.get_origin(kind) or kind, "__mro__", ())
    return any(base.__name__ in ("Secret", "SecretStr", "SecretBytes") for base in bases)


def types_in(annotation: Any) -> Iterator[Any]:
    """Yield a type, or each member of a union, and the types of its items and fields at any depth."""
    seen: list[Any] = []  # annotations need not be hashable

    def visit(part: Any) -> Iterator[Any]:
        for each in alternatives(part):
            if each not in seen:
                seen.append(each)
                yield each
                for inner in _parts_of(each):
                    yield from visit(inner)

    return visit(annotation)


def _parts_of(annotation: Any) -> list[Any]:
    kind = typing.get_origin(annotation) or annotation
    parts = [] if kind is Literal else list(typing.get_args(annotation))
    if library_of(kind):
        parts += [field.annotation for field in fields_of(annotation).values()]
    elif getattr(kind, "__pydantic_root_model__", False):
        parts.append(evaluated(kind.model_fields["root"].annotation, kind))
    elif is_typed_dict(kind) or hasattr(kind, "_fields"):  # or a NamedTuple
        parts += hints_of(annotation).values()
        if (extra := extra_items_of(annotation)) is not None:
            parts.append(extra)
    return parts
