"""Introspects the fields of a settings class: a pydantic model, dataclass, attrs class or msgspec Struct."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import types
import typing
from typing import Any, Literal, NamedTuple

from replikv.errors import ConfigurationError
from replikv.store.typed.schema import resolved

__all__ = ["Field", "InvalidValueError", "alternatives", "fields_of", "is_secret", "library_of"]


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
            words = _LIMITS.get(first["type"])
            reason = words.format_map(first["ctx"]) if words else first["msg"].removeprefix("Value error, ")
            return cls(reason, *path, *map(str, first["loc"]))
        # attrs validators pass extra exception arguments after the message.
        reason = error.args[0] if error.args and isinstance(error.args[0], str) else str(error)
        if not reason or not isinstance(error, ValueError | TypeError):
            reason = f"{type(error).__name__}: {reason}".removesuffix(": ")
        return cls(reason, *path)


_LIMITS = {
    "less_than_equal": "at most {le}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "greater_than": "more than {gt}",
}


class Field(NamedTuple):
    """A settable field of a settings class."""

    annotation: Any
    argument: str
    """The field's parameter name in ``__init__``."""
    shown: bool = True
    """False if the class omits the field from its ``repr``."""

    def nested_class(self, value: object) -> type | None:
        """Return the class of the nested settings in this field, or None. ``value`` is the field's current value."""
        if library_of(type(value)):
            return type(value)
        classes = [each for each in alternatives(self.annotation) if library_of(each)]
        return classes[0] if len(classes) == 1 else None


def library_of(kind: object) -> Literal["pydantic", "msgspec", "attrs", "dataclasses"] | None:
    """Return the name of the library that a class was built with, or None if ``kind`` is not a supported class."""
    if not isinstance(kind, type) or type in kind.__mro__:
        return None
    if hasattr(kind, "__pydantic_root_model__"):
        return None if kind.__pydantic_root_model__ else "pydantic"
    if hasattr(kind, "__struct_fields__"):
        return "msgspec"
    if hasattr(kind, "__attrs_attrs__"):
        return "attrs"
    return "dataclasses" if dataclasses.is_dataclass(kind) else None


@functools.lru_cache(256)
def fields_of(kind: Any) -> dict[str, Field]:
    """Return a class's fields by name. Raise ConfigurationError if its annotations cannot be resolved."""
    library = library_of(kind)
    if library == "pydantic":
        return {name: Field(one.annotation, _alias(name, one), one.repr) for name, one in kind.model_fields.items()}
    try:
        if library == "msgspec":
            fields = importlib.import_module("msgspec.structs").fields(kind)
            return {one.name: Field(one.type, one.encode_name) for one in fields}
        hints = typing.get_type_hints(kind, include_extras=True)
    except NameError as exc:
        raise ConfigurationError(
            f"the annotations of {kind.__qualname__} cannot be read: {exc}; define their types at module level"
        ) from exc
    if library == "attrs":
        return {
            one.name: Field(hints.get(one.name, one.type or Any), one.alias, one.repr is not False)
            for one in kind.__attrs_attrs__
            if one.init
        }
    aliases = {name: _alias(name, one) for name, one in getattr(kind, "__pydantic_fields__", {}).items()}
    return {
        one.name: Field(hints[one.name], aliases.get(one.name, one.name), one.repr)
        for one in dataclasses.fields(kind)
        if one.init
    }


def _alias(name: str, field: Any) -> str:
    choices = getattr(field.validation_alias, "choices", [field.validation_alias])
    return next((choice for choice in choices if isinstance(choice, str)), name)


def alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or the type itself, with ``Annotated`` and similar wrappers removed."""
    annotation, _ = resolved(annotation)
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return [each for member in typing.get_args(annotation) for each in alternatives(member)]
    return [types.NoneType if annotation is None else annotation]


def is_secret(annotation: Any, within: tuple[Any, ...] = ()) -> bool:
    """Return whether a value of this type is or may contain a secret. ``within`` lists the enclosing types."""
    if annotation in within:
        return False
    within = (*within, annotation)
    for each in alternatives(annotation):
        kind = typing.get_origin(each) or each
        if any(base.__name__ in ("Secret", "SecretStr", "SecretBytes") for base in getattr(kind, "__mro__", ())):
            return True
        parts = list(typing.get_args(each))
        if library_of(kind):
            if not all(field.shown for field in fields_of(kind).values()):
                return True
            parts += [field.annotation for field in fields_of(kind).values()]
        elif getattr(kind, "__pydantic_root_model__", False):
            parts.append(kind.model_fields["root"].annotation)
        elif hasattr(kind, "__required_keys__") or hasattr(kind, "_fields"):  # a TypedDict or a NamedTuple
            with contextlib.suppress(NameError):
                parts += typing.get_type_hints(kind).values()
        if any(is_secret(part, within) for part in parts):
            return True
    return False
