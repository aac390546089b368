"""Builds a copy of a settings object with some values changed, using its class's conversion and validation rules.

The values in the original object have already been converted by its class, and converting them again is not always
possible. For example, a converter that splits a string at commas fails when given the resulting list. Such values are
therefore kept as they are. Validators that check the whole object still run on every change.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from replikv.store.bound.conversion import convert, first_accepted, interpretations
from replikv.store.bound.fields import InvalidValueError, alternatives, fields_of, library_of
from replikv.store.bound.objects import clone, set_field

__all__ = ["Template", "template_of"]


def template_of(settings: object) -> Template:
    """Return a template of the object's current values. May raise InvalidValueError or ConfigurationError."""
    library = library_of(type(settings))
    assert library is not None
    return {"pydantic": _Model, "msgspec": _Struct, "attrs": _Attrs, "dataclasses": _Dataclass}[library](settings)


class Template:
    """The original values of a settings object, from which modified copies are built."""

    def __init__(self, settings: Any) -> None:
        self.original = clone(settings)
        self._class = settings.__class__
        self._fields = fields_of(self._class)
        self._values = {name: getattr(settings, name) for name in self._fields}
        self._nested = {name: template_of(value) for name, value in self._values.items() if library_of(type(value))}
        try:
            again = self._make({})
        except Exception as exc:
            raise InvalidValueError.of(exc) from exc
        # The fields that come out with a different value when the object is rebuilt from its own values.
        self._unstable = {name for name, value in self._values.items() if getattr(again, name) != value}

    def make(self, changes: dict[str, Any]) -> Any:
        """Build a modified copy of the object, or raise InvalidValueError. ``changes`` maps field names to plain data.

        The changes to a nested object are given as a dict.
        """
        values = {}
        for name, value in changes.items():
            try:
                values[name] = self._field(name, value)
            except Exception as exc:
                raise InvalidValueError.of(exc, str(name)) from None
        try:
            made = self._make(values)
        except Exception as exc:
            raise InvalidValueError.of(exc) from None
        for name in self._unstable - changes.keys():
            set_field(made, name, self._values[name])
        return made

    def _field(self, name: str, value: Any) -> Any:
        if name not in self._fields:
            raise InvalidValueError(f"{self._class.__name__} has no such field")
        field = self._fields[name]
        kind = field.nested_class(self._values[name])
        *_, parsed = interpretations(value)
        if kind is None or not isinstance(parsed, dict):
            return self._convert(name, value)
        if name not in self._nested:
            return self._convert(name, _as_arguments(kind, parsed))
        try:
            return self._nested[name].make(parsed)
        except InvalidValueError:
            if field.nested_class(None) is not None or not any(map(library_of, alternatives(field.annotation))):
                raise
            return self._convert(name, parsed)  # the value may be for a different class in the union

    def _convert(self, name: str, value: Any) -> Any:
        """Convert plain data for a field to the form that :meth:`_make` expects."""
        return convert(self._fields[name].annotation, value)

    def _make(self, values: dict[str, Any]) -> Any:
        """Build and validate a new object with these values. Exceptions from the class propagate."""
        raise NotImplementedError

    def _with(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return the values of all fields. Original values are copied, because a validator may mutate its input."""
        return {name: values[name] if name in values else _copied(value) for name, value in self._values.items()}


def _copied(value: Any) -> Any:
    if type(value) in (list, set, dict):
        return value.copy()
    return clone(value) if library_of(type(value)) else value


def _as_arguments(kind: type, values: dict[str, Any]) -> dict[str, Any]:
    fields = fields_of(kind)
    return {fields[name].argument if name in fields else name: value for name, value in values.items()}


class _Dataclass(Template):
    def _convert(self, name: str, value: Any) -> Any:
        try:
            return super()._convert(name, value)
        except InvalidValueError:
            if hasattr(self._class, "__pydantic_validator__"):  # pydantic dataclasses support more conversions
                return value
            raise

    def _make(self, values: dict[str, Any]) -> Any:
        return self._class(**_as_arguments(self._class, self._with(values)))


class _Attrs(Template):
    def _convert(self, name: str, value: Any) -> Any:
        attribute = getattr(self._class.__attrs_attrs__, name)
        if attribute.converter is None:
            kind = type(self._values[name])
            if attribute.type is None and kind in (bool, int, float, str, list, tuple, set, dict):
                return convert(int | float if kind is int else kind, value)
            return super()._convert(name, value)
        if attribute.converter in (bool, list, tuple, set, frozenset):  # these misread strings, as in bool("false")
            value = convert(attribute.converter, value)
        return first_accepted(partial(importlib.import_module("attr").setters.convert, self.original, attribute), value)

    def _make(self, values: dict[str, Any]) -> Any:
        made = clone(self.original)
        for name, value in self._with(values).items():
            set_field(made, name, value)
        for attribute in self._class.__attrs_attrs__:
            if not attribute.init and getattr(attribute.default, "takes_self", False):
                set_field(made, attribute.name, attribute.default.factory(made))
            if attribute.validator is not None:
                try:
                    attribute.validator(made, attribute, getattr(made, attribute.name))
                except Exception as exc:
                    raise InvalidValueError.of(exc, attribute.name) from None
        if hasattr(made, "__attrs_post_init__"):
            made.__attrs_post_init__()
        return made


class _Struct(Template):
    def _convert(self, name: str, value: Any) -> Any:
        annotation = self._fields[name].annotation
        if annotation is bool:  # msgspec does not accept "yes" or "on"
            return convert(bool, value)
        msgspec = importlib.import_module("msgspec")
        return first_accepted(partial(msgspec.convert, type=annotation, strict=False, dec_hook=convert), value)

    def _make(self, values: dict[str, Any]) -> Any:
        return self._class(**self._with(values))


def _validators_with_info(schema: Any) -> Iterator[Callable[[Any, Any], Any]]:
    """Yield a field's "after" validators that take an ``info`` argument, in order, from its pydantic core schema."""
    if schema["type"] in ("default", "nullable", "function-before", "function-wrap", "function-after"):
        yield from _validators_with_info(schema["schema"])
    if schema["type"] == "function-after" and schema["function"]["type"] == "with-info":
        yield schema["function"]["function"]


class _Model(Template):
    """The template for a pydantic model.

    It bypasses ``__init__`` and validates with a copy of the model's core schema, in which each field is wrapped.

    Calling ``BaseSettings.__init__`` would read the environment, files and vaults again, inside the peer's event loop.
    """

    def __init__(self, settings: Any) -> None:
        self._core = importlib.import_module("pydantic_core")
        self._config = None
        self._fields = fields_of(settings.__class__)
        self._definitions: dict[str, Any] = {}
        schema = self._adapted(type(settings).__pydantic_core_schema__)
        self._validator = self._core.SchemaValidator(schema, self._config)
        # For each field, whether validating its original value again returns the same value. Set on the first build.
        self._repeatable: dict[str, bool] = {}
        # The same for the individual validators of the fields that fail that test, keyed by (field, validator index).
        self._repeatable_checks: dict[tuple[str, int], bool] = {}
        self._changed: set[str] = set()
        self._made: Any = None
        super().__init__(settings)

    def _adapted(self, original: Any) -> Any:
        schemas = self._core.core_schema
        schema = {name: part for name, part in original.items() if name != "ref"}
        if schema["type"] == "definitions":
            self._definitions = {each["ref"]: each for each in schema["definitions"]}
        if schema["type"] == "definition-ref":
            return self._adapted(self._definitions[schema["schema_ref"]])
        if schema["type"] == "model":
            self._config = schema.get("config", {}) | {"loc_by_alias": False, "validate_by_alias": True}
            return schemas.no_info_after_validator_function(self._construct, self._adapted(schema["schema"]))
        if schema["type"] != "model-fields":
            return schema | {"schema": self._adapted(schema["schema"])}
        schema["fields"] = {
            name: schemas.model_field(
                schemas.with_info_after_validator_function(
                    partial(self._check_kept, name, list(_validators_with_info(field["schema"]))),
                    schemas.no_info_wrap_validator_function(partial(self._validate, name), field["schema"]),
                ),
                validation_alias=self._fields[name].argument,
            )
            for name, field in schema["fields"].items()
        }
        return schema

    def _validate(self, name: str, value: Any, validate: Callable[[Any], Any]) -> Any:
        if name not in self._repeatable:
            self._repeatable[name] = False
            with contextlib.suppress(Exception):
                self._repeatable[name] = bool(validate(value) == value)
        if name not in self._changed and not self._repeatable[name]:
            return value
        try:
            return first_accepted(validate, value)
        except InvalidValueError as exc:
            with contextlib.suppress(Exception):  # a strict field accepts an enum or path only as an instance
                if self._is_strict(name):
                    return validate(convert(self._fields[name].annotation, value))
            raise InvalidValueError.of(exc, name) from None

    def _check_kept(self, name: str, checks: list[Callable[[Any, Any], Any]], value: Any, info: Any) -> Any:
        """Run the cross-field validators of a field that keeps its original value and skips normal validation."""
        if name not in self._changed and not self._repeatable[name]:
            for position, check in enumerate(checks):
                if (name, position) not in self._repeatable_checks:
                    self._repeatable_checks[name, position] = False
                    with contextlib.suppress(Exception):
                        self._repeatable_checks[name, position] = bool(check(_copied(value), info) == value)
                elif self._repeatable_checks[name, position]:
                    value = check(value, info)
        return value

    def _is_strict(self, name: str) -> bool:
        notes = self._class.model_fields[name].metadata
        return self._class.model_config.get("strict") or any(getattr(note, "strict", False) for note in notes)

    def _construct(self, validated: tuple[dict[str, Any], Any, Any]) -> Any:
        made = self._made = clone(self.original)
        vars(made).update(validated[0])
        made.model_fields_set.update(self._changed)
        made.model_post_init(None)
        return made

    def _convert(self, name: str, value: Any) -> Any:  # noqa: ARG002
        return value

    def _make(self, values: dict[str, Any]) -> Any:
        self._changed = set(values)
        self._validator.validate_python(_as_arguments(self._class, self._with(values)))
        return self._made  # as in ``__init__``, the return value of a model validator is ignored
